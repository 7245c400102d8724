"""Alerts about what has to last for a while, on the metrics of a real cluster.

Each fault is real, and lasts until Prometheus has seen it. Then the rule gets what Prometheus recorded, as
if it had gone on.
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

import prometheus
import psutil
import pytest
import yaml
from celery import Celery
from harness import WAIT_TIMEOUT, LocalCluster, eventually
from labcluster import MEASUREMENTS

from clusterkit.runtime._config import counters
from clusterkit.runtime._config.cluster_file import ClusterFile
from clusterkit.runtime._store.connection import store_client

pytestmark = pytest.mark.long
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
#: What operators do to a cluster that is well.
USUAL = (
    ("cluster-release",),
    ("cluster-scale", "NODE=cpu", "N=3"),
    ("broker-restart",),
    ("cluster-restart", "SERVICE=worker-cpu"),
)
#: Seconds of rest after that: most alerts about it would have come by then.
REST = 480


@dataclass(frozen=True)
class Fault:
    """What an alert is about, and when it has to fire, counted from a minute before the fault."""

    labels: dict[str, str]
    early: str
    fired: str
    grows: bool = False
    """Whether what changed meanwhile would have gone on changing, or have stayed."""


FAULTS = {
    "ClusterkitWorkerNodeStuck": Fault({"node": "held@localhost"}, "7m", "11m"),
    "ClusterkitWorkerNodeIdle": Fault({"node": "deaf@localhost"}, "20m", "24m"),
    "ClusterkitSourceMissing": Fault({"source": "results"}, "5m", "9m"),
    "ClusterkitMetricsMissing": Fault({}, "5m", "9m"),
    "ClusterkitBacklogGrows": Fault({"queue": "held"}, "2h50m", "3h10m", grows=True),
    "ClusterkitTasksRunAgain": Fault({"task": "promises.app.again"}, "29m", "35m", grows=True),
}
#: Hours for which each fault goes on, and when all alerts are over.
HOURS, OVER = 4, "5h30m"


@pytest.fixture(scope="module")
def folder(cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """What `make cluster-metrics OUT=` writes."""
    folder = tmp_path_factory.mktemp("prometheus")
    cluster.make("cluster-metrics", f"OUT={folder}")
    return folder


@pytest.fixture(scope="module")
def server(cluster: LocalCluster, folder: Path) -> Iterator[prometheus.Server]:
    """A Prometheus with the cluster's metrics and alerts, as they are."""
    with prometheus.serving(folder / f"clusterkit-{cluster.name}.yml") as server:
        # One that has never seen a counter at 0 does not see it grow.
        seen = 'clusterkit_tasks_started_total{task="promises.app.again"}'
        eventually(lambda: server.find(seen), what="it has the metrics", cluster=cluster, every=2)
        yield server


def test_each_fault_is_told_of_if_it_goes_on(
    cluster: LocalCluster, app: Celery, server: prometheus.Server, folder: Path
) -> None:
    began, gate = time.time(), str(uuid.uuid4())
    have_a_channel_hang(cluster, "deaf")
    for _ in range(100):  # more than the node takes in advance
        app.send_task("promises.app.echo", queue="deaf")
    for _ in range(2):
        app.send_task("promises.app.hold", (gate,), queue="held")
    try:
        grew = trouble_grows(cluster, app, server)
        stayed = {"start": began - 60, "end": time.time()}
    finally:  # or they would have the slots in all tests that follow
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


def have_a_channel_hang(cluster: LocalCluster, queue: str) -> None:
    """Have the broker hand nothing more to who takes tasks from ``queue``, while its connection lives."""

    def ctl(*arguments: str) -> str:
        command = [str(cluster.home / "bin" / "rabbitmqctl"), "--quiet", *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout

    listed = ctl("list_consumers", "queue_name", "channel_pid")
    # A node that has just changed how much it takes in advance has two consumers there.
    channel = re.findall(rf"^{queue}\s+(<\S+>)", listed, re.MULTILINE)[0]
    ctl("eval", f'sys:suspend(rabbit_misc:string_to_pid("{channel}")).')


def trouble_grows(cluster: LocalCluster, app: Celery, server: prometheus.Server) -> dict[str, float]:
    """Have tasks run again, and others wait, more and more of them; return the span in which they did."""
    began = time.time()

    def grows() -> bool:
        app.send_task("promises.app.sleep", (0,), queue="held")
        app.send_task("promises.app.again", (3,), queue="default")
        return bool(server.find('changes(clusterkit_queue_messages_ready{queue="held"}[1h]) >= 4'))

    eventually(
        grows, what="Prometheus has seen a queue grow", within=2 * WAIT_TIMEOUT, cluster=cluster, every=5
    )
    return {"start": began, "end": time.time()}


def stopped(cluster: LocalCluster, server: prometheus.Server, service: str, seen: str) -> dict[str, float]:
    """Stop a service until Prometheus has seen it; return the span from a minute before."""
    began = time.time()
    with cluster.without(service):
        eventually(lambda: server.find(seen), what=f"{service} is missed", cluster=cluster, every=1)
        return {"start": began - 60, "end": time.time()}


def result_store(cluster: LocalCluster) -> Any:
    """Return a client of the result store that may do everything."""
    return store_client(ClusterFile.load(cluster.home / "operator.json"), retry_for=WAIT_TIMEOUT)


def problems(alert: str, server: prometheus.Server, folder: Path, span: dict[str, float]) -> str:
    """Return what is wrong with an alert when its rule gets what Prometheus saw in a ``span``, for hours."""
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


def test_nothing_fires_while_a_cluster_is_operated_and_when_it_rests(
    cluster: LocalCluster, app: Celery, server: prometheus.Server
) -> None:
    began = time.time()
    for target, *variables in USUAL:
        for _ in range(6):  # some run meanwhile, and some wait
            app.send_task("promises.app.sleep", (20,), queue="default")
        cluster.make(target, *variables)
    rests = time.time()
    eventually(lambda: time.time() > rests + REST, what="it has rested", within=2 * REST, every=10)
    found = server.find("ALERTS", start=began, end=time.time())
    pending = {one["metric"]["alertname"]: 30 * len(one["values"]) for one in found}
    MEASUREMENTS.append(
        f"operated for {rests - began:.0f} s; alerts that were pending, and for how many seconds: {pending}"
    )
    assert [one["metric"] for one in found if one["metric"]["alertstate"] == "firing"] == []


def test_prometheus_gets_the_metrics_of_a_hundred_more_worker_nodes(
    cluster: LocalCluster, server: prometheus.Server, folder: Path
) -> None:
    """Each has run tasks of twenty names, and says so every ten seconds, as real ones do."""
    own, nodes = counters.Counters(), [f"many@n{number}" for number in range(100)]
    (watching,) = (
        one for one in psutil.process_iter(["cmdline"]) if f"{folder}/data" in " ".join(one.info["cmdline"])
    )
    processes = {"metrics": psutil.Process(cluster.pid_of("metrics")), "Prometheus": watching}

    def ran() -> dict[str, float]:
        """Return the seconds of processor time that each process has had."""
        return {name: sum(process.cpu_times()[:2]) for name, process in processes.items()}

    with result_store(cluster) as store:

        def tell() -> bool:
            for name in range(20):
                own.started(f"app.task{name}", 0.1, redelivered=False)
                own.succeeded(f"app.task{name}", 0.2)
            report = counters.Report("prefork", "r1", 8, 4, ("default",), ended=False, tasks=own.tasks())
            for node in nodes:
                counters.write(store, node, report)
            grown = 'count(changes(clusterkit_tasks_started_total{node=~"many@.+"}[1h]) >= 6) == 2000'
            return bool(server.find(grown))

        tell()
        began, before = time.time(), ran()
        eventually(
            tell, what="all have grown", within=2 * WAIT_TIMEOUT, cluster=cluster, every=counters.INTERVAL
        )
    seconds, after = time.time() - began, ran()
    for name, process in processes.items():
        share, memory = (after[name] - before[name]) / seconds, process.memory_info().rss / 2**20
        MEASUREMENTS.append(f"{name} with 100 more worker nodes: {memory:.0f} MiB, {share:.1%} of a core")
    assert server.find(f"min_over_time(up[{seconds:.0f}s]) == 1"), "it did not always answer in time"
