"""Rolls a release out over the worker hosts, and back, without a gap: a canary first, then a share at a time.

A release is sent to every host and imported there before anything is switched. On each host the new worker
nodes run beside the old ones until they serve (role `worker`), so that capacity never falls. New task names
reach the workers before the clients: these are told at the end. Of names that go away they are told first.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from clusterkit.ops.common.errors import ClusterUnhealthyError, DeployError, ReleaseError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config import addresses, topology
from clusterkit.ops.inventory.hooks import Hooks
from clusterkit.ops.operations import prepare
from clusterkit.ops.remote import metrics, playbook, session, status
from clusterkit.ops.remote import probes as probing
from clusterkit.ops.state import app_environment, releases
from clusterkit.ops.state.lock import add_to_audit, cluster_lock
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from rich.console import Console

    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.operations.prepare import Prepared
    from clusterkit.ops.remote.management import Queue
    from clusterkit.ops.remote.models import NodeStatus
    from clusterkit.ops.state.releases import ReleaseEntry

#: By default a third of the worker hosts change at a time, and at least two. That costs no capacity: on each
#: host the old nodes run until the new ones serve.
_SHARE, _MIN_BATCH = 3, 2
_GATE: Final = "Gate"
_SEND, _ROLLOUT, _SWITCH = "send", "rollout", "switch"


@dataclass(frozen=True)
class RolloutOptions:
    """How a release goes over the hosts.

    ``canary`` is the host that gets it first (default: the first with worker nodes), ``serial`` how many get
    it at a time afterwards (default: a third of them, at least two). With ``allow_missing`` task names may go
    away.
    """

    canary: str = ""
    serial: int = 0
    allow_missing: bool = False


DEFAULT_OPTIONS: Final = RolloutOptions()


@dataclass(frozen=True)
class RolloutResult:
    """What a roll-out did: the release, the one before it, the hosts in their order, seconds taken."""

    release: str
    before: str
    batches: tuple[tuple[str, ...], ...]
    seconds: float
    nodes: tuple[NodeStatus, ...]


@dataclass(frozen=True)
class KnownRelease:
    """A release that a host has or that the record knows; ``hosts`` run it, ``installed`` could."""

    entry: ReleaseEntry
    hosts: tuple[str, ...]
    installed: tuple[str, ...]
    current: bool


def release(
    cluster: Cluster, console: Console, *, source: str = "", options: RolloutOptions = DEFAULT_OPTIONS
) -> RolloutResult:
    """Build the app, from ``source`` instead of the inventory's app_source if given, and roll it out.

    Raises:
        ReleaseError: it cannot be built or imported, lacks task names, or its workers do not serve. On every
            host that has not been through, the old release goes on. Or a hook failed.
        ClusterUnhealthyError: all hosts have it, and a worker node does not answer its probes.
        PreflightError, DeployError, BadInputError: as for ``up.up``.
    """
    built_from = cluster.model_copy(update={"app_source": source}) if source else cluster
    return _roll(built_from, console, options, _Action("release", pinned=bool(source)))


def rollback(
    cluster: Cluster, console: Console, *, release_id: str = "", options: RolloutOptions = DEFAULT_OPTIONS
) -> RolloutResult:
    """Go back to ``release_id``, or to the release before the newest, in the same way and without building.

    Raises:
        BadInputError: there is no such release.
        ReleaseError: as for ``release``; a task name may go away here unless messages wait in its queue.
        ClusterUnhealthyError: as for ``release``.
    """
    record = releases.Record.load(cluster)
    entry = record.find(release_id) if release_id else record.previous()
    if entry is None:
        known = ", ".join(dict.fromkeys(one.id for one in record.entries)) or "none"
        what = f"no release {release_id!r} was rolled out" if release_id else "no release was before this one"
        raise BadInputError(
            f"{what} on cluster {cluster.name!r}; known: {known}",
            next_step=cluster.make("cluster-releases"),
        )
    built_from = cluster.model_copy(update={"app_source": entry.source})
    return _roll(built_from, console, options, _Action("rollback", entry.id, pinned=True))


def roll(cluster: Cluster, console: Console, release_id: str) -> RolloutResult:
    """Roll out the release ``release_id``, which was built before, for a drill: without hooks.

    Raises:
        ReleaseError, ClusterUnhealthyError: as for ``release``.
    """
    without = cluster.model_copy(update={"hooks": Hooks()})
    return _roll(without, console, DEFAULT_OPTIONS, _Action("release", release_id))


def batches(
    workers: Sequence[str], idle: Collection[str], canary: str, serial: int
) -> tuple[tuple[str, ...], ...]:
    """Return the worker hosts in the order in which they change: the canary, then ``serial`` at a time.

    Those that run no worker node, ``idle``, come last: they would prove nothing.

    Raises:
        BadInputError: the canary is no worker, or runs no worker node.
    """
    working = [host for host in workers if host not in idle]
    if canary and canary not in working:
        what = "runs no worker node now" if canary in workers else "is no worker of this cluster"
        raise BadInputError(f"CANARY={canary} {what}", next_step=f"those that do: {', '.join(working)}")
    first = canary or next(iter(working), "")
    rest = [host for host in working if host != first]
    size = serial or max(len(working) // _SHARE, _MIN_BATCH)
    shares = [tuple(rest[at : at + size]) for at in range(0, len(rest), size)]
    last = tuple(host for host in workers if host in idle)
    return tuple(hosts for hosts in ((first,) if first else (), *shares, last) if hosts)


@dataclass(frozen=True)
class _Action:
    """What is rolled out: by which command, a release that is there already, and whether it is to stay."""

    how: releases.How
    release_id: str = ""
    pinned: bool = False


def _roll(cluster: Cluster, console: Console, options: RolloutOptions, action: _Action) -> RolloutResult:
    environment = app_environment.load(cluster)
    cluster = addresses.resolved(cluster)
    workers = cluster.group("workers")
    idle = [host for host in workers if not cluster.nodes_on(host)]
    order = batches(workers, idle, options.canary, options.serial)
    names = [name for one in (_SEND, _ROLLOUT) for name in playbook.phases(cluster, one)]
    names.insert(len(playbook.phases(cluster, _SEND)), _GATE)
    phases = [prepare.PREFLIGHT, prepare.BUILD, *names, session.PROBE]
    with (
        cluster_lock(cluster),
        Progress(f"cluster {cluster.name}: {action.how}", phases, console) as progress,
        playbook.preloaded(cluster, _SEND, progress) as send,
        contextlib.ExitStack() as later,
    ):
        record = releases.Record.load(cluster)
        before, old_tasks = record.current, record.tasks() or releases.tasks_of_clients(cluster)
        ready = prepare.prepare(cluster, environment, progress, action.release_id, app_only=True)
        roll_out = later.enter_context(playbook.preloaded(cluster, _ROLLOUT, progress))
        sent = send(_for_sending(ready))
        tasks = prepare.task_names(cluster, sent, progress, new=record.is_new(ready.built.id))
        progress.start(_GATE)
        _check_queues(cluster)
        if not options.allow_missing:
            check_tasks(cluster, old_tasks, tasks, strict=action.how == "release")
        entry = releases.new_entry(
            ready.built.id, action.how, cluster.app_source, tasks, pinned=action.pinned
        )
        changed = _Names(releases.tasks_of_clients(cluster), old_tasks, tasks)
        with prepare.hooks(cluster, ready, record, action.how, progress).around():
            record.start(entry)
            _tell_first(cluster, ready, changed, progress)
            try:
                roll_out(_for_rollout(ready, order))
            except playbook.PlaybookError as error:
                batch = max(error.plays - 1, 0)  # the batches are the first plays
                if batch:
                    raise _failed(cluster, ready.built.id, order, batch, error) from None
                record.abandon()
                _take_back(cluster, ready, changed, before, progress)
                raise _canary_failed(ready.built.id, order[0], record.unfinished, error) from error
            add_to_audit(workers, ready.built.id)
            ready.keys.write_cluster_files(cluster, tasks)
            ready.app_variables.save()
            record.complete()
            _prove(cluster, progress)
        nodes = status.nodes(cluster, session.operator_app(cluster))
        return RolloutResult(ready.built.id, before.id if before else "", order, progress.seconds, nodes)


@dataclass(frozen=True)
class _Names:
    """Task names with their queues: those that clients know, those workers had so far, those of a release."""

    known: dict[str, str | None]
    old: dict[str, str | None]
    new: dict[str, str | None]

    @property
    def gone(self) -> bool:
        """Whether names go away: nobody may send them any more before the first host lacks them."""
        return bool(self.old.keys() - self.new.keys())

    @property
    def only_gone(self) -> bool:
        """Whether names go away and none is new, which schedulers may send only when all hosts have it."""
        return self.gone and self.new.keys() <= self.old.keys()

    def staying(self) -> dict[str, str | None]:
        """Return the names that clients know and may go on sending."""
        return {name: queue for name, queue in self.known.items() if name in self.new}


def _tell_first(cluster: Cluster, ready: Prepared, names: _Names, progress: Progress) -> None:
    """Have clients, and where it can be schedulers, send no task that the release lacks."""
    if names.gone:
        ready.keys.write_cluster_files(cluster, names.staying())
    if names.only_gone:
        playbook.run(cluster, _SWITCH, ready.variables, progress)


def _take_back(
    cluster: Cluster, ready: Prepared, names: _Names, before: ReleaseEntry | None, progress: Progress
) -> None:
    """Undo ``_tell_first`` after a canary that failed."""
    if names.gone:
        ready.keys.write_cluster_files(cluster, names.known)
    if names.only_gone and before:
        earlier = {**ready.variables["cluster_release"], "id": before.id}
        playbook.run(cluster, _SWITCH, {**ready.variables, "cluster_release": earlier}, progress)


def _for_sending(ready: Prepared) -> dict[str, Any]:
    """Return the variables of send.yml. It installs packages only where the preflight missed some."""
    lacking = [name for name, facts in ready.hosts.items() if not all(facts.programs.values())]
    return {**ready.variables, "cluster_release_sent": True, "cluster_package_hosts": lacking or "!all"}


def _for_rollout(ready: Prepared, order: tuple[tuple[str, ...], ...]) -> dict[str, Any]:
    """Return the variables of rollout.yml."""
    return {
        **ready.variables,
        "cluster_rollout_hosts": [host for batch in order for host in batch],
        "cluster_rollout_sizes": [len(batch) for batch in order],
    }


def _prove(cluster: Cluster, progress: Progress) -> None:
    """Probe every queue of every worker node, but those with messages.

    There a probe may take hours, and the hand-over has seen each new node begin one of them.

    Raises:
        ClusterUnhealthyError: a worker node did not answer.
    """
    progress.start(session.PROBE)
    with session.monitor(cluster) as broker:
        busy = {queue.name for queue in broker.queues().values() if queue.ready or queue.unacknowledged}
    app = session.operator_app(cluster)
    metrics.expect(cluster, app.backend.client)
    probes = probing.probe(app, cluster, deadline=session.PROBE_DEADLINE, report=progress.doing, but=busy)
    if not probes.complete:
        raise ClusterUnhealthyError(
            "\n  ".join(
                ["every host has the release, but not every node answered:", *probes.describe_missing()]
            ),
            next_step=f"{cluster.make('cluster-status')}; cluster-logs says why;"
            f" {cluster.make('cluster-rollback')} goes back",
        )


def _canary_failed(
    release_id: str, hosts: tuple[str, ...], unfinished: ReleaseEntry | None, error: DeployError
) -> ReleaseError:
    next_step = "mend the app and run make cluster-release again"
    if unfinished:
        next_step += f"; make cluster-rollback takes back the hosts that run {unfinished.id}"
    return ReleaseError(
        f"release {release_id} does not serve on the canary {hosts[0]}, where the release before goes on;"
        f" no other host was touched:\n{error}",
        next_step=next_step,
    )


def _failed(
    cluster: Cluster, release_id: str, order: tuple[tuple[str, ...], ...], batch: int, error: DeployError
) -> ReleaseError | DeployError:
    """Return the error for a failure in ``order[batch]``, or after the last batch."""
    done = [host for hosts in order[:batch] for host in hosts]
    add_to_audit(done, release_id)
    if batch >= len(order):
        return error
    hosts = order[batch]
    return ReleaseError(
        f"release {release_id} does not serve on {', '.join(hosts)}, where the release before goes on;"
        f" {', '.join(done)} run the new one:\n{error}",
        next_step=f"{cluster.make('cluster-rollback')} takes {', '.join(done)} back;"
        f" {cluster.make('cluster-release')} goes on with the others",
    )


def _check_queues(cluster: Cluster) -> None:
    """Refuse a release to queues that are in the inventory alone: a release declares none.

    Raises:
        ReleaseError: has their names.
    """
    with session.administrator(cluster) as broker:
        bindings = broker.definitions()["bindings"]
    reached = {binding["destination"] for binding in bindings if binding["source"] == topology.EXCHANGE}
    if missing := sorted(cluster.queues.keys() - reached):
        raise ReleaseError(
            f"the inventory has queues that the broker has not: {', '.join(missing)}",
            next_step=f"{cluster.make('cluster-up')} declares them",
        )


def required_tasks(old: dict[str, str | None]) -> list[str]:
    """Return the names in ``old`` that the next release must have.

    The kit's own tasks are exempt: the inventory and the kit's version decide which of them exist.
    """
    return sorted(name for name in old if not name.startswith("clusterkit."))


def check_tasks(
    cluster: Cluster, old: dict[str, str | None], new: dict[str, str | None], *, strict: bool = True
) -> None:
    """Refuse a release that lacks task names; unless ``strict`` only where messages may wait for them.

    ``old`` and ``new`` map task names to queues.

    Raises:
        ReleaseError: has each name with its queue, and how many messages are in there.
    """
    missing = {name: old[name] or cluster.default_queue for name in required_tasks(old) if name not in new}
    if not missing:
        return
    counts: dict[str, int | str]
    try:
        with session.monitor(cluster) as broker:
            queues = broker.queues()
        counts = {name: waiting(queues, queue) for name, queue in missing.items()}
    except ClusterUnreachableError:  # `up` also runs on a stopped cluster
        counts = dict.fromkeys(missing, "an unknown number of")
    if not strict and not any(counts.values()):
        return
    lines = [
        f"{name}: queue {queue} holds {counts[name]} messages, delayed ones included"
        for name, queue in missing.items()
    ]
    raise ReleaseError(
        "\n  ".join([f"the release lacks {len(missing)} task names that clients may have sent:", *lines]),
        next_step="keep a task until nobody sends it and its queue is empty; ALLOW_MISSING=1 goes on, and"
        " messages for the missing go to the dead letters",
    )


def waiting(queues: dict[str, Queue], name: str) -> int:
    """Return how many messages may be for a task of queue ``name``: those in it, and all delayed ones."""
    counted = [
        queue for queue in queues.values() if queue.name == name or queue.name.startswith("celery_delayed_")
    ]
    return sum(queue.ready + queue.unacknowledged for queue in counted)


def known(cluster: Cluster) -> tuple[KnownRelease, ...]:
    """Return the releases of ``cluster``, the newest first, and where each is; hosts are asked."""
    record = releases.Record.load(cluster)
    here = _on_hosts(session.query(cluster, "releases", {}).of(playbook.Task.LIST_RELEASES))
    current = record.current.id if record.current else ""
    newest = {entry.id: entry for entry in record.entries}
    return tuple(
        KnownRelease(
            entry,
            tuple(host for host, (_, processes) in here.get(entry.id, {}).items() if processes),
            tuple(here.get(entry.id, {})),
            entry.id == current,
        )
        for entry in sorted(newest.values(), key=lambda entry: entry.when, reverse=True)
    )


def _on_hosts(results: dict[str, dict[str, Any]]) -> dict[str, dict[str, tuple[bool, int]]]:
    """Return release -> host -> whether `current` points at it there, and the processes that run it."""
    found: dict[str, dict[str, tuple[bool, int]]] = {}
    for host, result in sorted(results.items()):
        for line in result.get("stdout_lines", ()):
            name, current, processes = line.split()
            found.setdefault(name, {})[host] = (current == "yes", int(processes))
    return found


def show(rolled: RolloutResult, console: Console) -> None:
    """Print what runs now."""
    order = ", then ".join(" and ".join(hosts) for hosts in rolled.batches)
    console.print(
        f"[green]released[/]  {rolled.release} in {rolled.seconds:.0f} s: {order}"
        + (f" (before: {rolled.before})" if rolled.before else ""),
        highlight=False,
        soft_wrap=True,
    )
    for node in rolled.nodes:
        if node.retiring:
            console.print(
                f"          {node.celery_name} finishes {node.running} tasks of the release before",
                highlight=False,
            )
