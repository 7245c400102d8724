"""``clusterkit bundle``."""

from typing import Annotated

import typer

from clusterkit.ops.build.images import RELEASES, Release
from clusterkit.ops.cli.console import print_json, print_line, single_phase
from clusterkit.ops.cli.options import ROOT, ClusterName, Json, load
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
lazy from clusterkit.ops.build import bundle as bundles
lazy from clusterkit.ops.config import host_requirements


def bundle(
    debian: Annotated[Release, typer.Option(help="Debian release of the hosts.")] = RELEASES[0],
    cluster: ClusterName = DEFAULT_CLUSTER,
    as_json: Json = False,
) -> None:
    """Bundle system packages for hosts without a package mirror.

    Writes a tar archive of Debian packages, including those that `system_packages` lists for the app.

    \b
    Examples:
      clusterkit bundle --debian bookworm --cluster lab
      clusterkit up --cluster lab --bundle .cluster/bundles/bookworm.tar
    """
    loaded = load(cluster)
    with single_phase(f"bundle for Debian {debian}", "Packages") as doing:
        made = bundles.build(ROOT, debian, host_requirements.alternatives(loaded), doing)
    megabytes = made.path.stat().st_size // 1_000_000
    if as_json:
        print_json({"path": str(made.path), "megabytes": megabytes, "packages": made.packages})
    else:
        packages = ", ".join(made.packages)
        line = f"{made.path} ({megabytes} MB, {made.architecture}): {packages}"
        print_line(line)
