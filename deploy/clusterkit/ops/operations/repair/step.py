"""The interface between `clusterkit repair` and each of its repairs.

A repair is a function of the type `Diagnose`, listed in `repair.REPAIRS`. It runs under the cluster's lock,
reaches the hosts only through SSH, changes nothing, and treats a host that does not answer as unknown.
"""

from collections.abc import Callable
from dataclasses import dataclass

from clusterkit.ops.inventory.model import Cluster


@dataclass(frozen=True)
class Step:
    """A fault that a repair has found, and what it would do about it."""

    id: str
    """The ID of the fault in the catalogue of problems."""
    cause: str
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

    def to_json(self) -> dict[str, str]:
        """Return the texts as a JSON-serialisable dict."""
        return {"id": self.id, "cause": self.cause, "action": self.action, "loss": self.loss}


#: Returns the faults of one kind that a cluster has now: none if it is healthy.
type Diagnose = Callable[[Cluster], list[Step]]
