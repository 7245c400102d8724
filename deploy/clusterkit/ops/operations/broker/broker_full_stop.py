"""Upgrade all brokers at once, without losing messages, when RabbitMQ does not support a rolling upgrade.

The upgrade blocks clients, records the brokers' contents, migrates from Mnesia to Khepri, and restarts all
brokers on the new version. Clients are unblocked once the contents are verified. The current stage is saved
on the control machine (`clusterkit.ops.state.records.broker_upgrade`), so a rerun resumes.
"""

from __future__ import annotations

import time
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Any, Final

from clusterkit.ops.common.errors import ClusterUnhealthyError, DeployError, PreflightError
from clusterkit.ops.config import addresses
from clusterkit.ops.operations.broker import definitions
from clusterkit.ops.operations.deploy.extra_vars import for_brokers
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.state import audit
from clusterkit.ops.state.lock import locked_progress
from clusterkit.ops.state.records import broker_upgrade
from clusterkit.ops.state.records.broker_upgrade import BrokerUpgrade, Holdings
from clusterkit.runtime.errors import InterruptedByUserError

if TYPE_CHECKING:
    from rich.console import Console

    from clusterkit.ops.common.progress import Progress
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.operations.broker.broker_versions import Offer

_CLOSE, _KHEPRI, _UPGRADE, _OPEN = "broker_close", "broker_khepri", "broker_upgrade_all", "broker_open"
_MAX_BACKUP_AGE: Final = 86_400  # seconds
_MAX_LISTED: Final = 10
_DOCS: Final = "docs/howto/brokers.md#from-debian-13-to-14"


@dataclass(frozen=True)
class UpgradeResult:
    """The result of a RabbitMQ upgrade. ``away`` is the number of seconds for which clients were blocked."""

    before: str
    after: str
    away: float
    messages: int
    declared: int

    def to_json(self) -> dict[str, Any]:
        """Return the result as a JSON-serializable dict."""
        return asdict(self)


def plan(cluster: Cluster, offers: list[Offer], release: str) -> BrokerUpgrade:
    """Plan an upgrade that stops all brokers at once. ``offers`` has each broker's old and new version.

    Raises:
        PreflightError: the cluster is a single-machine cluster, or has no backup from the last 24 hours.
    """
    if not cluster.on_hosts:
        raise PreflightError(
            f"cannot upgrade RabbitMQ for cluster {cluster.name!r}: the cluster uses this machine's packages,"
            " and clusterkit upgrades packages only on remote hosts",
            next_step=f"run {cluster.command('cluster down')}, upgrade RabbitMQ on this machine, then run"
            f" {cluster.command('cluster up')}",
        )
    if time.time() - (audit.last_backup(cluster) or 0) > _MAX_BACKUP_AGE:
        raise PreflightError(
            "the upgrade was not started: it needs a backup from the last 24 hours, and none is recorded",
            next_step=f"run {cluster.command('cluster backup')}, then run this command again",
        )
    return BrokerUpgrade(offers[0].running, offers[0].candidate, release)


def steps(cluster: Cluster, state: BrokerUpgrade) -> str:
    """Describe the steps of the upgrade for the confirmation prompt."""
    return f"""\
RabbitMQ {state.before} -> {state.after} on {", ".join(cluster.group("brokers"))}
These versions cannot run side by side, so all brokers stop at once:
  1. copy the packages to the hosts, and check that all brokers are healthy
  2. block clients for minutes: 2 to 3 in most tests, up to 7 on overloaded hosts, longer with more data.
     Clients wait or retry, and running tasks may run twice
  3. migrate the metadata store from Mnesia to Khepri. This cannot be undone
  4. stop all brokers, copy their data, upgrade their packages, start them
  5. verify all queues, messages, users, policies and bindings, then unblock clients.
     After this step you cannot return to {state.before}"""


def missing(before: Holdings, after: Holdings) -> list[str]:
    """Return lines that describe the messages, queues and other RabbitMQ objects lost in the upgrade.

    Messages count as lost only if their total fell, because delayed messages move between queues.
    """
    found = []
    if after.total < before.total:
        shrunk = (
            f"{queue} {count} -> {after.messages.get(queue, 0)}"
            for queue, count in before.messages.items()
            if after.messages.get(queue, 0) < count
        )
        found.append(f"{before.total - after.total} of {before.total} messages: {', '.join(shrunk)}")
    remaining = set(after.declared)
    gone = [name for name in before.declared if name not in remaining]
    more = [f"and {len(gone) - _MAX_LISTED} more"] if len(gone) > _MAX_LISTED else []
    return [*found, *gone[:_MAX_LISTED], *more]


def upgrade(
    cluster: Cluster, state: BrokerUpgrade, console: Console, *, gate_timeout: int, force: bool = False
) -> UpgradeResult:
    """Upgrade all brokers at once, or resume such an upgrade at the stage saved in ``state``.

    ``force`` accepts missing queues or messages, but only if an earlier attempt already reported the loss.

    Raises:
        DeployError, InterruptedByUserError: a step failed or was interrupted. If a broker was already
            stopped, clients stay blocked until a rerun succeeds; otherwise clients are unblocked.
        ClusterUnhealthyError: data is missing after the upgrade; clients stay blocked.
    """
    cluster = addresses.resolved(cluster)
    names = [name for step in (_CLOSE, _KHEPRI, _UPGRADE, _OPEN) for name in playbook.phases(cluster, step)]
    phases = list(dict.fromkeys(names))
    with locked_progress(cluster, "upgrade all brokers", phases, console) as progress:
        run = _Run(cluster, state, progress, gate_timeout)
        if state.stage == "close":
            run.close()
        try:
            if run.state.stage == "exchange":
                run.exchange(force=force)
            run.open()
        except InterruptedByUserError as error:
            raise InterruptedByUserError(
                str(error),
                next_step=f"clients are blocked until you finish with {cluster.command('broker upgrade')}",
            ) from error
        except DeployError as error:
            # The last playbook can fail before or after it unblocks clients.
            blocked = "are still blocked" if run.state.stage == "exchange" else "may still be blocked"
            raise DeployError(
                f"{error}\nclients {blocked}; finish the upgrade with {cluster.command('broker upgrade')}",
                next_step=error.next_step,
            ) from error
        held = run.state.held
        away = round(time.time() - run.state.since, 1)
        return UpgradeResult(state.before, state.after, away, held.total, len(held.declared))


class _Run:
    def __init__(self, cluster: Cluster, state: BrokerUpgrade, progress: Progress, gate_timeout: int) -> None:
        self.state = state
        self._cluster = cluster
        self._progress = progress
        self._variables = {
            **for_brokers(cluster),
            "broker_version": state.after,
            "broker_release": state.release,
            "broker_gate_timeout": gate_timeout,
            "broker_upgraded": True,
        }

    def close(self) -> None:
        """Prepare the brokers for the upgrade. If this fails, let clients connect again.

        Block client connections, save the list of queues and their message counts for a later comparison, and
        migrate RabbitMQ's metadata store to Khepri.
        """
        self.state = self.state.at(self._cluster, "close")
        try:
            held = self._holdings(self._play(_CLOSE))
            self._play(_KHEPRI)
        except BaseException:
            # No broker was stopped, so clients need not wait for an operator.
            self._play(_OPEN, partial=True, broker_upgraded=False)
            broker_upgrade.forget(self._cluster)
            raise
        self.state = self.state.at(self._cluster, "exchange", held)

    def exchange(self, *, force: bool) -> None:
        """Stop all brokers, upgrade RabbitMQ, start the brokers, and check that no data is missing.

        Missing data raises `ClusterUnhealthyError`. ``force`` accepts a loss that an earlier run reported.
        """
        outcome = self._play(_UPGRADE, broker_messages=self.state.held.total)
        held = self._holdings(outcome)
        lost = missing(self.state.held, held)
        if force and self.state.left and not missing(self.state.left, held):
            self._progress.notify(*(f"accepted as lost: {line}" for line in lost))
        elif lost:
            replace(self.state, left=held).at(self._cluster, "exchange")
            raise ClusterUnhealthyError(
                f"data is missing after the upgrade to RabbitMQ {self.state.after}, so clients are still"
                " blocked. Each host has a copy of the old data. Missing:\n  " + "\n  ".join(lost),
                next_step=f"see {_DOCS} to recover the data or continue without it",
            )
        self.state = self.state.at(self._cluster, "open", held if lost else self.state.held)

    def open(self) -> None:
        self._play(_OPEN)
        broker_upgrade.forget(self._cluster)

    def _play(self, name: str, *, partial: bool = False, **more: Any) -> playbook.Outcome:
        return playbook.run(self._cluster, name, {**self._variables, **more}, self._progress, partial=partial)

    def _holdings(self, outcome: playbook.Outcome) -> Holdings:
        (counted,) = outcome.of(playbook.Task.COUNT_MESSAGES).values()
        messages: dict[str, int] = {}
        for line in counted["stdout"].splitlines():
            count, _, queue = line.partition(" ")
            if count.isdecimal():
                messages[queue] = messages.get(queue, 0) + int(count)  # virtual hosts can share a name
        return Holdings(definitions.titles(session.administrator(self._cluster).definitions()), messages)


def show(cluster: Cluster, result: UpgradeResult, console: Console) -> None:
    """Print the result of the upgrade."""
    console.print(
        f"[green]done[/]      {len(cluster.group('brokers'))} brokers, RabbitMQ {result.before} ->"
        f" {result.after}, clients blocked for {result.away:.0f} s. Verified {result.messages} messages and"
        f" {result.declared} queues, exchanges, bindings, policies, users and permissions",
        highlight=False,
        soft_wrap=True,
    )
