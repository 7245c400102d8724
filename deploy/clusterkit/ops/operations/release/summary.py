"""What a release or a rollback prints: the changes of a rollback beforehand, and the result at the end."""

from dataclasses import dataclass
from typing import TYPE_CHECKING  # noqa: TID251
lazy from collections.abc import Sequence

from rich.markup import escape
lazy from rich.console import Console

from clusterkit.ops.operations.release.order import are_many, hosts_of
from clusterkit.runtime.util.plurals import counted
lazy from clusterkit.ops.operations.deploy.options import Deployed
lazy from clusterkit.ops.state.records.configurations import Configuration

if TYPE_CHECKING:  # a dataclass would resolve these imports if they were lazy
    from clusterkit.ops.health.models import NodeStatus
    from clusterkit.ops.state.records.release_entry import Verdict


@dataclass(frozen=True)
class RolloutResult:
    """The result of a rollout: the new and previous release ids, the batches of hosts and the duration.

    ``verdict`` is that of the canary check, and ``missing_evidence`` says why a new release has not passed.
    ``failures`` are warnings about the tasks that failed meanwhile, on either release, and about the
    receivers of start-up signals that have raised.
    ``unseen_tasks`` are those that the canary check, if it ran, did not see succeed on the new release.
    ``names`` has the two ids with the numbers of their configurations, if a build has several.
    ``idle`` means that a local cluster was stopped or had no tasks to compare, which deserves no warning.
    """

    release: str
    before: str
    batches: tuple[tuple[str, ...], ...]
    seconds: float
    nodes: tuple[NodeStatus, ...]
    verdict: Verdict = ""
    missing_evidence: str = ""
    failures: tuple[str, ...] = ()
    unseen_tasks: tuple[str, ...] = ()
    idle: bool = False
    names: tuple[str, ...] = ()


def of_rollback(
    name: str, recorded: Configuration | None, present: Sequence[Configuration], *, code_only: bool
) -> tuple[str, str]:
    """Return what a rollback to the release ``name`` restores, and what it leaves although that differs.

    ``recorded`` is that release's configuration. ``present`` has the inventory's, then those that hosts run.
    """
    code = f"the code of release {name}"
    if recorded is None:
        return (
            f"only {code}, because its configuration was not recorded",
            "all variables, pools, limits and other settings",
        )
    inventory = present[0]
    lost = inventory.lost_secrets(recorded)
    others = [
        key
        for key in inventory.other_differences(recorded)
        if key in inventory.others or key.rpartition(".")[2] not in lost
    ]
    if code_only:
        return f"only {code}", "; ".join([*inventory.differences(recorded), *others])
    keys = list(dict.fromkeys(key for now in present for key in now.differences(recorded)))
    for node, scope in recorded.scopes.items():
        key = f"worker_nodes.{node}.concurrency"
        if key in others and node in inventory.scopes and inventory.scopes[node].pool != scope.pool:
            others.remove(key)
            keys.append(f"{key}, which follows the pool")
    return "; ".join([code, *keys]), "; ".join(others)


def show(rolled: RolloutResult, console: Console) -> None:
    """Print the result of a rollout, and the old worker nodes that are still finishing tasks."""
    order = ", then ".join(" and ".join(hosts) for hosts in rolled.batches)
    if are_many(hosts := hosts_of(rolled.batches)):
        order = f"{len(hosts)} hosts in {counted(len(rolled.batches), 'batch', 'batches')}"
    name, previous = rolled.names or (rolled.release, rolled.before)
    before = f" (before: {previous})" if previous else ""
    released = f"[green]released[/]  {name} in {rolled.seconds:.0f} s: {order}{before}"
    console.print(released, highlight=False, soft_wrap=True)
    retiring = {node.celery_name: node.running for node in rolled.nodes if node.retiring}
    lines = [f"{name} is finishing {counted(tasks, 'task')}" for name, tasks in retiring.items()]
    if are_many(retiring):
        lines = [f"{len(retiring)} nodes are finishing {counted(sum(retiring.values()), 'task')}"]
    for line in lines:
        console.print(f"          {line} on the previous release", highlight=False)
    show_warnings(rolled, console)


def show_warnings(done: RolloutResult | Deployed, console: Console) -> None:
    """Print the last lines of a deployment."""
    missing = "" if done.idle else done.missing_evidence
    unproven = [f"released with not enough evidence: {missing}"] if missing else []
    for warning in (*done.failures, *unproven):
        console.print(f"[yellow]warning[/]   {escape(warning)}", highlight=False, emoji=False, soft_wrap=True)
