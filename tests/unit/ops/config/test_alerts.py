"""Each alert fires in time and clears, and none fires in normal operation (tested with promtool).

Each line of a series is a metric and its values every 30 s, in promtool's notation: `4x9` is 4 ten times,
`0+5x9` grows by 5, `_` is a missing sample, and `stale` ends the series.
"""

from __future__ import annotations

import inspect
import json
import re
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qs, urlsplit

import pytest

from clusterkit.ops.config import alerts
from clusterkit.ops.inventory.model import Alerts
from clusterkit.runtime.monitor import flower
from clusterkit.runtime.monitor.metrics import METRICS
from tests.support.servers import prometheus
from tests.tools.reference import ROOT

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory

JOB = "clusterkit-test"
#: This alert needs days of samples, so it has a test of its own instead of a `Case`.
EXPIRY = "ClusterkitFailedTasksExpire"
FIRING = 'ALERTS{alertstate="firing"}'

#: Metrics of a healthy cluster, except for its worker nodes.
PARTS = """
up{job="clusterkit-test"} 1x900
clusterkit_source_up{source="results"} 1x900
clusterkit_source_up{source="broker"} 1x900
clusterkit_scheduler_up{} 1x900
clusterkit_certificate_expiry_timestamp_seconds{host="h1",server="amqp"} 34000000x900
clusterkit_broker_up{broker="rabbit@h1"} 1x900
clusterkit_broker_alarm{broker="rabbit@h1",resource="disk"} 0x900
clusterkit_broker_disk_free_bytes{broker="rabbit@h1"} 50000x900
clusterkit_host_disk_free_bytes{host="h2"} 50000x900
clusterkit_host_disk_size_bytes{host="h2"} 100000x900
clusterkit_store_memory_bytes{} 100x900
clusterkit_store_memory_limit_bytes{} 1000x900
clusterkit_store_replicas_missing{} 0x900
clusterkit_queue_messages_ready{queue="celery.dead"} 0x900
clusterkit_queue_consumers{queue="celery.dead"} 0x900
clusterkit_queue_messages_ready{queue="cpu"} 0x900
clusterkit_queue_consumers{queue="cpu"} 2x900
clusterkit_queue_messages_ready{queue="io"} 0x900
clusterkit_queue_consumers{queue="io"} 2x900
clusterkit_dead_letters_total{queue="io",reason="rejected"} 0x900
"""
#: Metrics of one healthy worker node.
NODE = """
clusterkit_node_up{node="NODE"} 1x900
clusterkit_node_consuming{node="NODE"} 1x900
clusterkit_worker_slots{node="NODE",worker="NODE"} 4x900
clusterkit_worker_busy_slots{node="NODE",worker="NODE"} 1x900
clusterkit_tasks_started_total{node="NODE",worker="NODE",task="pay"} 0+10x900
clusterkit_tasks_succeeded_total{node="NODE",worker="NODE",task="pay"} 0+10x900
clusterkit_tasks_failed_total{node="NODE",worker="NODE",task="pay"} 0x900
clusterkit_tasks_retried_total{node="NODE",worker="NODE",task="pay"} 0x900
clusterkit_tasks_redelivered_total{node="NODE",worker="NODE",task="pay"} 0x900
clusterkit_task_wait_seconds_bucket{node="NODE",worker="NODE",task="pay",le="0.25"} 0+10x900
clusterkit_task_wait_seconds_bucket{node="NODE",worker="NODE",task="pay",le="600.0"} 0+10x900
clusterkit_task_wait_seconds_bucket{node="NODE",worker="NODE",task="pay",le="3600.0"} 0+10x900
clusterkit_task_wait_seconds_bucket{node="NODE",worker="NODE",task="pay",le="+Inf"} 0+10x900
"""
WELL = PARTS + "".join(NODE.replace("NODE", node) for node in ("cpu@h1", "cpu@h2", "io@h1"))


@dataclass(frozen=True)
class Case:
    """A fault that occurs and is then fixed."""

    alert: str
    times: tuple[str, str, str]
    """Three times: before the alert fires, while it fires, and after it has cleared."""
    labels: dict[str, str]
    """The labels that the alert's annotations use."""
    series: str
    """The series that differ from a healthy cluster."""
    rules: int = 1
    """How many rules of this name fire."""


CASES = (
    Case(
        "ClusterkitQueueWithoutConsumer",
        ("4m", "6m", "21m"),
        {"queue": "cpu"},
        """
        clusterkit_queue_messages_ready{queue="cpu"} 7x40 0x900
        clusterkit_queue_consumers{queue="cpu"} 0x39 2x900
        """,
    ),
    Case(
        "ClusterkitQueueFallingBehind",
        ("14m", "16m", "22m"),
        {"subject": "io"},
        'clusterkit_problem{id="queue-falling-behind",subject="io"} 1x39 stale',
    ),
    # A time limit kills the tasks after 5 minutes, and the next ones hang too.
    Case(
        "ClusterkitQueueStalled",
        ("2m", "6m", "23m"),
        {"queue": "io"},
        'clusterkit_queue_stalled{queue="io"} 1x9 0x1 1x27 0x900',
    ),
    Case(
        "ClusterkitPeriodicTaskMissed",
        ("11m", "13m", "21m"),
        {"entry": "report"},
        'clusterkit_schedule_missed{entry="report"} 0x19 1x19 0x900',
    ),
    Case(
        "ClusterkitQueueNearlyFull",
        ("4m", "6m", "21m"),
        {"queue": "io"},
        'clusterkit_queue_messages_ready{queue="io"} 900000x39 10x900',
    ),
    Case(
        "ClusterkitBacklogGrows",
        ("2h50m", "3h10m", "6h"),
        {"queue": "io"},
        'clusterkit_queue_messages_ready{queue="io"} 0+10x480 4800-40x119 0x900',
    ),
    Case(
        "ClusterkitQueuePausedLong",
        ("3h55m", "4h5m", "4h20m"),
        {"queue": "io"},
        'clusterkit_queue_paused{queue="io"} 1x500 0x400',
    ),
    Case(
        "ClusterkitDeadLetters",
        ("9m", "12m", "31m"),
        {"queue": "io", "reason": "rejected"},
        """
        clusterkit_dead_letters_total{queue="io",reason="rejected"} 0x19 3x900
        clusterkit_queue_messages_ready{queue="celery.dead"} 0x19 3x39 0x900
        """,
    ),
    Case(
        "ClusterkitFailedTasksNearlyFull",
        ("9m", "12m", "31m"),
        {},
        """
        clusterkit_failed_tasks_kept{} 7999x19 8000x39 0x900
        clusterkit_failed_tasks_capacity{} 10000x900
        """,
    ),
    Case(
        "ClusterkitWorkerNodeMissing",
        ("4m", "6m", "21m"),
        {"node": "cpu@h1"},
        'clusterkit_node_consuming{node="cpu@h1"} 0x39 1x900',
    ),
    Case(
        "ClusterkitWorkerNodeStuck",
        ("64m", "67m", "161m"),
        {"node": "cpu@h1"},
        """
        clusterkit_worker_busy_slots{node="cpu@h1",worker="cpu@h1"} 4x319 1x900
        clusterkit_tasks_started_total{node="cpu@h1",worker="cpu@h1",task="pay"} 50x319 50+10x900
        """,
    ),
    Case(
        "ClusterkitWorkerNodeIdle",
        ("9m", "11m", "21m"),
        {"node": "cpu@h1"},
        """
        clusterkit_queue_messages_ready{queue="cpu"} 7x900
        clusterkit_tasks_started_total{node="cpu@h1",worker="cpu@h1",task="pay"} 50x39 50+10x900
        """,
    ),
    Case(
        "ClusterkitTasksWaitLong",
        ("19m", "22m", "80m"),
        {"task": "pay"},
        """
        clusterkit_task_wait_seconds_bucket{node="io@h1",worker="io@h1",task="pay",le="0.25"} 0x119 0+10x900
        clusterkit_task_wait_seconds_bucket{node="io@h1",worker="io@h1",task="pay",le="600.0"} 0x119 0+10x900
        """,
    ),
    Case(
        "ClusterkitTasksFail",
        ("4m", "8m", "65m"),
        {"task": "pay"},
        'clusterkit_tasks_failed_total{node="io@h1",worker="io@h1",task="pay"} 0+10x60 600x900',
    ),
    Case(
        "ClusterkitTasksRunAgain",
        ("29m", "33m", "80m"),
        {"task": "pay"},
        """
        clusterkit_tasks_retried_total{node="io@h1",worker="io@h1",task="pay"} 0+10x120 1200x900
        clusterkit_tasks_redelivered_total{node="cpu@h1",worker="cpu@h1",task="pay"} 0+10x120 1200x900
        """,
    ),
    Case(
        "ClusterkitBrokerAlarm",
        ("1m", "3m", "21m"),
        {"broker": "rabbit@h1", "resource": "disk"},
        'clusterkit_broker_alarm{broker="rabbit@h1",resource="disk"} 1x39 0x900',
    ),
    Case(
        "ClusterkitBrokerMissing",
        ("9m", "11m", "21m"),
        {"broker": "rabbit@h1"},
        'clusterkit_broker_up{broker="rabbit@h1"} 0x39 1x900',
    ),
    # A stuck member looks healthy now and then.
    Case(
        "ClusterkitQueueReplicasDown",
        ("9m", "11m", "25m"),
        {"broker": "rabbit@h1"},
        'clusterkit_broker_replicas_down{broker="rabbit@h1"} 3x9 0x1 3x27 0x900',
    ),
    Case(
        "ClusterkitDiskFull",
        ("4m", "6m", "21m"),
        {"host": "h2"},
        'clusterkit_host_disk_free_bytes{host="h2"} 0x39 50000x900',
    ),
    # Full after 250 minutes; space is freed after 100.
    Case(
        "ClusterkitDiskFills",
        ("70m", "95m", "240m"),
        {"host": "h2"},
        'clusterkit_host_disk_free_bytes{host="h2"} 50000-100x200 50000x900',
    ),
    Case(
        "ClusterkitDiskFills",
        ("70m", "95m", "240m"),
        {"host": "h1"},
        'clusterkit_broker_disk_free_bytes{broker="rabbit@h1"} 50000-100x200 50000x900',
    ),
    Case(
        "ClusterkitStoreFills",
        ("9m", "11m", "23m"),
        {},
        "clusterkit_store_full_in_seconds{} 30000x9 stale 30000x29 stale",
    ),
    Case(
        "ClusterkitStoreFills",
        ("9m", "11m", "23m"),
        {},
        "clusterkit_store_full_in_seconds{} 9000x39 stale",
        rules=2,
    ),
    Case(
        "ClusterkitStoreNearlyFull", ("4m", "6m", "21m"), {}, "clusterkit_store_memory_bytes{} 900x39 100x900"
    ),
    Case(
        "ClusterkitStoreReplicaMissing",
        ("9m", "11m", "23m"),
        {},
        "clusterkit_store_replicas_missing{} 1x9 0 0 1x27 0x900",
    ),
    *(
        Case(
            name,
            ("9m", "11m", "26m"),
            {"subject": "192.0.2.2"},
            f'clusterkit_problem{{id="{problem}", subject="192.0.2.2"}} 1x39 stale',
        )
        for name, problem in (
            ("ClusterkitSentinelCannotFailOver", "sentinel-cannot-fail-over"),
            ("ClusterkitStoreReplicaNotPromotable", "store-replica-not-promotable"),
        )
    ),
    Case("ClusterkitChordOverdue", ("4m", "6m", "21m"), {}, "clusterkit_chords_overdue{} 2x39 0x900"),
    Case(
        "ClusterkitStoreConnections",
        ("4m", "6m", "21m"),
        {},
        "clusterkit_store_connections_ratio{} 0.9x39 0.1x900",
    ),
    Case("ClusterkitSchedulerMissing", ("4m", "6m", "21m"), {}, "clusterkit_scheduler_up{} 0x39 1x900"),
    Case(
        "ClusterkitCertificateExpiring",
        ("14m", "16m", "21m"),
        {"host": "h1", "server": "amqp"},
        """
        clusterkit_certificate_expiry_timestamp_seconds{host="h1",server="amqp"} 2000000x39 34000000x900
        """,
    ),
    Case(
        "ClusterkitCertificateExpiring",
        ("14m", "16m", "21m"),
        {"host": "h1", "server": "amqp"},
        'clusterkit_certificate_expiry_timestamp_seconds{host="h1",server="amqp"} 0x39 34000000x900',
        rules=2,
    ),
    Case(
        "ClusterkitSourceMissing",
        ("4m", "6m", "21m"),
        {"source": "broker"},
        'clusterkit_source_up{source="broker"} 0x39 1x900',
    ),
    # A refused notification is repeated every 2 minutes.
    Case(
        "ClusterkitReceiverFails",
        ("4m", "7m", "14m"),
        {"receiver": "slack"},
        'alertmanager_notifications_failed_total{integration="slack"} 0 1x3 2x3 3x3 4x3 5x900',
    ),
    *(
        Case(alert, times, labels, f'clusterkit_problem{{id="{name}",subject="io"}} 1x39 stale')
        for alert, name, times, labels in (
            ("ClusterkitDelaysStopped", "delays-stopped", ("2m", "4m", "24m"), {}),
            ("ClusterkitTaskFillsDisk", "task-fills-disk", ("0m", "2m", "24m"), {"subject": "io"}),
            ("ClusterkitDeadLettersBlocked", "dead-letters-blocked", ("9m", "11m", "24m"), {"subject": "io"}),
            ("ClusterkitDeploymentKilled", "deployment-killed", ("4m", "6m", "24m"), {}),
        )
    ),
    Case("ClusterkitMonitorMissing", ("9m", "11m", "21m"), {}, "alertmanager_cluster_members{} 1x39 2x900"),
    Case("ClusterkitMetricsMissing", ("4m", "6m", "21m"), {}, f'up{{job="{JOB}"}} 0x39 1x900'),
    Case("ClusterkitMetricsMissing", ("4m", "6m", "21m"), {}, f'up{{job="{JOB}"}} _x39 1x900'),
)

#: Scenario -> the series that differ from a healthy cluster.
QUIET = {
    "a healthy cluster": "",
    # The old worker finishes a long task and requeues the others. The new one is full of long tasks.
    "a release": """
        clusterkit_queue_messages_ready{queue="cpu"} 3x900
        clusterkit_queue_consumers{queue="cpu"} 2x20 4x1 2x900
        clusterkit_worker_slots{node="cpu@h1",worker="cpu@h1"} 4x130 stale
        clusterkit_worker_busy_slots{node="cpu@h1",worker="cpu@h1"} 4x20 1x109 stale
        clusterkit_tasks_started_total{node="cpu@h1",worker="cpu@h1",task="pay"} 0+10x20 200x111 stale
        clusterkit_tasks_succeeded_total{node="cpu@h1",worker="cpu@h1",task="pay"} 0+10x20 199x111 stale
        clusterkit_tasks_redelivered_total{node="cpu@h1",worker="cpu@h1",task="pay"} 0x132 stale
        clusterkit_worker_slots{node="cpu@h1",worker="cpu.b@h1"} _x20 4x900
        clusterkit_worker_busy_slots{node="cpu@h1",worker="cpu.b@h1"} _x20 4x900
        clusterkit_tasks_started_total{node="cpu@h1",worker="cpu.b@h1",task="pay"} _x20 4x110 8x110 12+1x900
        clusterkit_tasks_retried_total{node="cpu@h1",worker="cpu.b@h1",task="pay"} _x20 0x900
        clusterkit_tasks_redelivered_total{node="cpu@h1",worker="cpu.b@h1",task="pay"} _x20 3x900
        clusterkit_scheduler_up{} 1x20 0x3 1x900
        up{job="clusterkit-test"} 1x30 0x1 1x900
        """,
    "long tasks on all slots": """
        clusterkit_queue_messages_ready{queue="cpu"} 0x20 3x100 0x900
        clusterkit_queue_consumers{queue="cpu"} 2x20 0x100 2x900
        clusterkit_worker_busy_slots{node="cpu@h1",worker="cpu@h1"} 4x121 1x900
        clusterkit_worker_busy_slots{node="cpu@h2",worker="cpu@h2"} 4x121 1x900
        clusterkit_tasks_started_total{node="cpu@h1",worker="cpu@h1",task="pay"} 0+10x20 200x100 210+10x900
        clusterkit_tasks_started_total{node="cpu@h2",worker="cpu@h2",task="pay"} 0+10x20 200x100 210+10x900
        """,
    # The node's only queue is paused, so it starts nothing while the backlog grows.
    "a paused queue": """
        clusterkit_queue_paused{queue="io"} 1x450 0x450
        clusterkit_queue_messages_ready{queue="io"} 5+10x450 0x450
        clusterkit_queue_consumers{queue="io"} 0x450 2x450
        clusterkit_worker_busy_slots{node="io@h1",worker="io@h1"} 0x900
        clusterkit_tasks_started_total{node="io@h1",worker="io@h1",task="pay"} 50x450 60+10x450
        """,
    "a scale": """
        clusterkit_worker_slots{node="cpu@h1",worker="cpu@h1"} 4x20 8x100 2x900
        clusterkit_worker_busy_slots{node="cpu@h1",worker="cpu@h1"} 4x20 8x101 2x900
        """,
    # A long task goes on; the node is not expected any more.
    "a drain": """
        clusterkit_queue_messages_ready{queue="cpu"} 3x900
        clusterkit_queue_consumers{queue="cpu"} 2x20 1x900
        clusterkit_node_up{node="cpu@h2"} 1x20 stale
        clusterkit_node_consuming{node="cpu@h2"} 1x20 stale
        clusterkit_worker_slots{node="cpu@h2",worker="cpu@h2"} 4x130 stale
        clusterkit_worker_busy_slots{node="cpu@h2",worker="cpu@h2"} 4x20 1x109 stale
        clusterkit_tasks_started_total{node="cpu@h2",worker="cpu@h2",task="pay"} 0+10x20 200x111 stale
        clusterkit_tasks_redelivered_total{node="cpu@h1",worker="cpu@h1",task="pay"} 0x20 3x900
        """,
    "an idle night, or no schedule": "\n".join(
        line.replace("0+10x900", "500x900") for line in WELL.splitlines() if "0+10x900" in line
    ),
    # Its counters reset, under the same name.
    "a node that is killed and comes back": """
        clusterkit_node_up{node="cpu@h1"} 1x20 0x3 1x900
        clusterkit_node_consuming{node="cpu@h1"} 1x20 0x3 1x900
        clusterkit_worker_slots{node="cpu@h1",worker="cpu@h1"} 4x20 stale _x3 4x900
        clusterkit_worker_busy_slots{node="cpu@h1",worker="cpu@h1"} 4x20 stale _x3 4x900
        clusterkit_tasks_started_total{node="cpu@h1",worker="cpu@h1",task="pay"} 900+10x20 stale _x3 4+10x900
        clusterkit_tasks_redelivered_total{node="cpu@h1",worker="cpu@h1",task="pay"} 7x20 stale _x3 4x900
        """,
    # A fifth of what is left, for half an hour.
    "a large file that goes again": """
        clusterkit_host_disk_free_bytes{host="h2"} 50000x200 50000-500x20 40000x60 50000x900
        clusterkit_broker_disk_free_bytes{broker="rabbit@h1"} 50000x200 50000-500x20 40000x60 50000x900
        """,
    # A third of what is left, in eight minutes. On another host the smaller disk is the fuller one now.
    "a large file that stays, and another disk": """
        clusterkit_host_disk_free_bytes{host="h2"} 50000x150 50000-1000x16 34000x900
        clusterkit_broker_disk_free_bytes{broker="rabbit@h1"} 50000x150 50000-1000x16 34000x900
        clusterkit_host_disk_free_bytes{host="h3"} 50000x150 20000x900
        clusterkit_host_disk_size_bytes{host="h3"} 100000x150 40000x900
        """,
    "a result store without a limit": """
        clusterkit_store_memory_bytes{} 900x900
        clusterkit_store_memory_limit_bytes{} 0x900
        """,
    "one lost notification": 'alertmanager_notifications_failed_total{integration="slack"} 0x20 1x900',
    "a queue that stalls for a minute": 'clusterkit_queue_stalled{queue="io"} 0x20 1x1 0x900',
    "a lot of tasks at once": 'clusterkit_queue_messages_ready{queue="io"} 0x20 100000-300x330 0x900',
    "a broker that is restarted": """
        clusterkit_broker_up{broker="rabbit@h1"} 1x20 0x6 1x900
        clusterkit_broker_replicas_down{broker="rabbit@h1"} 0x18 39x1 stale _x5 39x2 0x900
        clusterkit_source_up{source="broker"} 1x20 0x6 1x900
        clusterkit_queue_consumers{queue="cpu"} 2x20 stale _x6 0x1 2x900
        clusterkit_queue_messages_ready{queue="cpu"} 0x20 stale _x6 50x1 0x900
        """,
}


def rules_of_a_monitor(inventory: Inventory) -> dict[str, Any]:
    """Return the rules of the first of two monitors, with a receiver."""
    cluster = inventory.load()
    update = {
        "members": {**cluster.members, "monitors": ("h1", "h2")},
        "alerts": Alerts.model_validate({"slack": {"variable": "A"}}),
    }
    return alerts.rules(cluster.model_copy(update=update), JOB, "h1")


def promtool(folder: Path, inventory: Inventory, tests: list[dict[str, Any]]) -> str:
    """Run ``tests``, and return promtool's failure output.

    A test gets only the rules that read a metric which it changes, because all rules would take ten times as
    long. The others see a healthy cluster, and a test without changes runs them all on that.
    """
    (group,) = rules_of_a_monitor(inventory)["groups"]
    failures = []
    for test in tests:
        changed = test.pop("changed")
        rules = [rule for rule in group["rules"] if not changed or changed & words(rule["expr"])]
        assert rules, f"no rule reads {changed}"
        read = words(str(rules))  # annotations have queries too
        series = [each for each in test["input_series"] if each["series"].partition("{")[0] in read]
        (folder / "rules.yml").write_text(json.dumps({"groups": [group | {"rules": rules}]}))
        failures.append(prometheus.problems(folder / "rules.yml", [test | {"input_series": series}]))
    return "".join(failures)


def words(expression: str) -> set[str]:
    return set(re.findall(r"\w+", expression))


def promtool_test(name: str, series: str, *expected: dict[str, Any]) -> dict[str, Any]:
    """Return a promtool test with ``series`` in an otherwise healthy cluster."""
    values = dict(line.strip().split(" ", 1) for line in (WELL + series).splitlines() if line.strip())
    return {
        "name": name,
        "changed": set(re.findall(r"(\w+){", series)),
        "interval": "30s",
        "input_series": [
            {"series": value.replace("{", '{cluster="test",'), "values": those}
            for value, those in values.items()
        ],
        "promql_expr_test": expected,
    }


@pytest.mark.component
def test_each_alert_fires_in_time_and_clears(inventory: Inventory, tmp_path: Path) -> None:
    tests = []
    for case in CASES:
        labels = {"alertname": case.alert, **case.labels}
        of_alert = ",".join(f'{name}="{value}"' for name, value in labels.items())
        firing = [{"labels": f"{{{of_alert}}}", "value": case.rules}]
        expected = [
            {"expr": f"count by ({','.join(labels)}) ({FIRING})", "eval_time": time, "exp_samples": samples}
            for time, samples in zip(case.times, ([], firing, []), strict=True)
        ]
        tests.append(promtool_test(case.alert, case.series, *expected))
    assert promtool(tmp_path, inventory, tests) == ""


@pytest.mark.component
def test_kept_failures_raise_an_alert_before_they_expire(inventory: Inventory, tmp_path: Path) -> None:
    (group,) = rules_of_a_monitor(inventory)["groups"]
    (rule,) = (rule for rule in group["rules"] if rule["alert"] == EXPIRY)
    (tmp_path / "rules.yml").write_text("groups: []")
    series = [{"series": 'clusterkit_failed_tasks_kept{cluster="test"}', "values": "2x99 0x9"}]
    expected = [
        {"expr": f"count({rule['expr']})", "eval_time": time, "exp_samples": samples}
        for time, samples in (("71h", []), ("73h", [{"labels": "{}", "value": 1}]), ("101h", []))
    ]
    test = {"interval": "1h", "input_series": series, "promql_expr_test": expected}
    assert prometheus.problems(tmp_path / "rules.yml", [test]) == ""


def with_a_missed_scrape(test: dict[str, Any], index: int) -> dict[str, Any]:
    """Return ``test`` with the sample ``index`` of every scraped series stale."""
    for series in test["input_series"]:
        samples: list[str] = []
        for part in series["values"].split():
            first, step, more = re.fullmatch(r"(.+?)([+-][\d.]+)?(?:x(\d+))?", part).groups()
            count = int(more or 0) + (first != "_" or not more)
            samples += [
                f"{float(first) + float(step) * n:f}" if step else first for n in range(min(count, index + 3))
            ]
        if not series["series"].startswith("up{") and index < len(samples):
            series["values"] = " ".join([*samples[:index], "stale", *samples[index + 1 : index + 3]])
    return test


@pytest.mark.component
def test_one_missed_scrape_resolves_no_alert(inventory: Inventory, tmp_path: Path) -> None:
    tests = []
    for case in CASES:
        firing = f'group(ALERTS{{alertstate="firing",alertname="{case.alert}"}})'
        expected = {"expr": firing, "eval_time": case.times[1], "exp_samples": [{"labels": "{}", "value": 1}]}
        hours, _, minutes = case.times[1].removesuffix("m").rpartition("h")
        index = 2 * (60 * int(hours or 0) + int(minutes))
        tests.append(with_a_missed_scrape(promtool_test(case.alert, case.series, expected), index))
    assert promtool(tmp_path, inventory, tests) == ""


@pytest.mark.component
def test_no_alert_fires_during_normal_operation(inventory: Inventory, tmp_path: Path) -> None:
    ever = {"expr": f"count_over_time({FIRING}[4h])", "eval_time": "200m"}
    assert promtool(tmp_path, inventory, [promtool_test(*quiet, ever) for quiet in QUIET.items()]) == ""


@pytest.mark.component
def test_the_store_alert_names_the_time_the_task_and_the_remedies(
    inventory: Inventory, tmp_path: Path
) -> None:
    series = """
        clusterkit_store_full_in_seconds{} 18000x39
        clusterkit_store_largest_task_ratio{task="pay"} 0.8x39
        """
    alert = {
        "exp_labels": {"severity": "ticket", "cluster": "test"},
        "exp_annotations": {
            "summary": "test: the result store will be full in about 5h 0m 0s",
            "description": "Tasks then cannot finish. The results of pay take the most. Raise result_memory,"
            f" lower result_expires, or set ignore_result. Run: {inventory.load().command('cluster doctor')}",
            "link": "https://h1/",
            "runbook": f"{alerts.PAGE}#clusterkitstorefills",
        },
    }
    fires = {"eval_time": "11m", "alertname": "ClusterkitStoreFills", "exp_alerts": [alert]}
    assert (
        promtool(tmp_path, inventory, [promtool_test("fills", series) | {"alert_rule_test": [fires]}]) == ""
    )


def test_each_alert_has_a_test_and_a_runbook_section(inventory: Inventory) -> None:
    (group,) = rules_of_a_monitor(inventory)["groups"]
    names = {rule["alert"] for rule in group["rules"]}
    page = (ROOT / alerts.PAGE).read_text(encoding="utf-8")
    assert names == {EXPIRY, *(case.alert for case in CASES)}
    assert names == set(re.findall(r"^## (\w+)$", page, re.MULTILINE))


def test_each_link_is_a_page_of_flower(inventory: Inventory) -> None:
    (group,) = rules_of_a_monitor(inventory)["groups"]
    for rule in group["rules"]:
        link = urlsplit(rule["annotations"]["link"])
        pages = [page for page in flower._PAGES if re.fullmatch(page.path, link.path)]
        assert pages, f"Flower has no page {link.path}"
        source = inspect.getsource(sys.modules[pages[0].__module__])
        assert all(f'"{name}"' in source for name in parse_qs(link.query)), (
            f"{link.path} ignores {link.query}"
        )


def test_rules_use_existing_metrics_and_labels(inventory: Inventory) -> None:
    (group,) = rules_of_a_monitor(inventory)["groups"]
    labels = {case.alert: set(case.labels) for case in CASES} | {EXPIRY: set()}
    for rule in group["rules"]:
        metrics = re.findall(r"clusterkit_\w+", rule["expr"])
        assert {re.sub("_bucket$", "", metric) for metric in metrics} <= METRICS.keys()
        assert {*re.findall(r"\$labels\.(\w+)", str(rule["annotations"]))} == labels[rule["alert"]]


@pytest.mark.parametrize(
    ("profile", "longest"), [("default", "65m"), ("throughput", "6m"), ("long-tasks", "1445m")]
)
def test_stuck_threshold_follows_the_time_limit(inventory: Inventory, profile: str, longest: str) -> None:
    inventory.settings(queues=f"queues: {{default: {{}}, cpu: {{profile: {profile}}}, io: {{}}}}")
    (group,) = rules_of_a_monitor(inventory)["groups"]
    (stuck,) = (rule["expr"] for rule in group["rules"] if rule["alert"] == "ClusterkitWorkerNodeStuck")
    assert re.search(rf'node=~"\((cpu|cpu\|io)\)@\.\+"}}\[{longest}\]', stuck)
