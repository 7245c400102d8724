"""Prometheus alerting rules for a cluster.

Thresholds come from the inventory where possible. docs/howto/alerts.md has a runbook section for each alert.
"""

from __future__ import annotations

import re
from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar

from clusterkit.ops.config import urls
from clusterkit.runtime.contract import failure_record
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.monitor.receivers import RECEIVER_FAILS
from clusterkit.runtime.util.host_capacity import FULL_BYTES, FULL_SHARE

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from clusterkit.ops.inventory.model import Cluster

Value = TypeVar("Value", int, str)
#: `page`: processing has stopped or is about to, so act now. `ticket`: investigate during working hours.
#: `delivery`: about the way to the receivers, so each of them gets it.
Severity = Literal["page", "ticket", "delivery"]
#: The alert that calls `alerts.heartbeat`, and the one that `clusterkit alerts test` sends.
HEARTBEAT, TEST = "ClusterkitHeartbeat", "ClusterkitTest"
_OF_TASK: Final = "name={{ $labels.task | urlquery }}"
#: Alert -> the page of Flower that shows it. All others link to the Overview, which lists the problems.
LINKS: Final = {
    "ClusterkitQueueWithoutConsumer": "queues",
    "ClusterkitQueueStalled": "queues",
    "ClusterkitQueueNearlyFull": "queues",
    "ClusterkitBacklogGrows": "queues",
    "ClusterkitQueuePausedLong": "queues",
    "ClusterkitDeadLetters": "tasks?state=failed&error=DeadLetterError",
    "ClusterkitFailedTasksNearlyFull": "tasks?state=failed",
    "ClusterkitWorkerNodeMissing": "workers",
    "ClusterkitWorkerNodeStuck": "workers",
    "ClusterkitWorkerNodeIdle": "workers",
    "ClusterkitTasksWaitLong": f"tasks?state=WAITING&{_OF_TASK}",
    "ClusterkitTasksFail": f"tasks?state=FAILURE&{_OF_TASK}",
    "ClusterkitTasksRunAgain": f"tasks?{_OF_TASK}",
    "ClusterkitSchedulerMissing": "schedule",
    "ClusterkitPeriodicTaskMissed": "schedule",
}
#: The runbook. Each alert's anchor is its name in lower case.
PAGE: Final = "docs/howto/alerts.md"
#: Matches a clusterkit metric and its label matchers in a PromQL expression.
_METRIC: Final = re.compile(r"\b(clusterkit_\w+)(?:{(.*?)})?")
#: Fraction of `max_length` above which a queue is nearly full.
_NEARLY_FULL: Final = 0.8
#: Seconds added to `time_limit` before a fully busy worker counts as stuck.
_MARGIN: Final = 300
#: Fraction of `maxmemory` above which the result store is nearly full.
STORE_FULL: Final = 0.85
#: Alert when a disk or the result store is predicted to fill within this many seconds.
_FULL_IN: Final = 4 * 3600
#: Severity -> days before a certificate expires.
CERTIFICATE_DAYS: Final[dict[Severity, int]] = {"ticket": 30, "page": 3}
#: Longest acceptable queue wait with the default profile, in seconds.
LONG_WAIT: Final = 600
#: Matches the paused queues.
_PAUSED: Final = "clusterkit_queue_paused == 1"
#: Highest acceptable ratios of failures, and of retries plus redeliveries, to starts of one task name.
FAILURE_RATIO: Final = 0.25
RETRY_RATIO: Final = 0.5


@dataclass(frozen=True)
class Alert:
    """An alerting rule. Several rules may share a name and differ in threshold and severity."""

    name: str
    severity: Severity
    expr: str
    """PromQL without the cluster label, which `rule` adds."""
    duration: str
    """How long the condition must hold before the alert fires (Prometheus' `for`)."""
    summary: str
    description: str
    command: str
    """The first command to run when investigating."""

    def rule(self, cluster: Cluster, flower: str) -> dict[str, Any]:
        """Return the rule in Prometheus' format, restricted to ``cluster``. ``flower`` is Flower's URL."""
        return {
            "alert": self.name,
            "expr": in_cluster(self.expr, cluster.name),
            "for": self.duration,
            "labels": {"severity": self.severity, "cluster": cluster.name},
            "annotations": {
                "summary": f"{cluster.name}: {self.summary}",
                "description": f"{self.description} Run: {self.command}",
                "link": flower + LINKS.get(self.name, ""),
                "runbook": f"{PAGE}#{self.name.lower()}",
            },
        }


def in_cluster(expression: str, cluster: str) -> str:
    """Add a `cluster` label matcher to every clusterkit metric in ``expression``."""
    of_cluster = f'cluster="{cluster}"'
    return _METRIC.sub(
        lambda match: f"{match[1]}{{{', '.join(filter(None, (of_cluster, match[2])))}}}", expression
    )


def rules(cluster: Cluster, job: str, monitor: str = "") -> dict[str, Any]:
    """Return the contents of the rule file. ``job`` is the name of the scrape job.

    The rules for the host ``monitor`` link to its own Flower, because the other monitors may be down, and
    also watch its Alertmanager. Without ``monitor``, they are for the user's own Prometheus.
    """
    alerts = [
        *_queue_alerts(cluster),
        *_node_alerts(cluster),
        *_task_alerts(cluster),
        *_storage_alerts(cluster),
        *_service_alerts(cluster, job),
        *(_delivery_alerts(cluster) if monitor else ()),
    ]
    flower = urls.flower(cluster, monitor)
    group = [alert.rule(cluster, flower) for alert in alerts]
    if monitor and cluster.alerts.heartbeat:
        expr = f'vector(1) unless on () ALERTS{{alertname="{RECEIVER_FAILS}", alertstate="firing"}}'
        group.append({"alert": HEARTBEAT, "expr": expr, "labels": {"cluster": cluster.name}})
    return {"groups": [{"name": job, "rules": group}]}


def _delivery_alerts(cluster: Cluster) -> Iterator[Alert]:
    # Before 0.27, Alertmanager counts failures only by a receiver's type.
    if types := cluster.alerts.called:
        # A failure recurs every `group_interval`. This alert then fails too, until the receiver works again.
        yield Alert(
            RECEIVER_FAILS,
            "delivery",
            " or ".join(
                f'label_replace(sum(increase(alertmanager_notifications_failed_total{{integration="{kind}"}}[3m]))'
                f' > 0, "receiver", "{names.replace("|", " or ")}", "", "")'
                for kind, names in _group_by_value((kind, name) for name, kind in types.items())
            ),
            "5m",
            "alerts do not reach the receiver {{ $labels.receiver }}",
            "The receiver refuses them, or does not answer.",
            cluster.command("alerts test"),
        )
    if (monitors := len(cluster.group("monitors"))) > 1:
        yield Alert(
            "ClusterkitMonitorMissing",
            "ticket",
            f"max(alertmanager_cluster_members) < {monitors}",
            "10m",
            "a monitor is down, or cut off from the others",
            "If the last monitor fails too, no alert is sent.",
            cluster.command("cluster status"),
        )


def _queue_alerts(cluster: Cluster) -> Iterator[Alert]:
    status = cluster.command("cluster status")
    # Nodes that scale to zero need time to start, but their scaler can fail too.
    scaled = [queue for queue in cluster.queues if queue not in cluster.served_queues]
    for names in filter(None, (cluster.served_queues, scaled)):
        yield Alert(
            "ClusterkitQueueWithoutConsumer",
            "ticket" if names is scaled else "page",
            " or ".join(
                _unconsumed(f'{{queue=~"{queues}"}}', f'{{node=~"({nodes})@.+"}}')
                for nodes, queues in _group_by_value(
                    ("|".join(node.name for node in cluster.worker_nodes if queue in node.queues), queue)
                    for queue in names
                )
            ),
            "1h" if names is scaled else "5m",
            "queue {{ $labels.queue }} has no consumers",
            "{{ $value | humanize }} tasks are waiting and no worker node is consuming them.",
            status,
        )
    yield Alert(
        "ClusterkitQueueStalled",
        "page",
        # A time limit that kills the tasks interrupts the measurement for a minute.
        "max_over_time(clusterkit_queue_stalled[2m]) == 1",
        "3m",
        "queue {{ $labels.queue }} has stalled",
        "Tasks are waiting, and its worker nodes have finished none for far longer than usual.",
        status,
    )
    yield Alert(
        "ClusterkitQueueNearlyFull",
        "page",
        " or ".join(
            f'clusterkit_queue_messages_ready{{queue=~"{queues}"}} > {_NEARLY_FULL * length:.0f}'
            for length, queues in _group_by_value(
                (queue.max_length, name) for name, queue in cluster.queues.items()
            )
        ),
        "5m",
        "queue {{ $labels.queue }} is nearly full",
        "{{ $value | humanize }} tasks are waiting. At max_length, producers get errors.",
        status,
    )
    ready = f'clusterkit_queue_messages_ready{{queue!="{DEAD_LETTERS}"}}'
    yield Alert(
        "ClusterkitBacklogGrows",
        "ticket",
        f"min_over_time({ready}[10m]) > max_over_time({ready}[10m] offset 1h) unless on (queue) {_PAUSED}",
        "2h",
        "the backlog of queue {{ $labels.queue }} keeps growing",
        "{{ $value | humanize }} tasks are waiting. Workers have been falling behind for over 2 hours.",
        cluster.command("cluster metrics"),
    )
    yield Alert(
        "ClusterkitQueuePausedLong",
        "ticket",
        _PAUSED,
        "4h",
        "queue {{ $labels.queue }} has been paused for 4 hours",
        "None of its tasks runs until the queue is resumed.",
        status,
    )
    yield Alert(
        "ClusterkitDeadLetters",
        "ticket",
        "sum by (queue, reason) (increase(clusterkit_dead_letters_total[1h])) > 0"
        f' and on () clusterkit_queue_messages_ready{{queue="{DEAD_LETTERS}"}} > 0',
        "1m",
        "tasks from queue {{ $labels.queue }} were dead-lettered",
        "Reason: {{ $labels.reason }}. These tasks will not run unless you retry them.",
        cluster.command("failed list --dead"),
    )
    yield Alert(
        "ClusterkitFailedTasksNearlyFull",
        "ticket",
        f"clusterkit_failed_tasks_kept >= {failure_record.NEARLY_FULL} * clusterkit_failed_tasks_capacity",
        "1m",
        "the queue of failed tasks is full or nearly full",
        "{{ $value | humanize }} failed tasks are kept. At the limit, new ones become dead letters.",
        cluster.command("failed list"),
    )


def _node_alerts(cluster: Cluster) -> Iterator[Alert]:
    status = cluster.command("cluster status")
    yield Alert(
        "ClusterkitWorkerNodeMissing",
        "ticket",
        "clusterkit_node_consuming == 0",
        "5m",
        "worker node {{ $labels.node }} is not consuming",
        "The node is down, or is not consuming from all of its queues.",
        status,
    )
    yield Alert(
        "ClusterkitWorkerNodeStuck",
        "page",
        " or ".join(
            _stuck(f'{{node=~"({nodes})@.+"}}', f"{(seconds + _MARGIN) // 60}m")
            for seconds, nodes in _group_by_value(
                (cluster.longest_task_of(node), node.name) for node in cluster.worker_nodes
            )
        ),
        "1m",
        "worker node {{ $labels.node }} is stuck",
        "All of its slots have been running the same tasks for longer than time_limit.",
        status,
    )
    yield Alert(
        "ClusterkitWorkerNodeIdle",
        "page",
        " or ".join(
            _idle(f'{{node=~"({nodes})@.+"}}', f'{{queue=~"{queues}"}}')
            for queues, nodes in _group_by_value(
                ("|".join(node.queues), node.name) for node in cluster.worker_nodes
            )
        ),
        "10m",
        "worker node {{ $labels.node }} is not starting tasks",
        "It has {{ $value }} free slots although tasks are waiting in its queues.",
        status,
    )


def _unconsumed(queues: str, workers: str) -> str:
    """Return PromQL for queues that have messages but no consumers.

    ``queues`` and ``workers`` are label selectors for the queues and their workers. The alert is suppressed
    while all of those workers are at full capacity, because a busy worker may stop consuming on purpose.
    """
    return (
        f"clusterkit_queue_messages_ready{queues} > 0 and clusterkit_queue_consumers{queues} == 0"
        f" unless on (queue) {_PAUSED}"
        f" unless on () sum(clusterkit_worker_busy_slots{workers}) >= sum(clusterkit_worker_slots{workers})"
    )


def _stuck(workers: str, longest: str) -> str:
    """Return PromQL for workers that were fully busy and started no task for the duration ``longest``."""
    return (
        f"min_over_time(clusterkit_worker_busy_slots{workers}[{longest}]) >= clusterkit_worker_slots{workers}"
        f" and clusterkit_worker_slots{workers} offset {longest}"
        " unless on (worker)"
        f" sum by (worker) (increase(clusterkit_tasks_started_total{workers}[{longest}])) > 0"
    )


def _idle(workers: str, queues: str) -> str:
    """Return PromQL for worker nodes that start no tasks despite spare capacity and waiting messages.

    During a deployment, an old and a new worker can run under the same node name. Such a node is reported
    only if both workers have spare capacity.
    """
    return (
        f"min by (node) (clusterkit_worker_slots{workers} - clusterkit_worker_busy_slots{workers}) > 0"
        f" unless sum by (node) (increase(clusterkit_tasks_started_total{workers}[10m])) > 0"
        " and on (node) clusterkit_node_consuming == 1"
        f" and on () max(min_over_time(clusterkit_queue_messages_ready{queues}[10m])"
        f" unless on (queue) {_PAUSED}) > 0"
    )


def _task_alerts(cluster: Cluster) -> Iterator[Alert]:
    metrics = cluster.command("cluster metrics")
    nodes = "|".join(node.name for node in cluster.worker_nodes if cluster.profile_of(node) == "default")
    if nodes:
        yield Alert(
            "ClusterkitTasksWaitLong",
            "ticket",
            "histogram_quantile(0.95, sum by (task, le)"
            f' (rate(clusterkit_task_wait_seconds_bucket{{node=~"({nodes})@.+"}}[15m]))) > {LONG_WAIT}',
            "20m",
            "{{ $labels.task }} tasks wait too long in the queue",
            "More than 5 % of these tasks wait over 10 minutes before they start.",
            metrics,
        )
    failed = "sum by (task) (increase(clusterkit_tasks_failed_total[30m]))"
    yield Alert(
        "ClusterkitTasksFail",
        "ticket",
        f"{failed} > 5"
        f" and {failed} > {FAILURE_RATIO} * sum by (task) (increase(clusterkit_tasks_started_total[30m]))",
        "5m",
        "{{ $labels.task }} tasks are failing",
        'About {{ $value | printf "%.0f" }} tasks failed in the last 30 minutes, over 25 % of those started.',
        cluster.command("failed list"),
    )
    reruns = (
        "sum by (task) (increase(clusterkit_tasks_retried_total[15m])"
        " + increase(clusterkit_tasks_redelivered_total[15m]))"
    )
    yield Alert(
        "ClusterkitTasksRunAgain",
        "ticket",
        f"{reruns} > 10"
        f" and {reruns} > {RETRY_RATIO} * sum by (task) (increase(clusterkit_tasks_started_total[15m]))",
        "30m",
        "{{ $labels.task }} tasks keep being retried or redelivered",
        "Over half of the runs are retries, or redeliveries after a lost process, worker node or connection.",
        metrics,
    )


def _storage_alerts(cluster: Cluster) -> Iterator[Alert]:
    status = cluster.command("cluster status")
    # Uses a ratio, not bytes: a host reports the fuller of two disks, and which one that is can change.
    of_host = _filling("clusterkit_host_disk_free_bytes", " / clusterkit_host_disk_size_bytes")
    of_broker = _filling("clusterkit_broker_disk_free_bytes")
    yield Alert(
        "ClusterkitDiskFills",
        "page",
        f'{of_host} or label_replace({of_broker}, "host", "$1", "broker", ".+@(.+)")',
        "20m",
        "the disk on {{ $labels.host }} will be full within 4 hours",
        "The prediction is based on the last 2 hours, and usage is still growing.",
        status,
    )
    free = "clusterkit_host_disk_free_bytes"
    yield Alert(
        "ClusterkitDiskFull",
        "page",
        f"{free} < {FULL_BYTES} and {free} < {FULL_SHARE} * clusterkit_host_disk_size_bytes",
        "5m",
        "the disk on {{ $labels.host }} is full",
        "Only {{ $value | humanize1024 }}B are free. Tasks cannot write files, and deployments will fail.",
        status,
    )
    # Not a label of the alert, whose timer would restart whenever another task takes the lead.
    largest = in_cluster("clusterkit_store_largest_task_ratio", cluster.name)
    enlarge = "Raise result_memory" if cluster.own_store else "Enlarge the store"
    remedies = (
        "{{ with query `"
        + largest
        + '` }}The results of {{ . | first | label "task" }} take the most. {{ end }}'
        f"{enlarge}, lower result_expires, or set ignore_result."
    )
    thresholds: dict[Severity, str] = {"ticket": "", "page": f" < {_FULL_IN}"}
    for severity, threshold in thresholds.items():
        yield Alert(
            "ClusterkitStoreFills",
            severity,
            # Each scrape takes a new sample, and one without a forecast must not reset the timer.
            f"avg_over_time(clusterkit_store_full_in_seconds[2m]){threshold}",
            "10m",
            "the result store will be full in about {{ $value | humanizeDuration }}",
            f"Tasks then cannot finish. {remedies}",
            cluster.command("cluster doctor"),
        )
    yield Alert(
        "ClusterkitStoreNearlyFull",
        "page",
        f"clusterkit_store_memory_bytes > {STORE_FULL} * (clusterkit_store_memory_limit_bytes > 0)",
        "5m",
        "the result store is nearly full",
        "It uses {{ $value | humanize1024 }}B of memory. Once it is full, tasks cannot store their results."
        f" {remedies}",
        cluster.command("cluster doctor"),
    )
    yield Alert(
        "ClusterkitStoreConnections",
        "page",
        "clusterkit_store_connections_ratio > 0.8",
        "5m",
        "the result store has used {{ $value | humanizePercentage }} of its connections",
        "At the limit, it refuses new pool processes and producers.",
        cluster.command("cluster doctor"),
    )
    yield Alert(
        "ClusterkitStoreReplicaMissing",
        "ticket",
        # A replica that keeps resynchronizing is in sync for moments, which must not reset the timer.
        "max_over_time(clusterkit_store_replicas_missing[2m]) > 0",
        "10m",
        "a result store replica is down or not in sync",
        "{{ $value }} replicas are down or lagging. Without a majority, the store rejects writes.",
        status,
    )


def _filling(free: str, of_size: str = "") -> str:
    """Return PromQL for disks that are predicted to be full within 4 hours.

    Both the 2-hour and the 10-minute trend must predict this, so that a single large write fires no alert.
    ``free`` is the metric for free bytes. Pass ``of_size=" / <disk size metric>"`` to compute the 2-hour
    trend from the free fraction of the disk instead.
    """
    return (
        f"predict_linear(({free}{of_size})[2h:5m], {_FULL_IN}) < 0"
        f" and predict_linear({free}[10m], {_FULL_IN}) < 0"
        f" and {free} offset 1h"  # A prediction needs at least an hour of data.
    )


def _service_alerts(cluster: Cluster, job: str) -> Iterator[Alert]:
    status = cluster.command("cluster status")
    yield Alert(
        "ClusterkitBrokerAlarm",
        "page",
        "clusterkit_broker_alarm == 1",
        "2m",
        "RabbitMQ is blocking all publishers",
        "Broker {{ $labels.broker }} has a {{ $labels.resource }} alarm, so no tasks can be submitted.",
        status,
    )
    yield Alert(
        "ClusterkitBrokerMissing",
        "ticket",
        "clusterkit_broker_up == 0",
        "10m",
        "broker {{ $labels.broker }} is down",
        "Queues stay available only as long as a majority of the brokers is up.",
        status,
    )
    yield Alert(
        "ClusterkitQueueReplicasDown",
        "ticket",
        # A stuck member looks healthy for a moment every 30 s, which must not reset the timer.
        "max_over_time(clusterkit_broker_replicas_down[2m]) > 0",
        "10m",
        "queue replicas are down on broker {{ $labels.broker }}",
        "The broker is up, but its replicas of {{ $value }} queues are not. Another failure may stop them.",
        status,
    )
    yield Alert(
        "ClusterkitSchedulerMissing",
        "page",
        "clusterkit_scheduler_up == 0",
        "5m",
        "no scheduler is running",
        "Periodic tasks are not being sent.",
        status,
    )
    yield Alert(
        "ClusterkitChordOverdue",
        "ticket",
        "clusterkit_chords_overdue > 0",
        "5m",
        "chords do not finish",
        "The body or the error callbacks of {{ $value }} chords are overdue.",
        status,
    )
    yield Alert(
        "ClusterkitPeriodicTaskMissed",
        "ticket",
        "clusterkit_schedule_missed == 1",
        "2m",  # after an outage, an overdue run is sent at once
        "periodic task {{ $labels.entry }} has not succeeded in time",
        "A due run failed, was skipped, still waits or was never sent.",
        cluster.command("schedule list"),
    )
    for severity, days in CERTIFICATE_DAYS.items():
        yield Alert(
            "ClusterkitCertificateExpiring",
            severity,
            f"clusterkit_certificate_expiry_timestamp_seconds - time() < {days} * 86400",
            "15m",
            "a TLS certificate on {{ $labels.host }} is about to expire",
            f"The certificate of {{{{ $labels.server }}}} expires within {days} days, or is invalid.",
            status,
        )
    yield Alert(
        "ClusterkitSourceMissing",
        "page",
        "clusterkit_source_up == 0",
        "5m",
        "the exporter cannot reach {{ $labels.source }}",
        "The broker or the result store (results) is not responding. Alerts that depend on it cannot fire.",
        status,
    )
    yield Alert(
        "ClusterkitMetricsMissing",
        "page",
        f'up{{job="{job}"}} == 0 or absent(up{{job="{job}"}})',
        "5m",
        "Prometheus cannot scrape the exporter",
        "No other alert for this cluster can fire until this is fixed.",
        cluster.log_command("metrics", "flower"),
    )


def _group_by_value(pairs: Iterable[tuple[Value, str]]) -> list[tuple[Value, str]]:
    names: dict[Value, list[str]] = defaultdict(list)
    for value, name in pairs:
        names[value].append(name)
    return [(value, "|".join(found)) for value, found in names.items()]
