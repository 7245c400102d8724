"""Diagnose, confirm, act, and diagnose again.

`cluster up` cannot do this job: it needs a build, a current clone and every server's host, and it would
deploy unrelated edits in the middle of an incident.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.ops.operations.repair import brokers, store
from clusterkit.ops.remote import actions
from clusterkit.ops.state import lock
from clusterkit.runtime.contract import actions as contract
from clusterkit.runtime.errors import ClusterkitError, InterruptedByUserError

if TYPE_CHECKING:
    from collections.abc import Callable

    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.operations.repair.step import Diagnose, Step

REPAIRS: Final[tuple[Diagnose, ...]] = (brokers.diagnose, store.diagnose)


@dataclass(frozen=True)
class Outcome:
    """The steps that were done, those that the last diagnosis still found, and the errors of failed ones."""

    repaired: tuple[Step, ...]
    remaining: tuple[Step, ...]
    errors: tuple[ClusterkitError, ...] = ()

    @property
    def result(self) -> contract.Result:
        """The outcome, for the audit log and Flower's pages."""
        if self.repaired:
            kind = contract.Outcome.PARTLY if self.remaining else contract.Outcome.DONE
            return contract.Result(kind, f"Repaired: {'; '.join(step.cause for step in self.repaired)}.")
        if self.remaining:
            return contract.Result(contract.Outcome.REFUSED, f"Not repaired: {self.remaining[0].cause}.")
        return contract.Result(contract.Outcome.ALREADY, "There was nothing to repair.")

    def to_json(self) -> dict[str, Any]:
        """Return the output of `clusterkit repair --json`."""
        return {
            "repaired": [step.to_json() for step in self.repaired],
            "remaining": [step.to_json() for step in self.remaining],
            "errors": [str(error) for error in self.errors],
        }


def repair(
    cluster: Cluster,
    confirm: Callable[[list[Step]], None],
    show: Callable[[Outcome], None],
    *,
    accept_loss: bool = False,
) -> None:
    """Repair the cluster, and ``show`` the outcome. ``confirm`` gets the next steps, and may raise.

    Raises:
        PreflightError: another command has the lock, or no majority of the hosts accepts SSH.
        DeployError: a step failed.
        ClusterUnhealthyError: a fault remains.
    """
    with lock.cluster_lock(cluster) as entry, actions.shared(cluster, entry, "repair"):
        outcome = run(lambda: _diagnose(cluster), confirm, accept_loss=accept_loss)
        entry.conclude(outcome.result)
        show(outcome)
        if outcome.errors:
            raise outcome.errors[0]
        if outcome.remaining:
            step, advice = outcome.remaining[0], cluster.command("status")
            if step.act and step.loss and not accept_loss:
                advice = f"to accept that loss, run {cluster.command('repair --accept-loss')}"
            raise ClusterUnhealthyError(f"not repaired: {step.cause}", next_step=advice)


def _diagnose(cluster: Cluster) -> list[Step]:
    return [step for diagnose in REPAIRS for step in diagnose(cluster)]


def run(
    diagnose: Callable[[], list[Step]], confirm: Callable[[list[Step]], None], *, accept_loss: bool
) -> Outcome:
    """Do every allowed step, until a diagnosis finds no new one, because one repair can uncover the next.

    A failed step does not stop the others, and no step is tried twice.
    """
    repaired: list[Step] = []
    errors: list[ClusterkitError] = []
    tried: set[tuple[str, str, str]] = set()
    while True:
        found = diagnose()
        allowed = {(step.id, step.cause, step.action): step for step in found if accept_loss or not step.loss}
        due = [(step, step.act) for key, step in allowed.items() if step.act and key not in tried]
        if not due:
            return Outcome(tuple(repaired), tuple(found), tuple(errors))
        confirm([step for step, _ in due])
        for step, act in due:
            tried.add((step.id, step.cause, step.action))
            try:
                act()
            except InterruptedByUserError:
                raise
            except ClusterkitError as error:
                errors.append(error)
            else:
                repaired.append(step)
