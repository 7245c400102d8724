"""Rules about what is kept: results, the schedule, backups, and whether one lost host takes it all."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

from clusterkit.ops.doctor.rules import NEARLY, Severity, Symptom, rule

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.ops.doctor.facts import Facts
    from clusterkit.ops.inventory.model import Group

_MIB: Final = 1024 * 1024
#: How the role `valkey` has the result store, and what happens otherwise.
_SETTINGS: Final = {
    "maxmemory-policy": ("noeviction", "drops results to make room, and callers wait for them for ever"),
    "appendonly": ("yes", "forgets all results and the schedule when it is restarted"),
}
#: Celery's own tasks, which every worker node has.
_CELERYS: Final = "celery."
#: Brokers, and result stores, that outlive the loss of one.
_SAFE: Final = 3
_KEPT: Final[dict[Group, str]] = {"brokers": "tasks that wait", "results": "results, and the schedule,"}


@rule(Severity.DANGER, "https://valkey.io/topics/lru-cache, https://valkey.io/topics/persistence")
def store_forgets(facts: Facts) -> Iterator[Symptom]:
    """The result store runs with settings with which it drops results, or loses them at a restart."""
    for name, (wanted, happens) in _SETTINGS.items():
        if facts.store[name] != wanted:
            yield Symptom(
                f"the result store {happens}",
                f"{name} {facts.store[name]}; the kit has {wanted}",
                facts.on_host("results", f"valkey-cli config set {name} {wanted}"),
            )


@rule(Severity.WARNING, "https://valkey.io/topics/lru-cache")
def store_nearly_full(facts: Facts) -> Iterator[Symptom]:
    """The result store has used most of its memory; when it is full, tasks cannot end."""
    used, limit = facts.store["used_memory"], int(facts.store["maxmemory"])
    if limit and used > NEARLY * limit:
        yield Symptom(
            "the result store has used most of its memory",
            f"{used // _MIB:,} of {limit // _MIB:,} MiB",
            f"a lower `result_expires` ({facts.cluster.result_expires} s now) and"
            f" {facts.cluster.make('cluster-up')}; `ignore_result=True` for tasks whose results nobody reads",
        )


@rule(
    Severity.WARNING, "read in Celery 5.7: its scheduler sends by name what it does not know (celery/beat.py)"
)
def schedule_to_nowhere(facts: Facts) -> Iterator[Symptom]:
    """An entry of the schedule names a task or a queue that is not there: each run fails."""
    for entry in facts.schedule:
        if "definition" not in entry:  # what redbeat notes of an entry's last run alone
            continue
        known: dict[str, Any] = json.loads(entry["definition"])
        task, queue = known["task"], (known.get("options") or {}).get("queue")
        if not known.get("enabled", True):
            continue
        if task not in facts.tasks and not task.startswith(_CELERYS):
            what, seen = "a task that the release does not have: it becomes a dead letter", f"task {task}"
        elif queue and queue not in facts.cluster.queues:
            what, seen = "a queue that the inventory does not have: it is refused", f"queue {queue}"
        else:
            continue
        yield Symptom(
            f"entry {known['name']!r} of the schedule names {what}",
            seen,
            "delete the entry where it was made (docs/howto/schedule.md), or release an app that has it",
        )


@rule(Severity.WARNING, "docs/howto/schedule.md: a scheduler goes by its host's clock")
def schedule_overdue(facts: Facts) -> Iterator[Symptom]:
    """Entries of the schedule are overdue with no active scheduler, or their last run is in the future."""
    for seen, fix in facts.schedule_problems:
        yield Symptom("scheduled tasks are not sent", seen, fix)


@rule(Severity.WARNING, "docs/howto/backup.md: without passwords and authority no new host can take over")
def no_backup(facts: Facts) -> Iterator[Symptom]:
    """Passwords and certificates of a cluster on hosts are in no backup, or changed since the last one."""
    if not facts.cluster.tls or facts.cluster.drills:
        return
    changed = _date(facts.secrets_changed)
    backup = facts.cluster.make("cluster-backup", FILE="...")
    if facts.backed_up is None:
        yield Symptom(
            "there is no backup of this cluster", f"passwords and certificates are of {changed}", backup
        )
    elif facts.backed_up < facts.secrets_changed:
        yield Symptom(
            "passwords or certificates changed since the last backup",
            f"they are of {changed}, the backup of {_date(facts.backed_up)}",
            backup,
        )


def _date(when: float) -> str:
    return f"{datetime.fromtimestamp(when, UTC):%Y-%m-%d %H:%M} UTC"


@rule(Severity.WARNING, "make cluster-preflight")
def next_up_refused(facts: Facts) -> Iterator[Symptom]:
    """The next `cluster-up` would be refused: a clock is wrong, a disk is full, a port is taken."""
    preflight = facts.cluster.make("cluster-preflight")
    for problem in facts.refused:
        what, _, fix = problem.partition("\n")
        yield Symptom("the next cluster-up would be refused", what, fix.strip() or preflight)


@rule(Severity.WARNING, "docs/decisions/0064-drift.md")
def drift(facts: Facts) -> Iterator[Symptom]:
    """With `DRIFT=yes`: files, packages or the firewall of a host are not as the kit left them."""
    up = facts.cluster.make("cluster-up")
    if facts.drift is None:
        yield Symptom(
            "hosts cannot be compared with how the kit left them",
            "the last cluster-up failed, replaced worker nodes, or ran on another machine",
            f"{up} makes them as the inventory says, and notes how they are",
        )
    for host, changes in (facts.drift or {}).items():
        if changes:
            yield Symptom(
                f"{host} was changed by somebody else than the kit",
                ", ".join(changes),
                f"write what shall stay into the inventory; {up} then writes the kit's files anew",
            )


@rule(Severity.NOTE, "https://www.rabbitmq.com/docs/quorum-queues")
def one_host_has_all(facts: Facts) -> Iterator[Symptom]:
    """All messages, or all results, are on one host, although there are hosts enough for three copies."""
    if len(facts.cluster.hosts) < _SAFE:
        return
    for group, what in _KEPT.items():
        hosts = facts.cluster.group(group)
        if len(hosts) == 1:
            yield Symptom(
                f"all {what} are on {hosts[0]} alone, and are lost with it",
                f"{len(facts.cluster.hosts)} hosts, one of them in `{group}`",
                f"two more hosts in the group `{group}`, then {facts.cluster.make('cluster-up')}",
            )


@rule(Severity.NOTE, "https://docs.kernel.org/admin-guide/mm/concepts.html#oom-killer")
def workers_may_starve_servers(facts: Facts) -> Iterator[Symptom]:
    """Worker nodes without a limit of memory share a host with a broker or the result store.

    When the host has no memory left, the kernel ends the largest process, and that may be the server.
    """
    if not facts.cluster.tls:  # no limit can be had there
        return
    for host in facts.cluster.hosts:
        servers = [group for group in _KEPT if host in facts.cluster.group(group)]
        nodes = [node.name for node in facts.cluster.nodes_on(host) if not node.memory_max]
        if servers and nodes:
            yield Symptom(
                f"worker nodes on {host} may take all memory from what else runs there",
                f"{host} is in `{'` and `'.join(servers)}`; no memory_max: {', '.join(nodes)}",
                f"`memory_max: 2G`, or what they need, then {facts.cluster.make('cluster-up')}",
            )
