"""Packs all that a host installs from: the app, the kit and what they need, as wheels.

uv finds out which versions fit together. The kit insists on some packages, whose insides it works around. Of
the others the app says what it allows; within that its lock file counts first, then the kit's.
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

#: What the kit runs with in exactly the versions of requirements/worker.txt.
_FIRM: Final = (
    *("celery", "kombu", "amqp", "billiard", "redis", "celery-redbeat", "flower"),
    *("gevent", "eventlet", "greenlet"),
)
_COMPILE: Final = (
    *("uv", "pip", "compile", "--quiet", "--no-header", "--no-annotate"),
    *("--emit-index-url", "--emit-find-links"),
)
_WHEELS: Final = ["--only-binary", ":all:"]
#: How uv names a project on this machine: ``-e ../shared``, ``shared @ file:///home/me/shared``.
_PROJECT: Final = re.compile(r"(-e |\S+ @ )?(file://)?(?P<path>\.{0,2}/[^\[]*)(\[.*)?")
_PIN: Final = re.compile(r"[\w.\[\],-]+==")
#: Another file that a ``requirements.txt`` names.
_INCLUDE: Final = re.compile(r"^\s*(?:-r|-c|--requirement|--constraint)[\s=]*(\S+)", re.MULTILINE)


@dataclass(frozen=True)
class Resolved:
    """Where the app's dependencies came from."""

    beside: frozenset[Path]
    """Folders of other projects on this machine that the app needs, as in a monorepo."""
    pinned: bool
    """Whether all others are versions of an index. A URL or a file can change without its requirement."""


def pack(archive: Path, app: App, runtime: Path, kit: Path, target: Target) -> Resolved:
    """Make ``archive``: a tar of all wheels for hosts like ``target``, ``requirements.txt`` and ``app.txt``.

    ``runtime`` is the kit's own wheel, and ``kit`` a folder with those that the kit was tested with.

    Raises:
        ReleaseError: something the app needs cannot be had for ``target``, or not together with the kit.
    """
    with tempfile.TemporaryDirectory(dir=archive.parent) as temporary:
        folder = Path(temporary)
        for wheel in [*kit.glob("*.whl"), runtime, app.wheel]:
            shutil.copy(wheel, folder)
        resolved = _complete(folder, app, _name(runtime), target)
        _archive(archive, folder, app)
    return resolved


def repack(archive: Path, app: App, earlier: Path) -> None:
    """Make ``archive`` with the dependencies in ``earlier``, whose app had the same :func:`requirements`."""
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
    # An image runs pip out of its wheel, and has no need of it in the release.
    wheels = sorted(wheel for wheel in folder.glob("*.whl") if _name(wheel) != "pip")
    _write(folder / "requirements.txt", (f"{_name(wheel)}=={_version(wheel)}" for wheel in wheels))
    # Hosts share all other wheels between releases (role release).
    _write(folder / "app.txt", [app.wheel.name])
    with tarfile.open(archive, "w") as tar:
        for path in sorted(folder.glob("[!.]*")):
            tar.add(path, arcname=path.name)


def requirements(app: App) -> str:
    """Return a text that changes with what ``app`` requires, but not with its code or its own version."""
    name = _name(app.wheel)
    with zipfile.ZipFile(app.wheel) as wheel:
        found = [one for one in wheel.namelist() if re.fullmatch(r"[^/]+\.dist-info/METADATA", one)]
        lines = [line for one in found for line in wheel.read(one).partition(b"\n\n")[0].splitlines()]
    parts: list[object] = [name, app.extras, [line for line in lines if line.startswith(b"Requires-")]]
    files = [path for path in (app.requirements, app.lock, app.folder and app.folder / "uv.toml") if path]
    for path in files:  # which grows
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
    """Fetch what ``folder`` lacks, and drop versions that the app cannot use."""
    there = {_name(wheel): wheel for wheel in folder.glob("*.whl")}
    missing, beside = [], set()
    for line in _resolve(there, app, runtime, target):
        name, _, version = line.partition("==")
        match = _PROJECT.fullmatch(line)
        place = Path(app.folder or "/", unquote(match["path"])).resolve() if match else None
        if place and place.is_dir():
            beside.add(place)
        elif name not in there or Version(version) != _version(there[name]):
            missing.append(line)
            there.get(name, folder / "none").unlink(missing_ok=True)
    for project in beside:
        build(project, folder)
    packages = [line for line in missing if line and not line.startswith("--")]
    if packages:
        fetch(missing, folder, target, app.folder)
    return Resolved(frozenset(beside), all(_PIN.match(line) for line in packages))


def _resolve(there: dict[str, Path], app: App, runtime: str, target: Target) -> list[str]:
    """Return what the app and the kit need besides their own wheels, as lines of a ``requirements.txt``."""
    made = {_name(app.wheel): app.extras, runtime: ""}
    kit = {name: str(_version(wheel)) for name, wheel in there.items() if name not in made}
    firm = [f"{name}=={kit[name]}" for name in _FIRM if name in kit]
    known = {**kit, **(_locked(app.lock) if app.lock else {})}
    own = [f"{name}{extras} @ {there[name].as_uri()}" for name, extras in made.items()]
    with tempfile.TemporaryDirectory() as temporary:
        roots = [_write(Path(temporary, "roots.in"), [*own, *kit]), *filter(None, [app.requirements])]
        constraints = _write(Path(temporary, "firm.txt"), firm)
        # uv keeps the versions that its output has already, where that is possible.
        output = _write(Path(temporary, "resolved.txt"), (f"{name}=={known[name]}" for name in known))
        command = [*_COMPILE, "--python", sys.executable, "--python-version", target.python]
        command += ["--python-platform", f"{target.machine}-manylinux_2_{GLIBC}"]
        command += [f"--no-emit-package={name}" for name in made]
        # The app may name the kit's runtime itself, from where its developers have it: this one counts.
        command += ["--overrides", str(_write(Path(temporary, "runtime.txt"), own[-1:]))]
        command += ["--constraints", str(constraints), "--output-file", str(output), *map(str, roots)]
        # Mostly the kit's wheels are enough, and no index need be asked. Else what has a wheel comes first.
        offline = ["--offline", "--no-index", "--find-links", str(there[runtime].parent)]
        for options in [_WHEELS] if app.lock else [offline, _WHEELS]:
            with contextlib.suppress(ReleaseError):
                run([*command, *options], "", folder=app.folder)
                return output.read_text().splitlines()
        doing = f"resolving what the app needs together with the kit's packages on Python {target.python}"
        try:
            run(command, doing, folder=app.folder)
        except ReleaseError as error:
            advice = conflicts.advice(str(error), target, app, firm)
            raise ReleaseError(str(error), next_step=advice) from None
        return output.read_text().splitlines()


def _locked(lock: Path) -> dict[str, str]:
    """Return the versions in a lock file, but of packages that have several, each for some platform."""
    packages = tomllib.loads(lock.read_text()).get("package", [])
    versions = {canonicalize_name(package["name"]): package.get("version") for package in packages}
    times = Counter(canonicalize_name(package["name"]) for package in packages)
    return {name: version for name, version in versions.items() if version and times[name] == 1}


def _write(path: Path, lines: Iterable[str]) -> Path:
    path.write_text("".join(f"{line}\n" for line in lines))
    return path


def _name(wheel: Path) -> str:
    return parse_wheel_filename(wheel.name)[0]


def _version(wheel: Path) -> Version:
    return parse_wheel_filename(wheel.name)[1]
