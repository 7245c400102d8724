"""Plan the repairs, confirm them, act, and plan again.

`cluster up` cannot do this job: it needs a build, a current clone and every server's host, and it would
deploy unrelated edits in the middle of an incident.

The status decides the exit code, because the repairs look only at the brokers and the result store.
"""

import time
from dataclasses import dataclass, replace
from typing import Any, Final
lazy from collections.abc import Callable, Iterator

from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.ops.health import checks
from clusterkit.ops.operations.repair import brokers, delays, lost_actions, store
from clusterkit.ops.remote import actions, reachability, session
from clusterkit.ops.state import audit, lock
from clusterkit.runtime.contract import actions as contract
from clusterkit.runtime.errors import ClusterkitError, InterruptedByUserError
from clusterkit.runtime.monitor.catalogue.model import Area, Severity
from clusterkit.runtime.util.plurals import counted
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.operations.repair.step import Plan, Step
lazy from clusterkit.ops.state.audit import AuditEntry

REPAIRS: Final[tuple[Plan, ...]] = (brokers.plan, store.plan, delays.plan)
#: Seconds for the other services to reconnect after a repair. The scheduler is the last to be active.
_SETTLE_TIMEOUT: Final = checks.SCHEDULER_DEADLINE
_POLL_INTERVAL: Final = 2.0
#: The subject of a repair in the audit log if the result store may have lost data. Each later repair keeps
#: that subject, and lists the pauses and revokes again, until one succeeds.
_STORE_LOSS: Final = "possible loss in the result store"


@dataclass(frozen=True)
class Outcome:
    """The steps that were done, those that the last plan still had, and the errors of failed ones."""

    repaired: tuple[Step, ...]
    remaining: tuple[Step, ...]
    errors: tuple[ClusterkitError, ...] = ()
    problems: tuple[str, ...] = ()
    """The status's problems. It is asked only if no step remains or has failed."""
    repeat: tuple[str, ...] | None = None
    """The commands that repeat the audit log's pauses and revokes; None if the store has lost nothing."""
    risked: tuple[Step, ...] = ()
    """The steps with a possible loss that were started, whether or not they succeeded."""

    @property
    def result(self) -> contract.Result:
        """The outcome, for the audit log and Flower's pages."""
        kind, message = self._achieved()
        losses = (f"May have lost: {step.loss}." for step in self.risked)
        return contract.Result(kind, " ".join((message, *losses)))

    def _achieved(self) -> tuple[contract.Outcome, str]:
        if self.repaired:
            kind = contract.Outcome.PARTLY if self.remaining or self.problems else contract.Outcome.DONE
            return kind, f"Repaired: {'; '.join(step.result for step in self.repaired)}."
        if unrepaired := self.remaining or self.risked:
            kind = contract.Outcome.INTERRUPTED if self.risked else contract.Outcome.REFUSED
            return kind, f"Not repaired: {unrepaired[0].cause}."
        if self.problems:
            return contract.Outcome.REFUSED, "No repair applies to the cluster's problems."
        return contract.Outcome.ALREADY, "There was nothing to repair."

    def to_json(self) -> dict[str, Any]:
        """Return the output of `clusterkit repair --json`."""
        return {
            "repaired": [step.to_json() for step in self.repaired],
            "remaining": [step.to_json() for step in self.remaining],
            "errors": [str(error) for error in self.errors],
            "problems": list(self.problems),
            "repeat": list(self.repeat or ()),
        }


def repair(  # noqa: PLR0913 - options by name
    cluster: Cluster,
    confirm: Callable[[list[Step]], None],
    show: Callable[[Outcome], None],
    *,
    accept_loss: bool = False,
    on_steps: Callable[[Outcome], None] = lambda _: None,
    report: Callable[[str], None] = lambda _: None,
) -> None:
    """Repair the cluster, and ``show`` the outcome. ``confirm`` gets the next steps, and may raise.

    ``on_steps`` gets the outcome as soon as the steps have ended, even by an exception. ``report`` gets a
    line about each wait.

    Raises:
        PreflightError: another command has the lock, or no majority of the hosts accepts SSH.
        DeployError: a step failed.
        ClusterUnhealthyError: a fault remains, even one that no repair applies to.
    """
    with lock.cluster_lock(cluster) as entry, actions.shared(cluster, entry, "repair", _open_loss(cluster)):
        outcome = Outcome((), ())
        try:
            for outcome in run(lambda: _plan(cluster), confirm, accept_loss=accept_loss):
                _record(cluster, entry, outcome)
        except BaseException:
            if outcome.repaired:
                entry.conclude(outcome.result._replace(outcome=contract.Outcome.PARTLY))
            raise
        finally:
            if entry.subject == _STORE_LOSS:
                session.merge_page_actions(cluster)
                outcome = replace(outcome, repeat=tuple(lost_actions.commands(cluster)))
            on_steps(outcome)  # before any wait, because a queue that has lost its pause is running tasks
        if not outcome.errors and not outcome.remaining:
            timeout = _SETTLE_TIMEOUT if outcome.repaired else 0
            outcome = replace(outcome, problems=_problems(cluster, timeout, report))
        entry.conclude(outcome.result)
        show(outcome)
        if outcome.errors:
            raise outcome.errors[0]
        if outcome.remaining:
            step, advice = outcome.remaining[0], cluster.command("status")
            if step.act and step.loss and not accept_loss:
                advice = f"to accept that loss, run {cluster.command('repair --accept-loss')}"
            raise ClusterUnhealthyError(f"not repaired: {step.cause}", next_step=advice)
        if outcome.problems:
            raise ClusterUnhealthyError(
                f"cluster {cluster.name!r} still has {counted(len(outcome.problems), 'problem')}",
                next_step="follow the advice given with each problem",
            )


def _open_loss(cluster: Cluster) -> str:
    """Return `_STORE_LOSS` if the last repair had that subject and did not succeed, or else ""."""
    last = next((entry for entry in reversed(audit.entries(cluster, 0)) if entry.verb == "repair"), None)
    return _STORE_LOSS if last and last.subject == _STORE_LOSS and last.outcome != "ok" else ""


def _record(cluster: Cluster, entry: AuditEntry, outcome: Outcome) -> None:
    """Put ``outcome`` in the audit ``entry``. Write a possible loss at once, as the command may be killed."""
    entry.conclude(outcome.result)
    if any(map(store.may_lose_data, outcome.risked)):
        entry.subject = _STORE_LOSS
    if outcome.risked:
        audit.write(cluster, replace(entry, outcome="started"))


def _problems(cluster: Cluster, timeout: float, report: Callable[[str], None]) -> tuple[str, ...]:
    """Return the status's problems, as soon as there are none, or after ``timeout`` seconds.

    A problem of a host does not end by itself, so it is not waited for.
    """
    deadline = time.monotonic() + timeout
    report("checking the cluster" + (f", for up to {timeout:.0f} s" if timeout else ""))
    while True:
        try:
            reachability.check(cluster)
            status = checks.status_of(cluster, report=report)
        except InterruptedByUserError:
            raise
        except ClusterkitError as error:
            return (f"the cluster's health is unknown: {error}: {error.next_step}",)
        areas = {finding.entry.area for finding in status.findings if finding.severity is Severity.PROBLEM}
        if not areas or Area.HOSTS in areas or time.monotonic() >= deadline:
            return status.problems
        time.sleep(_POLL_INTERVAL)


def _plan(cluster: Cluster) -> list[Step]:
    return [step for plan in REPAIRS for step in plan(cluster)]


def run(
    plan: Callable[[], list[Step]], confirm: Callable[[list[Step]], None], *, accept_loss: bool
) -> Iterator[Outcome]:
    """Do every allowed step, until ``plan`` returns no new one, because one repair can uncover the next.

    Yield the outcome so far before a step that may lose data and after each success, and then the final
    one. A failed step does not stop the others, and no step is tried twice.
    """
    outcome = Outcome((), ())
    tried: set[tuple[str, str, str]] = set()
    while True:
        steps = plan()
        allowed = {(step.id, step.cause, step.action): step for step in steps if accept_loss or not step.loss}
        due = [(step, step.act) for key, step in allowed.items() if step.act and key not in tried]
        if not due:
            yield replace(outcome, remaining=tuple(steps))
            return
        confirm([step for step, _ in due])
        for step, act in due:
            tried.add((step.id, step.cause, step.action))
            if step.loss:
                yield (outcome := replace(outcome, risked=(*outcome.risked, step)))
            try:
                act()
            except InterruptedByUserError:
                raise
            except ClusterkitError as error:
                outcome = replace(outcome, errors=(*outcome.errors, error))
            else:
                yield (outcome := replace(outcome, repaired=(*outcome.repaired, step)))
