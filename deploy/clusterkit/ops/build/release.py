"""Build a release on the control machine: archives of wheels that hosts install without a package index.

A release contains the app, the clusterkit runtime, Flower and their dependencies. It also bundles Python if
the app cannot use the host's own. There is one archive per Python version and architecture of the hosts. The
release's id is a digest of the app and of all other wheels, so equal ids mean equal wheels. A build keeps the
deployed versions of the dependencies (`inherited`), so an unchanged app gives the same id on every machine.
"""

import hashlib
import json
import re
import tempfile
import zipfile
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement
from packaging.utils import InvalidWheelFilename, canonicalize_name, parse_wheel_filename

from clusterkit.ops.build import (
    app_wheel,
    dependencies,
    inherited,
    interpreter,
    plain_folder,
    project,
    python_version,
    repository,
    requirements,
    wheelhouse,
    wheels,
)
from clusterkit.ops.build.private_files import Selection
from clusterkit.ops.build.prune import prune
from clusterkit.ops.build.resolver import Additions
from clusterkit.ops.build.wheels import Target, content_digest, own_target
from clusterkit.ops.common import durable, resources
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.inventory import project_root
from clusterkit.ops.state.records.releases import Record
from clusterkit.ops.state.sharing import layer, shared
from clusterkit.ops.state.sharing.archives import IDENTITY, KEEP_DEPLOYED
lazy from clusterkit.ops.build.app_inputs import App
lazy from clusterkit.ops.inventory.model import AppSource, Cluster

__all__ = ["Release", "Target", "build", "existing", "own_target"]

Report = Callable[[str], None]
#: The source of the runtime library that workers and producers install.
RUNTIME: Final = resources.KIT / "deploy" / "clusterkit" / "runtime"
#: The first digits of a release's id, which do not depend on how its dependencies were resolved.
_APP_DIGITS: Final = 6
#: Pools that need the package of the same name.
_GREEN_POOLS: Final = frozenset({"gevent", "eventlet"})


@dataclass(frozen=True)
class Release:
    """A built version of the app: its id, and an archive of wheels per Python version and architecture.

    ``remarks`` are warnings from the build. They are empty if the release came from the cache, whereas
    ``notes`` always has them. ``commit`` is `repository.described` at the time of the build, if known.
    """

    id: str
    archives: dict[Target, Path]
    remarks: tuple[str, ...] = field(default=(), compare=False)
    notes: tuple[str, ...] = field(default=(), compare=False)
    commit: str = field(default="", compare=False)


def build(
    cluster: Cluster, targets: Collection[Target], report: Report = lambda _: None, *, upgrade: bool = False
) -> Release:
    """Build a release of the app for the platforms ``targets``, or return the release from the cache.

    ``report`` receives progress messages. clusterkit's runtime library and its dependencies are cached for
    all clusters in ``.cluster/wheels``. Releases are cached in the cluster's state directory. With
    ``upgrade``, dependencies get the newest allowed versions instead of the deployed ones.

    Raises:
        ReleaseError: the app cannot be found or built, or its dependencies are unavailable.
    """
    _check_source(cluster)
    lock = resources.KIT / "requirements" / ("traces.txt" if cluster.traces else "worker.txt")
    builds = cluster.state_dir / "builds"
    durable.make_directory(builds)
    # The source fingerprint is only a cache key. The release id is derived from the built contents.
    known = builds / f"sources-{_sources_digest(cluster, lock)}.json"
    running = inherited.read(cluster, partial(targets_of, cluster))
    basis = inherited.Deployed() if upgrade else running
    if not upgrade and (found := _built_before(known, targets, running)):
        return found
    with tempfile.TemporaryDirectory(dir=builds) as temporary, ThreadPoolExecutor() as pool:
        work, additions, settings = Path(temporary), _additions(cluster), _settings(cluster)
        report("building the app and the clusterkit runtime; fetching wheels")
        app_future = pool.submit(python_version.build_app, cluster, targets, work / "app", report)
        runtime = pool.submit(runtime_wheel, cluster.root)
        cache = cluster.root / ".cluster" / "wheels"
        kit = {target: pool.submit(wheels.kit_wheels, lock, cache, target) for target in targets}
        app, wanted = app_future.result()
        runs_on = {target: wanted.on(target) for target in targets}
        _check_compatible(app.wheel, set(runs_on.values()))
        kit |= {
            target: pool.submit(wheels.kit_wheels, lock, cache, target)
            for target in {*runs_on.values()} - {*kit}
        }
        for shipped in filter(None, (target.shipped for target in runs_on.values())):
            report(f"fetching Python {shipped.version} from conda-forge")
            shipped.archive()
        kit_digests = [content_digest(runtime.result()), _file_digest(lock), interpreter.digest()]
        kit_digests += map(repr, (additions, wanted, settings))
        remarks = [*app.remarks, *basis.remarks]
        archives = {target: work / f"{target}.tar" for target in targets}
        # Reuse the resolved dependencies as long as the app's requirements are unchanged.
        resolved = builds / f"requirements-{_digest([wheelhouse.requirements(app), *kit_digests])}.json"
        can_reuse = not upgrade and _same_siblings(resolved, app)
        if can_reuse and (earlier := _built_before(resolved, targets, running)):
            for target, archive in archives.items():
                wheelhouse.with_app(archive, app, earlier.archives[target])
            digests, siblings, pinned = (
                _dependencies(earlier),
                json.loads(resolved.read_text())["beside"],
                True,
            )
        else:
            inputs = wheelhouse.Inputs(app, runtime.result(), additions, cache / "packages", report, settings)
            packed = [
                pool.submit(
                    wheelhouse.pack,
                    archive,
                    inputs,
                    kit[runs_on[host]].result(),
                    runs_on[host],
                    basis.on(host),
                )
                for host, archive in archives.items()
            ]
            siblings = {str(path): _local_digest(path) for done in packed for path in done.result().siblings}
            pinned = all(done.result().pinned for done in packed)
            remarks += [remark for done in packed for remark in done.result().remarks]
            digests = {
                host: wheelhouse.complete(archive, runtime.result(), kit[host].result(), runs_on[host])
                for host, archive in archives.items()
            }
        own = _digest([*_contents(app), *kit_digests, *sorted(siblings.values())])
        built = _release(builds, _id_of(own, digests, running), targets)
        for target, archive in archives.items():
            wheelhouse.identify(archive, own, digests[target])
            _keep(archive, built.archives[target])
        entry: dict[str, object] = {"release": built.id, "basis": basis.digest}
        if pinned:
            _save(resolved, {**entry, "beside": siblings, "app": str(app.folder)}, work)
        # For a git source, the commit already identifies the sibling projects.
        recorded = siblings if cluster.app.kind == "path" else {}
        notes = tuple(dict.fromkeys(remarks))
        commit = repository.described(app.folder)
        _save(known, {**entry, "beside": recorded, "notes": notes, "commit": commit}, work)
    prune(builds, [entry.id for entry in Record.load(cluster).entries], built.id)
    return replace(built, remarks=notes, notes=notes, commit=commit)


def _sources_digest(cluster: Cluster, lock: Path) -> str:
    """Return a digest of the inputs of a build. ``lock`` is clusterkit's own lock file."""
    app = _fingerprint(cluster.app, cluster.dependency_files, Selection.of(cluster))
    parts = [app, cluster.celery_app, cluster.app.extras, *cluster.app.requirements, cluster.python]
    kit = [tree_digest(RUNTIME), _file_digest(lock), interpreter.digest(), str(own_target())]
    return _digest([*parts, *kit, repr(_additions(cluster)), repr(_settings(cluster))])


def _id_of(app: str, digests: Mapping[Target, str], running: inherited.Deployed) -> str:
    """Return the id of the release that has the digest ``app``, and dependencies with these ``digests``.

    The ``running`` release keeps its id when it gains or loses a platform, or a new host would replace the
    nodes of all others.
    """
    if {archive.app for archive in running.platforms.values()} == {app} and running.has(digests):
        return original(running.id)
    whole = _digest([app, *(f"{target} {digest}" for target, digest in sorted(digests.items()))])
    return app[:_APP_DIGITS] + whole[_APP_DIGITS:]


def is_same_app(first: str, second: str) -> bool:
    """Return whether two releases, given by id, differ at most in their unpinned or compiled dependencies."""
    return first[:_APP_DIGITS] == second[:_APP_DIGITS]


def _keep(archive: Path, place: Path) -> None:
    """Move ``archive`` to ``place``, unless that has the same contents, which a deployment may be reading."""
    if not layer.is_complete(place) or layer.read(place, IDENTITY) != layer.read(archive, IDENTITY):
        layer.move(archive, place)


def _dependencies(built: Release) -> dict[Target, str]:
    """Return the digest of a release's dependencies for each of its platforms."""
    identities = {target: layer.read(archive, IDENTITY) for target, archive in built.archives.items()}
    return {target: identity.decode().partition(" ")[2] for target, identity in identities.items()}


def _local_digest(path: Path) -> str:
    """Return the digest of a local project or wheel, which is empty if it does not exist."""
    return tree_digest(path) if path.is_dir() else content_digest(path) if zipfile.is_zipfile(path) else ""


def _save(path: Path, entry: dict[str, object], work: Path) -> None:
    """Write a cache entry by way of the folder ``work``, because `cluster plan` builds without the lock."""
    (work / path.name).write_text(json.dumps(entry))
    durable.move(work / path.name, path)


def _pools(cluster: Cluster) -> frozenset[str]:
    # A Compose variant changes a node's pool without a new image.
    if cluster.service_backend == "compose":
        return _GREEN_POOLS
    return _GREEN_POOLS.intersection(node.pool for node in cluster.worker_nodes if not node.external)


def _additions(cluster: Cluster) -> Additions:
    extras = "[scheduler,traces]" if cluster.traces else "[scheduler]"
    excluded = tuple(map(canonicalize_name, cluster.exclude_packages))
    return Additions(extras, tuple(sorted(_pools(cluster))), cluster.dependency_overrides, excluded)


def _settings(cluster: Cluster) -> dict[str, object]:
    """Return the inventory keys that a release records. They belong to its code, so they roll back too."""
    found = {
        "app_setup": "" if cluster.servers_only else cluster.app_setup,
        "dependency_groups": sorted(cluster.dependency_groups),
        "dependency_files": sorted(cluster.dependency_files),
        "exclude_packages": sorted(cluster.exclude_packages),
        "include_ignored": sorted(cluster.include_ignored),
        "working_directory": "" if cluster.working_directory == "app" else cluster.working_directory,
    }
    return {key: value for key, value in found.items() if value}


def check_pools(cluster: Cluster, built: Release) -> None:
    """Raise `ReleaseError` if a worker node's pool needs a package, such as gevent, that ``built`` lacks."""
    for archive in built.archives.values():
        if missing := " and ".join(sorted(_pools(cluster) - wheelhouse.versions(archive).keys())):
            raise ReleaseError(
                f"release {built.id} was built without {missing}, which the `pool` setting"
                " of a worker node now requires",
                next_step=f"run {cluster.command('release')} to build and deploy a release with"
                f" {missing} (pass --app-source for an older app version), or revert `pool` in the inventory",
            )


def is_outdated(cluster: Cluster, release_id: str) -> bool:
    """Return whether a release must be rebuilt to match the inventory.

    A rebuild is needed if a worker pool requires a package that the release lacks, such as gevent, or if the
    release does not satisfy the `python` or `dependency_overrides` setting, or if it was built with another
    `app_setup`, `dependency_groups`, `dependency_files`, `exclude_packages`, `include_ignored` or
    `working_directory`.
    """
    overrides = {
        canonicalize_name(override.name): override
        for override in map(Requirement, cluster.dependency_overrides)
    }
    archives = existing(cluster, release_id, targets_of(cluster, release_id)).archives
    pythons = {wheelhouse.shipped_python(archive) or host.python for host, archive in archives.items()}
    if cluster.python and pythons - {cluster.python}:
        return True
    if any(wheelhouse.recorded_settings(archive) != _settings(cluster) for archive in archives.values()):
        return True
    return any(
        _pools(cluster) - found.keys()
        or any(found[name] not in override.specifier for name, override in overrides.items() if name in found)
        for found in map(wheelhouse.versions, archives.values())
    )


def runtime_wheel(root: Path) -> Path:
    """Return the wheel of clusterkit's runtime library, rebuilt if outdated. May raise `ReleaseError`."""
    folder = root / ".cluster" / "wheels" / f"runtime-{tree_digest(RUNTIME)}"
    wheels.cached_folder(folder, lambda made: app_wheel.build(RUNTIME, made))
    return next(folder.glob("*.whl"))


def _built_before(known: Path, targets: Collection[Target], running: inherited.Deployed) -> Release | None:
    """Return the release that the cache file ``known`` names, if the release can be reused.

    Return None if a local dependency has changed, if an archive for one of the ``targets`` is missing, or if
    other dependencies have been deployed since.
    """
    if not known.exists():
        return None
    recorded = json.loads(known.read_text())
    built = replace(
        _release(known.parent, recorded["release"], targets),
        notes=tuple(recorded.get("notes", ())),
        commit=recorded.get("commit", ""),
    )
    if any(_local_digest(Path(path)) != digest for path, digest in recorded.get("beside", {}).items()):
        return None
    if not all(map(layer.is_complete, built.archives.values())):
        return None
    is_deployed = built.archives.keys() <= running.platforms.keys() and running.has(_dependencies(built))
    return built if is_deployed or recorded.get("basis") == running.digest else None


def _same_siblings(resolved: Path, app: App) -> bool:
    """Return whether the dependency versions cached in the file ``resolved`` can be reused for ``app``.

    They cannot if they include local projects, as in a monorepo, and the app is now built from a different
    folder: relative paths to those projects could then lead to other code.
    """
    recorded = json.loads(resolved.read_text()) if resolved.exists() else {}
    return not recorded.get("beside") or recorded.get("app") == str(app.folder)


def existing(cluster: Cluster, release_id: str, targets: Collection[Target]) -> Release:
    """Return an existing release without building anything; download it from the hosts if necessary.

    Raises:
        ReleaseError: the archive for one of ``targets`` is missing.
    """
    shared.fetch(cluster, release_id)
    found = _release(cluster.state_dir / "builds", release_id, targets)
    missing = [str(target) for target, archive in found.archives.items() if not layer.is_complete(archive)]
    if missing:
        raise ReleaseError(
            f"cannot find a build of release {release_id} for {', '.join(missing)}",
            next_step=f"choose another release from {cluster.command('cluster releases')} (the last"
            f" {KEEP_DEPLOYED} are kept), or run {cluster.command('release')} to build and deploy a"
            " new one",
        )
    return found


def targets_of(cluster: Cluster, release_id: str) -> set[Target]:
    """Return the platforms (Python version and architecture) that ``release_id`` has been built for."""
    names = (path.name for path in (cluster.state_dir / "builds").glob(f"{release_id}-cp*.tar"))
    stored = shared.archive_names(cluster, release_id)
    found = (re.search(r"-cp(\d)(\d+)-(\w+)\.tar$", name) for name in (*names, *stored))
    return {Target(f"{match[1]}.{match[2]}", match[3]) for match in found if match}


_TWIN: Final = "-twin"


def original(release_id: str) -> str:
    """Return the id that a build of the release gets, which differs only for a `twin`."""
    return release_id.removesuffix(_TWIN)


def twin(cluster: Cluster, release_id: str) -> str:
    """Copy a release under a second id and return that id, so that a test can redeploy the same code.

    Raises:
        ReleaseError: the release has no archive.
    """
    builds = cluster.state_dir / "builds"
    shared.fetch(cluster, release_id)
    # The twin of a twin is the original, because an interrupted drill may have left the twin deployed.
    name = release_id.removesuffix(_TWIN) if release_id.endswith(_TWIN) else f"{release_id}{_TWIN}"
    archives = sorted(builds.glob(f"{release_id}-cp*.tar"))
    if not archives:
        raise ReleaseError(
            f"cannot redeploy release {release_id}: its archive is missing from {builds}",
            next_step=f"run {cluster.command('release')} to build and deploy a release, then try again",
        )
    for archive in archives:
        copy = builds / archive.name.replace(release_id, name, 1)
        if not copy.exists():
            copy.hardlink_to(archive)
    return name


def _release(builds: Path, release_id: str, targets: Collection[Target]) -> Release:
    return Release(release_id, {target: builds / f"{release_id}-{target}.tar" for target in targets})


def _contents(app: App) -> list[str]:
    lists = [*map(_file_digest, app.dependency_files), app.lines_digest]
    return [content_digest(app.wheel), app.extras, *app.packages, *lists]


def _check_source(cluster: Cluster) -> None:
    source = cluster.app
    path = Path(source.location)
    if source.kind in {"git", "index"}:
        return
    if not path.exists():
        raise ReleaseError(
            f"app_source: {path} does not exist",
            next_step="correct the path. For a package from the index, add a version: NAME==VERSION",
        )
    if project_root.is_kit(path):
        raise ReleaseError(
            f"app_source: {path} is clusterkit itself, not an app",
            next_step="set app_source to your app's folder. For the example app, set `app_source: tasks`",
        )
    if source.kind == "wheel":
        try:
            parse_wheel_filename(path.name)
        except InvalidWheelFilename as error:
            raise ReleaseError(
                f"app_source: {error}",
                next_step="restore the wheel's original file name: name-version-python-abi-platform.whl",
            ) from None
    else:
        optional = bool(source.requirements or cluster.dependency_groups)
        dependencies.files(path, cluster.dependency_files, optional=optional)


def _check_compatible(wheel: Path, targets: Collection[Target]) -> None:
    incompatible = [
        f"Python {target.python} on {target.machine}" for target in sorted(targets) if not target.takes(wheel)
    ]
    if incompatible:
        raise ReleaseError(
            f"the app's wheel {wheel.name} is not pure Python, and cannot be installed on hosts with "
            + " or ".join(incompatible),
            next_step="set python in the inventory to the wheel's Python version, or build the wheel on a"
            " machine like the hosts (python3 -m pip wheel --no-deps PROJECT) and set app_source to it",
        )


def _fingerprint(source: AppSource, named: tuple[str, ...], selection: Selection) -> str:
    if source.kind == "index":
        return ""
    if source.kind == "git":
        return _digest([source.location, repository.commit(source.location)])
    path = Path(source.location)
    if source.kind == "wheel":
        return _file_digest(path)
    trees = [tree_digest(path, selection.private(path))]
    if plain_folder.is_package(path):  # its build may also read private files
        trees.append(tree_digest(path))
    # These files, and those that they include, may be outside the folder, as in a monorepo.
    lists = [file for file in dependencies.files(path, named, optional=True) if file.exists()]
    outside = filter(None, [*lists, python_version.version_file(path)])
    return _digest([*trees, *map(_file_digest, outside), requirements.digest(requirements.included(*lists))])


def _digest(parts: Iterable[str]) -> str:
    return hashlib.sha256("\n".join(parts).encode(errors="surrogateescape")).hexdigest()[:12]


def _file_digest(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


def tree_digest(top: Path, without: Collection[Path] = ()) -> str:
    """Return a digest of the names and contents of a project's files, except those in ``without``."""
    lines = []
    for path in sorted(project.files(top, without)):
        with project.reading(path):
            if path.is_file():
                lines.append(f"{path.relative_to(top)} {_file_digest(path)}")
    return _digest(lines)
