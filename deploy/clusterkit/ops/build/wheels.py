"""Fetches wheels for the Python of the hosts, whichever Python runs here."""

from __future__ import annotations

import contextlib
import hashlib
import shutil
import ssl
import sys
import tempfile
import tomllib
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from platform import machine as own_machine
from typing import TYPE_CHECKING
from urllib.parse import unquote, urlsplit
from urllib.request import urlopen

from packaging.requirements import Requirement
from packaging.tags import compatible_tags, cpython_tags
from packaging.utils import canonicalize_name, parse_wheel_filename

from clusterkit.ops.build.tools import run
from clusterkit.ops.common.errors import ReleaseError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from packaging.tags import Tag

#: Minor version of the glibc that every host has at least: Debian 12's is 2.36.
GLIBC = 36
#: Minor version of the oldest glibc that wheels are tagged with (PEP 600).
_OLDEST_GLIBC = 5
#: Wheels that are downloaded at a time, and the seconds for which a server may be silent (pip's default).
_DOWNLOADS, _TIMEOUT = 8, 15


@dataclass(frozen=True, order=True)
class Target:
    """What wheels are made for: a version of CPython (``3.13``) on Linux, and a machine (``x86_64``)."""

    python: str
    machine: str

    def __str__(self) -> str:
        return f"cp{self.python.replace('.', '')}-{self.machine}"

    @property
    def version(self) -> tuple[int, int]:
        """The version of Python, as numbers."""
        major, minor = self.python.split(".")
        return int(major), int(minor)

    @property
    def platforms(self) -> list[str]:
        """Tags of the platforms that run there, the newest first (PEP 600, and its older names)."""
        tags = [f"manylinux_2_{minor}" for minor in range(GLIBC, _OLDEST_GLIBC - 1, -1)]
        old = ["manylinux2014", "manylinux2010", "manylinux1", "linux"]
        return [f"{tag}_{self.machine}" for tag in [*tags, *old]]

    @property
    def markers(self) -> dict[str, str]:
        """The environment in which requirements' markers are looked at (PEP 508).

        The patch level is 0: what a requirement wants for an early one does no harm in a later one.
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
        """Tell whether ``wheel`` can be installed there."""
        return not parse_wheel_filename(wheel.name)[3].isdisjoint(self.tags())

    def tags(self) -> Iterator[Tag]:
        """Yield the tags of the wheels that can be installed there, the best first."""
        yield from cpython_tags(self.version, platforms=self.platforms)
        yield from compatible_tags(self.version, f"cp{self.python.replace('.', '')}", self.platforms)


def own_target() -> Target:
    """Return what the Python that runs here would be as a target."""
    return Target(f"{sys.version_info.major}.{sys.version_info.minor}", own_machine())


def kit_wheels(lock: Path, cache: Path, target: Target) -> Path:
    """Return a folder with the wheels of the lock file, fetched once for this lock and target.

    Raises:
        ReleaseError: they cannot be had.
    """
    folder = _kit_folder(lock, cache, target)
    if folder.exists():
        return folder
    cache.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cache) as temporary:
        # pip looks at markers with the Python that runs it, so it gets a file without any.
        wanted, fetched = Path(temporary) / "requirements.txt", Path(temporary) / "wheels"
        fetched.mkdir()
        if rest := _download_in_parallel(list(_locked(lock, target)), fetched, target):
            wanted.write_text("".join(f"{line}\n" for line in rest))
            doing = f"fetching the wheels of {lock.parent.name}/{lock.name} for Python {target.python}"
            _download(["--require-hashes", "-r", str(wanted)], fetched, target, doing)
        try:
            fetched.rename(folder)
        except OSError:
            if not folder.exists():  # another cluster's command was faster
                raise
    return folder


def _download_in_parallel(pins: list[str], folder: Path, target: Target) -> list[str]:
    """Download the wheels of ``pins``, lines with hashes, from where uv finds them; return the lines left.

    pip downloads one wheel at a time. It gets what fails here, such as wheels of an index with a login.
    """
    command = ["uv", "pip", "compile", "--quiet", "--no-deps", "--format=pylock.toml"]
    command += ["--python", sys.executable, "--python-version", target.python]
    command += ["--python-platform", f"{target.machine}-manylinux_2_{GLIBC}"]
    try:
        with _file([pin.split()[0] for pin in pins]) as name:
            packages = tomllib.loads(run([*command, name], "")).get("packages", [])
    except ReleaseError:
        return pins
    urls = {one["name"]: [wheel.get("url", "") for wheel in one.get("wheels", ())] for one in packages}
    tags, context = list(target.tags()), ssl.create_default_context()

    def download(pin: str) -> bool:
        offers = {
            tag: (name, url)
            for url in urls.get(canonicalize_name(pin.partition("==")[0]), ())
            if url.startswith("https://") and (name := Path(unquote(urlsplit(url).path)).name)
            for tag in parse_wheel_filename(name)[3]
        }
        name, url = next(offers[tag] for tag in tags if tag in offers)
        with urlopen(url, timeout=_TIMEOUT, context=context) as response:  # noqa: S310 - HTTPS only
            content = response.read()
        if f"--hash=sha256:{hashlib.sha256(content).hexdigest()}" not in pin.split():
            return False
        (folder / name).write_bytes(content)
        return True

    with ThreadPoolExecutor(_DOWNLOADS) as pool:
        downloads = {pin: pool.submit(download, pin) for pin in pins}
    return [pin for pin, done in downloads.items() if done.exception() or not done.result()]


def _kit_folder(lock: Path, cache: Path, target: Target) -> Path:
    return cache / f"{hashlib.sha256(lock.read_bytes()).hexdigest()[:12]}-{target}"


def _locked(lock: Path, target: Target) -> Iterator[str]:
    """Yield the lines of ``lock`` that count for ``target``, with their hashes, without their markers."""
    for line in lock.read_text().replace("\\\n", " ").splitlines():
        pin, *hashes = line.split(" --hash=")
        if not pin.strip() or pin.lstrip().startswith("#"):
            continue
        requirement = Requirement(pin)
        if requirement.marker is None or requirement.marker.evaluate(target.markers):
            yield " ".join(
                [f"{requirement.name}{requirement.specifier}", *(f"--hash={h.strip()}" for h in hashes)]
            )


def _download(what: list[str], folder: Path, target: Target, doing: str, source: Path | None = None) -> None:
    """Fetch exactly ``what`` (pins or pip's options) into ``folder``, as wheels for ``target``."""
    platforms = [option for tag in target.platforms for option in ("--platform", tag)]
    python = ["--python-version", target.python, "--implementation", "cp", *platforms]
    command = [sys.executable, "-m", "pip", "download", "--no-deps", "--only-binary=:all:", *python]
    run([*command, "-d", str(folder), *what], doing, folder=source)


def fetch(wanted: list[str], folder: Path, target: Target, source: Path | None) -> None:
    """Bring packages into ``folder`` as wheels for ``target``; those that have none are built here.

    ``wanted`` are lines of a ``requirements.txt``; what is relative in them is so to ``source``.

    Raises:
        ReleaseError: one cannot be had.
    """
    if sys.platform == "linux" and target == own_target():
        _build(wanted, folder, source)
        return
    options = [line for line in wanted if line.startswith("--")]
    packages = [line for line in wanted if line and line not in options]
    if _fetched(wanted, folder, target, source):
        return
    lacking = [line for line in packages if not _get([*options, line], folder, target, source)]
    if lacking:
        raise ReleaseError(
            f"there is no wheel for Python {target.python} on {target.machine}, nor can one be built here, of"
            f" {', '.join(lacking)}",
            next_step="choose versions that have one,"
            f" or use a control machine with Python {target.python}, which can build them",
        )


def _get(wanted: list[str], folder: Path, target: Target, source: Path | None) -> bool:
    """Fetch one package, or build it and see whether that suits ``target``, as pure Python does."""
    if _fetched(wanted, folder, target, source):
        return True
    with tempfile.TemporaryDirectory() as temporary, contextlib.suppress(ReleaseError):
        _build(wanted, Path(temporary), source)
        wheel = next(Path(temporary).glob("*.whl"))
        if target.takes(wheel):
            shutil.copy(wheel, folder)
            return True
    return False


def _fetched(wanted: list[str], folder: Path, target: Target, source: Path | None) -> bool:
    with _file(wanted) as name, contextlib.suppress(ReleaseError):
        _download(["-r", name], folder, target, "", source)
        return True
    return False


def _build(wanted: list[str], folder: Path, source: Path | None) -> None:
    with _file(wanted) as name:
        command = [sys.executable, "-m", "pip", "wheel", "--no-deps", "-w", str(folder), "-r", name]
        run(command, "fetching and building what the app needs", folder=source)


@contextlib.contextmanager
def _file(lines: list[str]) -> Iterator[str]:
    # Not on the command line, where everybody would see the passwords of indexes.
    with tempfile.NamedTemporaryFile("w", suffix=".txt") as file:
        file.write("\n".join(lines))
        file.flush()
        yield file.name
