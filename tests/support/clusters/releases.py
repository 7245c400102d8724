"""Settings and helpers for the tests that release the app `ledger` on a local cluster."""

import contextlib
from collections.abc import Iterator
from typing import Any

from clusterkit.ops.state.records.releases import Record
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually

APP: dict[str, Any] = {
    "celery_app": "ledger.app:app",
    "queues": {"default": {}},
    "worker_nodes": [{"name": "work", "pool": "prefork", "queues": ["default"], "concurrency": 4}],
    "canary": {"tasks": 30},
}
#: Limits that a test does not reach, so that a slow machine cannot end the comparison early.
PATIENT = {"tasks": 100_000, "seconds": int(WAIT_TIMEOUT)}
EXPIRY = "operator-policies", "expiry", {"pattern": "^default$", "definition": {"message-ttl": 86_400_000}}


def wait_for_processes(cluster: LocalCluster, before: dict[str, int]) -> None:
    """Wait until only the processes in `before` run. A failed new node may take `stop_timeout` to exit."""
    eventually(lambda: cluster.running() == before, what=f"only {before} run", cluster=cluster, every=1)


def wait_for_old_node(cluster: LocalCluster) -> None:
    eventually(
        lambda: sum(name.startswith("worker-") for name in cluster.running()) == 1,
        what="the old node exits",
        cluster=cluster,
        every=1,
    )


def running_version(cluster: LocalCluster) -> str:
    return str(cluster.producer().send_task("ledger.app.spare").get(timeout=WAIT_TIMEOUT))


@contextlib.contextmanager
def broker_setting(cluster: LocalCluster, kind: str, name: str, body: dict[str, Any]) -> Iterator[None]:
    api = cluster.administrator()
    api.request("PUT", f"{api.scoped(kind)}/{name}", body)
    try:
        yield
    finally:
        api.request("DELETE", f"{api.scoped(kind)}/{name}")


def current(cluster: LocalCluster) -> str:
    """Return the ID of the release that has last reached all hosts."""
    entry = Record.load(cluster.model).current
    assert entry
    return entry.id
