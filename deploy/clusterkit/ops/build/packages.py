"""Get a wheel for each of the app's resolved dependencies: from the cache, by download, or by a build.

The cache key is the SHA-256 hash of the package's file on the package index (such as PyPI). Other
dependencies, such as URLs, are fetched every time by pip, which checks the hashes that the app lists.
"""

import contextlib
import os
import shutil
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final  # noqa: TID251
lazy from collections.abc import Callable, Iterator, Mapping

from clusterkit.ops.build import interpreter, project, wheels
from clusterkit.ops.build.tools import BACKEND_FAILURE, COMPILER_ADVICE, ToolError, run
from clusterkit.ops.common import durable
from clusterkit.ops.common.errors import ReleaseError

if TYPE_CHECKING:  # a dataclass would resolve these imports if they were lazy
    from clusterkit.ops.build.hashes import Hashes, Listed
    from clusterkit.ops.build.wheels import IndexFile, Target

#: Seconds after its last use until a wheel is removed from the cache: 30 days.
_MAX_AGE: Final = 30 * 24 * 3600


class CompileError(ReleaseError):
    """Some dependencies have no wheel and cannot be built from source. ``names`` lists them."""

    def __init__(self, reasons: Mapping[str, str], target: Target) -> None:
        self.reasons = reasons
        self.names = {line.partition("==")[0] for line in reasons}
        summary = f"no wheel for Python {target.python} on {target.machine}: {', '.join(reasons)}"
        super().__init__("\n".join([summary, *reasons.values()]), next_step=COMPILER_ADVICE)


@dataclass(frozen=True)
class _Package:
    line: str
    file: IndexFile | None
    listed: Listed

    @property
    def requirement(self) -> str:
        # The hash keeps pip from taking a package of the same name from another index.
        hashes = [f"sha256:{self.file.sha256}"] if self.file else sorted(self.listed.hashes)
        return " ".join([self.line, *(f"--hash={digest}" for digest in hashes)])


@dataclass(frozen=True)
class Fetcher:
    """Downloads or builds wheels for ``target`` into ``folder``. ``report`` receives progress messages."""

    folder: Path
    cache: Path
    target: Target
    options: list[str]
    """The index options, as lines of a requirements file."""
    source: Path | None
    """The folder that relative paths start from."""
    report: Callable[[str], None]

    def fetch(self, lines: list[str], files: Mapping[str, dict[str, Any]], hashes: Hashes) -> None:
        """Put a wheel into `folder` for each requirement in ``lines``, from the cache, the index or a build.

        ``files`` maps package names to their ``pylock.toml`` tables, which have the URLs and hashes.
        Of a package that the app lists in ``hashes``, only those files are used.

        Raises:
            CompileError: lists every package that has no wheel and cannot be built.
            ReleaseError: a download failed, or the index lacks the listed files.
        """
        self.cache.mkdir(parents=True, exist_ok=True)
        packages = []
        for line in lines:
            listed, offered = hashes.of(line), files.get(line.partition("==")[0], {})
            packages.append(_Package(line, listed.choose(offered, self.target), listed))
        missing = [package for package in packages if not self._from_cache(package)]
        binary = [package for package in missing if package.file and package.file.is_wheel]
        self._download(binary)
        self._build([package for package in missing if package not in binary])
        for entry in self.cache.iterdir():
            with contextlib.suppress(FileNotFoundError):  # a concurrent build's temporary folder
                if entry.stat().st_mtime < time.time() - _MAX_AGE:
                    shutil.rmtree(entry)

    def _entry(self, file: IndexFile) -> Path:
        return self.cache / (file.sha256 if file.is_wheel else f"{file.sha256}-{self.target}")

    def _from_cache(self, package: _Package) -> bool:
        wheel = next(self._entry(package.file).glob("*.whl"), None) if package.file else None
        if wheel:
            os.utime(wheel.parent)
            project.hard_link(wheel, self.folder / wheel.name)
        return wheel is not None

    def _keep(self, package: _Package, wheel: Path) -> None:
        project.hard_link(wheel, self.folder / wheel.name)
        if package.file:
            self._entry(package.file).mkdir(exist_ok=True)
            durable.move(wheel, self._entry(package.file) / wheel.name)

    @contextlib.contextmanager
    def _scratch(self) -> Iterator[Path]:
        with tempfile.TemporaryDirectory(dir=self.cache) as temporary:
            yield Path(temporary)

    def _download(self, packages: list[_Package]) -> None:
        failed = {}
        with self._scratch() as scratch, ThreadPoolExecutor(wheels.DOWNLOADS) as pool:
            downloads = pool.map(lambda package: package.file and package.file.download(scratch), packages)
            for number, package in enumerate(packages, 1):
                self.report(f"downloading {package.line} ({number} of {len(packages)})")
                if wheel := next(downloads):
                    self._keep(package, wheel)
                else:
                    failed[package.line.partition("==")[0]] = package
            if failed:  # pip is slower, but can log in to an index
                self.report(f"downloading {len(failed)} packages with pip")
                self._pip_download(list(failed.values()), scratch)
                for wheel in list(scratch.glob("*.whl")):
                    self._keep(failed[wheels.name_of(wheel)], wheel)

    def _pip_download(self, packages: list[_Package], scratch: Path) -> None:
        lines = [*self.options, *(package.requirement for package in packages)]
        wheels.pip_download(lines, scratch, self.target, "downloading the app's dependencies", self.source)

    def _build(self, packages: list[_Package]) -> None:
        reasons = {}
        with ThreadPoolExecutor(os.cpu_count()) as pool:
            builds = pool.map(self._build_one, packages)
            for number, package in enumerate(packages, 1):
                self.report(f"building {_label(package)} ({number} of {len(packages)})")
                if reason := next(builds):
                    reasons[_label(package)] = reason
        if reasons:
            raise CompileError(reasons, self.target)

    def _build_one(self, package: _Package) -> str:
        """Build a package's wheel. Return the reason for a failure, or an empty string."""
        with self._scratch() as scratch:
            try:
                self._make_wheel(package, scratch)
            except ReleaseError as error:
                # A wheel also avoids the network errors of a build's own downloads, such as Rust crates.
                if isinstance(error, ToolError) or BACKEND_FAILURE in str(error):
                    return str(error)
                raise
            wheel = next(scratch.glob("*.whl"))
            if not self.target.takes(wheel):
                return f"this machine built {wheel.name}, which the hosts cannot install"
            self._keep(package, wheel)
        return ""

    def _make_wheel(self, package: _Package, scratch: Path) -> None:
        if not package.file and self.target != wheels.own_target():
            with contextlib.suppress(ToolError):  # it may be a wheel for another platform
                self._pip_download([package], scratch)
            if any(scratch.glob("*.whl")):
                return
        python, action = interpreter.executable(self.target.python), f"building {_label(package)} from source"
        if package.file and (sdist := package.file.download(scratch)):
            # uv caches the build's own requirements; pip installs them for each package.
            command = ["uv", "build", "--wheel", "--python", python, "--out-dir", str(scratch), str(sdist)]
            run(command, action, folder=self.source)
            return
        with wheels.requirements_file([*self.options, package.requirement]) as name:
            command = ["pip", "--python", python, "wheel", "--no-deps", "-w", str(scratch), "-r", name]
            run([sys.executable, "-Pm", *command], action, folder=self.source)


def _label(package: _Package) -> str:
    """Return the package's requirement line without its URL, which may contain a password."""
    return package.line.partition(" @ ")[0]
