"""Installs wheels into a virtual environment, hard-linking files that another environment already has.

pip is not used, because hosts do not have it and it takes seconds to start from its wheel. Dependencies are
already resolved, so each wheel is just unpacked as the "Binary distribution format" specification describes.
"""

from __future__ import annotations

import configparser
import contextlib
import functools
import json
import os
import re
import shlex
import shutil
import struct
import subprocess
import sys
import tempfile
import time
import venv
import zipfile
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from ansible.module_utils.clusterkit_durable import flush_tree, make_directory
from ansible.module_utils.clusterkit_files import replace

_PACKAGES = "lib/python{}/site-packages"
# Where the folders of a wheel's `.data` directory go. {} is the Python version.
_SCHEME = {
    "purelib": _PACKAGES,
    "platlib": _PACKAGES,
    "scripts": "bin",
    "data": "",
    "headers": "include/site/python{}",
}
_SCRIPT = """\
import sys
from {module} import {name}
if __name__ == "__main__":
    sys.exit({function}())
"""
_ENTRY_POINT = re.compile(r"(?P<module>[\w.]+)\s*:\s*(?P<function>(?P<name>\w+)[\w.]*)")
# Linux before 5.1 truncates a longer `#!` line (execve(2)).
_LONGEST_SHEBANG = 127
# Services import neither pip nor the test suites shipped in packages.
_NOT_COMPILED = re.compile(r"site-packages/(pip/|.+/tests?/)")
# The number of files that justifies another compiler process.
_CHUNK = 32
# Seconds for which unused bytecode stays in the cache.
_CACHED_FOR = 7 * 24 * 3600


class Python(NamedTuple):
    """An interpreter: its version, such as 3.13, and the directory that it is installed in."""

    version: str
    prefix: str

    def __str__(self) -> str:
        return f"python{self.version} {self.prefix}"


HOST_PYTHON = Python(f"{sys.version_info.major}.{sys.version_info.minor}", sys.base_prefix)


class Venv:
    """The virtual environment in `directory`/venv, built for the interpreter `python`.

    `directory`/wheels.index records the size and modification time of each installed file. The index is
    written after those files are on disk, so a missing index means that the installation was interrupted.

    `cache` is a directory that keeps each wheel's bytecode for other clusters on this machine, or "".
    """

    def __init__(self, directory: Path, python: Python, cache: str = "") -> None:
        self._python, self._cache = python, cache
        self.path = directory / "venv"
        self._index = directory / "wheels.index"

    @functools.cached_property
    def _recorded(self) -> dict[str, dict[str, list[int]]]:
        """The index's wheels (digest -> path -> stamp). Empty if the environment must be created again."""
        try:
            index = json.loads(self._index.read_bytes())
            is_usable = (self.path / "pyvenv.cfg").stat().st_size and (self.path / "bin/python").exists()
        except (OSError, ValueError):
            return {}
        return index["wheels"] if is_usable and index["python"] == str(self._python) else {}

    @functools.cached_property
    def intact(self) -> dict[str, list[str]]:
        """The installed wheels that are unmodified, as a dict from wheel digest to the wheel's file paths."""
        return {
            digest: list(files)
            for digest, files in self._recorded.items()
            if all(self._stamp(name) == stamp for name, stamp in files.items())
        }

    def is_complete(self) -> bool:
        """Return whether an installation has finished, and none of its files has changed since."""
        return bool(self.intact) and self.intact.keys() == self._recorded.keys()

    def _stamp(self, name: str) -> list[int] | None:
        try:
            status = os.stat(f"{self.path}/{name}")  # noqa: PTH116 - pathlib takes longer than the call
        except OSError:
            return None
        return [status.st_size, status.st_mtime_ns]

    def _clear(self) -> None:
        """Delete the virtual environment. Delete its index first, so that a partial deletion is detected."""
        self._index.unlink(missing_ok=True)
        shutil.rmtree(self.path, ignore_errors=True)
        self.intact = {}

    def install(self, wheels: Mapping[str, str], sources: Collection[Venv], folder: Path) -> None:
        """Install `wheels` (file name -> digest), skipping those that are installed and unmodified.

        Wheels installed in one of `sources` are hard-linked. Other wheels are unpacked from `folder`.
        A damaged environment is repaired in place, because services may be running from it.

        Raises:
            OSError, ValueError, zipfile.BadZipFile: A wheel cannot be installed.
        """
        if self._recorded.keys() != set(wheels.values()):
            self._clear()
            self._create()
        files, uncompiled = dict(self.intact), []
        for name, digest in wheels.items():
            if digest in files:
                continue
            if source := next((source for source in sources if digest in source.intact), None):
                files[digest] = source.intact[digest]
                self._link(source, files[digest])
            else:
                files[digest] = list(self._unpack(folder / name))
                if not self._restore_bytecode(digest, files[digest]):
                    uncompiled.append(digest)
        # If two wheels have a file, cached bytecode could be that of the overwritten one.
        owners = Counter(name for names in files.values() for name in names)
        shared = {name for name, count in owners.items() if count > 1}
        self._compile(shared.union(*(files[digest] for digest in uncompiled)))
        if self._cache and uncompiled:
            with contextlib.suppress(OSError):  # the next installation compiles them again
                self._save_bytecode({digest: set(files[digest]) - shared for digest in uncompiled})
        stamps = {digest: {name: self._stamp(name) for name in names} for digest, names in files.items()}
        flush_tree(self.path)
        replace(self._index, json.dumps({"python": str(self._python), "wheels": stamps}).encode(), 0o644)
        self.intact = files

    def _create(self) -> None:
        make_directory(self.path)
        if self._python == HOST_PYTHON:
            venv.EnvBuilder(symlinks=True).create(self.path)
        else:
            run(f"{self._python.prefix}/bin/python3", "-I", "-m", "venv", "--without-pip", self.path)

    def _bytecode(self, names: Collection[str]) -> dict[str, str]:
        """Return the path of the bytecode -> the path of its source, for the Python files in `names`."""
        tag = f"cpython-{self._python.version.replace('.', '')}"  # PEP 3147
        modules = (name.removesuffix(".py").rpartition("/") for name in names if name.endswith(".py"))
        return {f"{top}/__pycache__/{module}.{tag}.pyc": f"{top}/{module}.py" for top, _, module in modules}

    def _cache_file(self, digest: str) -> Path:
        return Path(self._cache, f"{digest}-{self._python.version}.zip")

    def _restore_bytecode(self, digest: str, names: Collection[str]) -> bool:
        """Copy the cached bytecode of a wheel that was just unpacked. Return False if there is none."""
        if not self._cache:
            return False
        sources = self._bytecode(names)
        try:
            os.utime(self._cache_file(digest))
            with zipfile.ZipFile(self._cache_file(digest)) as archive:
                for name in sources.keys() & archive.namelist():
                    code, source = bytearray(archive.read(name)), (self.path / sources[name]).stat()
                    # The header's flags and the source's modification time and size (PEP 552).
                    struct.pack_into("<3I", code, 4, 0, int(source.st_mtime), source.st_size)
                    self._write(name, bytes(code), executable=False)
        except (OSError, zipfile.BadZipFile):
            return False
        return True

    def _save_bytecode(self, wheels: Mapping[str, Collection[str]]) -> None:
        """Cache the bytecode of `wheels` (digest -> paths), and delete the entries that have expired."""
        Path(self._cache).mkdir(mode=0o700, parents=True, exist_ok=True)
        for digest, names in wheels.items():
            handle, partial = tempfile.mkstemp(dir=self._cache)
            with os.fdopen(handle, "wb") as file, zipfile.ZipFile(file, "w") as archive:
                for name in filter(self._stamp, self._bytecode(names)):
                    archive.writestr(name, (self.path / name).read_bytes())
            Path(partial).replace(self._cache_file(digest))
        for path in Path(self._cache).iterdir():
            if path.stat().st_mtime < time.time() - _CACHED_FOR:
                path.unlink()

    def _link(self, source: Venv, names: Collection[str]) -> None:
        """Hard-link files and their bytecode from `source`. Copy scripts, whose shebang must change."""
        cached = [name for name in self._bytecode(names) if source._stamp(name)]
        for folder in {name.rpartition("/")[0] for name in (*names, *cached)}:
            (self.path / folder).mkdir(parents=True, exist_ok=True)
        source_shebang = source._shebang()
        for name in (*names, *cached):
            old, new = f"{source.path}/{name}", f"{self.path}/{name}"
            if name.startswith("bin/") and (script := Path(old).read_bytes()).startswith(source_shebang):
                self._write(name, self._shebang() + script.removeprefix(source_shebang), executable=True)
                continue
            try:
                os.link(old, new)
            except OSError:  # two wheels have this file, or the file system has no hard links
                Path(new).unlink(missing_ok=True)
                shutil.copy2(old, new)

    def _unpack(self, wheel: Path) -> Iterator[str]:
        with zipfile.ZipFile(wheel) as archive:
            for member in archive.infolist():
                if member.is_dir():
                    continue
                name = _destination(member.filename, wheel, self._python)
                content = archive.read(member)
                script = name.startswith("bin/")
                if script and content.startswith(b"#!python"):
                    content = self._shebang() + content.partition(b"\n")[2]
                yield self._write(
                    name, content, executable=script or bool(member.external_attr >> 16 & 0o111)
                )
                if re.fullmatch(r"[^/]+\.dist-info/entry_points\.txt", member.filename):
                    for command, code in _commands(content.decode(), wheel):
                        yield self._write(f"bin/{command}", self._shebang() + code.encode(), executable=True)

    def _write(self, name: str, content: bytes, *, executable: bool) -> str:
        """Create a file and return `name`. Never overwrite in place: the old file may be a hard link."""
        path = self.path / name
        flags, mode = os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o755 if executable else 0o644
        try:
            handle = os.open(path, flags, mode)
        except (FileNotFoundError, FileExistsError):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.unlink(missing_ok=True)
            handle = os.open(path, flags, mode)
        with os.fdopen(handle, "wb") as file:
            file.write(content)
        return name

    def _shebang(self) -> bytes:
        python = f"{self.path}/bin/python"
        if len(f"#!{python}".encode()) <= _LONGEST_SHEBANG and not re.search(r"\s", python):
            return f"#!{python}\n".encode()
        # As in pip: the second line is a command to the shell and a string literal to Python.
        return f"#!/bin/sh\n'''exec' {shlex.quote(python)} \"$0\" \"$@\"\n' '''\n".encode()

    def _compile(self, names: Collection[str]) -> None:
        """Compile the Python files in `names` to bytecode now, because the services cannot write here later.

        Errors are ignored: an invalid file, such as a template named *.py, matters only if it is imported.
        """
        packages = _PACKAGES.format(self._python.version)
        paths = [
            f"{self.path}/{name}"
            for name in names
            if name.startswith(packages) and name.endswith(".py") and not _NOT_COMPILED.search(name)
        ]
        # -S: a .pth file would run the app's code as root.
        command = [f"{self.path}/bin/python", "-I", "-S", "-m", "compileall", "-f", "-qq", "-i", "-"]
        processes = min(os.cpu_count() or 1, len(paths) // _CHUNK + 1)

        def compile_share(number: int) -> None:
            if share := "\n".join(paths[number::processes]):
                subprocess.run(command, input=os.fsencode(share), capture_output=True, check=False)

        with ThreadPoolExecutor(processes) as pool:
            list(pool.map(compile_share, range(processes)))


def run(*command: str | Path) -> None:
    """Run `command`. Raise OSError with its output if it fails."""
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    if done.returncode:
        output = (done.stdout + done.stderr).decode(errors="replace").strip()
        raise OSError(f"{shlex.join(map(str, command))} failed: {output}")


def _destination(member: str, wheel: Path, python: Python) -> str:
    """Return where a file in a wheel goes in the environment. Raise ValueError for a path outside it."""
    parts = member.split("/")
    folder: str | None = _PACKAGES
    if parts[0].endswith(".data") and parts[2:]:
        folder, parts = _SCHEME.get(parts[1]), parts[2:]
    if folder is None or not parts[0] or ".." in parts:
        raise ValueError(f"{wheel.name} has a file outside of its installation folders: {member}")
    return "/".join([folder.format(python.version), *parts] if folder else parts)


def _commands(entry_points: str, wheel: Path) -> Iterator[tuple[str, str]]:
    parser = configparser.ConfigParser(delimiters=("=",), interpolation=None, strict=False)
    parser.optionxform = str  # type: ignore[assignment, method-assign]
    try:
        parser.read_string("\n".join(line.strip() for line in entry_points.splitlines()))
    except configparser.Error as error:
        raise ValueError(f"{wheel.name} has a malformed entry_points.txt: {error}") from None
    for section in filter(parser.has_section, ("console_scripts", "gui_scripts")):
        for command, target in parser.items(section):
            match = _ENTRY_POINT.match(target)
            if not match or "/" in command:
                raise ValueError(f"{wheel.name} has a malformed script: {command} = {target}")
            yield command, _SCRIPT.format_map(match.groupdict())
