"""Tell the next holder of the cluster lock what a command left behind that was killed or lost the lock."""

import contextlib
from datetime import datetime
lazy from collections.abc import Iterator

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.state.records import drain_marks, releases, takeover
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.audit import AuditEntry


def describe(cluster: Cluster, command: AuditEntry) -> str:
    """Return a message that names the interrupted ``command``, followed by a line for each leftover."""
    details = f"{command.who} since {command.since}: clusterkit {command.command}"
    summary = f"the previous command did not finish: {details}"
    status = f"{cluster.command('status')} shows the services that it left stopped or running twice"
    return "\n  ".join([summary, *_leftovers(cluster, command), status])


def _leftovers(cluster: Cluster, command: AuditEntry) -> Iterator[str]:
    if unfinished := releases.Record.load(cluster).unfinished:
        yield f"release {unfinished.id} may run on some worker hosts, instead of or beside the previous one"
    try:
        takeover.refuse(cluster)
    except PreflightError as error:
        yield str(error)
    with contextlib.suppress(PreflightError):  # the command that needs the damaged file reports it
        for mark in drain_marks.marks(cluster):
            if mark.who == command.who and datetime.fromisoformat(mark.since) >= datetime.fromisoformat(
                command.since
            ):
                yield f"{mark.host} takes no tasks until {cluster.command('host undrain', mark.host)}"
    if cluster.on_hosts:
        yield f"if its process {command.pid} was only suspended or cut off, its playbook may still be running"
