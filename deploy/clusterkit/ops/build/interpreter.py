"""Provide pinned CPython builds from conda-forge, to ship with a release and to compile wheels with.

`make requirements` pins the newest patch release of each supported version.
"""

import contextlib
import functools
import hashlib
import json
import platform
import re
import shutil
import sys
import tarfile
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Final

lazy from rattler import package_streaming

from clusterkit.ops.build import conda, relocate
from clusterkit.ops.build.tools import run
from clusterkit.ops.common import durable
from clusterkit.ops.common.errors import ReleaseError

#: Python version -> conda platform -> URL path of a package -> SHA-256.
LOCK: Final = Path(__file__).with_name("interpreters.json")
_SCRIPT: Final = Path(relocate.__file__)
#: Files that neither running an app nor compiling an extension module needs. libpython is linked statically.
#: The tests must go: 3.11's lib2to3/tests has Python 2 files, on which `relocate.py` would fail.
_OMITTED: Final = re.compile(
    r"(s?bin|include)/(?!python)|share/(?!zoneinfo)|ssl/certs/|man/|\w+-conda-linux-gnu/|(.*/)?\w*compiler_compat/"
    r"|.*\.(a|pyc|pc)$|lib/libpython|lib/python3\.\d+/(test|idlelib|\w+/tests)/"
)


@dataclass(frozen=True)
class Interpreter:
    """A CPython build: its full version (``3.13.9``) and its conda packages (URL path -> SHA-256)."""

    version: str
    packages: dict[str, str]

    @property
    def name(self) -> str:
        """A file name that changes with the contents, such as ``python-3.13.9-1f0c2a9b7d3e``."""
        inputs = json.dumps([self.packages, _OMITTED.pattern, _SCRIPT.read_text()], sort_keys=True)
        return f"python-{self.version}-{hashlib.sha256(inputs.encode()).hexdigest()[:12]}"

    def archive(self) -> Path:
        """Return a cached ``.tar.gz`` of this Python. To install it, unpack it and run its ``relocate.py``.

        Raises:
            ReleaseError: the download failed, or the cache is not writable.
            PreflightError: a download does not have its pinned hash.
        """
        path = conda.cache() / f"{self.name}.tar.gz"
        try:
            with conda.locked(path):
                if not path.exists():
                    with tempfile.TemporaryDirectory(dir=path.parent) as work:
                        durable.move(_pack(self.packages, Path(work)), path)
        except (conda.UnavailableError, OSError) as error:
            raise ReleaseError(
                f"cannot get Python {self.version} from conda-forge: {error}",
                next_step=f"{conda.RETRY}. If the app can run on the hosts' own Python, set python in the"
                " inventory to that version",
            ) from error
        return path

    def install(self) -> Path:
        """Install this Python in the user's cache if needed, and return the path of its executable.

        Raises:
            ReleaseError: the download failed, or the cache is not writable.
            PreflightError: a download does not have its pinned hash.
        """
        archive, prefix = self.archive(), conda.cache() / self.name
        with conda.locked(prefix):
            if not (prefix / relocate.COMPLETE).exists():
                shutil.rmtree(prefix, ignore_errors=True)
                prefix.mkdir()
                action = f"installing Python {self.version} into {prefix}"
                run(["tar", "-xzf", str(archive)], action, folder=prefix)
                run([sys.executable, "-I", str(prefix / _SCRIPT.name)], action)
                (prefix / relocate.COMPLETE).unlink()  # written before the other files are on disk
                durable.flush_tree(prefix)
                durable.write(prefix / relocate.COMPLETE, b"{}\n")
        return prefix / "bin" / "python3"


def digest() -> str:
    """Return a digest of the pinned CPython builds and of how they are packed, for use in cache keys."""
    return hashlib.sha256(LOCK.read_bytes() + _SCRIPT.read_bytes() + _OMITTED.pattern.encode()).hexdigest()


def pinned(python: str, machine: str) -> Interpreter | None:
    """Return the build of version ``python`` (``3.13``) for ``machine`` (``x86_64``), if one is pinned."""
    packages = json.loads(LOCK.read_bytes()).get(python, {}).get(conda.PLATFORMS.get(machine), {})
    matches = (re.search(r"/python-([\d.]+)-", path) for path in packages)
    return next((Interpreter(match[1], packages) for match in matches if match), None)


@functools.cache
def executable(python: str) -> str:
    """Return the path of a local interpreter of version ``python`` (``3.13``), downloading it if needed.

    If that version is unavailable, return `sys.executable`; callers must therefore check that the wheels they
    build are compatible with the hosts. Raise `PreflightError` if a download has the wrong hash.
    """
    is_other = sys.platform == "linux" and not platform.python_version().startswith(f"{python}.")
    if is_other and (interpreter := pinned(python, platform.machine())):
        with contextlib.suppress(ReleaseError):
            return str(interpreter.install())
    return sys.executable


def _pack(packages: dict[str, str], work: Path) -> Path:
    """Merge ``packages`` into one archive that a host can unpack without conda's tools or Zstandard."""
    placeholders = []
    with tarfile.open(work / "python.tar.gz", "w:gz", compresslevel=1) as tar:
        for package in conda.download(packages, work):
            folder = work / package.stem
            package_streaming.extract(package, folder)
            for file in json.loads((folder / "info/paths.json").read_bytes())["paths"]:
                name = file["_path"]
                if _OMITTED.match(name):
                    continue
                tar.add(folder / name, name, recursive=False, filter=_normalize)
                if "prefix_placeholder" in file and not (folder / name).is_symlink():
                    placeholders.append([name, file["prefix_placeholder"], file["file_mode"] == "binary"])
            if (licenses := folder / "info/licenses").exists():
                tar.add(licenses, f"licenses/{package.stem}", filter=_normalize)
        (work / relocate.PLACEHOLDERS).write_text(json.dumps(placeholders))
        for path in (work / relocate.PLACEHOLDERS, _SCRIPT):
            tar.add(path, path.name, filter=_normalize)
    return work / "python.tar.gz"


def _normalize(member: tarfile.TarInfo) -> tarfile.TarInfo:
    """Make a file readable by all and writable only by root, whoever builds the archive."""
    member.mode = 0o755 if member.mode & 0o100 else 0o644
    member.uid = member.gid = 0
    member.uname = member.gname = "root"
    return member
