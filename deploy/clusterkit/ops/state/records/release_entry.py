"""An entry of the release history."""

from dataclasses import dataclass, field
from typing import Final, Literal

lazy from packaging.version import Version

lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.runtime.contract.manifest import Signatures

type How = Literal["up", "release", "rollback"]
#: The result of the canary check; "" if the release was not compared.
type Verdict = Literal["", "passed", "stopped", "not enough evidence"]
#: The oldest runtime library that this version can deploy. A history or a backup can name older releases.
OLDEST_RUNTIME: Final = "1.0.0rc3"


@dataclass(frozen=True)
class ReleaseEntry:
    """One deployment of a release, as recorded in the release history.

    Attributes:
        id: The ID of the build.
        source: The location of the code that the release was built from.
        tasks: The queue of each task, by task name.
        signatures: The parameters of the tasks, or None if none were recorded.
        findings: The `Report.marks` of the compatibility report, or None if none was recorded.
        pinned: Whether `cluster up` keeps this release instead of rebuilding the app. True after a rollback,
            or if ``source`` is not the inventory's `app_source`.
        complete: Whether the release reached every host.
        hooks: The `before_release` and `after_release` commands that ran, or None until all have succeeded.
        verdict: The result of the canary check.
        regression: Why the canary check stopped the release.
        blamed: The task of that regression, if it has one.
        as_sender: Whether the regression is in the calls of that task that the release sent.
        failed: Whether the rollout stopped with an error. An incomplete one was otherwise interrupted.
        withdrawn: Whether the incomplete rollout was undone, or replaced by another. A rollback never is.
        ended: When the rollout reached every host, or was undone; otherwise empty.
        configuration: The number of the configuration among those of this build, or 0 if none was recorded.
        restores: Whether that configuration is pinned too, because a rollback has restored it.
        rejects: The `name` of the unfinished release that a rollback has left.
    """

    id: str
    how: How
    when: str
    who: str
    source: str
    tasks: dict[str, str | None] = field(repr=False)
    pinned: bool = False
    complete: bool = True
    hooks: list[str] | None = None
    verdict: Verdict = ""
    regression: str = ""
    blamed: str = ""
    as_sender: bool = False
    failed: bool = False
    withdrawn: bool = False
    ended: str = ""
    signatures: Signatures | None = field(default=None, repr=False)
    findings: list[str] | None = field(default=None, repr=False)
    configuration: int = 0
    restores: bool = False
    rejects: str = ""

    @property
    def name(self) -> str:
        """The build's ID with the configuration's number, such as `97c91c4ffc7c.2`."""
        return f"{self.id}.{self.configuration}" if self.configuration else self.id

    @property
    def is_too_old(self) -> bool:
        """Whether the release's runtime library is older than `OLDEST_RUNTIME`."""
        if self.signatures is None:
            return False
        return Version(self.signatures.get("runtime", "0")) < Version(OLDEST_RUNTIME)

    @property
    def outcome(self) -> str:
        """The word for a rollout that did not reach every host, or "" for one that did."""
        if self.complete:
            return ""
        if self.verdict == "stopped":
            return self.verdict
        return "failed" if self.failed else "interrupted" if self.withdrawn else "unfinished"

    @property
    def why_stopped(self) -> str:
        """The start of a sentence about a stopped rollout."""
        return f"release {self.id} was stopped" + (f" for task {self.blamed}" if self.blamed else "")

    def why_pinned(self, cluster: Cluster) -> str:
        """Return a message that explains why `up` keeps this release, and how to replace it."""
        also = ", with its variables, pools and limits" if self.restores else ""
        return (
            f"the release stays {self.id}{also} ({self.how} by {self.who} at {self.when}, source"
            f" `{self.source}`). To deploy the inventory's, run {cluster.command('release')}, or add --unpin"
            " to `up`"
        )
