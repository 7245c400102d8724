"""The metrics, as Prometheus reads them."""

from __future__ import annotations

import json
from dataclasses import asdict, replace
from types import SimpleNamespace
from typing import Any

import psutil
import pytest
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from clusterkit.runtime.contract import counters as counts
from clusterkit.runtime.contract.counters import Report
from clusterkit.runtime.contract.store_keys import WAITS
from clusterkit.runtime.contract.x_death import REASONS
from clusterkit.runtime.core.store import node_reports
from clusterkit.runtime.core.task_counters import Counters
from clusterkit.runtime.monitor.metrics import METRICS, Metrics
from clusterkit.runtime.monitor.queues import statistics
from clusterkit.runtime.util import host_capacity

#: In the order in which the tests name them.
LABELS = (*dict.fromkeys(label for metric in METRICS.values() for label in metric.labels), "le")
#: A result store with two replicas, of which one does not keep up.
STORES = [[f"h{number}", "results", f"192.0.2.{number}", 6379] for number in range(4)]
Samples = dict[tuple[str, tuple[str, ...]], float]


def report(started: int, *queues: str, final: bool = False) -> Report:
    """Return the report of a node that has started `started` tasks."""
    counters = Counters()
    for _ in range(started):
        counters.started("shop.pay", 0.3, redelivered=False)
    return Report("prefork", "r1", 4, 1, queues, final, counters.tasks())


def samples(
    monkeypatch: pytest.MonkeyPatch,
    reports: dict[str, Report],
    queues: Any = list,
    external: Any = None,
    **expected: list[str],
) -> Samples:
    """Return the scraped samples, by metric name and label values."""
    monkeypatch.setattr(node_reports, "read", lambda _: reports)
    nodes = {f"{name}@h1": queues for name, queues in expected.items()}
    stored = {
        counts.EXPECTED: {"nodes": nodes, "external": external or {}, "servers": STORES},
        WAITS: {"io": {"seconds": 12.5}, "cpu": {"seconds": None}},
    }
    store: Any = SimpleNamespace(
        get=lambda key: json.dumps(stored.get(key, {})),
        exists=lambda _: 1,
        zrange=lambda *_, **__: [],
        mget=lambda keys: [b"2" if key.endswith("expired") else None for key in keys],
    )
    info: dict[str, Any] = {"used_memory": 7, "maxmemory": 9, "connected_slaves": 3}
    for number, (offset, lag) in enumerate([(9, 1), (9, 40), (0, 0)]):  # in sync, silent, without data
        info[f"slave{number}"] = {"ip": f"192.0.2.{number}", "state": "online", "offset": offset, "lag": lag}

    def get_info(*_: str) -> dict[str, Any]:
        return info

    store.info = get_info
    registry = CollectorRegistry()
    certificates = SimpleNamespace(expiries={("h1", "amqp"): 1.8e9})
    alarmed = {
        "name": "rabbit@h1",
        "running": True,
        "mem_alarm": True,
        "disk_free_alarm": False,
        "disk_free": 5,
        "disk_free_limit": 1,
        "mem_used": 9,
        "mem_limit": 8,
    }
    broker: Any = SimpleNamespace(
        queues=lambda: statistics.read(lambda _: queues(), "/"),
        nodes=lambda: [*map(statistics.Node.from_api, [alarmed, {"name": "rabbit@h2"}])],
        query=lambda _: None,
        vhost="/",
    )
    collector: Any = Metrics(store, broker, ["io"], certificates)
    registry.register(collector)
    text = generate_latest(registry).decode()
    return {
        (sample.name, tuple(sample.labels[label] for label in LABELS if label in sample.labels)): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def test_a_node_and_its_replacement_have_separate_counters(monkeypatch: pytest.MonkeyPatch) -> None:
    found = samples(monkeypatch, {"cpu@h1": report(5, final=True), "cpu.b@h1": report(2, "cpu")}, cpu=["cpu"])
    started = "clusterkit_tasks_started_total"
    assert found[started, ("cpu@h1", "cpu@h1", "shop.pay")] == 5
    assert found[started, ("cpu@h1", "cpu.b@h1", "shop.pay")] == 2
    assert found["clusterkit_node_up", ("cpu@h1",)] == found["clusterkit_node_consuming", ("cpu@h1",)] == 1
    assert ("clusterkit_worker_slots", ("cpu@h1", "cpu@h1")) not in found, "the node has exited"


def test_reports_a_node_that_is_down_or_misses_a_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    found = samples(monkeypatch, {"io@h1": report(0, "io")}, cpu=["cpu"], io=["io", "mail"])
    assert found["clusterkit_node_up", ("cpu@h1",)] == 0
    assert found["clusterkit_node_up", ("io@h1",)] == 1
    assert found["clusterkit_node_consuming", ("io@h1",)] == 0


def test_external_node_is_down_without_a_replica_unless_it_may_scale_to_zero(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    external = {"web": [["io"], False], "absent": [["io"], False], "scaled": [["io"], True]}
    reports = {"web@a": report(0, "io"), "web@stopping": report(0), "web@gone": report(0, final=True)}
    found = samples(monkeypatch, reports, external=external)
    for metric in ("clusterkit_node_up", "clusterkit_node_consuming"):
        values = {labels[0]: value for (name, labels), value in found.items() if name == metric}
        assert values == {"web@a": 1, "web@*": 1, "absent@*": 0}


def test_reports_the_blocked_time_only_of_a_node_with_an_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    with_loop = Report("asyncio", "r1", 4, 0, ("io",), final=False, tasks={}, blocked=1.5)
    found = samples(monkeypatch, {"io@h1": with_loop, "cpu@h1": report(0, "cpu")})
    blocked = {labels[0]: value for (name, labels), value in found.items() if "loop_blocked" in name}
    assert blocked == {"io@h1": 1.5}


def test_an_unknown_wait_is_absent(monkeypatch: pytest.MonkeyPatch) -> None:
    found = samples(monkeypatch, {})
    waits = {labels: value for (name, labels), value in found.items() if "queue_wait" in name}
    assert waits == {("io",): 12.5}


def test_buckets_add_up_to_the_count(monkeypatch: pytest.MonkeyPatch) -> None:
    found = samples(monkeypatch, {"io@h1": report(3, "io")})
    labels, name = ("io@h1", "io@h1", "shop.pay"), "clusterkit_task_wait_seconds"
    assert [found[f"{name}_bucket", (*labels, end)] for end in ("0.25", "1.0", "+Inf")] == [0, 3, 3]
    assert found[f"{name}_count", labels] == 3
    assert found[f"{name}_sum", labels] == pytest.approx(0.9)


def test_a_task_that_never_ran_has_no_histograms(monkeypatch: pytest.MonkeyPatch) -> None:
    idle = Report("prefork", "r1", 4, 0, ("io",), final=False, tasks={"shop.pay": counts.Counts()})
    found = samples(monkeypatch, {"io@h1": idle})
    of_task = {name for (name, labels), value in found.items() if "shop.pay" in labels and value == 0}
    assert of_task == {name for name in METRICS if name.startswith("clusterkit_tasks_")}


def test_exports_the_other_metrics_when_the_broker_is_down(monkeypatch: pytest.MonkeyPatch) -> None:
    def queues() -> Any:
        raise ConnectionRefusedError

    found = samples(monkeypatch, {"io@h1": report(1, "io")}, queues)
    assert found["clusterkit_source_up", ("broker",)] == 0
    assert found["clusterkit_source_up", ("results",)] == 1
    assert ("clusterkit_worker_slots", ("io@h1", "io@h1")) in found
    assert found["clusterkit_certificate_expiry_timestamp_seconds", ("h1", "amqp")] == 1.8e9


def test_reports_broker_down_or_in_alarm(monkeypatch: pytest.MonkeyPatch) -> None:
    found = samples(monkeypatch, {})
    up = {broker: found["clusterkit_broker_up", (broker,)] for broker in ("rabbit@h1", "rabbit@h2")}
    assert up == {"rabbit@h1": 1, "rabbit@h2": 0}
    alarms = [
        labels for (name, labels), value in found.items() if name == "clusterkit_broker_alarm" and value
    ]
    assert alarms == [("rabbit@h1", "memory")]


def test_members_that_are_down_count_only_on_brokers_that_run(monkeypatch: pytest.MonkeyPatch) -> None:
    queue = {"name": "io", "members": ["rabbit@h1", "rabbit@h2", "rabbit@h3"], "online": ["rabbit@h3"]}
    found = samples(monkeypatch, {}, lambda: [queue])
    down = {labels: value for (name, labels), value in found.items() if name.endswith("replicas_down")}
    assert down == {("rabbit@h1",): 1}


def test_reports_free_capacity_of_hosts_and_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    capacity = host_capacity.measure()
    nodes = {
        name: replace(report(0), host={**capacity, "of_a_later_version": 1}) for name in ("io@h1", "cpu@h1")
    }
    found = samples(monkeypatch, {**nodes, "cpu@h2": report(0)})
    assert {name: found[f"clusterkit_host_{name}", ("h1",)] for name in capacity} == capacity
    assert 0 < capacity["disk_free_bytes"] < capacity["disk_size_bytes"]
    assert 0 < capacity["memory_available_bytes"] < capacity["memory_size_bytes"]
    assert capacity["memory_size_bytes"] == psutil.virtual_memory().total
    assert found["clusterkit_broker_disk_free_bytes", ("rabbit@h1",)] == 5
    assert found["clusterkit_store_memory_bytes", ()] == 7
    assert found["clusterkit_store_replicas_missing", ()] == 2


def test_ignores_unknown_fields_from_a_newer_worker() -> None:
    known = report(1, "io")
    newer = {**asdict(known), "later": 1}
    of_task = newer["tasks"]["shop.pay"]
    of_task["later"] = of_task["ran"]["later"] = 1
    assert Report.from_json(newer) == known


def test_reports_only_the_clusters_queues(monkeypatch: pytest.MonkeyPatch) -> None:
    stats = {"messages_ready": 2, "messages_delayed": 1, "message_stats": {"ack": 5}}
    there = [{"name": name, **stats} for name in ("io", "celeryev.x")]
    found = samples(monkeypatch, {}, lambda: there)
    ready = {labels: value for (name, labels), value in found.items() if name.endswith("messages_ready")}
    assert ready == {("io",): 3}
    assert found["clusterkit_queue_messages_acknowledged_total", ("io",)] == 5
    died = {labels: value for (name, labels), value in found.items() if name.startswith("clusterkit_dead")}
    assert died == {("io", reason): 2 * (reason == "expired") for reason in REASONS}


@pytest.mark.parametrize("name", METRICS)
def test_names_follow_prometheus_conventions(name: str) -> None:
    metric = METRICS[name]
    assert name.startswith("clusterkit_")
    assert name.endswith("_total") == (metric.kind == "counter")
    assert name.endswith("_seconds") or metric.kind != "histogram"
    assert metric.help.endswith(".")
