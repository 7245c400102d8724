"""Errors raised by the `clusterkit` command, each with its own exit code."""

lazy from collections.abc import Iterable

from clusterkit.runtime.errors import ClusterkitError
lazy from clusterkit.runtime.remedies import Remedy


class _ProblemsError(ClusterkitError):
    """An error whose message is a summary line followed by a list of problems."""

    def __init__(
        self, summary: str, problems: Iterable[object] = (), *, next_step: str | Remedy = ""
    ) -> None:
        self.summary = summary
        self.problems = tuple(problems)
        super().__init__("\n  ".join([summary, *map(str, self.problems)]), next_step=next_step)


class InventoryError(_ProblemsError):
    """The inventory is invalid. Each mistake is listed with its file and line; nothing was changed."""

    exit_code = 3


class PreflightError(_ProblemsError):
    """This machine, a host or a secrets file does not meet a requirement. Nothing was changed."""

    exit_code = 4


class DeployError(ClusterkitError):
    """A deployment step failed. Completed steps are kept; run the command again to continue."""

    exit_code = 5


class ClusterUnhealthyError(ClusterkitError):
    """The cluster is reachable, but part of it is down or differs from the inventory."""

    exit_code = 7


class ReleaseError(ClusterkitError):
    """The app could not be built, imported or started, a check stopped it, or a hook failed."""

    exit_code = 8


class ComparisonError(_ProblemsError):
    """In `clusterkit compare`, a benchmark failed or returned different results than a plain Python loop."""

    exit_code = 15


class ChangesPendingError(ClusterkitError):
    """`clusterkit cluster plan` succeeded, and found that a deployment would change the cluster."""

    exit_code = 17
