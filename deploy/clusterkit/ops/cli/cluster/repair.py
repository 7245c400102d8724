"""The command ``clusterkit repair``."""

from typing import Annotated

import typer

from clusterkit.ops.cli.console import confirm_steps, print_json, print_line, print_warnings, stderr
from clusterkit.ops.cli.options import ClusterName, Json, Yes, load_deployed, require_named
from clusterkit.ops.cli.waiting import locking
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.monitor.queues.dead_message import readable
lazy from clusterkit.ops.operations.repair import repair as operation
lazy from clusterkit.ops.operations.repair.repair import Outcome
lazy from clusterkit.ops.operations.repair.step import Step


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

    Also releases overdue delayed tasks. Shows each cause, the action and what can be lost, and asks before it
    acts. Changes nothing on a healthy cluster. Needs only SSH access to a majority of the broker hosts.

    Exits with 0 if the cluster is then healthy, 5 if a repair failed, or 7 if any problem remains, such as
    a host that is still down.

    \b
    Examples:
      clusterkit repair --cluster production
      clusterkit repair --cluster production --yes --json
    """
    loaded = load_deployed(cluster, connects=False)
    require_named(cluster, loaded)

    def confirm(steps: list[Step]) -> None:
        confirm_steps("\n\n".join(map(_describe, steps)), "a repair needs your confirmation", yes=yes)

    def show_steps(outcome: Outcome) -> None:
        if not as_json:
            _show_steps(outcome, loaded.command("task search --state revoked"))
        elif outcome.repeat:  # an interrupted repair prints no JSON
            commands = "; ".join(map(readable, outcome.repeat))
            print_warnings(f"the store may have lost pauses and revokes; repeat them with: {commands}")

    def show(outcome: Outcome) -> None:
        _show(outcome, as_json=as_json)

    operation.repair(loaded, confirm, show, accept_loss=accept_loss, on_steps=show_steps, report=stderr.print)


def _show_steps(outcome: Outcome, search: str) -> None:
    for step in outcome.repaired:
        print_line(f"repaired  {step.result}")
    for step in outcome.remaining:
        print_line(_describe(step))
    if outcome.repeat:
        print_line("next      repeat the audit log's pauses and revokes, which the store may have lost:")
        for command in outcome.repeat:
            print_line(f"          {readable(command)}")
    if outcome.repeat is not None:
        print_line(
            "note      the audit log may lack actions on Flower's pages, and has no IDs of tasks that the app"
            f" or a filter revoked. `{search}` lists them for `task revoke`"
        )


def _show(outcome: Outcome, *, as_json: bool) -> None:
    if as_json:
        print_json(outcome)
        return
    for problem in outcome.problems:
        print_line(f"problem   {problem}")
    if not (outcome.problems or outcome.remaining or outcome.errors):
        print_line(f"healthy   nothing {'else ' if outcome.repaired else ''}to repair")


def _describe(step: Step) -> str:
    if not step.act:
        return f"cause     {step.cause}\nno repair {step.action}"
    return f"cause     {step.cause}\naction    {step.action}\nmay lose  {step.loss or 'nothing confirmed'}"
