"""Prometheus metrics of a cluster that runs every pool."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Container
from pathlib import Path
from string import Template
from typing import Any

import httpx
import pytest
from celery import Celery, group
from prometheus_client.parser import text_string_to_metric_families

from clusterkit.ops.config import urls
from clusterkit.ops.health import metrics
from clusterkit.runtime.errors import DeadLetterError
from tests.support.clusters import everypool
from tests.support.clusters.everypool import POOLS
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually
from tests.support.servers import prometheus

pytestmark = pytest.mark.redeploys(everypool.SETTINGS)

#: Task name -> its arguments, the number of calls per node, and the expected counter increases.
TASKS: dict[str, tuple[list[Any], int, dict[str, int]]] = {
    "promises.app.echo": ([1], 7, {"started": 7, "succeeded": 7}),
    "promises.app.fail": (["builtins:ValueError"], 3, {"started": 3, "failed": 3}),
    "promises.app.again": ([], 2, {"started": 4, "retried": 2, "succeeded": 2}),
}


def scraped(cluster: LocalCluster) -> str:
    """Return the output of `clusterkit cluster metrics --text`, in-process, because the tests poll it."""
    return metrics.read(cluster.model, metrics.login(cluster.model))


def counted(cluster: LocalCluster, tasks: Container[str] = TASKS) -> Counter[tuple[str, str, str]]:
    """Return the metric values of ``tasks`` by node, task name and metric name."""
    found: Counter[tuple[str, str, str]] = Counter()
    for family in text_string_to_metric_families(scraped(cluster)):
        for sample in family.samples:
            if sample.labels.get("task") in tasks:
                what = sample.name.removeprefix("clusterkit_")
                found[sample.labels["node"], sample.labels["task"], what] += int(sample.value)
    return found


def catch_up(cluster: LocalCluster, app: Celery) -> None:
    """Wait for a new report from each node (every 10 s), so that earlier tests' tasks are counted."""
    task = "promises.app.sleep"
    before = counted(cluster, [task])
    group(app.signature(task, [0], queue=queue) for queue in POOLS).apply_async().get(timeout=WAIT_TIMEOUT)
    eventually(
        lambda: len({node for node, *_ in counted(cluster, [task]) - before}) == len(POOLS),
        what="each node has reported",
        cluster=cluster,
        every=3,
    )


@pytest.mark.gate
def test_every_pool_counts_each_task_once(cluster: LocalCluster, app: Celery) -> None:
    catch_up(cluster, app)
    before = counted(cluster)
    sent = [
        app.signature(task, args, queue=queue)
        for queue in POOLS
        for task, (args, times, _) in TASKS.items()
        for _ in range(times)
    ]
    group(sent).apply_async().get(timeout=WAIT_TIMEOUT, propagate=False)
    expected = Counter(
        {
            (f"{node}@localhost", task, f"tasks_{what}_total"): number
            for node in POOLS
            for task, (_, _, numbers) in TASKS.items()
            for what, number in numbers.items()
        }
    )

    def differences() -> Counter[tuple[str, str, str]]:
        now = counted(cluster) - before
        return Counter({what: number for what, number in now.items() if what[2].startswith("tasks_")})

    eventually(lambda: differences() == expected, what="all is counted", cluster=cluster, every=3)
    now = counted(cluster) - before
    for node, task, _ in expected:
        assert now[node, task, "task_wait_seconds_count"] == now[node, task, "tasks_started_total"]
        assert now[node, task, "task_run_seconds_count"] == now[node, task, "tasks_succeeded_total"]


def test_counts_dead_letters_by_queue_and_reason(cluster: LocalCluster, app: Celery) -> None:
    def died() -> list[str]:
        return re.findall(r'dead_letters_total\{queue="default",reason="rejected"\} (\S+)', scraped(cluster))

    before = died()
    with pytest.raises(DeadLetterError):
        app.send_task("tasks.nobody.knows", queue="default").get(timeout=WAIT_TIMEOUT)
    eventually(lambda: died() != before, what="it is counted", cluster=cluster, every=2)


@pytest.mark.gate
def test_metrics_endpoint_requires_the_password(cluster: LocalCluster) -> None:
    (url,) = urls.metrics(cluster.model)
    for auth in (None, ("prometheus", "wrong")):
        assert httpx.get(url, auth=auth, timeout=WAIT_TIMEOUT, trust_env=False).status_code == 401


def test_every_dashboard_query_returns_data(cluster: LocalCluster, app: Celery, tmp_path: Path) -> None:
    def read() -> str:
        output = cluster.make("cluster-metrics", "TEXT=yes").stdout
        # The exporter omits the metrics of a server that takes more than 2 s.
        is_whole = not re.search(r"^clusterkit_source_up\{.*\} 0", output, re.MULTILINE)
        return output if is_whole and "clusterkit_task_run_seconds_count{" in output else ""

    app.send_task("promises.app.echo", (1,), queue="default").get(timeout=WAIT_TIMEOUT)
    found = eventually(read, what="a task is counted", cluster=cluster, every=3)
    cluster.make("cluster-metrics", f"OUT={tmp_path}")
    board = json.loads((tmp_path / "clusterkit-dashboard.json").read_text())
    found += 'clusterkit_certificate_expiry_timestamp_seconds{host="h1"} 2e9\n'  # a local cluster has no TLS
    series = []
    for family in text_string_to_metric_families(found):
        grows = int(family.type in {"counter", "histogram"})
        for sample in family.samples:
            labels = {"cluster": cluster.name, **sample.labels}.items()
            matchers = ",".join(f'{name}="{value}"' for name, value in labels)
            series.append(
                {"series": f"{sample.name}{{{matchers}}}", "values": f"{sample.value:.0f}+{grows}x20"}
            )
    queries = [target["expr"] for panel in board["panels"] for target in panel.get("targets", [])]
    choices = [variable["query"] for variable in board["templating"]["list"] if variable["type"] == "query"]
    queries += [re.sub(r"label_values\((.+), (\w+)\)", r"count by (\2) (\1)", choice) for choice in choices]
    chosen = {"cluster": cluster.name, "queue": ".+", "node": ".+", "task": ".+", "__rate_interval": "2m"}
    expected = [
        {
            "expr": f"count({Template(query).substitute(chosen)}) > bool 0",
            "eval_time": "10m",
            "exp_samples": [{"labels": "{}", "value": 1}],
        }
        for query in queries
    ]
    test = {"interval": "30s", "input_series": series, "promql_expr_test": expected}
    assert prometheus.problems(tmp_path / f"clusterkit-{cluster.name}.rules.yml", [test]) == ""


@pytest.mark.long
def test_missing_node_alert_fires_and_resolves(cluster: LocalCluster, tmp_path: Path) -> None:
    cluster.make("cluster-metrics", f"OUT={tmp_path}")
    configuration, rules = (
        tmp_path / f"clusterkit-{cluster.name}.{ending}" for ending in ("yml", "rules.yml")
    )
    rules.write_text(re.sub(r"for: \S+", "for: 5s", rules.read_text()))
    hurried = re.sub(r"(scrape_\w+): \w+", r"\1: 5s", configuration.read_text())
    configuration.write_text(f"global: {{evaluation_interval: 5s}}\n{hurried}")
    with prometheus.serving(configuration) as server:

        def firing() -> set[str]:
            alerts = (server.get("alerts") or {"alerts": []})["alerts"]
            return {alert["labels"].get("node") for alert in alerts if alert["state"] == "firing"}

        def read() -> bool:
            targets = server.get("targets?state=active") or {"activeTargets": []}
            groups = (server.get("rules") or {"groups": []})["groups"]
            health = (
                [item["health"] for item in [*targets["activeTargets"], *groups[0]["rules"]]]
                if groups
                else []
            )
            return {"up", "ok"} == {*health}

        eventually(read, what="it has the metrics, and all rules work", cluster=cluster, every=1)
        node, service = "threads@localhost", cluster.running_slot("worker-threads")
        with cluster.without(service):
            eventually(lambda: node in firing(), what="an alert for the node", cluster=cluster, every=1)
        eventually(lambda: node not in firing(), what="the alert is over", cluster=cluster, every=1)
