"""Diagnostic rules for the result store, the schedule, backups, drift and single points of failure."""

from datetime import UTC, datetime
from typing import Final
lazy from collections.abc import Iterator

from clusterkit.ops.config import monitoring
from clusterkit.ops.config.problem_setup import setup_of
from clusterkit.ops.health.doctor.rules import NEARLY, rule, shared
from clusterkit.ops.health.status import observations
from clusterkit.runtime.monitor.catalogue import Finding, Severity, service_checks, store_capacity, tasks
from clusterkit.runtime.monitor.catalogue.hosts import service_edited
from clusterkit.runtime.remedies import Edit, Manual
lazy from clusterkit.ops.health.facts import ClusterState
lazy from clusterkit.ops.inventory.model import Group

_CHECKS: Final = "docs/howto/existing-servers.md#what-is-checked"
_STORE_SIZE: Final = "docs/howto/sizing.md#the-size-of-the-result-store"
#: Prefix of Celery's built-in tasks.
_BUILTIN_PREFIX: Final = "celery."
#: Number of brokers or result store hosts needed to survive the loss of one.
_REPLICAS: Final = 3
_STORED_DATA: Final[frozendict[Group, str]] = frozendict(
    {"brokers": "queued tasks", "results": "results and schedule entries"}
)


@rule(Severity.DANGER, _CHECKS)
def unsafe_server(facts: ClusterState) -> Iterator[Finding]:
    """Report policies, limits and result store settings that can lose tasks or results."""
    yield from shared(facts, store_capacity.unsafe_server)


@rule(Severity.NOTE, _CHECKS)
def weaker_guarantee(facts: ClusterState) -> Iterator[Finding]:
    """Report settings of the broker or result store that weaken a guarantee, or that cannot be read."""
    yield from shared(facts, store_capacity.weaker_guarantee)


@rule(Severity.DANGER, _STORE_SIZE)
def store_full(facts: ClusterState) -> Iterator[Finding]:
    """Report a result store at its memory limit. Tasks wait until they can store their results."""
    yield from store_capacity.of_full(observations(facts))


@rule(Severity.WARNING, _STORE_SIZE)
def store_nearly_full(facts: ClusterState) -> Iterator[Finding]:
    """Report a result store that is close to its memory limit, or will reach it at the present rate."""
    yield from store_capacity.of_filling(observations(facts))


@rule(Severity.DANGER, "docs/promises.md#chords")
def chord_stuck(facts: ClusterState) -> Iterator[Finding]:
    """Report chords whose body or error callbacks are overdue, or that can no longer finish."""
    yield from shared(facts, tasks.chords_overdue, tasks.chords_expired)


@rule(Severity.WARNING, "docs/howto/alerts.md#clusterkitstoreconnections")
def store_connections(facts: ClusterState) -> Iterator[Finding]:
    """Report a result store that is close to its limit of connections. At the limit, it refuses new ones."""
    connections, limit = facts.store.get("connected_clients", 0), facts.store.get("maxclients")
    if limit and connections > NEARLY * limit:
        yield Finding(
            "the result store has used most of its connections",
            seen=f"{connections:,} of {limit:,}",
            remedy=Manual(store_capacity.more_connections(setup_of(facts.cluster))),
        )


@rule(Severity.WARNING, "Celery 5.7, celery/beat.py: the scheduler sends unknown tasks by name")
def schedule_target_missing(facts: ClusterState) -> Iterator[Finding]:
    """Report schedule entries that name a nonexistent task or queue, and therefore fail on every run."""
    for definition in facts.schedule:
        task, queue = definition["task"], (definition.get("options") or {}).get("queue")
        if not definition.get("enabled", True):
            continue
        if facts.tasks and task not in facts.tasks and not task.startswith(_BUILTIN_PREFIX):
            what, seen = "a task that is not in the release, so each run is dead-lettered", f"task {task}"
        elif queue and queue not in facts.cluster.queues:
            what, seen = "a queue that is not in the inventory, so each run is rejected", f"queue {queue}"
        else:
            continue
        yield Finding(
            f"schedule entry {definition['name']!r} uses {what}",
            seen=seen,
            remedy=Manual(
                "delete the entry where it was created (docs/howto/schedule.md), or add the task or queue"
            ),
        )


@rule(Severity.WARNING, "docs/howto/schedule.md: the scheduler uses its host's clock")
def schedule_overdue(facts: ClusterState) -> Iterator[Finding]:
    """Report periodic tasks stalled by an inactive scheduler or by a last-run time in the future."""
    for problem in shared(facts, tasks.scheduler_crashed, tasks.scheduler_missing, tasks.last_run_in_future):
        yield Finding("scheduled tasks are not sent", problem.remedy, seen=problem.what)


@rule(Severity.WARNING, "docs/howto/backup.md: restoring a cluster requires its passwords and CA")
def no_backup(facts: ClusterState) -> Iterator[Finding]:
    """Report passwords and certificates that have no backup, or that changed after the last backup."""
    if not facts.cluster.on_hosts or facts.cluster.drills:
        return
    changed = _date(facts.secrets_changed)
    backup = facts.cluster.command("cluster backup", "FILE")
    if facts.backed_up is None:
        yield Finding(
            "there is no backup of this cluster",
            seen=f"passwords and certificates date from {changed}",
            remedy=Manual(backup),
        )
    elif facts.backed_up < facts.secrets_changed:
        yield Finding(
            "passwords or certificates changed since the last backup",
            seen=f"last change {changed}, last backup {_date(facts.backed_up)}",
            remedy=Manual(backup),
        )


def _date(when: float) -> str:
    return f"{datetime.fromtimestamp(when, UTC):%Y-%m-%d %H:%M} UTC"


@rule(Severity.WARNING, "clusterkit cluster preflight")
def preflight_fails(facts: ClusterState) -> Iterator[Finding]:
    """Report host problems that would stop the next deployment: clock skew, a full disk, a port in use."""
    preflight = facts.cluster.command("cluster preflight")
    for problem in facts.hosts.refused:
        what, _, fix = problem.partition("\n")
        yield Finding(
            "the next deployment would fail its preflight checks",
            seen=what,
            remedy=Manual(fix.strip() or preflight),
        )


@rule(Severity.WARNING, "docs/howto/operate.md")
def started_with_edited_file(facts: ClusterState) -> Iterator[Finding]:
    """Report services that were started with an edited file, even if the file has since been restored."""
    for finding in shared(facts, service_edited):
        yield Finding(finding.what, finding.remedy, seen="the checksum at its start was not the deployed one")


@rule(Severity.WARNING, "docs/howto/operate.md#check-for-risks")
def drift(facts: ClusterState) -> Iterator[Finding]:
    """Report hosts whose files, packages or firewall changed since the last deployment. Needs `--drift`."""
    up = facts.cluster.command("up")
    if facts.hosts.drift is None:
        yield Finding(
            "hosts cannot be compared with their deployed state",
            seen="the last deployment failed, replaced worker nodes, or ran on another machine",
            remedy=Manual(f"{up} applies the inventory and records a new baseline"),
        )
    for host, changes in (facts.hosts.drift or {}).items():
        if changes is None:
            yield Finding(
                f"{host} cannot be compared with its deployed state",
                seen="the host did not list its files in time",
                remedy=Manual(f"check the host with {facts.cluster.command('status')}, and try again"),
            )
        elif changes:
            yield Finding(
                f"{host} was changed outside clusterkit",
                seen=", ".join(changes),
                remedy=Manual(
                    f"add any changes worth keeping to the inventory; {up} then rewrites the managed files"
                ),
            )


@rule(Severity.WARNING, "docs/howto/hosts.md#patch-and-reboot-hosts")
def restart_pending(facts: ClusterState) -> Iterator[Finding]:
    """Report hosts that need a reboot, or whose services still use a replaced program or library."""
    for host, checked in facts.hosts.checked.items():
        if checked.restart_reasons:
            stop = facts.cluster.command("host stop", host)
            start = facts.cluster.command("host start", host)
            yield Finding(
                f"{host} has updates that take effect only after a restart",
                seen="; ".join(checked.restart_reasons),
                remedy=Manual(f"run {stop}, reboot the host, and run {start}"),
            )


@rule(Severity.NOTE, "docs/howto/alerts.md")
def no_receiver(facts: ClusterState) -> Iterator[Finding]:
    """Report a cluster on hosts that sends no alerts. Ignore this if your own Prometheus sends them."""
    if nobody := monitoring.tells_nobody(facts.cluster):
        yield Finding(nobody, Edit(monitoring.ADD_RECEIVER, "alerts"), seen="no receiver under `alerts`")


@rule(Severity.NOTE, "docs/reference/pages.md#what-is-kept")
def history_too_small(facts: ClusterState) -> Iterator[Finding]:
    """Report a running monitor whose task history holds less than `history_days`, or will within a day."""
    for remark in shared(facts, service_checks.history_too_small):
        yield Finding("the task history is too small for history_days", remark.remedy, seen=remark.what)


@rule(Severity.NOTE, "https://www.rabbitmq.com/docs/quorum-queues")
def not_replicated(facts: ClusterState) -> Iterator[Finding]:
    """Report a broker or result store that runs on only one host, in a cluster of three or more hosts."""
    if len(facts.cluster.hosts) < _REPLICAS:
        return
    for group, what in _STORED_DATA.items():
        hosts = facts.cluster.group(group)
        if len(hosts) == 1:
            yield Finding(
                f"all {what} are stored only on {hosts[0]}, and are lost if it fails",
                seen=f"{len(facts.cluster.hosts)} hosts, one of them in `{group}`",
                remedy=Manual(
                    f"add two hosts to the group `{group}`, then run {facts.cluster.command('up')}"
                ),
            )


@rule(Severity.NOTE, "https://docs.kernel.org/admin-guide/mm/concepts.html#oom-killer")
def workers_may_starve_servers(facts: ClusterState) -> Iterator[Finding]:
    """Report worker nodes that have no memory limit and share a host with a broker or the result store.

    When the host runs out of memory, the kernel kills the largest process, which may be the broker or store.
    """
    if not facts.cluster.systemd:  # `memory_max` requires it
        return
    for host in facts.cluster.hosts:
        servers = [group for group in _STORED_DATA if host in facts.cluster.group(group)]
        nodes = [node.name for node in facts.cluster.nodes_on(host) if not node.memory_max]
        if servers and nodes:
            yield Finding(
                f"worker nodes on {host} can use up the memory that its servers need",
                seen=f"{host} is in `{'` and `'.join(servers)}`; no memory_max: {', '.join(nodes)}",
                remedy=Edit(
                    f"set `memory_max` (such as 2G) on these nodes, then run {facts.cluster.command('up')}",
                    "memory_max",
                ),
            )
