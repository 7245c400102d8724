"""Read-only commands: ``clusterkit cluster doctor`` and ``audit``."""

from datetime import datetime
from typing import Annotated

import typer

from clusterkit.ops.cli.console import print_json, print_line, stderr, stdout
from clusterkit.ops.cli.options import ClusterName, Json, load, load_deployed
from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
lazy from clusterkit.ops.cli import views
lazy from clusterkit.ops.common.progress import Progress
lazy from clusterkit.ops.config import addresses
lazy from clusterkit.ops.health import checks
lazy from clusterkit.ops.health.doctor import doctor as diagnosis
lazy from clusterkit.ops.operations.deploy import baseline, prepare
lazy from clusterkit.ops.remote import session
lazy from clusterkit.ops.state import audit as record
lazy from clusterkit.ops.state import lock
lazy from clusterkit.runtime.monitor.catalogue import Severity


def doctor(
    cluster: ClusterName = DEFAULT_CLUSTER,
    drift: Annotated[bool, typer.Option("--drift", help="Also list manual changes on the hosts.")] = False,
    as_json: Json = False,
) -> None:
    """Check limits, policies, disk space and backups for risks.

    Changes nothing. Exits with 7 if any finding has a severity above "note". For current failures, use
    `status`.

    \b
    Examples:
      clusterkit cluster doctor --cluster lab --drift
      clusterkit cluster doctor --json | jq '.findings[] | {severity, what, fix}'
    """
    loaded = load_deployed(cluster)
    with Progress(f"cluster {loaded.name}: doctor", [prepare.PREFLIGHT], stderr, detail="brief") as progress:
        progress.start(prepare.PREFLIGHT)
        found = diagnosis.judge(
            diagnosis.collect(
                loaded,
                preflight=lambda: prepare.check_hosts(addresses.resolved(loaded), progress),
                drift=lambda: baseline.drift(addresses.resolved(loaded)) if drift else {},
                edited=lambda: checks.edited(loaded),
            )
        )
    if as_json:
        print_json({"cluster": loaded.name, "findings": [*map(diagnosis.to_json, found)]})
    else:
        views.show_findings(found, "" if found else f"no risks found on cluster {loaded.name}", stdout)
    problems = [finding for finding in found if finding.severity is not Severity.NOTE]
    if problems:
        raise ClusterUnhealthyError(
            f"found {len(problems)} problem(s) on cluster {loaded.name!r}; the first: {problems[0].what}",
            next_step=problems[0].fix if len(problems) == 1 else "apply the fix listed with each problem",
        )


def audit(
    cluster: ClusterName = DEFAULT_CLUSTER,
    lines: Annotated[int, typer.Option("--lines", "-n", min=1, help="Number of recent entries.")] = 20,
    as_json: Json = False,
) -> None:
    """Show who changed the cluster, when, and with what result.

    Lists the commands of all operators and the actions on Flower's pages, oldest first. The audit log
    survives `cluster destroy`.

    \b
    Examples:
      clusterkit cluster audit --cluster lab
      clusterkit cluster audit --lines 500 --json | jq '.[] | select(.outcome != "ok")'
    """
    loaded = load(cluster, containers=True)
    if problem := session.merge_page_actions(loaded):
        typer.echo(f"recent actions on Flower's pages may be missing: {problem}", err=True)
    # An action on a page reaches the log after later commands.
    found = sorted(record.entries(loaded, 0), key=lambda entry: datetime.fromisoformat(entry.since))[-lines:]
    running = lock.holder(loaded)
    if running:
        found.append(running)
    if as_json:
        print_json([entry.to_json() for entry in found])
    elif found:
        record.show(loaded, found, stdout)
    else:
        print_line(f"no changes to cluster {loaded.name} are recorded")
