"""Data of the role `scheduler`: Celery beat."""

from typing import Any

from clusterkit.ops.config.roles.app import RUN, App
from clusterkit.ops.config.roles.app import node_file as common_file
from clusterkit.ops.config.roles.shapes import Service, ServiceSet, service_set
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.runtime.contract.node_file import NodeFile


def entries(app: App) -> dict[str, dict[str, Any]]:
    """Return the role's data by host."""
    return {host: {"service_set": _services(app, host)} for host in app.cluster.group("schedulers")}


def node_file(cluster: Cluster) -> NodeFile:
    """Return the settings of an external scheduler."""
    return common_file(cluster, "scheduler", _options(cluster), {}, {"redbeat": "scheduler"})


def _options(cluster: Cluster) -> str:
    return f"--pidfile= --loglevel {cluster.log_level}"  # no pid file: the service manager tracks the process


def _services(app: App, host: str) -> ServiceSet:
    cluster = app.cluster
    return service_set(
        cluster,
        "scheduler",
        [_service(app, host)],
        user="clusterkit-scheduler",
        directories=[{"path": f"{cluster.home}/scheduler"}, {"path": f"{cluster.home}/scheduler/state"}],
        files=[app.cluster_file("scheduler")],
    )


def _service(app: App, host: str) -> Service:
    variables = {
        "CLUSTERKIT_SERVICE": "scheduler",
        "CLUSTERKIT_READY_FILE": f"{app.cluster.home}/scheduler/state/ready",
        "PYTHONUNBUFFERED": "1",  # otherwise the start-up banner reaches the log only when beat exits
    }
    if app.cluster.on_hosts:  # only then can a deployment skip a host
        variables["CLUSTERKIT_HOST"] = host
    command = f"{RUN} {_options(app.cluster)}"
    return {
        **app.service("scheduler", command, app.cluster_file("scheduler"), variables),
        "stop_timeout": 15,
        "start_seconds": 2,
        "priority": 400,
    }
