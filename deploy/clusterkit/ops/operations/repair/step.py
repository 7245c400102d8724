"""The interface between `clusterkit repair` and each of its repairs.

A repair is a function of the type `Plan`, listed in `repair.REPAIRS`. It collects facts, lets the catalogue
of problems diagnose them, and returns a step for each finding. It runs under the cluster's lock, reaches the
hosts only through SSH, changes nothing, and treats a host that does not answer as unknown.
"""

from collections.abc import Callable
from dataclasses import dataclass

from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.runtime.monitor.catalogue import Finding


@dataclass(frozen=True)
class Step:
    """A finding of the catalogue, and what `repair` would do about it."""

    finding: Finding
    action: str
    """What ``act`` does. Without ``act``: why the command does nothing, and what the operator can do."""
    act: Callable[[], None] | None = None
    """Repairs the fault and waits until the server works, or raises a `ClusterkitError`.

    The operator may take minutes to confirm, so it must first check that the action is still right.
    """
    loss: str = ""
    """The confirmed data that ``act`` may lose. Unless this is empty, the step needs `--accept-loss`."""
    result: str = ""
    """What is true once ``act`` has succeeded."""

    @property
    def id(self) -> str:
        """The finding's ID."""
        return self.finding.id

    @property
    def cause(self) -> str:
        """What the finding says is wrong."""
        return self.finding.what

    def to_json(self) -> dict[str, str]:
        """Return the texts as a JSON-serialisable dict."""
        return {"id": self.id, "cause": self.cause, "action": self.action, "loss": self.loss}


#: Returns the steps for one kind of server: none if those servers are healthy.
type Plan = Callable[[Cluster], list[Step]]
