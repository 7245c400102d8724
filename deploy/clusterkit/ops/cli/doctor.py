"""``clusterkit cluster doctor``."""

from __future__ import annotations

from typing import Annotated

import typer

from clusterkit.ops.cli.console import print_json, stderr, stdout
from clusterkit.ops.cli.options import ClusterName, Json, load_deployed
from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.runtime._config.cluster_file import DEFAULT_CLUSTER


def doctor(
    cluster: ClusterName = DEFAULT_CLUSTER,
    drift: Annotated[bool, typer.Option("--drift", help="Also list manual changes on the hosts.")] = False,
    as_json: Json = False,
) -> None:
    """Check limits, policies, disk space and backups for risks.

    Changes nothing. Exits with 7 if any finding is more severe than a note. For current failures, use
    `cluster status`.

    \b
    Examples:
      clusterkit cluster doctor --cluster lab --drift
      clusterkit cluster doctor --json | jq '.findings[] | {severity, what, fix}'
    """
    from clusterkit.ops.cli import views
    from clusterkit.ops.doctor import doctor
    from clusterkit.ops.doctor.rules import Severity

    loaded = load_deployed(cluster)
    found = doctor.examine(loaded, stderr, drift=drift)
    if as_json:
        print_json({"cluster": loaded.name, "findings": [finding.to_json() for finding in found]})
    else:
        views.show_findings(loaded, found, stdout)
    problems = [finding for finding in found if finding.severity is not Severity.NOTE]
    if problems:
        raise ClusterUnhealthyError(
            f"{len(problems)} finding(s) on cluster {loaded.name!r}: {problems[0].what}",
            next_step=problems[0].fix if len(problems) == 1 else "apply the fix listed with each finding",
        )
