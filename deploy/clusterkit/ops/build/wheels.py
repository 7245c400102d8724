"""Download wheels for the hosts' Python, which may differ from the control machine's."""

from __future__ import annotations

import contextlib
import hashlib
import platform
import shutil
import ssl
import sys
import tempfile
import tomllib
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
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

#: The minimum glibc minor version on hosts. Debian 12 has 2.36.
GLIBC = 36
#: Minor version of the oldest glibc that wheels are tagged with (PEP 600).
_OLDEST_GLIBC = 5
#: The number of parallel downloads, and the socket timeout in seconds (pip's default).
_DOWNLOADS, _TIMEOUT = 8, 15


@dataclass(frozen=True, order=True)
class Target:
    """A Linux platform to build for: a CPython version (``3.13``) and an architecture (``x86_64``)."""

    python: str
    machine: str

    def __str__(self) -> str:
        return f"cp{self.python.replace('.', '')}-{self.machine}"

    @property
    def version(self) -> tuple[int, int]:
        """The Python version as (major, minor)."""
        major, minor = self.python.split(".")
        return int(major), int(minor)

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
        return not parse_wheel_filename(wheel.name)[3].isdisjoint(self.tags())

    def tags(self) -> Iterator[Tag]:
        """Yield the wheel tags that this target supports, best first."""
        yield from cpython_tags(self.version, platforms=self.platforms)
        yield from compatible_tags(self.version, f"cp{self.python.replace('.', '')}", self.platforms)


def own_target() -> Target:
    """Return the Python version and CPU architecture of the running interpreter."""
    return Target(f"{sys.version_info.major}.{sys.version_info.minor}", platform.machine())


def kit_wheels(lock: Path, cache: Path, target: Target) -> Path:
    """Download the wheels that ``lock`` pins for ``target`` unless ``cache`` has them. Return the folder.

    Raises:
        ReleaseError: the download failed.
    """
    folder = _kit_folder(lock, cache, target)
    if folder.exists():
        return folder
    cache.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cache) as temporary:
        # pip evaluates markers for its own interpreter, so give it a file without markers.
        wanted, fetched = Path(temporary) / "requirements.txt", Path(temporary) / "wheels"
        fetched.mkdir()
        if rest := _download_in_parallel(list(_locked(lock, target)), fetched, target):
            wanted.write_text("".join(f"{line}\n" for line in rest))
            action = f"fetching the wheels of {lock.parent.name}/{lock.name} for Python {target.python}"
            _download(["--require-hashes", "-r", str(wanted)], fetched, target, action)
        try:
            fetched.rename(folder)
        except OSError:
            if not folder.exists():  # otherwise a concurrent download created it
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
    for line in lock.read_text().replace("\\\n", " ").splitlines():
        pin, *hashes = line.split(" --hash=")
        if not pin.strip() or pin.lstrip().startswith("#"):
            continue
        requirement = Requirement(pin)
        if requirement.marker is None or requirement.marker.evaluate(target.markers):
            yield " ".join(
                [f"{requirement.name}{requirement.specifier}", *(f"--hash={h.strip()}" for h in hashes)]
            )


def _download(
    arguments: list[str], folder: Path, target: Target, action: str, source: Path | None = None
) -> None:
    platforms = [option for tag in target.platforms for option in ("--platform", tag)]
    python = ["--python-version", target.python, "--implementation", "cp", *platforms]
    command = [sys.executable, "-m", "pip", "download", "--no-deps", "--only-binary=:all:", *python]
    run([*command, "-d", str(folder), *arguments], action, folder=source)


def fetch(wanted: list[str], folder: Path, target: Target, source: Path | None) -> None:
    """Download wheels for ``target`` into ``folder``. Build a package from source if it has no wheel.

    ``wanted`` holds ``requirements.txt`` lines. Relative paths in them are relative to ``source``.

    Raises:
        ReleaseError: a package can be neither downloaded nor built.
    """
    if sys.platform == "linux" and target == own_target():
        _build(wanted, folder, source)
        return
    options = [line for line in wanted if line.startswith("--")]
    packages = [line for line in wanted if line and line not in options]
    if _try_download(wanted, folder, target, source):
        return
    lacking = [line for line in packages if not _download_or_build([*options, line], folder, target, source)]
    if lacking:
        raise ReleaseError(
            f"cannot download or build a wheel for Python {target.python} on {target.machine}:"
            f" {', '.join(lacking)}",
            next_step="choose versions that publish a wheel,"
            f" or build the wheels on a control machine with Python {target.python}",
        )


def _download_or_build(wanted: list[str], folder: Path, target: Target, source: Path | None) -> bool:
    """Download or build one package. Return whether that produced a wheel compatible with ``target``."""
    if _try_download(wanted, folder, target, source):
        return True
    with tempfile.TemporaryDirectory() as temporary, contextlib.suppress(ReleaseError):
        _build(wanted, Path(temporary), source)
        wheel = next(Path(temporary).glob("*.whl"))
        if target.takes(wheel):
            shutil.copy(wheel, folder)
            return True
    return False


def _try_download(wanted: list[str], folder: Path, target: Target, source: Path | None) -> bool:
    with _file(wanted) as name, contextlib.suppress(ReleaseError):
        _download(["-r", name], folder, target, "", source)
        return True
    return False


def _build(wanted: list[str], folder: Path, source: Path | None) -> None:
    with _file(wanted) as name:
        command = [sys.executable, "-m", "pip", "wheel", "--no-deps", "-w", str(folder), "-r", name]
        run(command, "fetching and building the app's dependencies", folder=source)


@contextlib.contextmanager
def _file(lines: list[str]) -> Iterator[str]:
    # Use a file, because other users could read index passwords on the command line.
    with tempfile.NamedTemporaryFile("w", suffix=".txt") as file:
        file.write("\n".join(lines))
        file.flush()
        yield file.name
