"""Detect periodic tasks that the scheduler does not send on time, or that do not succeed."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Final

from kombu.utils.encoding import bytes_to_str

from clusterkit.ops.health.findings import Finding
from clusterkit.ops.health.problems import restart
from clusterkit.runtime.contract.schedule_keys import CRASH, DUE, EPOCH, LOCK, PREFIX
from clusterkit.runtime.monitor.queues.health import Problem, list_names
from clusterkit.runtime.scheduler.scheduler import last_run_in_future

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster

#: Well above the 35 s that a standby scheduler needs to take over.
_OVERDUE: Final = timedelta(minutes=5)


def check(cluster: Cluster, store: Any) -> list[Finding]:
    """Return problems for a crashed scheduler, overdue tasks, and last run times in the future.

    Times are compared with this machine's clock. While a scheduler is active, overdue tasks are not reported,
    because the scheduler has skipped them on purpose: they are disabled, or too late to be started.

    Raises:
        redis.exceptions.RedisError: ``store`` does not answer.
    """
    now, findings = datetime.now(UTC), []
    # Entries with a custom schedule class always have the due time EPOCH.
    late = store.zrangebyscore(DUE, f"({EPOCH.timestamp()}", (now - _OVERDUE).timestamp(), withscores=True)
    if crash := store.get(CRASH):
        what = f"the scheduler has crashed with {bytes_to_str(crash)}, so no periodic task is sent"
        findings.append(Finding(what, restart(cluster, "scheduler"), in_app=True))
    elif late and not store.exists(LOCK):
        names = list_names([bytes_to_str(key).removeprefix(PREFIX) for key, _ in late])
        minutes = (now.timestamp() - late[0][1]) / 60
        what = f"the schedule is overdue by {minutes:.0f} min ({names}), and no scheduler is active"
        findings.append(Finding(what, restart(cluster, "scheduler"), in_app=True))
    elif not (cluster.group("schedulers") or store.exists(LOCK)):  # no host reports an external scheduler
        advice = f"if this lasts more than a minute, {restart(cluster, 'scheduler')}"
        findings.append(Finding("no scheduler is active", advice, in_app=True))
    if future := last_run_in_future(store, now):
        what = (
            f"the schedule has last runs in the future ({list_names(future)}), so these entries are not sent"
        )
        advice = "correct the clocks of the scheduler hosts; the schedule then recovers within a minute"
        findings.append(Finding(what, advice))
    return findings


def of_missed_runs(cluster: Cluster, missed: tuple[Problem, ...]) -> list[Finding]:
    """Return the problems of `health.of_schedule`, with advice."""
    where = f"see its last outcome with `{cluster.command('schedule list')}`"
    return [
        Finding(
            problem.what,
            f"{where}, fix the cause, then run `{cluster.command('schedule run', problem.name)}`",
            blocks=False,
        )
        for problem in missed
    ]
