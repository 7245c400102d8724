"""The `canary` settings: how a rollout checks new worker nodes before it stops the old ones."""

from pydantic import Field

from clusterkit.ops.inventory.strict import Model


class Canary(Model):
    """The checks of new worker nodes, while the nodes that they replace still run."""

    compare: bool = True
    """Compare the outcomes and run times of a new release's tasks with those of the old one, and stop a
    release that is worse. A rollback is never compared."""

    require_evidence: bool = False
    """Also withdraw a release if the comparison has not enough evidence after `seconds`."""

    slowdown: float = Field(default=3, ge=2)
    """A run is slow if it takes this many times as long as the old release's median run, plus 50 ms."""

    tasks: int = Field(default=300, ge=1)
    """Number of successful runs of the new release that end the comparison, unless a task looks suspect."""

    seconds: int = Field(default=60, ge=10)
    """Longest time in seconds that the comparison takes for each batch of hosts. A run can count as
    stuck after half of this time."""

    start_timeout: int = Field(default=120, ge=1)
    """Seconds that a new worker node has to start, connect and begin a task."""
