"""Download wheels for the hosts' Python, which may differ from the control machine's."""

import contextlib
import functools
import hashlib
import platform
import re
import shutil
import ssl
import sys
import tempfile
import tomllib
import zipfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit
from urllib.request import urlopen
lazy from collections.abc import Callable, Iterator, Mapping

from packaging.requirements import Requirement
from packaging.tags import Tag, compatible_tags, cpython_tags
from packaging.utils import canonicalize_name, parse_wheel_filename
lazy from packaging.version import Version

from clusterkit.ops.build import interpreter
from clusterkit.ops.build.tools import run
from clusterkit.ops.common import durable
from clusterkit.ops.common.errors import ReleaseError

#: The minimum glibc minor version on hosts. Debian 12 has 2.36.
GLIBC = 36
#: Never request this name from an index, where anyone could register it.
RUNTIME_NAME = "celery-clusterkit-runtime"
#: Minor version of the oldest glibc that wheels are tagged with (PEP 600).
_OLDEST_GLIBC = 5
#: The number of parallel downloads, and the socket timeout in seconds (pip's default).
DOWNLOADS, _TIMEOUT = 8, 15


@dataclass(frozen=True, order=True)
class Target:
    """A Linux platform to build for: a CPython version (``3.13``) and an architecture (``x86_64``)."""

    python: str
    machine: str
    shipped: interpreter.Interpreter | None = field(default=None, compare=False, repr=False)
    """The interpreter that comes with the release, or None for the host's own."""

    def __str__(self) -> str:
        return f"cp{self.python.replace('.', '')}-{self.machine}"

    @property
    def version(self) -> tuple[int, int]:
        """The Python version as (major, minor)."""
        major, minor = self.python.split(".")
        return int(major), int(minor)

    @property
    def full_version(self) -> str:
        """The Python version as X.Y.Z. Z is assumed to be 0 unless the release bundles an interpreter."""
        return self.shipped.version if self.shipped else f"{self.python}.0"

    def builder(self) -> str:
        """Return the path of the local Python interpreter with which to build wheels for this platform."""
        return interpreter.executable(self.python) if self.shipped else sys.executable

    @property
    def platforms(self) -> list[str]:
        """The compatible platform tags, newest first (PEP 600 and its legacy aliases)."""
        tags = [f"manylinux_2_{minor}" for minor in range(GLIBC, _OLDEST_GLIBC - 1, -1)]
        old = ["manylinux2014", "manylinux2010", "manylinux1", "linux"]
        return [f"{tag}_{self.machine}" for tag in [*tags, *old]]

    @property
    def markers(self) -> dict[str, str]:
        """The environment for evaluating requirement markers (PEP 508).

        The Python version is given as X.Y.0. That may add a dependency that only early patch releases need,
        but such a dependency is harmless.
        """
        return {
            "implementation_name": "cpython",
            "implementation_version": f"{self.python}.0",
            "os_name": "posix",
            "platform_machine": self.machine,
            "platform_python_implementation": "CPython",
            "platform_release": "",
            "platform_system": "Linux",
            "platform_version": "",
            "python_full_version": f"{self.python}.0",
            "python_version": self.python,
            "sys_platform": "linux",
        }

    def takes(self, wheel: Path) -> bool:
        """Return whether ``wheel`` can be installed on this target."""
        return not parse_wheel_filename(wheel.name)[3].isdisjoint(_tags(self))


def own_target() -> Target:
    """Return the Python version and CPU architecture of the running interpreter."""
    return Target(f"{sys.version_info.major}.{sys.version_info.minor}", platform.machine())


def metadata(wheel: Path) -> str:
    """Return the header fields of a wheel's METADATA file, one per line."""
    with zipfile.ZipFile(wheel) as archive:
        metadata_files = [
            member for member in archive.namelist() if re.fullmatch(r"[^/]+\.dist-info/METADATA", member)
        ]
        return "".join(
            archive.read(member).partition(b"\n\n")[0].decode(errors="replace") for member in metadata_files
        )


def content_digest(wheel: Path) -> str:
    """Return a digest of the names and contents of the files in a wheel, from the wheel's own list of them.

    Timestamps and empty folders are ignored, so that two git clones of the same code give the same digest.
    """
    with zipfile.ZipFile(wheel) as archive:
        files = sorted(
            (info.filename, info.file_size, info.CRC) for info in archive.infolist() if not info.is_dir()
        )
    return hashlib.sha256(repr(files).encode()).hexdigest()[:12]


def name_of(wheel: Path) -> str:
    """Return the normalized package name in a wheel's file name."""
    return parse_wheel_filename(wheel.name)[0]


def version_of(wheel: Path) -> Version:
    """Return the version in a wheel's file name."""
    return parse_wheel_filename(wheel.name)[1]


@dataclass(frozen=True)
class IndexFile:
    """A wheel or a source distribution in a package index."""

    url: str
    sha256: str

    @property
    def name(self) -> str:
        """The file's name."""
        return Path(unquote(urlsplit(self.url).path)).name

    @property
    def is_wheel(self) -> bool:
        """Whether the file is a wheel."""
        return self.name.endswith(".whl")

    def download(self, folder: Path) -> Path | None:
        """Download the file into ``folder``. Return its path, or None on any failure or a wrong hash."""
        path = folder / self.name
        with (
            contextlib.suppress(OSError, ValueError, HTTPException),
            urlopen(self.url, timeout=_TIMEOUT, context=_tls()) as response,  # noqa: S310 - verified below
            path.open("w+b") as file,
        ):
            shutil.copyfileobj(response, file)
            file.seek(0)
            if hashlib.file_digest(file, "sha256").hexdigest() == self.sha256:
                return path
        path.unlink(missing_ok=True)
        return None


@functools.cache
def _tls() -> ssl.SSLContext:
    return ssl.create_default_context()


@functools.cache
def _tags(target: Target) -> list[Tag]:
    """Return the wheel tags that ``target`` supports, best first."""
    generic = compatible_tags(target.version, f"cp{target.python.replace('.', '')}", target.platforms)
    return [*cpython_tags(target.version, platforms=target.platforms), *generic]


def index_files(package: Mapping[str, Any]) -> list[IndexFile]:
    """Return the files in a ``pylock.toml`` table. Their hash is "" if the index gives no SHA-256 hash."""
    return [
        IndexFile(artifact["url"], artifact.get("hashes", {}).get("sha256", ""))
        for artifact in (*package.get("wheels", ()), package.get("sdist", {}))
        if "url" in artifact
    ]


def best_file(files: list[IndexFile], target: Target) -> IndexFile | None:
    """Return the best wheel for ``target`` among ``files``, or else the source distribution.

    Return None if there is neither, or if that file has no SHA-256 hash.
    """
    by_build = sorted(
        (file for file in files if file.is_wheel), key=lambda file: parse_wheel_filename(file.name)[2]
    )
    offers = {tag: file for file in by_build for tag in parse_wheel_filename(file.name)[3]}
    sdist = next((file for file in files if not file.is_wheel), None)
    best = next((offers[tag] for tag in _tags(target) if tag in offers), sdist)
    return best if best and re.fullmatch("[0-9a-f]{64}", best.sha256) else None


def kit_wheels(lock: Path, cache: Path, target: Target) -> Path:
    """Return a folder in ``cache`` with the wheels that the file ``lock`` pins, downloading them if needed.

    Raises:
        ReleaseError: the download failed.
    """

    def download(fetched: Path) -> None:
        fetched.mkdir()
        if rest := _download_in_parallel(list(_locked(lock, target)), fetched, target):
            action = f"fetching the wheels of {lock.parent.name}/{lock.name} for Python {target.python}"
            # pip evaluates markers for its own interpreter, so give it lines without markers.
            pip_download(["--require-hashes", *rest], fetched, target, action)

    return cached_folder(_kit_folder(lock, cache, target), download)


def cached_folder(folder: Path, create: Callable[[Path], object]) -> Path:
    """Return ``folder``. If it is missing, ``create`` it at a temporary path and rename it atomically."""
    if not folder.exists():
        folder.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder.parent) as temporary:
            made = Path(temporary) / "wheels"
            create(made)
            durable.flush_tree(made)
            try:
                made.rename(folder)
            except OSError:
                if not folder.exists():  # otherwise a concurrent build created it
                    raise
    return folder


def _download_in_parallel(pins: list[str], folder: Path, target: Target) -> list[str]:
    """Download wheels for ``pins`` (requirements with hashes) in parallel. Return the pins that failed.

    pip, which downloads one wheel at a time, is the fallback, for example for an index that needs a login.
    """
    command = ["uv", "pip", "compile", "--quiet", "--no-deps", "--format=pylock.toml"]
    command += ["--python", sys.executable, "--python-version", target.python]
    command += ["--python-platform", f"{target.machine}-manylinux_2_{GLIBC}"]
    try:
        with requirements_file([pin.split()[0] for pin in pins]) as name:
            packages = tomllib.loads(run([*command, name], "")).get("packages", [])
    except ReleaseError:
        return pins
    files = {package["name"]: best_file(index_files(package), target) for package in packages}
    _tls()  # once, not in each thread

    def download(pin: str) -> bool:
        file = files.get(canonicalize_name(pin.partition("==")[0]))
        if not file or not file.is_wheel or f"--hash=sha256:{file.sha256}" not in pin.split():
            return False
        return file.download(folder) is not None

    with ThreadPoolExecutor(DOWNLOADS) as pool:
        downloads = {pin: pool.submit(download, pin) for pin in pins}
    return [pin for pin, done in downloads.items() if not done.result()]


def _kit_folder(lock: Path, cache: Path, target: Target) -> Path:
    return cache / f"{hashlib.sha256(lock.read_bytes()).hexdigest()[:12]}-{target}"


def _locked(lock: Path, target: Target) -> Iterator[str]:
    for line in lock.read_text().replace("\\\n", " ").splitlines():
        pin, *hashes = line.split(" --hash=")
        if not pin.strip() or pin.lstrip().startswith("#"):
            continue
        requirement = Requirement(pin)
        if requirement.marker is None or requirement.marker.evaluate(target.markers):
            yield " ".join(
                [f"{requirement.name}{requirement.specifier}", *(f"--hash={h.strip()}" for h in hashes)]
            )


def pip_download(
    lines: list[str], folder: Path, target: Target, action: str, source: Path | None = None
) -> None:
    """Download wheels for ``lines`` of a requirements file, whose paths are relative to ``source``.

    Raises:
        ReleaseError: pip failed. The message starts with ``action``.
    """
    platforms = [option for tag in target.platforms for option in ("--platform", tag)]
    python = ["--python-version", target.full_version, "--implementation", "cp", *platforms]
    command = [sys.executable, "-Pm", "pip", "download", "--no-deps", "--only-binary=:all:", *python]
    with requirements_file(lines) as name:
        run([*command, "-d", str(folder), "-r", name], action, folder=source)


@contextlib.contextmanager
def requirements_file(lines: list[str]) -> Iterator[str]:
    """Write ``lines`` to a temporary requirements file, and yield its path.

    The lines may contain package index passwords, which other users could read on a command line.
    """
    with tempfile.NamedTemporaryFile("w", encoding="utf-8", suffix=".txt") as file:
        file.write("\n".join(lines))
        file.flush()
        yield file.name
