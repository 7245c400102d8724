"""A small real store under steady traffic from a real worker: what status, doctor and the exporter say."""

from __future__ import annotations

import itertools
import threading
import time
from typing import TYPE_CHECKING, Any

import pytest

from clusterkit.ops.health import facts, metrics
from clusterkit.ops.health.doctor import retention
from clusterkit.ops.health.models import Hosts
from clusterkit.ops.health.status import judge
from clusterkit.ops.remote import session
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.lab.labcluster import MEASUREMENTS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from tests.support.harness import LocalCluster

pytestmark = [pytest.mark.long, pytest.mark.live_services("worker-all", "metrics")]

EXPIRES = 60
LIVE = {
    "result_expires": EXPIRES,
    "result_memory": "128M",
    "queues": {"default": {}, "cpu": {}, "io": {}},
    "worker_nodes": [{"name": "all", "queues": ["default", "cpu", "io"], "concurrency": 1}],
}
TASK = "celery.accumulate"
METRIC = "\nclusterkit_store_full_in_seconds "


@pytest.fixture
def store(cluster: LocalCluster) -> Iterator[Any]:
    """The store, while it receives ten results of 60 kB a second: about 38 MiB before the first expires."""
    app = cluster.producer()
    stopped = threading.Event()

    def send() -> None:
        for due in itertools.count(time.monotonic(), 0.1):
            if stopped.wait(due - time.monotonic()):
                return
            app.send_task(TASK, ("x" * 60_000,))

    sender = threading.Thread(target=send)
    sender.start()
    with session.store(cluster.model) as client:
        yield client
    stopped.set()
    sender.join()


def test_warns_before_half_full_but_not_when_level_at_60_percent(cluster: LocalCluster, store: Any) -> None:
    model = cluster.model
    login = metrics.login(model)

    def observe() -> tuple[facts.ClusterState, str]:
        observed = facts.query(model, lambda: Hosts(()), doctor=True)
        return observed, "".join(line for line in judge(observed).remarks if "will be full" in line)

    store.config_set("maxmemory", "30mb")
    eventually(lambda: METRIC in metrics.read(model, login), what="the exporter forecasts", every=0.5)
    observed, warning = observe()
    store.config_set("maxmemory", "128mb")
    assert observed.store["used_memory"] < observed.store["maxmemory"] / 2
    assert TASK in warning
    assert "result_memory" in warning
    assert list(retention.store_nearly_full.check(observed))
    MEASUREMENTS.append(warning)

    newest = max(store.keys("celery-task-meta-*"), key=store.pttl)
    eventually(lambda: not store.exists(newest), what="results expire", within=EXPIRES + WAIT_TIMEOUT)
    store.config_set("maxmemory", int(store.info()["used_memory"] / 0.6))
    for _ in range(10):
        observed, warning = observe()
        assert observed.store_forecast.window, "the rate was measured"
        assert not warning
        assert METRIC not in metrics.read(model, login)
