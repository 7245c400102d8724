"""Records a command that acts on tasks, in the audit log and in the history of each task."""

import contextlib
from functools import partial
lazy from collections.abc import Iterator

from clusterkit.ops.cli.console import print_warnings
from clusterkit.ops.queues.transport import connected
from clusterkit.ops.remote.actions import recorded
from clusterkit.runtime.monitor.history.acts import Reporter
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.audit import AuditEntry


@contextlib.contextmanager
def reported(cluster: Cluster, verb: str, subject: str = "") -> Iterator[tuple[AuditEntry, Reporter]]:
    """Yield the entry of `actions.recorded`, and the reporter of the outcome for each task."""
    with (
        recorded(cluster, verb, subject) as entry,
        Reporter(partial(connected, cluster), entry.act()) as reporter,
    ):
        yield entry, reporter
    if reporter.warning:
        print_warnings(reporter.warning)
