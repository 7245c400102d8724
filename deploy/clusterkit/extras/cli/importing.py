"""``clusterkit cluster import``: take over the tasks of another cluster, or of any Celery installation."""

import sys
from typing import Annotated

import typer
from rich.markup import escape

from clusterkit.ops.cli.console import confirm_steps, print_json, print_line, print_warnings, stderr, stdout
from clusterkit.ops.cli.options import ClusterName, Json, Yes, load_deployed
from clusterkit.ops.cli.waiting import locking
from clusterkit.ops.common.errors import ClusterUnhealthyError, PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.common.tables import new_table
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.monitor.queues.dead_message import readable
from clusterkit.runtime.util.plurals import counted
lazy from clusterkit.extras.imports import import_cluster, importing
lazy from clusterkit.extras.imports.import_cluster import ClusterImport
lazy from clusterkit.extras.imports.importing import Report
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.queues.server_url import GUIDE, ServerUrl

_FROM, _RESULTS = "CLUSTERKIT_IMPORT_FROM", "CLUSTERKIT_IMPORT_RESULTS"
_IDLE = 300


@locking
def import_tasks(
    source: Annotated[
        str,
        typer.Option(
            "--from", metavar="URL|NAME", envvar=_FROM, help="The old broker (Redis or RabbitMQ) or cluster."
        ),
    ] = "",
    cluster: ClusterName = "",
    results: Annotated[
        str,
        typer.Option(
            metavar="URL|none", envvar=_RESULTS, help="The old Redis result backend, if not --from."
        ),
    ] = "",
    queue: Annotated[
        list[str] | None, typer.Option(metavar="OLD[=NEW]", help="Import only this queue; can be repeated.")
    ] = None,
    idle: Annotated[
        float, typer.Option(min=1, help="Finish after this many seconds without a task.")
    ] = _IDLE,
    schedule_only: Annotated[
        bool, typer.Option("--schedule-only", help="Import only the old cluster's schedule.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would be imported.")] = False,
    allow_missing: Annotated[
        bool, typer.Option("--allow-missing", help="Also import the tasks that would fail.")
    ] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Proceed despite old workers, or an old cluster's producers.")
    ] = False,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Import the tasks of a Celery broker or another cluster.

    From a broker's URL: stop the old workers first. Copies results and unfinished chords, then forwards
    queued, delayed and unacknowledged tasks until the old producers have stopped. To keep a password off the
    command line, omit --from: set $CLUSTERKIT_IMPORT_FROM (and $CLUSTERKIT_IMPORT_RESULTS), or enter the URL
    at the prompt.

    From a cluster's name or directory: asks for confirmation, and lets the running tasks finish. Then moves
    the schedule, results, revoked IDs, all tasks and dead letters, and stops the old cluster.

    If the command is interrupted, run it again to resume.

    \b
    Examples:
      clusterkit cluster import --from redis://old:6379/0 --results redis://old:6379/1 --dry-run
      clusterkit cluster import --from amqp://old:5672// --queue celery=default --queue mail
      clusterkit cluster import --from blue --cluster green --schedule-only   # as soon as green is up
      clusterkit cluster import --from blue --cluster green                   # when producers use green
    """
    if not (source or sys.stdin.isatty()):
        raise BadInputError("no broker to import from", next_step=f"pass --from URL, or set ${_FROM}")
    source = source or typer.prompt("URL of the old broker (hidden)", hide_input=True, err=True)
    is_url = ":" in source or "@" in source  # an error must not quote a mistyped URL as a cluster's name
    if schedule_only if is_url else results or queue or idle != _IDLE:
        raise BadInputError(
            "--schedule-only needs a cluster as --from; --results, --queue and --idle need a URL",
            next_step="remove the option that does not apply",
        )
    if not is_url:
        new, old = _load_both(cluster, source)
        move = import_cluster.ClusterImport(old, new, schedule_only)
        report = move.survey(dry_run=dry_run, allow_missing=allow_missing, force=force)
        _review(report, new.name, old.name, import_cluster.GUIDE, dry_run=dry_run, as_json=as_json)
        if not dry_run:
            confirm_steps(move.steps(), "this import stops services", yes=yes)
            _take_over(move, as_json=as_json)
        return
    broker = ServerUrl.parse(source, "--from")
    store = None if broker.is_amqp or results == "none" else broker
    if results not in {"", "none"} and (store := ServerUrl.parse(results, "--results")).is_amqp:
        raise BadInputError("--results is not a Redis server", next_step="pass --results none")
    for url, text, variable in ((broker, source, _FROM), (store, results, _RESULTS)):
        if url and url.secrets and text and any(text in argument for argument in sys.argv):
            print_warnings(f"other users of this machine can see the password; pass the URL in ${variable}")
    names = {old: new or old for old, _, new in (mapping.partition("=") for mapping in queue or ())}
    request = importing.Request(broker, store, names, results == "none", allow_missing, force)
    loaded = load_deployed(cluster or DEFAULT_CLUSTER)
    with importing.opened(loaded, request) as job:
        report = job.survey(dry_run=dry_run)
        _review(report, loaded.name, str(broker), GUIDE, dry_run=dry_run, as_json=as_json)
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


def _load_both(new: str, old: str) -> tuple[Cluster, Cluster]:
    if not new:  # the default would move a cluster's work to this machine
        raise BadInputError("no cluster to import into", next_step="pass the new cluster as --cluster")
    return load_deployed(new), load_deployed(old)  # error hints name the cluster that was loaded last


def _review(report: Report, new: str, old: str, guide: str, *, dry_run: bool, as_json: bool) -> None:
    """Print what a survey found. Raise `PreflightError` if the import cannot start."""
    if dry_run or report.problems:
        _show(report, f"Tasks on {old}", "found", as_json=as_json)
    else:
        print_warnings(*report.warnings)
    if report.problems:
        raise PreflightError(
            f"nothing was changed; cluster {new!r} cannot import from {old} yet:",
            report.problems,
            next_step=f"fix these problems and run the command again; see {guide}",
        )


def _take_over(move: ClusterImport, *, as_json: bool) -> None:
    old, new, report = move.old, move.new, move.run(stderr)
    if as_json or not move.schedule_only:
        _show(report, "Imported tasks", "moved", as_json=as_json)
    steps = [f"only {new.name} runs the schedule now; switch the producers, then omit --schedule-only"]
    if not move.schedule_only:
        import_cluster.stop(old, stderr)
        steps = [new.command("status"), f"{old.name} is empty: {old.command('cluster destroy')}"]
    for step in () if as_json else steps:
        print_line(f"next      {step}")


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
    print_line(
        f"{verb:9} {counted(report.results, 'result')} and {counted(report.chords, 'unfinished chord')}"
    )
