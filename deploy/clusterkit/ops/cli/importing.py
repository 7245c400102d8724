"""``clusterkit cluster import``: take over the tasks of a Celery that clusterkit did not deploy."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Annotated

import typer
from rich.markup import escape

from clusterkit.ops.cli.console import print_json, print_line, print_warnings, stderr, stdout
from clusterkit.ops.cli.options import ClusterName, Json, load_deployed
from clusterkit.ops.common.errors import ClusterUnhealthyError, PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.common.tables import new_table
from clusterkit.runtime._queues.dead_message import readable
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from clusterkit.ops.operations.importing import Report

_FROM, _RESULTS = "CLUSTERKIT_IMPORT_FROM", "CLUSTERKIT_IMPORT_RESULTS"


def import_tasks(
    source: Annotated[
        str, typer.Option("--from", metavar="URL", envvar=_FROM, help="The old broker: Redis or RabbitMQ.")
    ] = "",
    cluster: ClusterName = DEFAULT_CLUSTER,
    results: Annotated[
        str,
        typer.Option(
            metavar="URL|none", envvar=_RESULTS, help="The old Redis result backend, if not --from."
        ),
    ] = "",
    queue: Annotated[
        list[str] | None, typer.Option(metavar="OLD[=NEW]", help="Import only this queue; can be repeated.")
    ] = None,
    idle: Annotated[float, typer.Option(min=1, help="Finish after this many seconds without a task.")] = 300,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would be imported.")] = False,
    allow_missing: Annotated[
        bool, typer.Option("--allow-missing", help="Dead-letter the tasks that the app lacks.")
    ] = False,
    force: Annotated[bool, typer.Option("--force", help="Skip the check for running old workers.")] = False,
    as_json: Json = False,
) -> None:
    """Import waiting tasks from an existing Celery broker.

    Stop the old workers first. Copies results and unfinished chords, then forwards queued, delayed and
    unacknowledged tasks until the old producers have stopped. If the command is interrupted, run it again to
    resume. To keep a password off the command line, omit --from: set $CLUSTERKIT_IMPORT_FROM (and
    $CLUSTERKIT_IMPORT_RESULTS), or enter the URL at the prompt.

    \b
    Examples:
      clusterkit cluster import --from redis://old:6379/0 --results redis://old:6379/1 --dry-run
      clusterkit cluster import --from amqp://old:5672// --queue celery=default --queue mail
    """
    from clusterkit.ops.operations import importing
    from clusterkit.ops.queues.server_url import GUIDE, ServerUrl

    if not (source or sys.stdin.isatty()):
        raise BadInputError("no broker to import from", next_step=f"pass --from URL, or set ${_FROM}")
    source = source or typer.prompt("URL of the old broker (hidden)", hide_input=True, err=True)
    broker = ServerUrl.parse(source, "--from")
    store = None if broker.is_amqp or results == "none" else broker
    if results not in {"", "none"} and (store := ServerUrl.parse(results, "--results")).is_amqp:
        raise BadInputError("--results is not a Redis server", next_step="pass --results none")
    for url, text, variable in ((broker, source, _FROM), (store, results, _RESULTS)):
        if url and url.secrets and text and any(text in argument for argument in sys.argv):
            print_warnings(f"other users of this machine can see the password; pass the URL in ${variable}")
    names = {old: new or old for old, _, new in (one.partition("=") for one in queue or ())}
    request = importing.Request(broker, store, names, results == "none", allow_missing, force)
    loaded = load_deployed(cluster)
    with importing.opened(loaded, request) as job:
        report = job.survey(dry_run=dry_run)
        if dry_run or report.problems:
            _show(report, f"Tasks on {broker}", "found", as_json=as_json)
        else:
            print_warnings(*report.warnings)
        if report.problems:
            raise PreflightError(
                f"nothing was changed; cluster {loaded.name!r} cannot import from {broker} yet:",
                report.problems,
                next_step=f"fix these problems and run the command again; see {GUIDE}",
            )
        if dry_run:
            return
        with Progress(f"cluster {loaded.name}: import from {broker}", importing.PHASES, stderr) as progress:
            report = job.run(progress, idle)
    _show(report, "Imported tasks", "copied", as_json=as_json)
    if report.problems:
        raise ClusterUnhealthyError(
            "\n  ".join(["everything else was imported, but:", *report.problems]),
            next_step=f"keep the old servers until you have dealt with these; see {GUIDE}",
        )


def _show(report: Report, title: str, verb: str, *, as_json: bool) -> None:
    print_warnings(*report.warnings)
    if as_json:
        print_json(report.to_json())
        return
    columns = {"waiting": report.waiting, "delayed": report.delayed, "kept": report.kept}
    table = new_table(escape(title), "queue", *columns, right=tuple(columns))
    for queue in sorted(report.waiting + report.delayed + report.kept):
        table.add_row(escape(readable(queue)), *(f"{counts[queue]:,}" for counts in columns.values()))
    stdout.print(table)
    print_line(f"{verb:9} {report.results:,} results and {report.chords:,} unfinished chords")
