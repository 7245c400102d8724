"""``clusterkit cluster logs``."""

from typing import Annotated

import typer

from clusterkit.ops.cli.console import print_warnings, stdout
from clusterkit.ops.cli.options import ClusterName, load_deployed
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.errors import BadInputError
lazy from clusterkit.ops.compose.compose import read_logs
lazy from clusterkit.ops.remote import logs as logfiles


def logs(
    cluster: ClusterName = DEFAULT_CLUSTER,
    service: Annotated[
        str, typer.Option("--service", "-s", help="Show only this service, e.g. worker-cpu.")
    ] = "",
    task: Annotated[
        str, typer.Option("--task", "-t", help="Show the entries for this task ID from all hosts.")
    ] = "",
    lines: Annotated[
        int | None,
        typer.Option("--lines", "-n", min=1, help="Lines per service. Default: 20, or all of a task."),
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Follow the logs until Ctrl-C.")] = False,
) -> None:
    """Show service logs, or the log entries of one task.

    \b
    Examples:
      clusterkit logs
      clusterkit logs --service worker-cpu --follow
      clusterkit logs --task 849ee2fc-1a95-4140-8d6a-596abcd32a19
    """
    if task and follow:
        raise BadInputError("--follow cannot be combined with --task", next_step="remove one of them")
    loaded = load_deployed(cluster, containers=True, connects=False)
    fetch: logfiles.Fetch | None = None
    if loaded.service_backend == "compose":
        fetch = read_logs
    if loaded.exported and not service:
        print_warnings(f"the logs of {', '.join(loaded.exported)} are not included: see your orchestrator's")
    if task:
        logfiles.show_task(
            loaded, task, service, entries=lines or logfiles.TASK_ENTRIES, console=stdout, fetch=fetch
        )
        return
    logfiles.show(loaded, service, lines=lines or logfiles.LINES, follow=follow, console=stdout, fetch=fetch)
