"""Run a local cluster's broker, result store and Flower for `clusterkit dev`, without a release.

The roles are those of `up`, and both commands keep the same baseline, so neither repeats the other's work.
"""

import os
import shlex
import sys
from pathlib import Path
from typing import Any, Final

lazy from rich.console import Console

from clusterkit.ops.dev.deployed import Supervisor
from clusterkit.ops.operations.deploy import baseline, extra_vars
from clusterkit.ops.operations.deploy.baseline import Baseline
from clusterkit.runtime.errors import ClusterUnreachableError
lazy from clusterkit.ops.build import servers
lazy from clusterkit.ops.common.progress import Progress
lazy from clusterkit.ops.config.roles import flower
lazy from clusterkit.ops.dev import environment
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.operations.deploy import existing_servers, prepare
lazy from clusterkit.ops.operations.deploy.credentials import Credentials
lazy from clusterkit.ops.remote import playbook
lazy from clusterkit.ops.remote.outcomes import Outcome
lazy from clusterkit.ops.state.records.servers import Servers

_ROLES: Final = ("rabbitmq", "valkey")


def are_ready(cluster: Cluster, keys: Credentials) -> bool:
    """Return whether the servers and Flower run, with the queues, users and settings of ``cluster``."""
    known = Baseline.load(cluster)
    if not known or known.common != baseline.common_digest(cluster) or not cluster.operator_file.exists():
        return False
    variables = extra_vars.for_servers(cluster, keys, known.facts)
    entries = (entry for role in _ROLES for entry in variables["cluster_roles"][role].values())
    names = {
        "flower",
        *(service["name"] for entry in entries for service in entry["service_set"]["services"]),
    }
    if names - Supervisor(cluster).running():
        return False
    if known.outdated(baseline.digests(variables, keys.secrets)).keys() & _ROLES:
        return False
    try:
        return not (baseline.broker_change(cluster, known) or existing_servers.pending(cluster))
    except ClusterUnreachableError:
        return False


def converge(cluster: Cluster, keys: Credentials, console: Console) -> None:
    """Install, configure and start the servers and Flower. The caller holds the cluster lock.

    Raises:
        PreflightError: a check of this machine or of an existing server failed.
        ReleaseError, DeployError: a download or a step failed.
    """
    # The project's environment already works on this machine.
    cluster = cluster.model_copy(update={"system_packages": ()})
    common = baseline.common_digest(cluster)
    phases = [prepare.PREFLIGHT, *playbook.phases(cluster, "dev")]
    with (
        Progress(f"cluster {cluster.name}: servers", phases, console, detail="brief") as progress,
        playbook.preloading(),
    ):
        playbook.preload(cluster, "dev")
        if cluster.existing:
            existing_servers.checked(cluster)
        with servers.prefetched(cluster):
            hosts = prepare.check_hosts(cluster, progress)
            monitors = _flower(cluster, keys, progress)
            progress.notify(*servers.provide(cluster, progress.doing))
        existing_servers.converge(cluster, progress)
        variables = extra_vars.for_servers(cluster, keys, hosts)
        roles = variables["cluster_roles"]
        applied = {
            role: digests
            for role, digests in baseline.digests(variables, keys.secrets).items()
            if role in _ROLES
        }
        roles["flower"] = monitors
        plays = {role: list(roles[role]) for role in (*_ROLES, "flower")}
        if not Servers.load(cluster):  # the servers come from the system's packages
            plays["packages"] = list(cluster.hosts)
        baseline.forget(cluster)
        keys.write_operator_file(cluster)
        playbook.run(cluster, "dev", playbook.limited(variables, plays), progress)
    files = baseline.query_hosts(cluster)[1]
    baseline.capture(cluster, Baseline(common, hosts=files), applied, hosts, Outcome())


def _flower(cluster: Cluster, keys: Credentials, progress: Progress) -> dict[str, dict[str, Any]]:
    """Return the data of the role `flower`, whose services run in this command's environment until `up`."""
    path = environment.additions(cluster, Path(sys.prefix), ["flower", "metrics"], progress.doing)
    entries = flower.entries(cluster, keys.secrets, dict.fromkeys(cluster.hosts, "dev"))
    for entry in entries.values():
        for service in entry["service_set"]["services"]:
            service["command"] = f"{shlex.quote(sys.executable)} {service['command'].partition(' ')[2]}"
            service["environment"]["PYTHONPATH"] = os.pathsep.join(map(str, path))
    return entries
