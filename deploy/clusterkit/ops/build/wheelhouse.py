"""Pack the wheels of the app, clusterkit's runtime and their dependencies into a release's archive."""

import hashlib
import json
import re
import tarfile
import tempfile
import zipfile
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote
lazy from collections.abc import Callable, Iterable, Mapping

from packaging.utils import canonicalize_name

from clusterkit.ops.build import dependencies, helpers, inherited, plain_folder, project
from clusterkit.ops.build.app_wheel import build
from clusterkit.ops.build.packages import CompileError, Fetcher
from clusterkit.ops.build.resolver import Additions, Resolver, pins
from clusterkit.ops.build.wheels import Target, content_digest, metadata, name_of, version_of
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.state.sharing import layer
from clusterkit.ops.state.sharing.archives import APP, IDENTITY
from clusterkit.runtime.core.config.app_setup import SETTINGS_FILE, SETTINGS_PACKAGE
lazy from clusterkit.ops.build.app_inputs import App

#: uv's notation for a local project: ``-e ../shared``, ``shared @ file:///home/me/shared``.
_PROJECT: Final = re.compile(r"(-e |\S+ @ )?(file://)?(?P<path>\.{0,2}/[^\[]*)(\[.*)?")
#: A URL that always gives the same file.
_HASHED_URL: Final = re.compile(r"\S+ @ https?://\S+#sha256=[0-9a-f]{64}")
_ADDED: Final = "added.txt"
_SETTINGS_WHEEL: Final = f"{SETTINGS_PACKAGE}-0-py3-none-any.whl"
_SETTINGS_FOLDER: Final = f"{SETTINGS_PACKAGE}-0.dist-info"


@dataclass(frozen=True)
class Resolved:
    """The result of resolving an app's dependencies: warnings, and which dependencies may change later."""

    siblings: frozenset[Path]
    """Folders of other local projects that the app depends on, as in a monorepo, and local wheels."""
    pinned: bool
    """Whether all other dependencies are pinned index versions, not URLs or other files, which can change."""
    remarks: tuple[str, ...]
    """Warnings about the chosen versions."""


@dataclass(frozen=True)
class Inputs:
    """The platform-independent inputs for building a release's archive of wheels."""

    app: App
    runtime: Path
    """The wheel of clusterkit's runtime library."""
    additions: Additions
    cache: Path
    """The folder that keeps downloaded and compiled dependencies between builds."""
    report: Callable[[str], None]
    settings: Mapping[str, object] = field(default_factory=dict)
    """The inventory keys that the release records, if they are set. See `recorded_settings`."""


def pack(
    archive: Path,
    inputs: Inputs,
    kit: Path,
    target: Target,
    running: inherited.Archive = inherited.Archive(),  # noqa: B008 - immutable
) -> Resolved:
    """Write a tar ``archive`` of the app's wheel and all its dependencies for the platform ``target``.

    ``kit`` is a folder with the wheels of clusterkit's own dependencies, such as Celery. A wheel from that
    folder is used whenever its version satisfies the app's requirements. So are the versions of ``running``.
    The dependencies are stored beside the archive (`layer`).

    Raises:
        ReleaseError: the requirements conflict, or a dependency is unavailable for ``target``.
    """
    inputs.report(f"resolving the app's dependencies for Python {target.python}")
    resolver = Resolver(inputs.app, inputs.runtime, kit, target, inputs.additions, deployed=running.versions)
    lines = resolver.resolve()
    resolver.check_excluded(lines)
    try:
        return _pack(archive, inputs, resolver, lines, running)
    except CompileError as error:
        if not error.names <= pins(lines).keys():
            raise resolver.with_cure(error, error.reasons) from None
        try:
            lines = resolver.resolve(wheels_only=error.names)
        except ReleaseError:
            raise resolver.with_cure(error, error.reasons) from None
        names = ", ".join(sorted(error.names))
    resolved = _pack(archive, inputs, resolver, lines, running)
    remark = f"{names} could not be built from source, so the release has an older version that has a wheel"
    return replace(resolved, remarks=(*resolved.remarks, remark))


def _pack(
    archive: Path, inputs: Inputs, resolver: Resolver, lines: list[str], running: inherited.Archive
) -> Resolved:
    app, kit = inputs.app, {_pin(wheel): wheel for wheel in resolver.kit.glob("*.whl")}
    options = [line for line in lines if line.startswith("--")]
    present, missing, siblings, local = [inputs.runtime], [], set(), {}
    for line in lines:
        match = _PROJECT.fullmatch(line)
        place = Path(app.folder or "/", unquote(match["path"])).resolve() if match else None
        if place and place.is_dir():
            siblings.add(place)
        elif line in kit and resolver.hashes.of(line).allows(_sha256(kit[line])):
            present.append(kit[line])
        elif line and line not in options:
            missing.append(line)
            if place and place.suffix == ".whl":
                local[line] = place
    with tempfile.TemporaryDirectory(dir=archive.parent) as temporary:
        folder = Path(temporary)
        for sibling in siblings:
            inputs.report(f"building {sibling}")
            selection = app.selection.starting_at(app.folder)
            wheel = build(sibling, folder / "sibling", resolver.target.builder(), selection)
            wheel.rename(folder / wheel.name)
        offers = resolver.files(lines) if missing else {}
        sdists = _sdists(missing, offers, resolver)
        if wanted := [
            line for line in missing if not (line in sdists and running.compiled(sdists[line], folder))
        ]:
            fetcher = Fetcher(folder, inputs.cache, resolver.target, options, app.folder, inputs.report)
            fetcher.fetch(wanted, offers, resolver.hashes)
        files = [*present, *folder.glob("*.whl")]
        resolver.hashes.check_unlisted(missing, _added_requirements(inputs), files, resolver.target)
        if inputs.settings:
            _record_settings(inputs.settings, folder)
        inputs.report("packing the release")
        with tarfile.open(archive, "w") as tar:
            for wheel in sorted([*present, *folder.glob("*.whl")], key=name_of):
                _link(tar, archive.parent, wheel.name, wheel)
            names = {name_of(wheel): wheel.name for wheel in files}
            compiled = (f"{sdist} {names[line.partition('==')[0]]}" for line, sdist in sdists.items())
            _add_lines(tar, inherited.COMPILED, compiled)
            _add_lines(tar, _ADDED, resolver.added(lines))
            _add_app(tar, app)
    pinned = all(pins([line]) or line in local or _HASHED_URL.fullmatch(line) for line in missing)
    return Resolved(frozenset({*siblings, *local.values()}), pinned, tuple(resolver.remarks(lines)))


def _sdists(lines: list[str], offers: Mapping[str, dict[str, Any]], resolver: Resolver) -> dict[str, str]:
    """Return the hash of the source distribution and the platform, for those ``lines`` that have no wheel."""
    files = {
        line: resolver.hashes.of(line).choose(offers.get(line.partition("==")[0], {}), resolver.target)
        for line in lines
    }
    return {
        line: f"{file.sha256}-{resolver.target}" for line, file in files.items() if file and not file.is_wheel
    }


def _link(tar: tarfile.TarFile, folder: Path, name: str, path: Path) -> None:
    with path.open("rb") as file:
        chunks = layer.chunks_of(file)
    layer.link(tar, name, layer.store(folder, chunks, partial(project.hard_link, path)))


def _added_requirements(inputs: Inputs) -> list[str]:
    """Return the requirements that clusterkit and the inventory add to the app's list of dependencies."""
    app, additions = inputs.app, inputs.additions
    groups = dependencies.groups(app.folder) if app.folder and not app.lock else {}
    return [
        f"{name_of(inputs.runtime)}{additions.runtime_extras}",
        *additions.packages,
        *additions.overrides,
        *app.packages,
        *(package for group in app.groups for package in groups.get(group, ())),
    ]


def _sha256(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()


def _record_settings(settings: Mapping[str, object], folder: Path) -> None:
    """Write a wheel that has only ``settings``, so that they reach every installation of the release."""
    files = {
        SETTINGS_FILE: json.dumps(settings),
        "METADATA": f"Metadata-Version: 2.1\nName: {SETTINGS_PACKAGE}\nVersion: 0\n",
        "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    files["RECORD"] = "".join(f"{_SETTINGS_FOLDER}/{name},,\n" for name in (*files, "RECORD"))
    with zipfile.ZipFile(folder / _SETTINGS_WHEEL, "w") as wheel:
        for name, text in files.items():
            wheel.writestr(zipfile.ZipInfo(f"{_SETTINGS_FOLDER}/{name}"), text)


def recorded_settings(archive: Path) -> object:
    """Return the `Inputs.settings` that a release's ``archive`` was built with."""
    for _, file in layer.members(archive, _SETTINGS_WHEEL):
        with zipfile.ZipFile(file) as wheel:
            return json.loads(wheel.read(f"{_SETTINGS_FOLDER}/{SETTINGS_FILE}"))
    return {}


def with_app(archive: Path, app: App, earlier: Path) -> None:
    """Write ``archive`` with the app's new wheel, and with links to the dependencies of ``earlier``."""
    replaced = {*layer.read(earlier, APP).decode().split(), APP, inherited.VERSIONS, IDENTITY}
    with tarfile.open(earlier) as old, tarfile.open(archive, "w") as tar:
        for member in old:
            if member.name not in replaced:
                tar.addfile(member, None if member.issym() else old.extractfile(member))
        _add_app(tar, app)


def complete(archive: Path, runtime: Path, kit: Path, target: Target) -> str:
    """Add Flower, the metrics exporter and any bundled Python interpreter to the ``archive`` of `pack`.

    ``runtime`` is the wheel of clusterkit's runtime library, which contains the exporter. ``kit`` is the
    folder of clusterkit's downloaded dependencies. Return a digest of everything but the app. Raise
    `ReleaseError` if the interpreter cannot be downloaded.
    """
    files = {f"helpers/{wheel.name}": wheel for wheel in (*helpers.wheels(kit), runtime)}
    if target.shipped:
        python = target.shipped.archive()
        files[f"python/{python.name}"] = python
    with tarfile.open(archive, "a") as tar:
        for name, path in files.items():
            _link(tar, archive.parent, name, path)
    # An interpreter's name has the digest of its packages.
    contents = [
        (name, content_digest(path) if name.endswith(".whl") else "")
        for name, path in sorted(layer.linked(archive).items())
    ]
    return hashlib.sha256(repr(contents).encode()).hexdigest()[:12]


def identify(archive: Path, app: str, dependencies: str) -> None:
    """Record the digests of the ``app`` and of its ``dependencies`` in ``archive``."""
    with tarfile.open(archive, "a") as tar:
        layer.add(tar, IDENTITY, f"{app} {dependencies}".encode())


def shipped_python(archive: Path) -> str:
    """Return the version of the interpreter in a release's ``archive``, such as ``3.13``; "" for none."""
    with tarfile.open(archive) as tar:
        matches = (re.match(r"python/python-(\d+\.\d+)", name) for name in tar.getnames())
    return next((match[1] for match in matches if match), "")


def versions(archive: Path) -> dict[str, str]:
    """Return name -> version for the packages that a release's ``archive`` installs for the app."""
    with tarfile.open(archive) as tar:
        return pins(map(_pin, _wheels(tar)))


def added(archive: Path) -> list[str]:
    """Return the names of the packages in a release's ``archive`` that only clusterkit requires."""
    return layer.read(archive, _ADDED).decode().split()


def _wheels(tar: tarfile.TarFile) -> list[Path]:
    return [Path(name) for name in tar.getnames() if name.endswith(".whl") and "/" not in name]


def _add_app(tar: tarfile.TarFile, app: App) -> None:
    with app.wheel.open("rb") as file:  # a wheel that `app_source` names may be a link
        tar.addfile(tar.gettarinfo(arcname=app.wheel.name, fileobj=file), file)
    _add_lines(tar, inherited.VERSIONS, [_pin(wheel) for wheel in sorted(_wheels(tar))])
    # Hosts share all other wheels between releases (role release).
    _add_lines(tar, APP, [app.wheel.name])


def _add_lines(tar: tarfile.TarFile, name: str, lines: Iterable[str]) -> None:
    layer.add(tar, name, "".join(f"{line}\n" for line in lines).encode())


def requirements(app: App) -> str:
    """Return a cache key that changes with the app's requirements, but not with its code or version."""
    name = name_of(app.wheel)
    parts: list[object] = [name, app.extras, app.packages]
    parts += [line for line in metadata(app.wheel).splitlines() if line.startswith("Requires-")]
    parts.append(app.lines_digest)
    for path in [*app.dependency_files, *(app.folder.glob("uv.toml") if app.folder else ())]:
        if path.name in {"uv.lock", "pyproject.toml"}:
            content = plain_folder.pyproject(path.parent, path.name)
            for package in [content.get("project", {}), *content.get("package", [])]:
                if package is content.get("project") or canonicalize_name(package.get("name", "")) == name:
                    package.pop("version", None)
            parts.append(content)
        else:
            parts.append(path.read_bytes())
    return repr(parts)


def _pin(wheel: Path) -> str:
    return f"{name_of(wheel)}=={version_of(wheel)}"
