"""The command ``clusterkit repair``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from clusterkit.ops.cli.console import confirm_steps, print_json, print_line
from clusterkit.ops.cli.options import ClusterName, Json, Yes, load_deployed
from clusterkit.ops.cli.waiting import locking
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER

if TYPE_CHECKING:
    from clusterkit.ops.operations.repair.repair import Outcome
    from clusterkit.ops.operations.repair.step import Step


@locking
def repair(
    cluster: ClusterName = DEFAULT_CLUSTER,
    accept_loss: Annotated[
        bool, typer.Option("--accept-loss", help="Also do repairs that may lose confirmed data.")
    ] = False,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Bring the brokers and the result store back after a power cut or damage.

    Shows each cause, the action and what can be lost, and asks before it acts. Changes nothing on a healthy
    cluster. Needs only SSH access to a majority of the broker hosts.

    Exits with 0 if nothing is left to repair, 5 if a repair failed, or 7 if a fault remains.

    \b
    Examples:
      clusterkit repair --cluster production
      clusterkit repair --cluster production --yes --json
    """
    from clusterkit.ops.operations.repair import repair as operation

    loaded = load_deployed(cluster, connects=False)

    def confirm(steps: list[Step]) -> None:
        confirm_steps("\n\n".join(map(_describe, steps)), "a repair needs your confirmation", yes=yes)

    def show(outcome: Outcome) -> None:
        _show(outcome, loaded.command("cluster status"), as_json=as_json)

    operation.repair(loaded, confirm, show, accept_loss=accept_loss)


def _show(outcome: Outcome, status: str, *, as_json: bool) -> None:
    if as_json:
        print_json(outcome)
        return
    for step in outcome.repaired:
        print_line(f"repaired  {step.cause}")
    for step in outcome.remaining:
        print_line(_describe(step))
    if not outcome.remaining:
        what = "nothing else" if outcome.repaired else "nothing"
        print_line(f"{what} to repair; for other problems, run {status}")


def _describe(step: Step) -> str:
    if not step.act:
        return f"cause     {step.cause}\nno repair {step.action}"
    return f"cause     {step.cause}\naction    {step.action}\nmay lose  {step.loss or 'nothing confirmed'}"
