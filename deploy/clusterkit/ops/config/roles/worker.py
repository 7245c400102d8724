"""Data of the role `worker`: one service per worker node, the nodes' sizes, and release hooks."""

import json
import shlex
from dataclasses import replace
from typing import Any, Final, cast
lazy from collections.abc import Mapping

from clusterkit.ops.config.roles.app import RUN, App
from clusterkit.ops.config.roles.app import node_file as common_file
from clusterkit.ops.config.roles.shapes import Directory, File, Service, service_set
from clusterkit.ops.inventory.app_variables import SYSTEM_PATH
from clusterkit.ops.inventory.model import Cluster, WorkerNode, server_settings
from clusterkit.ops.inventory.model.workers import RESIZED_POOLS, Sizes
from clusterkit.runtime.core.config import profiles
from clusterkit.runtime.release.checks.review import kibibytes
from clusterkit.runtime.util import watchdog
lazy from clusterkit.runtime.contract.node_file import NodeFile, NodeSettings

_USER: Final = "clusterkit-worker"
#: The module `services` replaces it with the suffix of the node's slot, such as `.b`.
_SLOT: Final = "{slot}"
_ASYNCIO_POOL: Final = "clusterkit.runtime.worker.execute.asyncio_pool:TaskPool"
#: A hook gets none of the operator's environment.
HOOK_VARIABLES: Final = (f"PATH={SYSTEM_PATH}", "LANG=C.UTF-8")


def entries(app: App, cores: Mapping[str, int]) -> dict[str, dict[str, Any]]:
    """Return the role's data by host. ``cores`` is the number of usable CPU cores of each host."""
    return {
        host: _entry(app, host, cores[host])
        for host in app.cluster.group("workers")
        if host not in app.cluster.skipped
    }


def _entry(app: App, host: str, cores: int) -> dict[str, Any]:
    cluster = app.cluster
    nodes = cluster.nodes_on(host)
    directories: list[Directory] = [
        {"path": f"{cluster.home}/{name}"} for name in ("worker", "worker/state", "worker/sizes")
    ]
    writable = dict.fromkeys(path for node in nodes for path in cluster.writable_by(node))
    directories += [_writable(cluster, path) for path in writable]
    sizes = [_size_file(cluster, node, cores) for node in nodes if node.pool in RESIZED_POOLS]
    return {
        "service_set": service_set(
            cluster,
            "workers",
            [_on_host(app, node, host, cores) for node in nodes],
            user=_USER,
            directories=directories,
            files=[app.cluster_file("worker"), *sizes],
        ),
        "queues": {node.name: list(node.queues) for node in nodes},
    }


def _writable(cluster: Cluster, path: str) -> Directory:
    """Return a directory as a task would create it. One that exists may be shared, and stays as it is."""
    return {"path": path, "mode": f"{0o777 & ~int(cluster.umask, 8):04o}", "keep": True}


def _on_host(app: App, node: WorkerNode, host: str, cores: int) -> Service:
    pool = f"--pool {celery_pool(node)}"
    if node.pool not in RESIZED_POOLS:
        return service(app, node, host, f"{pool} --concurrency {node.concurrency_on(cores)}")
    # The concurrency is not in the command, so that a change does not replace the node.
    definition = service(app, node, host, pool)
    definition["environment"]["CLUSTERKIT_NODE_FILE"] = _size_file(app.cluster, node, cores)["path"]
    return definition


def celery_pool(node: WorkerNode) -> str:
    """Return the value of Celery's option `--pool` for ``node``."""
    return "custom" if node.pool == "asyncio" else node.pool


def node_file(cluster: Cluster, node: WorkerNode) -> NodeFile:
    """Return the settings of the external ``node``."""
    options = f"--pool {celery_pool(node)} {_options(cluster, node)}"
    requires: dict[str, str] = {node.pool: node.pool} if node.pool in {"gevent", "eventlet"} else {}
    requires |= {"opentelemetry.exporter.otlp.proto.http": "traces"} if cluster.traces else {}
    return replace(
        common_file(cluster, node.name, options, _variables(cluster, node), requires),
        settings=cast(
            "NodeSettings", node.model_dump(mode="json", exclude={"environment", "secrets", "unit_settings"})
        ),
        auto={"per_core": node.auto_concurrency.per_core, "plus": node.auto_concurrency.plus},
    )


def _options(cluster: Cluster, node: WorkerNode) -> str:
    options = {
        "queues": ",".join(node.queues),
        "prefetch-multiplier": node.prefetch_multiplier,
        "time-limit": node.time_limit,
        "soft-time-limit": node.soft_time_limit,
        "max-tasks-per-child": node.max_tasks_per_child,
        "max-memory-per-child": node.max_memory_per_child and kibibytes(node.max_memory_per_child),
    }
    command = [
        *(f"--{name} {value}" for name, value in options.items() if value),
        # Gossip and mingle cost N x N messages and one second per reconnect, and the kit uses neither.
        f"--without-gossip --without-mingle --task-events --loglevel {cluster.log_level}",
    ]
    return " ".join(command)


def service(app: App, node: WorkerNode, host: str, pool_options: str, slot: str = _SLOT) -> Service:
    """Return the service of ``node`` on ``host``. ``pool_options`` has `--pool` and any `--concurrency`."""
    cluster = app.cluster
    command = f"{RUN} --hostname {node.name}{slot}@{host} {pool_options} {_options(cluster, node)}"
    variables = {"CLUSTERKIT_SERVICE": node.name + slot, **_variables(cluster, node)}
    return {
        **app.service(f"worker-{node.name}", command, app.cluster_file("worker"), variables),
        "stop_timeout": cluster.stop_timeout_of(node),
        "watchdog": int(variables.get(watchdog.VARIABLE, 0)),
        "start_seconds": 3,
        "priority": 300,
        "handover": True,
        "devices": node.needed_devices,
        "writable": cluster.writable_by(node),
        "cpu_affinity": node.cpu_affinity or "",
        "cpu_quota": node.cpu_quota or "",
        "memory_max": node.memory_max or "",
        "unit_settings": list(server_settings.lines(node.unit_settings, "=")),
    }


def _variables(cluster: Cluster, node: WorkerNode) -> dict[str, str]:
    variables = {profiles.PROFILE_VARIABLE: str(cluster.profile_of(node))}
    variables[profiles.HOLD_VARIABLE] = str(max(node.longest_hold, profiles.MIN_HOLD))
    if node.pool == "asyncio":
        variables["CELERY_CUSTOM_WORKER_POOL"] = _ASYNCIO_POOL
    if node.gpus and node.pool == "prefork":
        variables[profiles.GPUS_VARIABLE] = str(node.gpus)
    if node.max_wait:
        variables[profiles.WAIT_VARIABLE] = str(node.max_wait)
    if not node.task_events:
        variables[profiles.NO_EVENTS_VARIABLE] = "1"
    if any(cluster.queues[queue].delivery_limit < profiles.MIN_DELIVERY_LIMIT for queue in node.queues):
        variables[profiles.FIXED_VARIABLE] = "1"
    if node.pool == "prefork" and cluster.app_settings and cluster.app_settings[-1].has_priorities:
        variables[profiles.MAX_PREFETCH_VARIABLE] = str(profiles.PRIORITY_PREFETCH)
    if not cluster.stock:  # stock Celery sends no keep-alives
        variables[watchdog.VARIABLE] = str(node.hang_timeout)
        if node.hang_timeout:
            variables[watchdog.STOP_VARIABLE] = str(cluster.stop_timeout_of(node))
    return variables


def _size_file(cluster: Cluster, node: WorkerNode, cores: int) -> File:
    """Return the file from which a running node reads its concurrency (`runtime.worker.node.resize`)."""
    size = (
        node.concurrency.model_dump() if isinstance(node.concurrency, Sizes) else node.concurrency_on(cores)
    )
    content = json.dumps({"concurrency": size}) + "\n"
    # One file for each pool, or a prefork node would fork to the size of the gevent node that replaces it.
    name = node.name if node.pool == "prefork" else f"{node.name}.{node.pool}"
    return {"path": f"{cluster.home}/worker/sizes/{name}.json", "content": content}


def sizes(cluster: Cluster, node: WorkerNode, cores: Mapping[str, int]) -> dict[str, dict[str, Any]]:
    """Return, by host, the arguments of the module `file_set` that resize the running ``node``."""
    return {
        host: {"owner": owner_of(cluster), "files": [_size_file(cluster, node, cores[host])]}
        for host in node.hosts
    }


def hook(cluster: Cluster, release: str, request: str) -> dict[str, Any]:
    """Return the data for running a hook of ``release`` as the worker user, in the workers' directory.

    ``request`` is the input of `runtime.release.hook`, which contains secrets.
    """
    home, owner = cluster.home, owner_of(cluster)
    directories: list[dict[str, Any]] = [
        *({"path": f"{home}/{name}", "owner": owner} for name in ("worker", "worker/state")),
        # The first hook runs before the worker role has created these.
        *({**_writable(cluster, path), "owner": owner} for path in cluster.writable),
    ]
    command = ["runuser", "-u", owner, "--"] if owner else []
    command += ["env", "-i", *HOOK_VARIABLES, f"CLUSTERKIT_HOME={home}"]
    if cluster.systemd:
        command.append(f"HOME={home}/worker/state")
    command += [f"{home}/releases/{release}/venv/bin/python", "-I", "-m", "clusterkit.runtime.release.hook"]
    return {
        "user": owner,
        "file_set": {"directories": directories, "files": [{"path": f"{home}/hook", "content": request}]},
        "input": f"{home}/hook",
        "directory": f"{home}/worker/state",
        "command": shlex.join(command),
    }


def owner_of(cluster: Cluster) -> str:
    """Return the user who owns the workers' files, or "" if all services run as the operator."""
    return _USER if cluster.systemd else ""
