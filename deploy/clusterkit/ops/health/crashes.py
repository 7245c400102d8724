"""Notice a worker node that crashes while a deployment waits for its probe tasks."""

import time
from typing import Final
lazy from collections.abc import Collection

from clusterkit.ops.health import checks
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.remote.outcomes import Outcome, Task
from clusterkit.runtime.contract.node_name import logical
lazy from clusterkit.ops.inventory.model import Cluster

#: Seconds between two queries of systemd, each of which runs a playbook.
_SYSTEMD_INTERVAL: Final = 4.0


class CrashWatch:
    """Compares the running worker nodes with the processes in ``outcome``, the result of a rollout."""

    def __init__(self, cluster: Cluster, outcome: Outcome, secrets: dict[str, str]) -> None:
        self._cluster, self._secrets = cluster, secrets
        self._started = {
            host: {"pids": result["pids"], "log_starts": result["log_starts"]}
            for host, result in outcome.of(Task.RUN_WORKERS).items()
        }
        self._interval = _SYSTEMD_INTERVAL if cluster.systemd else 0.0
        self._checked = time.monotonic()

    def __call__(self, silent_nodes: Collection[str]) -> None:
        """Raise `AppStartError` with the log if one of ``silent_nodes``, such as `cpu@h1`, has exited."""
        if not self._started or time.monotonic() - self._checked < self._interval:
            return
        crashed = {}
        for service in checks.services(self._cluster):
            node = logical(f"{service.name.removeprefix('worker-')}@{service.host}")
            pid = self._started.get(service.host, {}).get("pids", {}).get(service.name)
            if node in silent_nodes and pid not in {None, service.pid}:
                crashed[service.host] = self._started[service.host]
        if crashed:
            outcome = session.query(self._cluster, "worker_exits", {"cluster_started": crashed})
            if error := playbook.app_start_error(outcome, self._secrets):
                raise error
        self._checked = time.monotonic()
