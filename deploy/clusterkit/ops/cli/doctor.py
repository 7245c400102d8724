"""``clusterkit cluster doctor``: what will hurt a cluster that runs."""

from __future__ import annotations

from typing import Annotated

import typer

from clusterkit.ops.cli.options import ClusterName, Json, brought_up, print_json, stderr, stdout
from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.runtime._config.cluster_file import DEFAULT_CLUSTER


def doctor(
    cluster: ClusterName = DEFAULT_CLUSTER,
    drift: Annotated[
        bool, typer.Option("--drift", help="Also list what was changed on hosts by hand.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Look for what will hurt: limits that contradict each other, foreign policies, full disks, no backup.

    It changes nothing. The exit code is 7 when there is more than notes. What is broken now is told by
    cluster status.

    \b
    Examples:
      clusterkit cluster doctor --cluster lab --drift
      clusterkit cluster doctor --json | jq '.findings[] | {severity, what, fix}'
    """
    from clusterkit.ops.cli import views
    from clusterkit.ops.doctor import doctor
    from clusterkit.ops.doctor.rules import Severity

    loaded = brought_up(cluster)
    found = doctor.examine(loaded, stderr, drift=drift)
    if as_json:
        print_json({"cluster": loaded.name, "findings": [finding.to_json() for finding in found]})
    else:
        views.show_findings(loaded, found, stdout)
    problems = [finding for finding in found if finding.severity is not Severity.NOTE]
    if problems:
        raise ClusterUnhealthyError(
            f"{len(problems)} finding(s) on cluster {loaded.name!r}: {problems[0].what}",
            next_step=problems[0].fix if len(problems) == 1 else "what each finding says",
        )
