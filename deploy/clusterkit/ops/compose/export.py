"""Export a cluster as a Compose project that runs without clusterkit."""

import sys
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

lazy from rich.console import Console

from clusterkit.ops.build import images, release
from clusterkit.ops.build.project import EXPORT_RECORD
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.compose import dockerignore, folder, plan
from clusterkit.ops.compose import images as compose_images
from clusterkit.ops.config import app_report, app_settings, cluster_files, plain_celery
from clusterkit.ops.operations.access import producers
from clusterkit.ops.operations.deploy import check
from clusterkit.ops.state.credentials import app_environment
from clusterkit.ops.state.credentials import secrets as secret_store
from clusterkit.ops.state.lock import cluster_lock
from clusterkit.ops.state.records import deployed, releases
from clusterkit.ops.state.sharing import snapshot
from clusterkit.runtime.errors import BadInputError
lazy from clusterkit.ops.build.images import ComposeRelease
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.credentials.app_environment import AppEnvironment
lazy from clusterkit.ops.state.credentials.secrets import Secrets
lazy from clusterkit.runtime.contract.manifest import Manifest

_BUILD, _IMPORT, _FILES = "App release", "Import", "Files"
#: The file with Flower's logins, one `user:password` per line, and the folder with each producer's files.
FLOWER_LOGIN: Final = f"{folder.SECRETS}/flower-login"
PRODUCERS: Final = f"{folder.SECRETS}/producers"


@dataclass(frozen=True)
class Exported:
    """The result of an export. ``kept`` has the edited files that were left as they are."""

    release: str
    services: tuple[str, ...]
    kept: list[str]


def export(  # noqa: PLR0913 - options by name
    cluster: Cluster,
    target: Path,
    console: Console,
    *,
    debian: ComposeRelease | None = None,
    machine: str | None = None,
    force: bool = False,
) -> Exported:
    """Build and check the app, and write the Compose project to the folder ``target``.

    ``debian`` defaults to the release of the earlier export, and the CPU architecture ``machine`` to this
    machine's. ``force`` replaces edited files, other passwords and another Debian release.

    Raises:
        BadInputError: ``target`` is neither new, empty nor an earlier export, or cannot be written.
        PreflightError: a secret cannot be read, or the export needs ``force``.
        ReleaseError: the app cannot be built or imported, or a finding is an error.
    """
    _check_target(target)
    project = replace(plan.project(cluster, []), exported=True)
    cluster = project.cluster
    debian = debian or folder.debian_of(target) or images.COMPOSE_RELEASES[0]
    environment = app_environment.load(cluster)
    phases = [_BUILD, _IMPORT, _FILES]
    with cluster_lock(cluster), Progress(f"cluster {cluster.name}: export", phases, console) as progress:
        secrets = secret_store.without_removed(cluster)
        deployed.update(cluster, logins={})  # nothing tells when the export is started
        if not force:
            _check_same_cluster(cluster, target, secrets, debian)
        progress.start(_BUILD)
        # Before the build, because a plain folder's release contains the file.
        projects = {cluster.root, *([Path(cluster.app.location)] if cluster.app.kind == "path" else [])}
        for file in dockerignore.exclude(target.resolve() / folder.SECRETS, projects):
            progress.notify(f"added the passwords to {file}, so that `COPY . .` leaves them out: commit it")
        platform = compose_images.target(debian, machine or release.own_target().machine)
        built = release.build(cluster, {platform}, progress.doing)
        progress.notify(*built.remarks)
        progress.start(_IMPORT)
        cluster, manifest = app_settings.imported(
            cluster, lambda tried: _manifest(tried, environment, debian, progress), progress.notify
        )
        report = app_report.of(cluster, {"": manifest}, releases.Record.load(cluster))
        app_report.enforce(cluster, report, progress.notify)
        if cluster.hooks != type(cluster.hooks)():
            progress.notify("an exported project runs no `hooks`: run them with `docker compose run`")
        progress.start(_FILES)
        project = replace(project, cluster=cluster)
        planned = plan.services(project, secrets, environment, debian)
        files = folder.contents(project, planned, compose_images.sources(cluster, built, debian), {})
        files |= _client_files(project, secrets, manifest)
        kept = [] if force else _edits_to_keep(target, files)
        folder.write(target, files, debian, kept)
        # With these, the other commands can reach the project while it runs on this machine.
        cluster_files.write_here(cluster, secrets, manifest["tasks"])
        snapshot.save_app_settings(cluster)
    return Exported(built.id, project.services, kept)


def _check_target(target: Path) -> None:
    advice = "choose a new folder, such as ./cluster"
    try:
        target.mkdir(parents=True, exist_ok=True)
        if any(target.iterdir()) and not (target / EXPORT_RECORD).exists():
            raise BadInputError(f"{target} has files that are not from an earlier export", next_step=advice)
    except OSError as error:
        raise BadInputError(f"cannot use the folder {target}: {error.strerror}", next_step=advice) from error


def _check_same_cluster(cluster: Cluster, target: Path, secrets: Secrets, debian: ComposeRelease) -> None:
    if (before := folder.debian_of(target)) not in {None, debian}:
        raise PreflightError(
            f"nothing was exported: {target} uses Debian {before}, whose data the servers of Debian {debian}"
            " may not read",
            next_step="omit --debian, or delete the volumes of the broker and the store and add --force",
        )
    for cookie in target.glob(f"{folder.SECRETS}/*/rabbitmq/.erlang.cookie"):
        if cookie.read_text(encoding="utf-8") != secrets.erlang_cookie:
            raise PreflightError(
                f"nothing was exported: {target} has other passwords than {cluster.state_dir}",
                next_step="export from the checkout and cluster that wrote the folder, or add --force to"
                " replace the passwords; the queues are kept only if the cluster has the same name",
            )


def _manifest(
    cluster: Cluster, environment: AppEnvironment, debian: ComposeRelease, progress: Progress
) -> Manifest:
    """Import the app on this machine. Use a container, if there can be one, for an app that needs Debian."""
    if (cluster.system_packages or sys.platform != "linux") and not images.engine_problem():
        built = release.build(cluster, {compose_images.target(debian)}, progress.doing)
        tags = compose_images.ensure(compose_images.sources(cluster, built, debian), progress.doing)
        return compose_images.manifest(cluster, tags["worker"], environment)
    return check.import_here(cluster, environment, check.build_here(cluster, progress.doing))


def _client_files(project: plan.Project, secrets: Secrets, manifest: Manifest) -> dict[str, bytes]:
    """Return Flower's logins, and the files with which other services of the project send tasks."""
    cluster = project.cluster
    lines = (f"{user}:{password}\n" for user, password in secrets.flower.items())
    files, code = {FLOWER_LOGIN: "".join(lines).encode()}, plain_celery.code()
    for name in ("client", *(producer.name for producer in cluster.producers)):
        producer = producers.find(cluster, name)
        file = cluster_files.cluster_file(
            plan.from_inside(cluster), secrets, producer.user, manifest["tasks"]
        )
        texts = producers.connection_texts(file)
        texts |= plain_celery.texts(producer, file, "/etc/clusterkit", cluster.environment)
        digest = plan.fingerprint(project, texts | {"runtime": code["clusterkit.py"].decode()})  # its version
        texts["celery.env"] += f"{plan.FINGERPRINT_VARIABLE}={digest}\n"
        own = {path: text.encode() for path, text in texts.items()} | code
        files |= {f"{PRODUCERS}/{name}/{path}": content for path, content in own.items()}
    return files


def _edits_to_keep(target: Path, files: dict[str, bytes]) -> list[str]:
    edits = folder.edits(target, files)
    if edits.conflicts:
        raise PreflightError(
            "nothing was exported, because these edited files would be replaced:",
            [str(target / name) for name in edits.conflicts],
            next_step="move the edits to the inventory or to an override file (docs/howto/compose.md), then"
            " add --force",
        )
    return edits.kept
