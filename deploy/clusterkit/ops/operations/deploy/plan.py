"""Predict what `cluster up` would change, by running its playbook in Ansible's check mode."""

from dataclasses import dataclass
from functools import partial
from typing import Any
lazy from collections.abc import Callable, Iterator

lazy from rich.console import Console

from clusterkit.ops.build import release
from clusterkit.ops.common.errors import DeployError, ReleaseError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config import addresses, app_report, app_settings, operators, routes, sizes
from clusterkit.ops.config.host_requirements import refuse_mixed_stores
from clusterkit.ops.health import store_size
from clusterkit.ops.operations.deploy import (
    check,
    existing_servers,
    extra_vars,
    membership,
    plan_changes,
    prepare,
)
from clusterkit.ops.operations.deploy.credentials import Credentials
from clusterkit.ops.operations.deploy.plan_changes import Change
from clusterkit.ops.operations.release import compatibility, stop_first
from clusterkit.ops.operations.release.compatibility import Interface
from clusterkit.ops.remote import playbook
from clusterkit.ops.remote.outcomes import Outcome, Task
from clusterkit.ops.state.clone import Clone
from clusterkit.ops.state.credentials import app_environment, variable_changes, vault
from clusterkit.ops.state.records import configurations
from clusterkit.ops.state.records.releases import Record
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.credentials.app_environment import AppEnvironment
lazy from clusterkit.runtime.contract.manifest import Manifest

_PACKAGES_NOT_CHECKED = "`rabbitmq_packages` was not checked; a new broker host installs RabbitMQ from there"


@dataclass(frozen=True)
class Plan:
    """The result of a dry run of `clusterkit cluster up`.

    ``release`` is the id of the app release that would be deployed, and ``changes`` lists what would change.
    ``notes`` has caveats, such as checks that the dry run could not make.
    """

    cluster: str
    release: str
    changes: list[Change]
    notes: list[str]


def plan(cluster: Cluster, console: Console, *, allow_missing: bool = False) -> Plan:
    """Return what `clusterkit cluster up` would change, without changing or locking the cluster.

    Raises:
        PreflightError, ReleaseError, DeployError: the deployment would fail too, or a host is unreachable.
    """
    cluster, environment = configurations.with_pinned(cluster, app_environment.load(cluster))
    # Checking `rabbitmq_packages` would upload them to new brokers.
    notes = [_PACKAGES_NOT_CHECKED] if cluster.rabbitmq_packages else []
    cluster = existing_servers.checked(existing_servers.resolved(addresses.resolved(cluster))).model_copy(
        update={"rabbitmq_packages": ""}
    )
    record = Record.load(cluster)
    pinned = record.pinned(cluster)
    notes += [pinned.why_pinned(cluster)] if pinned else []
    phases = [prepare.PREFLIGHT, prepare.BUILD, *playbook.phases(cluster, "up")]
    with (
        vault.read_only(),
        Progress(
            f"cluster {cluster.name}: plan", phases, console, changed="pending", detail="brief"
        ) as progress,
    ):
        clone = Clone(cluster, force=True)  # the plan shows in detail what an outdated clone would undo
        clone.check_inventory()
        cluster = membership.skip(cluster, progress)
        hosts, built = prepare.check_and_build(
            cluster, progress, pinned.id if pinned else "", check=cluster.hosts, known={}
        )
        refuse_mixed_stores(hosts)
        resized = store_size.check(cluster, sizes.memory_of(hosts))
        if not pinned:
            record.refuse_stopped(cluster, built.id)
            clone.check_app(built.id)
        keys = Credentials.load(cluster)
        variables = extra_vars.for_release(cluster, keys, environment, built, hosts)
        import_here = partial(_import_here, cluster, environment, built, progress)
        manifest = None
        if cluster.derivation:
            manifest = _manifest(cluster, variables, progress, None if pinned else import_here)
            if manifest:
                cluster = app_settings.adopted(routes.derived(cluster, manifest, progress.notify), manifest)
                variables = extra_vars.for_release(cluster, keys, environment, built, hosts)
            else:
                notes.append("the app's queues are unknown, so the deployment may add other queues")
        outcome = playbook.check(cluster, "up", variables, progress)
        on_broker = existing_servers.pending(cluster)
        manifest = _cached_manifest(outcome) or manifest
        is_new = record.current and record.current.id != built.id
        if is_new and not (manifest or cluster.derivation or cluster.servers_only):
            progress.doing("comparing the tasks' parameters")
            manifest = import_here()
        if manifest:
            adopted = app_settings.adopted(cluster, manifest)
            report = app_report.of(adopted, outcome.manifests() or {"": manifest}, record)
            app_report.enforce(cluster, report, progress.notify, is_back=record.undoes(built.id))
        if not cluster.servers_only:
            notes += _compare_tasks(cluster, record, built.id, manifest, accept=allow_missing)
    if not outcome.manifests():
        notes.append(
            "the hosts have not imported the app with these settings; the deployment is refused if the import"
            " fails or a task's queue is missing"
        )
    compared = not cluster.own_broker or plan_changes.compared_definitions(outcome)
    if record.current and not compared:
        notes.append(
            "the first broker is stopped or refused the login, so queues and users were not compared"
        )
    edited = variable_changes.compare(cluster, environment, keys.secrets).actions()
    changes = [
        *_release_changes(cluster, record, built.id, outcome),
        *(
            Change("remove", "host", host, detail=", ".join(left))
            for host, left in membership.leaving(cluster).items()
        ),
        *(Change(action, "variable", name) for name, action in edited.items()),
        *(Change("resize", "result store", "valkey", cluster.group("results")) for _ in resized),
        *plan_changes.definitions(cluster, on_broker),
        *(Change("add", "queue", name) for name in cluster.queues if not (record.current or compared)),
        *plan_changes.of_hosts(cluster, hosts, outcome, operators.wanted(cluster, hosts)),
    ]
    stopping = _stopping_first(cluster, record, manifest, changes)
    return Plan(cluster.name, built.id, plan_changes.merged(changes), [*notes, *resized, *stopping])


def _stopping_first(
    cluster: Cluster, record: Record, manifest: Manifest | None, changes: list[Change]
) -> list[str]:
    replacing = stop_first.decided(cluster, record, manifest.get("signatures") if manifest else None)
    new = {change.name for change in changes if change.kind == "worker node" and change.action != "start"}
    names = [name for name in stop_first.names(replacing) if name in new]
    return [stop_first.note(names)] if names and record.current else []


def _compare_tasks(
    cluster: Cluster, record: Record, release_id: str, manifest: Manifest | None, *, accept: bool
) -> list[str]:
    if not manifest:
        return ["the tasks and their parameters were not compared"] if record.current else []
    old, new = compatibility.running(record), Interface(manifest["tasks"], manifest.get("signatures"))
    return compatibility.check(cluster, old, new, accept=accept, is_back=record.undoes(release_id))


def _release_changes(cluster: Cluster, record: Record, release_id: str, outcome: Outcome) -> Iterator[Change]:
    current = record.current.id if record.current else ""
    detail = f"replaces {current}" if current not in {"", release_id} else ""
    for host, result in outcome.of(Task.INSTALL_RELEASE).items():
        if current != release_id or not result["current"]:
            yield Change("deploy", "release", release_id, (host,), detail)
    if not record.pinned(cluster) and record.needs_hooks(release_id, cluster.hooks.steps()):
        # Not the commands, which may contain a token.
        names = ("before_release", "after_release")
        yield from (Change("run", "hook", name) for name in names if getattr(cluster.hooks, name))


def _cached_manifest(outcome: Outcome) -> Manifest | None:
    return next(iter(outcome.manifests().values()), None)


def _manifest(
    cluster: Cluster,
    variables: dict[str, Any],
    progress: Progress,
    import_here: Callable[[], Manifest | None] | None,
) -> Manifest | None:
    """Return a description of the app's tasks, queues and settings, or None if it is unavailable.

    Use the description cached on a host, or else call ``import_here``. That is None if the deployment keeps
    the running release, because the local source may differ from that release.
    """
    progress.doing("finding the app's queues")
    hosts = list(variables["cluster_roles"]["release"])
    cached = _cached_manifest(
        playbook.check(cluster, "install", playbook.limited(variables, {"release": hosts}))
    )
    return cached or (import_here() if import_here else None)


def _import_here(
    cluster: Cluster, environment: AppEnvironment, built: release.Release, progress: Progress
) -> Manifest | None:
    try:
        if release.own_target() not in built.archives:
            built = check.build_here(cluster, progress.doing)
        return check.import_here(cluster, environment, built)
    except (ReleaseError, DeployError) as error:  # the hosts may have a library that this machine lacks
        progress.notify(f"cannot import the app on this machine: {error}")
        return None
