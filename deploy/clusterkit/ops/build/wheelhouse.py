"""Resolve the app's dependencies with uv, and pack them as wheels with the app and clusterkit's runtime.

Packages whose internals clusterkit patches are pinned exactly. Other packages follow the app's requirements.
For those, uv prefers the versions in the app's lock file, then the versions in clusterkit's lock file.
"""

from __future__ import annotations

import contextlib
import re
import shutil
import sys
import tarfile
import tempfile
import tomllib
import zipfile
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

from packaging.utils import canonicalize_name, parse_wheel_filename
from packaging.version import Version

from clusterkit.ops.build import conflicts
from clusterkit.ops.build.app_wheel import build
from clusterkit.ops.build.tools import run
from clusterkit.ops.build.wheels import GLIBC, fetch
from clusterkit.ops.common.errors import ReleaseError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from clusterkit.ops.build.app_wheel import App
    from clusterkit.ops.build.wheels import Target

#: Packages that must have exactly the versions in requirements/worker.txt.
_PINNED: Final = (
    *("celery", "kombu", "amqp", "billiard", "redis", "celery-redbeat", "flower"),
    *("gevent", "eventlet", "greenlet"),
)
_COMPILE: Final = (
    *("uv", "pip", "compile", "--quiet", "--no-header", "--no-annotate"),
    *("--emit-index-url", "--emit-find-links"),
)
_WHEELS: Final = ["--only-binary", ":all:"]
#: uv's notation for a local project: ``-e ../shared``, ``shared @ file:///home/me/shared``.
_PROJECT: Final = re.compile(r"(-e |\S+ @ )?(file://)?(?P<path>\.{0,2}/[^\[]*)(\[.*)?")
_PIN: Final = re.compile(r"[\w.\[\],-]+==")
#: A reference to another file in a ``requirements.txt``.
_INCLUDE: Final = re.compile(r"^\s*(?:-r|-c|--requirement|--constraint)[\s=]*(\S+)", re.MULTILINE)


@dataclass(frozen=True)
class Resolved:
    """Describes the sources of an app's resolved dependencies: local projects, a package index or URLs."""

    siblings: frozenset[Path]
    """Folders of other local projects that the app depends on, as in a monorepo."""
    pinned: bool
    """Whether all other dependencies are pinned index versions, not URLs or files, which can change."""


def pack(archive: Path, app: App, runtime: Path, kit: Path, target: Target) -> Resolved:
    """Write a tar ``archive`` of ``requirements.txt``, ``app.txt`` and all wheels for ``target``.

    ``runtime`` is the wheel of clusterkit's runtime library; the folder ``kit`` has its pinned dependencies.

    Raises:
        ReleaseError: a dependency is unavailable for ``target``, or conflicts with clusterkit's pins.
    """
    with tempfile.TemporaryDirectory(dir=archive.parent) as temporary:
        folder = Path(temporary)
        for wheel in [*kit.glob("*.whl"), runtime, app.wheel]:
            shutil.copy(wheel, folder)
        resolved = _complete(folder, app, _name(runtime), target)
        _archive(archive, folder, app)
    return resolved


def repack(archive: Path, app: App, earlier: Path) -> None:
    """Write ``archive`` with the app's new wheel and the dependency wheels of the archive ``earlier``."""
    with tempfile.TemporaryDirectory(dir=archive.parent) as temporary, tarfile.open(earlier) as tar:
        folder = Path(temporary)
        for member in tar:
            wheel, source = folder / Path(member.name).name, tar.extractfile(member)
            if source and wheel.suffix == ".whl" and _name(wheel) != _name(app.wheel):
                with wheel.open("wb") as file:
                    shutil.copyfileobj(source, file)
        shutil.copy(app.wheel, folder)
        _archive(archive, folder, app)


def _archive(archive: Path, folder: Path, app: App) -> None:
    # Image builds run pip directly from its wheel, so the release need not install it.
    wheels = sorted(wheel for wheel in folder.glob("*.whl") if _name(wheel) != "pip")
    _write(folder / "requirements.txt", (f"{_name(wheel)}=={_version(wheel)}" for wheel in wheels))
    # Hosts share all other wheels between releases (role release).
    _write(folder / "app.txt", [app.wheel.name])
    with tarfile.open(archive, "w") as tar:
        for path in sorted(folder.glob("[!.]*")):
            tar.add(path, arcname=path.name)


def requirements(app: App) -> str:
    """Return a cache key that changes with the app's requirements, but not with its code or version."""
    name = _name(app.wheel)
    with zipfile.ZipFile(app.wheel) as wheel:
        found = [one for one in wheel.namelist() if re.fullmatch(r"[^/]+\.dist-info/METADATA", one)]
        lines = [line for one in found for line in wheel.read(one).partition(b"\n\n")[0].splitlines()]
    parts: list[object] = [name, app.extras, [line for line in lines if line.startswith(b"Requires-")]]
    files = [path for path in (app.requirements, app.lock, app.folder and app.folder / "uv.toml") if path]
    for path in files:  # included files are appended during the loop
        text = path.read_text(errors="replace") if path.is_file() else ""
        if path == app.lock or path.name == "pyproject.toml":
            content = tomllib.loads(text)
            for package in [content.get("project", {}), *content.get("package", [])]:
                if package is content.get("project") or canonicalize_name(package.get("name", "")) == name:
                    package.pop("version", None)
            parts.append(content)
        else:
            parts.append(text)
            included = {(path.parent / other).resolve() for other in _INCLUDE.findall(text)}
            files += sorted(included.difference(files))
    return repr(parts)


def _complete(folder: Path, app: App, runtime: str, target: Target) -> Resolved:
    """Add the app's missing dependencies to ``folder``, replacing wheels that have the wrong version."""
    present = {_name(wheel): wheel for wheel in folder.glob("*.whl")}
    missing, siblings = [], set()
    for line in _resolve(present, app, runtime, target):
        name, _, version = line.partition("==")
        match = _PROJECT.fullmatch(line)
        place = Path(app.folder or "/", unquote(match["path"])).resolve() if match else None
        if place and place.is_dir():
            siblings.add(place)
        elif name not in present or Version(version) != _version(present[name]):
            missing.append(line)
            present.get(name, folder / "none").unlink(missing_ok=True)
    for project in siblings:
        build(project, folder)
    packages = [line for line in missing if line and not line.startswith("--")]
    if packages:
        fetch(missing, folder, target, app.folder)
    return Resolved(frozenset(siblings), all(_PIN.match(line) for line in packages))


def _resolve(present: dict[str, Path], app: App, runtime: str, target: Target) -> list[str]:
    built = {_name(app.wheel): app.extras, runtime: ""}
    kit = {name: str(_version(wheel)) for name, wheel in present.items() if name not in built}
    pins = [f"{name}=={kit[name]}" for name in _PINNED if name in kit]
    known = {**kit, **(_locked(app.lock) if app.lock else {})}
    own = [f"{name}{extras} @ {present[name].as_uri()}" for name, extras in built.items()]
    with tempfile.TemporaryDirectory() as temporary:
        roots = [_write(Path(temporary, "roots.in"), [*own, *kit]), *filter(None, [app.requirements])]
        constraints = _write(Path(temporary, "firm.txt"), pins)
        # uv prefers the versions that are already in its output file.
        output = _write(Path(temporary, "resolved.txt"), (f"{name}=={known[name]}" for name in known))
        command = [*_COMPILE, "--python", sys.executable, "--python-version", target.python]
        command += ["--python-platform", f"{target.machine}-manylinux_2_{GLIBC}"]
        command += [f"--no-emit-package={name}" for name in built]
        # The app may depend on its own copy of the runtime. Override that with this one.
        command += ["--overrides", str(_write(Path(temporary, "runtime.txt"), own[-1:]))]
        command += ["--constraints", str(constraints), "--output-file", str(output), *map(str, roots)]
        # Try the cached wheels first, which usually suffice. Then prefer versions that have a wheel.
        offline = ["--offline", "--no-index", "--find-links", str(present[runtime].parent)]
        for options in [_WHEELS] if app.lock else [offline, _WHEELS]:
            with contextlib.suppress(ReleaseError):
                run([*command, *options], "", folder=app.folder)
                return output.read_text().splitlines()
        action = f"resolving the dependencies of the app and clusterkit for Python {target.python}"
        try:
            run(command, action, folder=app.folder)
        except ReleaseError as error:
            advice = conflicts.advice(str(error), target, app, pins)
            raise ReleaseError(str(error), next_step=advice) from None
        return output.read_text().splitlines()


def _locked(lock: Path) -> dict[str, str]:
    """Return the versions in a lock file, except for packages with several platform-specific versions."""
    packages = tomllib.loads(lock.read_text()).get("package", [])
    versions = {canonicalize_name(package["name"]): package.get("version") for package in packages}
    counts = Counter(canonicalize_name(package["name"]) for package in packages)
    return {name: version for name, version in versions.items() if version and counts[name] == 1}


def _write(path: Path, lines: Iterable[str]) -> Path:
    path.write_text("".join(f"{line}\n" for line in lines))
    return path


def _name(wheel: Path) -> str:
    return parse_wheel_filename(wheel.name)[0]


def _version(wheel: Path) -> Version:
    return parse_wheel_filename(wheel.name)[1]
