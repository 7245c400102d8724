"""Builds a release on the control machine: archives of wheels that hosts install without an index.

A release is the user's app, the kit's runtime and everything they need. Its id comes from the contents,
so building the same thing twice gives the same release, and a host that has it has nothing to do. There is
one archive for each Python that the hosts have; the release and its id are the same in all of them.
"""

from __future__ import annotations

import hashlib
import json
import re
import tempfile
import zipfile
from collections.abc import Callable, Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from packaging.utils import InvalidWheelFilename, parse_wheel_filename

from clusterkit.ops.build import app_wheel, plain_folder, project, repository, wheelhouse, wheels
from clusterkit.ops.build.wheels import Target, own_target
from clusterkit.ops.common.errors import ReleaseError

if TYPE_CHECKING:
    from clusterkit.ops.build.app_wheel import App
    from clusterkit.ops.inventory.model import AppSource, Cluster

__all__ = ["Release", "Target", "build", "kept", "own_target"]

Report = Callable[[str], None]
#: The project of the library that workers and producers install.
RUNTIME: Final = Path(__file__).parents[2] / "runtime"


@dataclass(frozen=True)
class Release:
    """A built release: its id, and an archive (a tar of wheels and ``requirements.txt``) per Python.

    ``remarks`` are about its building; one that was built before has none.
    """

    id: str
    archives: dict[Target, Path]
    remarks: tuple[str, ...] = field(default=(), compare=False)


def build(cluster: Cluster, targets: Collection[Target], report: Report = lambda _: None) -> Release:
    """Build the release of ``cluster``'s app for hosts like ``targets``, or find it built already.

    ``report`` is told what is being done. Wheels of the kit and of what it needs are kept for all clusters
    under ``.cluster/wheels``; releases under the cluster's state directory.

    Raises:
        ReleaseError: the app could not be found, built, or its dependencies not be had.
    """
    _check_source(cluster.app, targets)
    lock = cluster.root / "requirements" / ("traces.txt" if cluster.traces else "worker.txt")
    builds = cluster.state_dir / "builds"
    builds.mkdir(parents=True, exist_ok=True)
    fingerprint = [_fingerprint(cluster.app), cluster.celery_app, tree_digest(RUNTIME), _file_digest(lock)]
    sources = _digest([*fingerprint, str(own_target())])
    # The sources' fingerprint only saves building what is built; the id is the contents'.
    known = builds / f"sources-{sources}.json"
    if found := _built_before(known, targets):
        return found
    with tempfile.TemporaryDirectory(dir=builds) as temporary, ThreadPoolExecutor() as pool:
        work = Path(temporary)
        report("building the app and the kit's runtime; fetching wheels")
        making = pool.submit(app_wheel.make, cluster.app, cluster.celery_app, work / "app")
        own = pool.submit(runtime_wheel, cluster.root)
        cache = cluster.root / ".cluster" / "wheels"
        kit = {target: pool.submit(wheels.kit_wheels, lock, cache, target) for target in targets}
        app = making.result()
        _check_fits(app.wheel, targets)
        same_kit = [_wheel_digest(own.result()), _file_digest(lock)]
        built = _release(builds, _digest([*_contents(app), *same_kit]), targets)
        missing = {
            target: work / f"{target}.tar" for target, place in built.archives.items() if not place.exists()
        }
        # While the app requires the same, it keeps the dependencies that were resolved for it.
        resolved = builds / f"requirements-{_digest([wheelhouse.requirements(app), *same_kit])}.json"
        if _same_neighbours(resolved, app) and (earlier := _built_before(resolved, missing)):
            for target, archive in missing.items():
                wheelhouse.repack(archive, app, earlier.archives[target])
            beside, pinned = json.loads(resolved.read_text())["beside"], True
        else:
            report("resolving what the app needs besides")
            packed = [
                pool.submit(wheelhouse.pack, archive, app, own.result(), kit[target].result(), target)
                for target, archive in missing.items()
            ]
            beside = {str(folder): tree_digest(folder) for done in packed for folder in done.result().beside}
            pinned = all(done.result().pinned for done in packed)
        if beside:
            built = _release(builds, _digest([built.id, *sorted(beside.values())]), targets)
        for target, archive in missing.items():
            archive.rename(built.archives[target])
        if missing and pinned:
            resolved.write_text(json.dumps({"release": built.id, "beside": beside, "app": str(app.folder)}))
    # What was beside it in a git repository is that commit's.
    noted = beside if cluster.app.kind == "path" else {}
    known.write_text(json.dumps({"release": built.id, "beside": noted}))
    return replace(built, remarks=app.remarks)


def runtime_wheel(root: Path) -> Path:
    """Return the wheel of the kit's runtime, which is built once for this state of its source.

    Raises:
        ReleaseError: it could not be built.
    """
    cache = root / ".cluster" / "wheels"
    folder = cache / f"runtime-{tree_digest(RUNTIME)}"
    if not folder.exists():
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cache) as temporary:
            made = Path(temporary) / "wheel"
            app_wheel.build(RUNTIME, made)
            try:
                made.rename(folder)
            except OSError:
                if not folder.exists():  # another cluster's command was faster
                    raise
    return next(folder.glob("*.whl"))


def _built_before(known: Path, targets: Collection[Target]) -> Release | None:
    """Return the release that ``known`` notes, if it is there and no project beside the app changed."""
    if not known.exists():
        return None
    noted = json.loads(known.read_text())
    built = _release(known.parent, noted["release"], targets)
    beside = {Path(folder): digest for folder, digest in noted.get("beside", {}).items()}
    same = all(folder.is_dir() and tree_digest(folder) == digest for folder, digest in beside.items())
    return built if same and all(archive.exists() for archive in built.archives.values()) else None


def _same_neighbours(resolved: Path, app: App) -> bool:
    """Return whether the projects beside the app in ``resolved``, if any, are those beside ``app``."""
    noted = json.loads(resolved.read_text()) if resolved.exists() else {}
    return not noted.get("beside") or noted.get("app") == str(app.folder)


def kept(cluster: Cluster, release_id: str, targets: Collection[Target]) -> Release:
    """Return a release that was built before, without building anything.

    Raises:
        ReleaseError: its archive is not there, or not for one of the hosts' Pythons.
    """
    found = _release(cluster.state_dir / "builds", release_id, targets)
    missing = [str(target) for target, archive in found.archives.items() if not archive.exists()]
    if missing:
        raise ReleaseError(
            f"there is no archive of release {release_id} for {', '.join(missing)}",
            next_step="make cluster-releases lists releases; make cluster-release builds one from the app",
        )
    return found


def targets_of(cluster: Cluster, release_id: str) -> set[Target]:
    """Return the targets for which the release ``release_id`` has an archive."""
    names = (path.name for path in (cluster.state_dir / "builds").glob(f"{release_id}-cp*.tar"))
    found = (re.search(r"-cp(\d)(\d+)-(\w+)\.tar$", name) for name in names)
    return {Target(f"{one[1]}.{one[2]}", one[3]) for one in found if one}


_TWIN: Final = "-twin"


def twin(cluster: Cluster, release_id: str) -> str:
    """Give a release that was built a second name, under which hosts take it for another; return that.

    Raises:
        ReleaseError: there is no archive of it.
    """
    builds = cluster.state_dir / "builds"
    # The twin's twin is the release itself: a drill that was interrupted may have left the twin.
    name = release_id.removesuffix(_TWIN) if release_id.endswith(_TWIN) else f"{release_id}{_TWIN}"
    archives = sorted(builds.glob(f"{release_id}-cp*.tar"))
    if not archives:
        raise ReleaseError(f"there is no archive of release {release_id}", next_step="make cluster-release")
    for archive in archives:
        copy = builds / archive.name.replace(release_id, name, 1)
        if not copy.exists():
            copy.hardlink_to(archive)
    return name


def _release(builds: Path, release_id: str, targets: Collection[Target]) -> Release:
    return Release(release_id, {target: builds / f"{release_id}-{target}.tar" for target in targets})


def _contents(app: App) -> list[str]:
    """Return what makes a release of ``app`` another than one with the same kit."""
    files = [path for path in (app.requirements, app.lock) if path]
    return [_wheel_digest(app.wheel), *([app.extras] if app.extras else []), *map(_file_digest, files)]


def _check_source(source: AppSource, targets: Collection[Target]) -> None:
    """Refuse an app that can be seen to be unusable before anything is built or fetched."""
    path = Path(source.location)
    if source.kind == "git":
        return
    if not path.exists():
        raise ReleaseError(f"app_source: {path} does not exist", next_step="correct app_source in group_vars")
    if source.kind == "wheel":
        try:
            parse_wheel_filename(path.name)
        except InvalidWheelFilename as error:
            raise ReleaseError(
                f"app_source: {error}",
                next_step="keep the name the wheel was built with: name-version-python-abi-platform.whl",
            ) from None
        _check_fits(path, targets)
    elif not plain_folder.is_package(path):
        plain_folder.requirements(path)


def _check_fits(wheel: Path, targets: Collection[Target]) -> None:
    """Refuse an app that is compiled, and for something else than the hosts have."""
    unfit = [
        f"Python {target.python} on {target.machine}" for target in sorted(targets) if not target.takes(wheel)
    ]
    if unfit:
        raise ReleaseError(
            f"the app's wheel {wheel.name} is not pure Python, and cannot be installed on hosts with "
            + " or ".join(unfit),
            next_step="build it where the hosts' Python is (python3 -m pip wheel --no-deps PROJECT) and name "
            "that wheel as app_source; all hosts need the same Python then",
        )


def _fingerprint(source: AppSource) -> str:
    if source.kind == "git":
        return _digest([source.location, repository.commit(source.location)])
    path = Path(source.location)
    if source.kind == "wheel":
        return _file_digest(path)
    tree = tree_digest(path, () if plain_folder.is_package(path) else plain_folder.ignored(path))
    lock = app_wheel.lock(path)  # in a monorepo it is above
    return _digest([tree, _file_digest(lock)]) if lock else tree


def _digest(parts: Iterable[str]) -> str:
    return hashlib.sha256("\n".join(parts).encode()).hexdigest()[:12]


def _file_digest(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


def tree_digest(top: Path, without: Collection[Path] = ()) -> str:
    """Return a digest of the names and contents of a project's files, but those in ``without``."""
    files = sorted(path for path in project.files(top, without) if path.is_file())
    return _digest(f"{path.relative_to(top)} {_file_digest(path)}" for path in files)


def _wheel_digest(wheel: Path) -> str:
    """Return a digest of a wheel's contents; the file itself also carries the time of its building."""
    with zipfile.ZipFile(wheel) as archive:
        return _digest(sorted(f"{info.filename} {info.CRC:08x}" for info in archive.infolist()))
