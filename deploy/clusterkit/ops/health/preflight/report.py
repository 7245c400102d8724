"""The outcome of checking the broker and the result store."""

from dataclasses import asdict, dataclass
from enum import StrEnum
from typing import Any

from clusterkit.ops.common.errors import PreflightError


class Verdict(StrEnum):
    """What a check has shown about a guarantee."""

    HOLDS = "holds"
    WEAKER = "weaker"
    UNKNOWN = "unknown"
    """The check could not be made."""
    REFUSED = "refused"
    """Tasks or results can be lost, or the cluster cannot run."""


@dataclass(frozen=True)
class Check:
    """One result for the guarantee ``name``: ``what`` was observed, and the setting to change (``fix``)."""

    name: str
    verdict: Verdict
    what: str
    fix: str = ""

    def __str__(self) -> str:
        return f"{self.what}: {self.fix}" if self.fix else self.what


@dataclass(frozen=True)
class Need:
    """How many of a broker's ``resource`` the cluster needs. ``limit`` is None if the API reports none."""

    resource: str
    needed: int
    peak: int
    """``needed``, plus what Flower uses for some seconds whenever it inspects the workers."""
    limit: int | None = None


@dataclass(frozen=True)
class Report:
    """The checks of a cluster's servers, and the broker's budget."""

    checks: tuple[Check, ...] = ()
    budget: tuple[Need, ...] = ()
    store_replicas: int = 0
    """The replicas of the result store that were seen to confirm a write: 0 or 1."""

    def __add__(self, other: Report) -> Report:
        replicas = max(self.store_replicas, other.store_replicas)
        return Report(self.checks + other.checks, self.budget + other.budget, replicas)

    @property
    def flaws(self) -> list[Check]:
        """The checks whose guarantee was not seen to hold."""
        return [check for check in self.checks if check.verdict is not Verdict.HOLDS]

    @property
    def refused(self) -> list[Check]:
        """The checks that forbid a deployment."""
        return [check for check in self.checks if check.verdict is Verdict.REFUSED]

    def refuse(self) -> None:
        """Raise `PreflightError` if a check is refused."""
        if self.refused:
            raise PreflightError(
                "the app cannot be deployed on these servers:",
                (f"{check.what}\n    {check.fix}" for check in self.refused),
                next_step="change these settings, then run this command again",
            )

    def to_json(self) -> dict[str, Any]:
        """Return the keys that `--json` prints."""
        return {"guarantees": [*map(asdict, self.checks)], "budget": [*map(asdict, self.budget)]}
