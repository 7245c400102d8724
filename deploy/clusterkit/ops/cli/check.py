"""The command `check`."""

from typing import Annotated, Final

import typer
from rich.text import Text

from clusterkit.ops.cli import options
from clusterkit.ops.cli.console import print_json, print_line, print_warnings, stderr
from clusterkit.ops.cli.options import ClusterName, Json  # noqa: TC001 - typer reads the annotations
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.inventory import project_root
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.util.plurals import counted
lazy from clusterkit.ops.inventory import loader
lazy from clusterkit.ops.operations.deploy import check as checking
lazy from clusterkit.runtime.release.checks.report import GENERAL, REFERENCE

_STYLES: Final = frozendict(
    {"error": "bold red", "warning": "bold yellow", "info": "bold", "accepted": "bold dim"}
)


def check(
    cluster: ClusterName = DEFAULT_CLUSTER,
    everything: Annotated[
        bool, typer.Option("--all", help="Show every finding in full, also the accepted ones.")
    ] = False,
    strict: Annotated[bool, typer.Option("--strict", help="Also fail for a warning.")] = False,
    static: Annotated[bool, typer.Option("--static", help="Only import the app; start nothing.")] = False,
    as_json: Json = False,
) -> None:
    """Start the app on throwaway servers; report problems.

    Starts each worker node, the scheduler and each producer on this machine. No task runs and no cluster is
    contacted, but the app's start-up code runs with the inventory's variables. Exits with 8 if the app cannot
    be imported, or if a finding is an error. To accept a finding, add its id to `accepted_findings`.

    \b
    Examples:
      clusterkit check
      clusterkit check --all
      clusterkit check --cluster production --static --strict   # in CI
      clusterkit check --json | jq -r '.findings[].id'
    """
    project_root.check_owns(options.ROOT, cluster)
    loaded = loader.load(cluster, options.ROOT)  # `options.load` would read the hosts' state
    options.loaded[:] = [loaded]
    print_warnings(*loaded.warnings)
    done = checking.check(loaded, stderr, static=static)
    report = done.report
    warnings = [finding for finding in report.open if finding.severity == "warning"]
    if as_json:
        print_json(done.to_json())
    else:
        text = Text(f"{report.text(everything=True) if everything else report.brief()}\n\n".lstrip())
        for label, style in _STYLES.items():
            text.highlight_regex(rf"(?m)^{label} [\w-]+", style)
        step = loaded.command("compose up" if loaded.service_backend == "compose" else "up")
        if warnings:
            step = f"fix each warning, or use `accepted_findings`; then {step}"
        lines = {
            "checked": f"{loaded.celery_app}: {counted(done.tasks, 'task')}; queues: {len(done.queues)}",
            "started": ", ".join(done.started),
            "skipped": ", ".join(done.untried),
            "found": f"{report.summary()}; see --all, {REFERENCE}" if report.findings else "nothing",
            "note": GENERAL,
            "next": f"fix each error, then run {loaded.command('check')} again" if report.errors else step,
        }
        print_line(text + "\n".join(f"{label:10}{line}" for label, line in lines.items() if line))
    if report.errors or (strict and warnings):
        raise typer.Exit(ReleaseError.exit_code)  # a result, so no error message
