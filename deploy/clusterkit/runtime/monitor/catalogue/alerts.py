"""The alerts that entries of the catalogue refer to. docs/howto/alerts.md has a runbook section for each.

They read the exporter's plain metrics, not `clusterkit_problem`: many need a rate or a trend, users route by
their labels, and they must keep working when a rollback starts the exporter of the previous release.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from functools import partial
from typing import Final, Literal, TypeVar

from clusterkit.runtime.contract import failure_record
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.monitor.catalogue.model import Alert
from clusterkit.runtime.monitor.catalogue.setup import Setup
from clusterkit.runtime.util.host_capacity import FULL_BYTES, FULL_SHARE

Value = TypeVar("Value", int, str)
_OF_TASK: Final = "name={{ $labels.task | urlquery }}"
#: Fraction of `max_length` above which a queue is nearly full.
NEARLY_FULL: Final = 0.8
#: Seconds added to `time_limit` before a fully busy worker counts as stuck.
_MARGIN: Final = 300
#: Fraction of `maxmemory` above which the result store is nearly full.
STORE_FULL: Final = 0.85
#: Alert when a disk or the result store is predicted to fill within this many seconds.
_FULL_IN: Final = 4 * 3600
#: Severity -> days before a certificate expires.
CERTIFICATE_DAYS: Final[dict[Literal["ticket", "page"], int]] = {"ticket": 30, "page": 3}
#: Longest acceptable queue wait with the default profile, in seconds.
LONG_WAIT: Final = 600
#: Matches the paused queues.
_PAUSED: Final = "clusterkit_queue_paused == 1"
#: Highest acceptable ratios of failures, and of retries plus redeliveries, to starts of one task name.
FAILURE_RATIO: Final = 0.25
RETRY_RATIO: Final = 0.5


def group_by_value(pairs: Iterable[tuple[Value, str]]) -> list[tuple[Value, str]]:
    """Return each value with a regular expression for the names that have it."""
    names: dict[Value, list[str]] = defaultdict(list)
    for value, name in pairs:
        names[value].append(name)
    return [(value, "|".join(found)) for value, found in names.items()]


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


def _without_consumer(setup: Setup, *, served: bool) -> str:
    return " or ".join(
        _unconsumed(f'{{queue=~"{queues}"}}', f'{{node=~"({nodes})@.+"}}')
        for nodes, queues in group_by_value(
            ("|".join(node.name for node in setup.nodes if queue in node.queues), queue)
            for queue in setup.queues
            if (queue in setup.served_queues) == served
        )
    )


def _long_waits(setup: Setup) -> str:
    nodes = "|".join(node.name for node in setup.nodes if node.profile == "default")
    return nodes and (
        "histogram_quantile(0.95, sum by (task, le)"
        f' (rate(clusterkit_task_wait_seconds_bucket{{node=~"({nodes})@.+"}}[15m]))) > {LONG_WAIT}'
    )


def _failures_kept_long(setup: Setup) -> str:
    """Return PromQL for failed tasks that have been kept for 3 days, or half of their time if that is less.

    RabbitMQ does not report the age of a quorum queue's messages, so this means that the queue was not empty.
    """
    kept, hours = "clusterkit_failed_tasks_kept", min(12 * setup.failed_max_days, 72)
    return f"min_over_time({kept}[{hours}h]) > 0 and max_over_time({kept}[1d] offset {hours}h) > 0"


def _more_room(effect: str, setup: Setup) -> str:
    # Not a label of the alert, whose timer would restart whenever another task takes the lead.
    largest = f'clusterkit_store_largest_task_ratio{{cluster="{setup.name}"}}'
    enlarge = "Raise result_memory" if setup.own_store else "Enlarge the store"
    return (
        f"{effect} {{{{ with query `{largest}` }}}}"
        'The results of {{ . | first | label "task" }} take the most. {{ end }}'
        f"{enlarge}, lower result_expires, or set ignore_result."
    )


# Nodes that scale to zero need time to start, but their scaler can fail too.
QUEUE_WITHOUT_CONSUMER: Final = tuple(
    Alert(
        "ClusterkitQueueWithoutConsumer",
        "page" if served else "ticket",
        "5m" if served else "1h",
        "queue {{ $labels.queue }} has no consumers",
        "{{ $value | humanize }} tasks are waiting and no worker node is consuming them.",
        partial(_without_consumer, served=served),
        link="queues",
    )
    for served in (True, False)
)
QUEUE_STALLED: Final = Alert(
    "ClusterkitQueueStalled",
    "page",
    "3m",
    "queue {{ $labels.queue }} has stalled",
    "Tasks are waiting, and its worker nodes have finished none for far longer than usual.",
    # A time limit that kills the tasks interrupts the measurement for a minute.
    "max_over_time(clusterkit_queue_stalled[2m]) == 1",
    link="queues",
)
QUEUE_NEARLY_FULL: Final = Alert(
    "ClusterkitQueueNearlyFull",
    "page",
    "5m",
    "queue {{ $labels.queue }} is nearly full",
    "{{ $value | humanize }} tasks are waiting. At max_length, producers get errors.",
    lambda setup: " or ".join(
        f'clusterkit_queue_messages_ready{{queue=~"{queues}"}} > {NEARLY_FULL * length:.0f}'
        for length, queues in group_by_value((length, name) for name, length in setup.max_lengths.items())
    ),
    link="queues",
)
_READY: Final = f'clusterkit_queue_messages_ready{{queue!="{DEAD_LETTERS}"}}'
BACKLOG_GROWS: Final = Alert(
    "ClusterkitBacklogGrows",
    "ticket",
    "2h",
    "the backlog of queue {{ $labels.queue }} keeps growing",
    "{{ $value | humanize }} tasks are waiting. Workers have been falling behind for over 2 hours.",
    f"min_over_time({_READY}[10m]) > max_over_time({_READY}[10m] offset 1h) unless on (queue) {_PAUSED}",
    "cluster metrics",
    "queues",
)
QUEUE_PAUSED_LONG: Final = Alert(
    "ClusterkitQueuePausedLong",
    "ticket",
    "4h",
    "queue {{ $labels.queue }} has been paused for 4 hours",
    "None of its tasks runs until the queue is resumed.",
    _PAUSED,
    link="queues",
)
NEW_DEAD_LETTERS: Final = Alert(
    "ClusterkitDeadLetters",
    "ticket",
    "1m",
    "tasks from queue {{ $labels.queue }} were dead-lettered",
    "Reason: {{ $labels.reason }}. These tasks will not run unless you retry them.",
    "sum by (queue, reason) (increase(clusterkit_dead_letters_total[1h])) > 0"
    f' and on () clusterkit_queue_messages_ready{{queue="{DEAD_LETTERS}"}} > 0',
    "failed list --dead",
    "tasks?state=failed&error=DeadLetterError",
)
FAILED_TASKS_NEARLY_FULL: Final = Alert(
    "ClusterkitFailedTasksNearlyFull",
    "ticket",
    "1m",
    "the queue of failed tasks is full or nearly full",
    "{{ $value | humanize }} failed tasks are kept. At the limit, new ones become dead letters.",
    f"clusterkit_failed_tasks_kept >= {failure_record.NEARLY_FULL} * clusterkit_failed_tasks_capacity",
    "failed list",
    "tasks?state=failed",
)
FAILED_TASKS_EXPIRE: Final = Alert(
    "ClusterkitFailedTasksExpire",
    "ticket",
    "1m",
    "failed tasks will expire unless they are retried",
    lambda setup: f"Each is deleted {setup.failed_max_days} days after its failure. Retry or drop them.",
    _failures_kept_long,
    "failed list",
    "tasks?state=failed",
)
NODE_MISSING: Final = Alert(
    "ClusterkitWorkerNodeMissing",
    "ticket",
    "5m",
    "worker node {{ $labels.node }} is not consuming",
    "The node is down, or is not consuming from all of its queues.",
    "clusterkit_node_consuming == 0",
    link="workers",
)
NODE_STUCK: Final = Alert(
    "ClusterkitWorkerNodeStuck",
    "page",
    "1m",
    "worker node {{ $labels.node }} is stuck",
    "All of its slots have been running the same tasks for longer than time_limit.",
    lambda setup: " or ".join(
        _stuck(f'{{node=~"({nodes})@.+"}}', f"{(seconds + _MARGIN) // 60}m")
        for seconds, nodes in group_by_value((node.longest_task, node.name) for node in setup.nodes)
    ),
    link="workers",
)
NODE_IDLE: Final = Alert(
    "ClusterkitWorkerNodeIdle",
    "page",
    "10m",
    "worker node {{ $labels.node }} is not starting tasks",
    "It has {{ $value }} free slots although tasks are waiting in its queues.",
    lambda setup: " or ".join(
        _idle(f'{{node=~"({nodes})@.+"}}', f'{{queue=~"{queues}"}}')
        for queues, nodes in group_by_value(("|".join(node.queues), node.name) for node in setup.nodes)
    ),
    link="workers",
)
TASKS_WAIT_LONG: Final = Alert(
    "ClusterkitTasksWaitLong",
    "ticket",
    "20m",
    "{{ $labels.task }} tasks wait too long in the queue",
    "More than 5 % of these tasks wait over 10 minutes before they start.",
    _long_waits,
    "cluster metrics",
    f"tasks?state=WAITING&{_OF_TASK}",
)
_FAILED: Final = "sum by (task) (increase(clusterkit_tasks_failed_total[30m]))"
TASKS_FAIL: Final = Alert(
    "ClusterkitTasksFail",
    "ticket",
    "5m",
    "{{ $labels.task }} tasks are failing",
    'About {{ $value | printf "%.0f" }} tasks failed in the last 30 minutes, over 25 % of those started.',
    f"{_FAILED} > 5"
    f" and {_FAILED} > {FAILURE_RATIO} * sum by (task) (increase(clusterkit_tasks_started_total[30m]))",
    "failed list",
    f"tasks?state=FAILURE&{_OF_TASK}",
)
_RERUNS: Final = (
    "sum by (task) (increase(clusterkit_tasks_retried_total[15m])"
    " + increase(clusterkit_tasks_redelivered_total[15m]))"
)
TASKS_RUN_AGAIN: Final = Alert(
    "ClusterkitTasksRunAgain",
    "ticket",
    "30m",
    "{{ $labels.task }} tasks keep being retried or redelivered",
    "Over half of the runs are retries, or redeliveries after a lost process, worker node or connection.",
    f"{_RERUNS} > 10"
    f" and {_RERUNS} > {RETRY_RATIO} * sum by (task) (increase(clusterkit_tasks_started_total[15m]))",
    "cluster metrics",
    f"tasks?{_OF_TASK}",
)
_FREE: Final = "clusterkit_host_disk_free_bytes"
DISK_FILLS: Final = Alert(
    "ClusterkitDiskFills",
    "page",
    "20m",
    "the disk on {{ $labels.host }} will be full within 4 hours",
    "The prediction is based on the last 2 hours, and usage is still growing.",
    # Uses a ratio, not bytes: a host reports the fuller of two disks, and which one that is can change.
    f"{_filling(_FREE, ' / clusterkit_host_disk_size_bytes')}"
    f' or label_replace({_filling("clusterkit_broker_disk_free_bytes")}, "host", "$1", "broker", ".+@(.+)")',
)
DISK_FULL: Final = Alert(
    "ClusterkitDiskFull",
    "page",
    "5m",
    "the disk on {{ $labels.host }} is full",
    "Only {{ $value | humanize1024 }}B are free. Tasks cannot write files, and deployments will fail.",
    f"{_FREE} < {FULL_BYTES} and {_FREE} < {FULL_SHARE} * clusterkit_host_disk_size_bytes",
)
STORE_FILLS: Final = tuple(
    Alert(
        "ClusterkitStoreFills",
        "page" if threshold else "ticket",
        "10m",
        "the result store will be full in about {{ $value | humanizeDuration }}",
        partial(_more_room, "Tasks then cannot finish."),
        # Each scrape takes a new sample, and one without a forecast must not reset the timer.
        f"avg_over_time(clusterkit_store_full_in_seconds[2m]){threshold}",
        "cluster doctor",
    )
    for threshold in ("", f" < {_FULL_IN}")
)
STORE_NEARLY_FULL: Final = Alert(
    "ClusterkitStoreNearlyFull",
    "page",
    "5m",
    "the result store is nearly full",
    partial(
        _more_room,
        "It uses {{ $value | humanize1024 }}B of memory. Once it is full, tasks cannot store their results.",
    ),
    f"clusterkit_store_memory_bytes > {STORE_FULL} * (clusterkit_store_memory_limit_bytes > 0)",
    "cluster doctor",
)
STORE_CONNECTIONS: Final = Alert(
    "ClusterkitStoreConnections",
    "page",
    "5m",
    "the result store has used {{ $value | humanizePercentage }} of its connections",
    "At the limit, it refuses new pool processes and producers.",
    "clusterkit_store_connections_ratio > 0.8",
    "cluster doctor",
)
STORE_REPLICA_MISSING: Final = Alert(
    "ClusterkitStoreReplicaMissing",
    "ticket",
    "10m",
    "a result store replica is down or not in sync",
    "{{ $value }} replicas are down or lagging. Without a majority, the store rejects writes.",
    # A replica that keeps resynchronizing is in sync for moments, which must not reset the timer.
    "max_over_time(clusterkit_store_replicas_missing[2m]) > 0",
)
BROKER_ALARM: Final = Alert(
    "ClusterkitBrokerAlarm",
    "page",
    "2m",
    "RabbitMQ is blocking all publishers",
    "Broker {{ $labels.broker }} has a {{ $labels.resource }} alarm, so no tasks can be submitted.",
    "clusterkit_broker_alarm == 1",
)
BROKER_MISSING: Final = Alert(
    "ClusterkitBrokerMissing",
    "ticket",
    "10m",
    "broker {{ $labels.broker }} is down",
    "Queues stay available only as long as a majority of the brokers is up.",
    "clusterkit_broker_up == 0",
)
QUEUE_REPLICAS_DOWN: Final = Alert(
    "ClusterkitQueueReplicasDown",
    "ticket",
    "10m",
    "queue replicas are down on broker {{ $labels.broker }}",
    "The broker is up, but its replicas of {{ $value }} queues are not. Another failure may stop them.",
    # A stuck member looks healthy for a moment every 30 s, which must not reset the timer.
    "max_over_time(clusterkit_broker_replicas_down[2m]) > 0",
)
SCHEDULER_MISSING: Final = Alert(
    "ClusterkitSchedulerMissing",
    "page",
    "5m",
    "no scheduler is running",
    "Periodic tasks are not being sent.",
    "clusterkit_scheduler_up == 0",
    link="schedule",
)
CHORD_OVERDUE: Final = Alert(
    "ClusterkitChordOverdue",
    "ticket",
    "5m",
    "chords do not finish",
    "The body or the error callbacks of {{ $value }} chords are overdue.",
    "clusterkit_chords_overdue > 0",
)
PERIODIC_TASK_MISSED: Final = Alert(
    "ClusterkitPeriodicTaskMissed",
    "ticket",
    "2m",  # after an outage, an overdue run is sent at once
    "periodic task {{ $labels.entry }} has not succeeded in time",
    "A due run failed, was skipped, still waits or was never sent.",
    "clusterkit_schedule_missed == 1",
    "schedule list",
    "schedule",
)
CERTIFICATE_EXPIRING: Final = tuple(
    Alert(
        "ClusterkitCertificateExpiring",
        severity,
        "15m",
        "a TLS certificate on {{ $labels.host }} is about to expire",
        f"The certificate of {{{{ $labels.server }}}} expires within {days} days, or is invalid.",
        f"clusterkit_certificate_expiry_timestamp_seconds - time() < {days} * 86400",
    )
    for severity, days in CERTIFICATE_DAYS.items()
)
SOURCE_MISSING: Final = Alert(
    "ClusterkitSourceMissing",
    "page",
    "5m",
    "the exporter cannot reach {{ $labels.source }}",
    "The broker or the result store (results) is not responding. Alerts that depend on it cannot fire.",
    "clusterkit_source_up == 0",
)
