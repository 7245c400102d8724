"""The options and the result of a deployment."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any  # noqa: TID251
lazy from pathlib import Path

from clusterkit.ops.config import urls
from clusterkit.ops.state.records import targets
from clusterkit.runtime.errors import BadInputError
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.records import releases

if TYPE_CHECKING:  # a dataclass would resolve these imports if they were lazy
    from clusterkit.ops.health.models import NodeStatus
    from clusterkit.ops.health.preflight.report import Report
    from clusterkit.ops.health.probes import Probes
    from clusterkit.ops.remote.timings import TaskRun
    from clusterkit.ops.state.records.release_entry import Verdict


@dataclass(frozen=True)
class Options:
    """The options of `up`, `release` and `rollback`.

    Attributes:
        bundle: An archive of Debian packages for offline hosts.
        full: Run every role, even where neither its data nor the host has changed since the last deployment.
        unpin: Build the inventory's `app_source`, although a rollback or `--app-source` has pinned a release.
        upgrade: Build with the newest versions of unpinned dependencies, instead of the deployed ones.
        source: What a release builds instead of the inventory's `app_source`.
        release: The destination of a rollback.
        code_only: Deploy a stored build with the inventory's configuration.
        canary: The first host to update. Default: the first host with worker nodes.
        serial: The hosts in each later batch. Default: a third of them, and at least two.
        allow_missing: Accept a release that can break waiting calls (`compatibility`).
        force: Deploy from a clone that lacks the last deployment's changes.
        skip_unreachable: Leave out the hosts that SSH cannot reach.
        allow_stopped: Deploy a release that the canary check has stopped, or a later one without evidence.
    """

    bundle: Path | None = None
    full: bool = False
    unpin: bool = False
    upgrade: bool = False
    source: str = ""
    release: str = ""
    code_only: bool = False
    canary: str = ""
    serial: int = 0
    allow_missing: bool = False
    force: bool = False
    skip_unreachable: bool = False
    allow_stopped: bool = False
    verbose: bool = False

    def target(self, cluster: Cluster, record: releases.Record, verb: targets.Verb) -> targets.Target:
        """Return what the command ``verb`` deploys. Raise `BadInputError` if it has nothing to deploy."""
        request = targets.Request(
            verb, cluster.app_source, bool(self.source), self.release, self.code_only, self.unpin
        )
        if target := targets.choose(record.entries, request):
            if self.upgrade and target.build:
                raise BadInputError(
                    f"--upgrade-dependencies needs a new build, but the cluster keeps release {target.build}",
                    next_step=f"run {cluster.command('up', '--unpin', '--upgrade-dependencies')}",
                )
            return target
        known = ", ".join(dict.fromkeys(map(record.name_of, record.entries))) or "none"
        what = (
            f"release {self.release!r} was never deployed" if self.release else "there is no previous release"
        )
        raise BadInputError(
            f"{what} on cluster {cluster.name!r}; known releases: {known}",
            next_step=f"name one that {cluster.command('cluster releases')} lists and that was not withdrawn",
        )

    def again(self, record: releases.Record, verb: targets.Verb, target: targets.Target) -> tuple[str, ...]:
        """Return the arguments of `clusterkit` that deploy ``target`` again, whatever happens meanwhile."""
        upgrade = ("--upgrade-dependencies",) if self.upgrade else ()
        if verb == "release":
            return ("release", *(("--app-source", self.source) if self.source else ()), *upgrade)
        if verb != "rollback":
            return ("up", *(("--unpin",) if self.unpin else ()), *upgrade)
        entry = record.find(target.configuration)
        return ("rollback", record.name_of(entry)) if entry else ("rollback", target.build, "--code-only")


@dataclass(frozen=True)
class Deployed:
    """The result of `up`: changes, timings, the running release and nodes, and the health check."""

    changes: int
    seconds: float
    release: str
    nodes: tuple[NodeStatus, ...]
    probes: Probes
    changed_hosts: tuple[str, ...]
    ran: tuple[TaskRun, ...]
    servers: Report
    """The checks of the existing servers."""
    verdict: Verdict
    missing_evidence: str
    failures: tuple[str, ...]
    unseen_tasks: tuple[str, ...]
    idle: bool = False

    def to_json(self, cluster: Cluster) -> dict[str, Any]:
        """Return the result as a JSON-serializable dict."""
        return {
            "cluster": cluster.name,
            "changes": self.changes,
            "changed_hosts": self.changed_hosts,
            "seconds": round(self.seconds, 1),
            "release": self.release,
            "verdict": self.verdict,
            "missing_evidence": self.missing_evidence,
            "failures": self.failures,
            "unseen_tasks": self.unseen_tasks,
            "probes_ms": self.probes.answers,
            "busy": self.probes.busy,
            "urls": urls.pages(cluster),
            **(self.servers.to_json() if self.servers.checks else {}),
        }
