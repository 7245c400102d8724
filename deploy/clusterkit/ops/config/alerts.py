"""When somebody has to look after a cluster, as Prometheus' alerting rules, each with what to type first.

Limits follow from the inventory where it knows them. docs/howto/alerts.md has a section for each alert.
"""

from __future__ import annotations

import re
from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar

from clusterkit.runtime._config.x_death import DEAD_LETTERS
from clusterkit.runtime._util.host_capacity import FULL_BYTES, FULL_SHARE

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from clusterkit.ops.inventory.model import Cluster

Value = TypeVar("Value", int, str)
#: `page`: work stands still, or soon will, and somebody has to come at once. `ticket`: in working hours.
Severity = Literal["page", "ticket"]
#: Where an alert's section is; the anchor is its name in small letters.
PAGE: Final = "docs/howto/alerts.md"
#: A metric of the kit in an expression, with its matchers.
_METRIC: Final = re.compile(r"\b(clusterkit_\w+)(?:{(.*?)})?")
#: Share of `max_length` from which a queue is nearly full.
_NEARLY_FULL: Final = 0.8
#: Seconds on top of those for which the same tasks may take all slots of a worker.
_MARGIN: Final = 300
#: Share of its memory from which the result store is nearly full.
STORE_FULL: Final = 0.85
#: Seconds within which a disk is full if it goes on as in the last two hours.
_FULL_IN: Final = 4 * 3600
#: How urgent the end of a certificate is -> from how many days before it.
CERTIFICATE_DAYS: Final[dict[Severity, int]] = {"ticket": 30, "page": 3}
#: Seconds that tasks may wait which should begin at once.
LONG_WAIT: Final = 600
#: Shares of the tasks of a name that may fail, and that may run again.
MANY_FAIL: Final = 0.25
MANY_AGAIN: Final = 0.5


@dataclass(frozen=True)
class Alert:
    """An alerting rule; several may have the same name, with other limits."""

    name: str
    severity: Severity
    expr: str
    """PromQL without the cluster, which `rules` puts in."""
    lasts: str
    """How long it has to be so."""
    summary: str
    says: str
    """What it means, in a sentence."""
    command: str
    """What to type first."""

    def rule(self, cluster: Cluster) -> dict[str, Any]:
        """Return it as Prometheus has it, for the metrics of ``cluster`` alone."""
        return {
            "alert": self.name,
            "expr": in_cluster(self.expr, cluster.name),
            "for": self.lasts,
            "labels": {"severity": self.severity, "cluster": cluster.name},
            "annotations": {
                "summary": f"{cluster.name}: {self.summary}",
                "description": f"{self.says} Look with: {self.command}",
                "runbook": f"{PAGE}#{self.name.lower()}",
            },
        }


def in_cluster(expression: str, cluster: str) -> str:
    """Return the expression for the metrics of ``cluster`` alone."""
    of_cluster = f'cluster="{cluster}"'
    return _METRIC.sub(
        lambda found: f"{found[1]}{{{', '.join(filter(None, (of_cluster, found[2])))}}}", expression
    )


def rules(cluster: Cluster, job: str) -> dict[str, Any]:
    """Return the content of a rule file for the metrics that Prometheus gets as ``job``."""
    alerts = [
        *_of_queues(cluster),
        *_of_nodes(cluster),
        *_of_tasks(cluster),
        *_of_room(cluster),
        *_of_parts(cluster, job),
    ]
    return {"groups": [{"name": job, "rules": [alert.rule(cluster) for alert in alerts]}]}


def _of_queues(cluster: Cluster) -> Iterator[Alert]:
    status = cluster.make("cluster-status")
    yield Alert(
        "ClusterkitQueueWithoutConsumer",
        "page",
        _either(
            _unheard(f'{{queue=~"{queues}"}}', f'{{node=~"({nodes})@.+"}}')
            for nodes, queues in _alike(
                ("|".join(node.name for node in cluster.worker_nodes if queue in node.queues), queue)
                for queue in cluster.queues
            )
        ),
        "5m",
        "nobody takes the tasks of queue {{ $labels.queue }}",
        "{{ $value | humanize }} tasks wait, and no worker node takes them.",
        status,
    )
    yield Alert(
        "ClusterkitQueueNearlyFull",
        "page",
        _either(
            f'clusterkit_queue_messages_ready{{queue=~"{queues}"}} > {_NEARLY_FULL * length:.0f}'
            for length, queues in _alike((one.max_length, name) for name, one in cluster.queues.items())
        ),
        "5m",
        "queue {{ $labels.queue }} is nearly full",
        "{{ $value | humanize }} tasks wait. At max_length it takes no more, and who submits gets errors.",
        status,
    )
    ready = f'clusterkit_queue_messages_ready{{queue!="{DEAD_LETTERS}"}}'
    yield Alert(
        "ClusterkitBacklogGrows",
        "ticket",
        f"min_over_time({ready}[10m]) > max_over_time({ready}[10m] offset 1h)",
        "2h",
        "queue {{ $labels.queue }} gets more tasks than are done",
        "{{ $value | humanize }} tasks wait, more than an hour ago, and so it has been for hours.",
        cluster.make("cluster-metrics"),
    )
    yield Alert(
        "ClusterkitDeadLetters",
        "ticket",
        "sum by (queue, reason) (increase(clusterkit_dead_letters_total[1h])) > 0"
        f' and on () clusterkit_queue_messages_ready{{queue="{DEAD_LETTERS}"}} > 0',
        "1m",
        "tasks of queue {{ $labels.queue }} became dead letters",
        "They will not run unless somebody replays them. The broker's reason is {{ $labels.reason }}.",
        cluster.make("dlq-list"),
    )


def _of_nodes(cluster: Cluster) -> Iterator[Alert]:
    status = cluster.make("cluster-status")
    yield Alert(
        "ClusterkitWorkerNodeMissing",
        "ticket",
        "clusterkit_node_consuming == 0",
        "5m",
        "worker node {{ $labels.node }} takes no tasks",
        "It does not run, or does not take tasks from all of its queues.",
        status,
    )
    yield Alert(
        "ClusterkitWorkerNodeStuck",
        "page",
        _either(
            _stuck(f'{{node=~"({nodes})@.+"}}', f"{(seconds + _MARGIN) // 60}m")
            for seconds, nodes in _alike((node.time_limit, node.name) for node in cluster.worker_nodes)
        ),
        "1m",
        "worker node {{ $labels.node }} is stuck",
        "The same tasks have taken all of its slots for longer than its time_limit allows.",
        status,
    )
    yield Alert(
        "ClusterkitWorkerNodeIdle",
        "page",
        _either(
            _idle(f'{{node=~"({nodes})@.+"}}', f'{{queue=~"{queues}"}}')
            for queues, nodes in _alike(("|".join(node.queues), node.name) for node in cluster.worker_nodes)
        ),
        "10m",
        "worker node {{ $labels.node }} begins no task",
        "{{ $value }} of its slots are free and tasks wait in its queues.",
        status,
    )


def _unheard(queues: str, workers: str) -> str:
    """Return the queues that nobody takes tasks from, though ``workers`` could.

    Those whose slots are all taken by long tasks take none until one ends (`runtime._worker.adaptive_prefetch`).
    """
    return (
        f"clusterkit_queue_messages_ready{queues} > 0 and clusterkit_queue_consumers{queues} == 0"
        f" unless on () sum(clusterkit_worker_busy_slots{workers}) >= sum(clusterkit_worker_slots{workers})"
    )


def _stuck(workers: str, longest: str) -> str:
    """Return the workers that had no free slot for so long, and began no task."""
    return (
        f"min_over_time(clusterkit_worker_busy_slots{workers}[{longest}]) >= clusterkit_worker_slots{workers}"
        f" and clusterkit_worker_slots{workers} offset {longest}"
        " unless on (worker)"
        f" sum by (worker) (increase(clusterkit_tasks_started_total{workers}[{longest}])) > 0"
    )


def _idle(workers: str, queues: str) -> str:
    """Return the nodes that begin no task, though they could.

    While a node is replaced it has two workers: the old one takes no tasks, and the new one may be full.
    """
    return (
        f"min by (node) (clusterkit_worker_slots{workers} - clusterkit_worker_busy_slots{workers}) > 0"
        f" unless sum by (node) (increase(clusterkit_tasks_started_total{workers}[10m])) > 0"
        " and on (node) clusterkit_node_consuming == 1"
        f" and on () max(min_over_time(clusterkit_queue_messages_ready{queues}[10m])) > 0"
    )


def _of_tasks(cluster: Cluster) -> Iterator[Alert]:
    metrics = cluster.make("cluster-metrics")
    prompt = "|".join(node.name for node in cluster.worker_nodes if cluster.profile_of(node) == "default")
    if prompt:
        yield Alert(
            "ClusterkitTasksWaitLong",
            "ticket",
            "histogram_quantile(0.95, sum by (task, le)"
            f' (rate(clusterkit_task_wait_seconds_bucket{{node=~"({prompt})@.+"}}[15m]))) > {LONG_WAIT}',
            "20m",
            "{{ $labels.task }} waits long until it begins",
            "One of twenty of these tasks waits longer than ten minutes.",
            metrics,
        )
    failed = "sum by (task) (increase(clusterkit_tasks_failed_total[30m]))"
    yield Alert(
        "ClusterkitTasksFail",
        "ticket",
        f"{failed} > 5"
        f" and {failed} > {MANY_FAIL} * sum by (task) (increase(clusterkit_tasks_started_total[30m]))",
        "5m",
        "{{ $labels.task }} fails",
        '{{ $value | printf "%.0f" }} failed within half an hour, more than a quarter of them.',
        cluster.make("cluster-logs", LINES=200),
    )
    again = (
        "sum by (task) (increase(clusterkit_tasks_retried_total[15m])"
        " + increase(clusterkit_tasks_redelivered_total[15m]))"
    )
    yield Alert(
        "ClusterkitTasksRunAgain",
        "ticket",
        f"{again} > 10"
        f" and {again} > {MANY_AGAIN} * sum by (task) (increase(clusterkit_tasks_started_total[15m]))",
        "30m",
        "{{ $labels.task }} runs again and again",
        "Most runs are retries, or follow the loss of a process, a worker node or a connection.",
        metrics,
    )


def _of_room(cluster: Cluster) -> Iterator[Alert]:
    status = cluster.make("cluster-status")
    # A share, not bytes: a host tells of the fuller one of two disks, which may be another one from now on.
    of_host = _fills("clusterkit_host_disk_free_bytes", " / clusterkit_host_disk_size_bytes")
    of_broker = _fills("clusterkit_broker_disk_free_bytes")
    yield Alert(
        "ClusterkitDiskFills",
        "page",
        f'{of_host} or label_replace({of_broker}, "host", "$1", "broker", ".+@(.+)")',
        "20m",
        "the disk of {{ $labels.host }} fills",
        "As it went in the last two hours, it is full within four, and it still fills.",
        status,
    )
    free = "clusterkit_host_disk_free_bytes"
    yield Alert(
        "ClusterkitDiskFull",
        "page",
        f"{free} < {FULL_BYTES} and {free} < {FULL_SHARE} * clusterkit_host_disk_size_bytes",
        "5m",
        "the disk of {{ $labels.host }} is full",
        "{{ $value | humanize1024 }}B are free. Tasks cannot write files, and deployments fail.",
        status,
    )
    yield Alert(
        "ClusterkitStoreNearlyFull",
        "page",
        f"clusterkit_store_memory_bytes > {STORE_FULL} * (clusterkit_store_memory_limit_bytes > 0)",
        "5m",
        "the result store is nearly full",
        "{{ $value | humanize1024 }}B are used. When it is full, tasks cannot end.",
        cluster.make("cluster-doctor"),
    )
    yield Alert(
        "ClusterkitStoreReplicaMissing",
        "ticket",
        "clusterkit_store_replicas_missing > 0",
        "10m",
        "the result store lacks a replica",
        "{{ $value }} are away, or do not keep up. Without any, it takes no results.",
        status,
    )


def _fills(free: str, of_size: str = "") -> str:
    """Return the disks that are soon full, as the last two hours say, and still the last ten minutes.

    A large file that is written once is in the two hours for long, but in the ten minutes for less than the
    alert waits.
    """
    return (
        f"predict_linear(({free}{of_size})[2h:5m], {_FULL_IN}) < 0"
        f" and predict_linear({free}[10m], {_FULL_IN}) < 0"
        f" and {free} offset 1h"  # a trend takes time
    )


def _of_parts(cluster: Cluster, job: str) -> Iterator[Alert]:
    status = cluster.make("cluster-status")
    yield Alert(
        "ClusterkitBrokerAlarm",
        "page",
        "clusterkit_broker_alarm == 1",
        "2m",
        "nobody can submit tasks",
        "The broker {{ $labels.broker }} has too little {{ $labels.resource }}, so all hold publishers back.",
        status,
    )
    yield Alert(
        "ClusterkitBrokerMissing",
        "ticket",
        "clusterkit_broker_up == 0",
        "10m",
        "the broker {{ $labels.broker }} does not run",
        "The others do its work. With half of them away, no queue takes tasks.",
        status,
    )
    yield Alert(
        "ClusterkitQueueReplicasDown",
        "ticket",
        # A stuck member looks healthy for a moment every 30 s, which must not reset the timer.
        "max_over_time(clusterkit_broker_replicas_down[2m]) > 0",
        "10m",
        "queue replicas are down on the broker {{ $labels.broker }}",
        "It runs, but {{ $value }} queues have no working member on it. One more failure may stop them.",
        status,
    )
    yield Alert(
        "ClusterkitSchedulerMissing",
        "page",
        "clusterkit_scheduler_up == 0",
        "5m",
        "no scheduler runs",
        "Tasks that are due are not sent.",
        status,
    )
    for severity, days in CERTIFICATE_DAYS.items():
        yield Alert(
            "ClusterkitCertificateEnds",
            severity,
            f"clusterkit_certificate_expiry_timestamp_seconds - time() < {days} * 86400",
            "15m",
            "a certificate of {{ $labels.host }} ends",
            f"That of {{{{ $labels.server }}}} ends within {days} days, or is not valid.",
            status,
        )
    yield Alert(
        "ClusterkitSourceMissing",
        "page",
        "clusterkit_source_up == 0",
        "5m",
        "no figures of {{ $labels.source }}",
        "The result store (results) or the broker does not answer; other alerts know nothing of it.",
        status,
    )
    yield Alert(
        "ClusterkitMetricsMissing",
        "page",
        f'up{{job="{job}"}} == 0 or absent(up{{job="{job}"}})',
        "5m",
        "Prometheus gets no metrics",
        "No other alert of this cluster can fire.",
        cluster.log_command("metrics", "flower"),
    )


def _alike(pairs: Iterable[tuple[Value, str]]) -> list[tuple[Value, str]]:
    """Return each value with an expression for all names that have it."""
    names: dict[Value, list[str]] = defaultdict(list)
    for value, name in pairs:
        names[value].append(name)
    return [(value, "|".join(found)) for value, found in names.items()]


def _either(expressions: Iterable[str]) -> str:
    return " or ".join(expressions)
