"""Alerts that need a long-lasting fault, tested on the metrics of a real cluster.

Each fault is real and lasts until Prometheus has scraped it. The recorded metrics are then extrapolated over
hours and passed to the alert rule with promtool.
"""

from __future__ import annotations

import re
import subprocess
import time
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml
from celery import Celery

from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.core.store.connection import store_client
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually
from tests.support.servers import prometheus

SETTINGS: dict[str, Any] = {
    "celery_app": "promises.app:app",
    "app_source": "tests/apps/promises",
    "queues": {"default": {}, "held": {}, "deaf": {}},
    "worker_nodes": [
        {"name": "cpu", "pool": "prefork", "queues": ["default"], "concurrency": 2},
        {"name": "held", "pool": "threads", "queues": ["held"], "concurrency": 2, "time_limit": 60},
        {"name": "deaf", "pool": "prefork", "queues": ["deaf"], "concurrency": 1},
    ],
}
pytestmark = [pytest.mark.long, pytest.mark.redeploys(SETTINGS)]


@dataclass(frozen=True)
class Fault:
    """An alert's labels, and the times at which it must not yet fire and must fire.

    Times count from one minute before the fault.
    """

    labels: dict[str, str]
    early: str
    fired: str
    grows: bool = False
    """Whether the extrapolated metrics keep growing or keep their last value."""


FAULTS = {
    "ClusterkitWorkerNodeStuck": Fault({"node": "held@localhost"}, "7m", "11m"),
    "ClusterkitWorkerNodeIdle": Fault({"node": "deaf@localhost"}, "20m", "24m"),
    "ClusterkitSourceMissing": Fault({"source": "results"}, "5m", "9m"),
    "ClusterkitMetricsMissing": Fault({}, "5m", "9m"),
    "ClusterkitBacklogGrows": Fault({"queue": "held"}, "2h50m", "3h10m", grows=True),
    "ClusterkitTasksRunAgain": Fault({"task": "promises.app.again"}, "29m", "35m", grows=True),
}
#: The extrapolated duration of each fault in hours, and the time by which all alerts must have resolved.
HOURS, OVER = 4, "5h30m"


@pytest.fixture(scope="module")
def folder(cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The output directory of `clusterkit cluster metrics --out`."""
    folder = tmp_path_factory.mktemp("prometheus")
    cluster.make("cluster-metrics", f"OUT={folder}")
    return folder


@pytest.fixture(scope="module")
def server(cluster: LocalCluster, folder: Path) -> Iterator[prometheus.Server]:
    """A Prometheus server with the cluster's unmodified scrape configuration and alert rules."""
    with prometheus.serving(folder / f"clusterkit-{cluster.name}.yml") as server:
        # Prometheus cannot detect a counter's increase unless it has scraped the counter at 0.
        seen = 'clusterkit_tasks_started_total{task="promises.app.again"}'
        eventually(lambda: server.find(seen), what="it has the metrics", cluster=cluster, every=2)
        yield server


def test_each_lasting_fault_fires_its_alert(
    cluster: LocalCluster, app: Celery, server: prometheus.Server, folder: Path
) -> None:
    started, gate = time.time(), str(uuid.uuid4())
    suspend_channel(cluster, "deaf")
    for _ in range(100):  # more than the node prefetches
        app.send_task("promises.app.echo", queue="deaf")
    for _ in range(2):
        app.send_task("promises.app.hold", (gate,), queue="held")
    try:
        grew = grow_backlog_and_retries(cluster, app, server)
        stayed = {"start": started - 60, "end": time.time()}
    finally:  # otherwise the tasks would occupy the slots in all later tests
        with result_store(cluster) as store:
            store.set(f"clusterkit:executions:{gate}", 1, ex=3600)
    cluster.make("cluster-restart", "SERVICE=worker-deaf")
    eventually(lambda: not cluster.waiting("deaf"), what="the node works again", cluster=cluster, every=1)
    spans = {
        "ClusterkitWorkerNodeStuck": stayed,
        "ClusterkitWorkerNodeIdle": stayed,
        "ClusterkitBacklogGrows": grew,
        "ClusterkitTasksRunAgain": grew,
        "ClusterkitSourceMissing": stopped(
            cluster, server, "valkey", 'clusterkit_source_up{source="results"} == 0'
        ),
        "ClusterkitMetricsMissing": stopped(cluster, server, "metrics", "up == 0"),
    }
    assert {name: problems(name, server, folder, span) for name, span in spans.items()} == dict.fromkeys(
        FAULTS, ""
    )
    cluster.healthy()


def suspend_channel(cluster: LocalCluster, queue: str) -> None:
    """Suspend the consumer's channel in the broker: deliveries from ``queue`` stop, the connection stays."""

    def ctl(*arguments: str) -> str:
        command = [str(cluster.home / "bin" / "rabbitmqctl"), "--quiet", *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout

    listed = ctl("list_consumers", "-p", cluster.name, "queue_name", "channel_pid")
    # A node that has just changed its prefetch count has two consumers on the queue.
    channel = re.findall(rf"^{queue}\s+(<\S+>)", listed, re.MULTILINE)[0]
    ctl("eval", f'sys:suspend(rabbit_misc:string_to_pid("{channel}")).')


def grow_backlog_and_retries(
    cluster: LocalCluster, app: Celery, server: prometheus.Server
) -> dict[str, float]:
    """Cause retries and a growing backlog until Prometheus has recorded them; return the time range."""
    started = time.time()

    def grows() -> bool:
        app.send_task("promises.app.sleep", (0,), queue="held")
        app.send_task("promises.app.again", (3,), queue="default")
        return bool(server.find('changes(clusterkit_queue_messages_ready{queue="held"}[1h]) >= 4'))

    eventually(
        grows, what="Prometheus has seen a queue grow", within=2 * WAIT_TIMEOUT, cluster=cluster, every=5
    )
    return {"start": started, "end": time.time()}


def stopped(cluster: LocalCluster, server: prometheus.Server, service: str, seen: str) -> dict[str, float]:
    """Stop a service until the query ``seen`` matches; return the time range, starting a minute earlier."""
    started = time.time()
    with cluster.without(service):
        eventually(lambda: server.find(seen), what=f"{service} is missed", cluster=cluster, every=1)
        return {"start": started - 60, "end": time.time()}


def result_store(cluster: LocalCluster) -> Any:
    """Return a result store client with the operator's permissions."""
    return store_client(ClusterFile.load(cluster.home / "operator.json"), retry_for=WAIT_TIMEOUT)


def problems(alert: str, server: prometheus.Server, folder: Path, span: dict[str, float]) -> str:
    """Test an alert rule on the metrics recorded in ``span``, extrapolated; return promtool's errors."""
    (rules,) = folder.glob("*.rules.yml")
    (group,) = yaml.safe_load(rules.read_text())["groups"]
    expressions = " ".join(rule["expr"] for rule in group["rules"] if rule["alert"] == alert)
    metrics = "|".join({*re.findall(r"\b(?:clusterkit_\w+|up)\b", expressions)})
    fault = FAULTS[alert]
    labels = {"alertname": alert, **fault.labels}
    matchers = ",".join(f'{name}="{value}"' for name, value in labels.items())
    recorded = server.find(f'{{__name__=~"{metrics}"}}', **span)
    test = {
        "interval": "30s",
        "input_series": prometheus.extrapolate(recorded, HOURS, grows=fault.grows),
        "promql_expr_test": [
            {
                "expr": f'group(ALERTS{{alertstate="firing",{matchers}}})',
                "eval_time": when,
                "exp_samples": [{"labels": "{}", "value": 1}] if when == fault.fired else [],
            }
            for when in (fault.early, fault.fired, OVER)
        ],
    }
    return prometheus.problems(rules, [test])
