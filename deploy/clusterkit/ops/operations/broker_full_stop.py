"""Takes all brokers at once to a RabbitMQ that cannot run beside theirs, and loses nothing.

Clients are shut out, what the brokers hold is noted, their cluster moves from Mnesia to Khepri, all stop, get
the other version and start. Clients are let in when everything is there. The control machine remembers how
far it is (`clusterkit.ops.state.broker_upgrade`), so that the command goes on when it is run again.
"""

from __future__ import annotations

import time
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Any, Final

from clusterkit.ops.common.errors import ClusterUnhealthyError, PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config import addresses
from clusterkit.ops.operations import definitions
from clusterkit.ops.operations.extra_vars import for_brokers
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.state import audit, broker_upgrade
from clusterkit.ops.state.broker_upgrade import BrokerUpgrade, Holdings
from clusterkit.ops.state.lock import cluster_lock
from clusterkit.runtime.errors import InterruptedByUserError

if TYPE_CHECKING:
    from rich.console import Console

    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.operations.broker_versions import Offer

_CLOSE, _KHEPRI, _EXCHANGE, _OPEN = "broker_close", "broker_khepri", "broker_exchange", "broker_open"
#: Seconds after which a backup does not count.
_BACKUP_AGE: Final = 86_400
#: What is missing and named; the rest is counted.
_SHOWN: Final = 10
_HOW: Final = "docs/howto/brokers.md#from-debian-13-to-14"


@dataclass(frozen=True)
class SwitchResult:
    """From which version to which, for how many seconds clients were shut out, and what was kept."""

    before: str
    after: str
    away: float
    messages: int
    declared: int

    def to_json(self) -> dict[str, Any]:
        """Return it as JSON-safe values."""
        return asdict(self)


def planned(cluster: Cluster, offers: list[Offer], release: str) -> BrokerUpgrade:
    """Return the upgrade to what is offered; nothing is changed by that.

    Raises:
        PreflightError: the cluster is not on hosts, or has no backup of late.
    """
    if not cluster.tls:
        raise PreflightError(
            f"cluster {cluster.name!r} runs the RabbitMQ of this machine",
            next_step=f"{cluster.make('cluster-down')}, upgrade the machine's packages, then"
            f" {cluster.make('cluster-up')}",
        )
    if time.time() - (audit.last_backup(cluster) or 0) > _BACKUP_AGE:
        raise PreflightError(
            "nothing was changed: all brokers stop for this upgrade, and there is no backup of the last day",
            next_step=cluster.make("cluster-backup"),
        )
    return BrokerUpgrade(offers[0].running, offers[0].candidate, release)


def steps(cluster: Cluster, wanted: BrokerUpgrade) -> str:
    """Return what the upgrade will do, in lines."""
    return f"""\
RabbitMQ {wanted.before} -> {wanted.after} on {", ".join(cluster.group("brokers"))}
These versions cannot run side by side, so all brokers stop at once:
  1. bring the packages to the hosts, and see that all brokers are well
  2. shut clients out, for 1 to 3 minutes: they wait or try again, and tasks that run may run twice
  3. move the brokers' cluster from Mnesia to Khepri. There is no way back to Mnesia
  4. stop all brokers, copy their data, upgrade their packages, start them
  5. see that all queues, messages, users, policies and bindings are there, and let clients in.
     From here on there is no way back to {wanted.before}"""


def missing(before: Holdings, after: Holdings) -> list[str]:
    """Return, a line each, what the brokers held before and do not after.

    Of messages the sum counts: those with a delay go from queue to queue meanwhile.
    """
    found = []
    if after.total < before.total:
        less = (
            f"{queue} {count} -> {after.messages.get(queue, 0)}"
            for queue, count in before.messages.items()
            if after.messages.get(queue, 0) < count
        )
        found.append(f"{before.total - after.total} of {before.total} messages: {', '.join(less)}")
    there = set(after.declared)
    gone = [name for name in before.declared if name not in there]
    more = [f"and {len(gone) - _SHOWN} more"] if len(gone) > _SHOWN else []
    return [*found, *gone[:_SHOWN], *more]


def switch(
    cluster: Cluster, wanted: BrokerUpgrade, console: Console, *, gate_timeout: int, force: bool = False
) -> SwitchResult:
    """Do what of the upgrade is left; ``force`` gives up what the last run named as missing, and no more.

    Raises:
        DeployError, InterruptedByUserError: clients are let in again if no broker was stopped; else they stay
            shut out until this has been run again.
        ClusterUnhealthyError: something is missing afterwards; clients stay shut out.
    """
    cluster = addresses.resolved(cluster)
    names = [name for one in (_CLOSE, _KHEPRI, _EXCHANGE, _OPEN) for name in playbook.phases(cluster, one)]
    phases = list(dict.fromkeys(names))
    with (
        cluster_lock(cluster),
        Progress(f"cluster {cluster.name}: upgrade all brokers", phases, console) as progress,
    ):
        run = _Run(cluster, wanted, progress, gate_timeout)
        if wanted.stage == "close":
            run.close()
        try:
            if run.wanted.stage == "exchange":
                run.exchange(force=force)
            run.open()
        except InterruptedByUserError as error:
            raise InterruptedByUserError(
                str(error),
                next_step=f"clients are shut out until {cluster.make('broker-upgrade')} has gone on with it",
            ) from error
        held = run.wanted.held
        away = round(time.time() - run.wanted.since, 1)
        return SwitchResult(wanted.before, wanted.after, away, held.total, len(held.declared))


class _Run:
    """The stages of an upgrade; each remembers the next one."""

    def __init__(
        self, cluster: Cluster, wanted: BrokerUpgrade, progress: Progress, gate_timeout: int
    ) -> None:
        self.wanted = wanted
        self._cluster = cluster
        self._progress = progress
        self._variables = {
            **for_brokers(cluster),
            "broker_version": wanted.after,
            "broker_release": wanted.release,
            "broker_gate_timeout": gate_timeout,
            "broker_upgraded": True,
        }

    def close(self) -> None:
        """Shut clients out, note what there is, and move to Khepri; if that fails, let clients in again."""
        self.wanted = self.wanted.at(self._cluster, "close")
        try:
            held = self._holdings(self._play(_CLOSE))
            self._play(_KHEPRI)
        except BaseException:
            # No broker was stopped: clients need not wait for somebody to look into it.
            self._play(_OPEN, partial=True, broker_upgraded=False)
            broker_upgrade.forget(self._cluster)
            raise
        self.wanted = self.wanted.at(self._cluster, "exchange", held)

    def exchange(self, *, force: bool) -> None:
        """Stop all brokers, replace their packages, start them, and compare."""
        outcome = self._play(_EXCHANGE, broker_messages=self.wanted.held.total)
        held = self._holdings(outcome)
        lost = missing(self.wanted.held, held)
        if force and self.wanted.left and not missing(self.wanted.left, held):
            self._progress.tell(*(f"given up: {line}" for line in lost))
        elif lost:
            replace(self.wanted, left=held).at(self._cluster, "exchange")
            raise ClusterUnhealthyError(
                f"clients are still shut out: the brokers run {self.wanted.after}, and lack what they had. It"
                f" is in the copy of their data that each host has:\n  " + "\n  ".join(lost),
                next_step=f"{_HOW} says how to bring it back, or to go on without it",
            )
        self.wanted = self.wanted.at(self._cluster, "open", held if lost else self.wanted.held)

    def open(self) -> None:
        """Let clients in."""
        self._play(_OPEN)
        broker_upgrade.forget(self._cluster)

    def _play(self, name: str, *, partial: bool = False, **more: Any) -> playbook.Outcome:
        return playbook.run(self._cluster, name, {**self._variables, **more}, self._progress, partial=partial)

    def _holdings(self, outcome: playbook.Outcome) -> Holdings:
        """Return what the brokers hold, with the messages that a playbook counted."""
        (counted,) = outcome.of(playbook.Task.COUNT_MESSAGES).values()
        messages: dict[str, int] = {}
        for line in counted["stdout"].splitlines():
            count, _, queue = line.partition(" ")
            if count.isdecimal():
                messages[queue] = int(count)
        with session.administrator(self._cluster) as broker:
            return Holdings(definitions.titles(broker.definitions()), messages)


def show(cluster: Cluster, done: SwitchResult, console: Console) -> None:
    """Print what the upgrade came to."""
    console.print(
        f"[green]done[/]      {len(cluster.group('brokers'))} brokers, RabbitMQ {done.before} ->"
        f" {done.after}, without clients for {done.away:.0f} s. All {done.messages} messages are there, and"
        f" all {done.declared} queues, exchanges, bindings, policies, users and rights",
        highlight=False,
        soft_wrap=True,
    )
