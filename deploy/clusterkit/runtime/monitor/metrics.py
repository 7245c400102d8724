"""The Prometheus metrics, and the collector that reads them from the result store and the broker.

The collector is stateless, so any number of exporters report the same values. During a deployment, the old
and the new worker get different `worker` labels, because a combined counter would drop when one exits.
"""

from __future__ import annotations

import itertools
import logging
from dataclasses import dataclass
from datetime import datetime
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily

from clusterkit.runtime.contract import chord_records, counters, schedule_keys
from clusterkit.runtime.contract.failure_record import FAILED, capacity
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.contract.x_death import DEAD_LETTERS, REASONS
from clusterkit.runtime.core.store import chord_state, node_reports, paused_queues
from clusterkit.runtime.monitor import forecast, observe, sentinels, timetable
from clusterkit.runtime.monitor.catalogue.brokers import MembersDown
from clusterkit.runtime.monitor.catalogue.model import Facts, diagnose, flatten
from clusterkit.runtime.monitor.catalogue.observations import Brokers, Paused, Queues, Reports
from clusterkit.runtime.monitor.catalogue.queues import queue_stalled
from clusterkit.runtime.monitor.catalogue.service_checks import replicas_missing
from clusterkit.runtime.monitor.catalogue.workers import consumption
from clusterkit.runtime.monitor.queues import backlog, health
from clusterkit.runtime.monitor.queues.dead_message import readable

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

    import redis

    from clusterkit.runtime.contract.counters import Histogram, Report
    from clusterkit.runtime.monitor.catalogue.observations import Expected
    from clusterkit.runtime.monitor.observe import Broker
    from clusterkit.runtime.monitor.queues.statistics import Queue

logger = logging.getLogger(__name__)

#: The display name for each value of the label `source`.
SOURCES: Final = {"results": "result store", "broker": "broker"}


@dataclass(frozen=True)
class Metric:
    """The type, labels and help text of a metric."""

    kind: Literal["counter", "gauge", "histogram"]
    labels: tuple[str, ...]
    help: str

    def family(self, name: str) -> Any:
        """Return an empty metric family called `name`."""
        kinds = {
            "counter": CounterMetricFamily,
            "gauge": GaugeMetricFamily,
            "histogram": HistogramMetricFamily,
        }
        return kinds[self.kind](name, self.help, labels=self.labels)


_WORKER: Final = ("node", "worker")
_TASK: Final = (*_WORKER, "task")
METRICS: Final[dict[str, Metric]] = {
    "clusterkit_source_up": Metric(
        "gauge",
        ("source",),
        "1 if the exporter could read a source, else 0. The `source` label is `results` (the result store)"
        " or `broker`.",
    ),
    "clusterkit_problem": Metric(
        "gauge",
        ("id", "subject"),
        "1 for each [problem or remark](doctor.md#problems) that shows in the broker or the result store,"
        " even if another one explains it.",
    ),
    "clusterkit_node_up": Metric(
        "gauge",
        ("node",),
        "1 if a worker node is running; 0 if it has stopped or has not reported for a minute. An external"
        " node has a series for each replica and, unless it may scale to zero, `NAME@*` for any replica.",
    ),
    "clusterkit_node_consuming": Metric(
        "gauge", ("node",), "1 if a worker node consumes from all of its queues."
    ),
    "clusterkit_worker_info": Metric(
        "gauge",
        (*_WORKER, "pool", "release"),
        "Always 1. The labels give the worker's pool type and the release that the worker runs.",
    ),
    "clusterkit_worker_slots": Metric("gauge", _WORKER, "Number of tasks that a worker can run at once."),
    "clusterkit_worker_busy_slots": Metric("gauge", _WORKER, "Number of tasks that a worker is running."),
    "clusterkit_worker_needed_slots": Metric(
        "gauge",
        _WORKER,
        "Number of slots that an autoscaling worker needs to start waiting tasks within `target_wait`"
        " seconds. The value can exceed `clusterkit_worker_slots`, because the configured `max` and the"
        " host's capacity limit the actual slots.",
    ),
    "clusterkit_worker_resized_timestamp_seconds": Metric(
        "gauge", _WORKER, "Unix time at which an autoscaling worker last changed its number of slots."
    ),
    "clusterkit_worker_loop_blocked_seconds_total": Metric(
        "counter",
        _WORKER,
        "Time for which async tasks blocked a worker's event loop, sampled every 0.25 s. The worker's log"
        " names the tasks. Not reported for the prefork pool, where a blocked loop delays no other task.",
    ),
    "clusterkit_tasks_started_total": Metric("counter", _TASK, "Number of tasks started."),
    "clusterkit_tasks_redelivered_total": Metric(
        "counter",
        _TASK,
        "Number of tasks started from a redelivered message, for example after a worker crash.",
    ),
    "clusterkit_tasks_succeeded_total": Metric("counter", _TASK, "Number of tasks that succeeded."),
    "clusterkit_tasks_failed_total": Metric(
        "counter", _TASK, "Number of tasks that raised an exception or exceeded their time limit."
    ),
    "clusterkit_tasks_retried_total": Metric("counter", _TASK, "Number of tasks that requested a retry."),
    "clusterkit_tasks_deferred_total": Metric(
        "counter", _TASK, "Number of times that a task was sent back to the broker to wait for its key."
    ),
    "clusterkit_tasks_incompatible_total": Metric(
        "counter",
        _TASK,
        "Number of times that a message was deferred for another release, because the worker does not have"
        " the task, or the task does not take the arguments.",
    ),
    "clusterkit_tasks_deduplicated_total": Metric(
        "counter",
        _TASK,
        "Number of calls of a unique or debounced task that got the result of another run. They also count as"
        " started and succeeded.",
    ),
    "clusterkit_task_wait_seconds": Metric(
        "histogram", _TASK, "Time from a task's submission (or its ETA, if it has one) until its start."
    ),
    "clusterkit_task_run_seconds": Metric("histogram", _TASK, "Run time of successful tasks."),
    "clusterkit_queue_messages_ready": Metric(
        "gauge",
        ("queue",),
        "Number of messages waiting in a queue. The queue `celery.dead` holds the dead letters.",
    ),
    "clusterkit_queue_messages_unacknowledged": Metric(
        "gauge", ("queue",), "Number of messages delivered to workers and not yet acknowledged."
    ),
    "clusterkit_queue_messages_acknowledged_total": Metric(
        "counter", ("queue",), "Number of messages that workers acknowledged, as counted by the broker."
    ),
    "clusterkit_queue_wait_seconds": Metric(
        "gauge",
        ("queue",),
        "Age of a queue's oldest due task that has not started. Absent while [that](pages.md#queues) is"
        " unknown.",
    ),
    "clusterkit_queue_consumers": Metric("gauge", ("queue",), "Number of consumers of a queue."),
    "clusterkit_queue_paused": Metric("gauge", ("queue",), "1 if an operator has paused a queue."),
    "clusterkit_queue_stalled": Metric(
        "gauge",
        ("queue",),
        "1 if tasks wait in a queue while its worker nodes have finished none for far longer than usual.",
    ),
    "clusterkit_broker_up": Metric("gauge", ("broker",), "1 if RabbitMQ reports a broker as running."),
    "clusterkit_broker_alarm": Metric(
        "gauge",
        ("broker", "resource"),
        "1 if a broker has an alarm and blocks all publishers. The `resource` label is `memory` or `disk`.",
    ),
    "clusterkit_broker_replicas_down": Metric(
        "gauge",
        ("broker",),
        "Number of quorum queue replicas on a running broker that are down or have stopped replicating,"
        " or are missing from a queue that has fewer than three."
        " RabbitMQ 3.10 does not report where a replica has stopped replicating, so such replicas get the"
        ' label `broker="unknown"`.',
    ),
    "clusterkit_broker_disk_free_bytes": Metric("gauge", ("broker",), "Free disk space of a broker."),
    "clusterkit_broker_memory_bytes": Metric("gauge", ("broker",), "Memory that a broker uses."),
    "clusterkit_broker_memory_limit_bytes": Metric(
        "gauge", ("broker",), "Memory use at which a broker blocks publishers."
    ),
    "clusterkit_store_memory_bytes": Metric("gauge", (), "Memory that the result store uses."),
    "clusterkit_store_memory_limit_bytes": Metric(
        "gauge", (), "Memory use at which the result store refuses writes; 0 means no limit."
    ),
    "clusterkit_store_connections_ratio": Metric(
        "gauge", (), "Share of the result store's limit of connections that is in use."
    ),
    "clusterkit_store_full_in_seconds": Metric(
        "gauge",
        (),
        "Time until the result store is full at the present rate, allowing for expiry. Absent unless"
        " [that is forecast](../howto/sizing.md#the-forecast).",
    ),
    "clusterkit_store_largest_task_ratio": Metric(
        "gauge",
        ("task",),
        "Estimated share of the result store's data, for the task whose results take the most. Absent while"
        " the store is less than a quarter full, or no task takes a fifth.",
    ),
    "clusterkit_store_replicas_missing": Metric(
        "gauge", (), "Number of result store replicas that are down, lack the data, or lag by 10 s or more."
    ),
    "clusterkit_host_disk_free_bytes": Metric(
        "gauge", ("host",), "Free space on the fullest disk of a worker host."
    ),
    "clusterkit_host_disk_size_bytes": Metric("gauge", ("host",), "Size of a worker host's fullest disk."),
    "clusterkit_host_memory_available_bytes": Metric(
        "gauge", ("host",), "Available memory of a worker host."
    ),
    "clusterkit_host_memory_size_bytes": Metric("gauge", ("host",), "Total memory of a worker host."),
    "clusterkit_host_load": Metric("gauge", ("host",), "One-minute load average divided by the core count."),
    "clusterkit_dead_letters_total": Metric(
        "counter",
        ("queue", "reason"),
        "Number of dead-lettered messages, by original queue. The `reason` label is `rejected`,"
        " `delivery_limit`, `expired` or `maxlen`.",
    ),
    "clusterkit_failed_tasks_kept": Metric(
        "gauge", (), "Number of failed tasks that are kept, and that `clusterkit failed retry` can run again."
    ),
    "clusterkit_failed_tasks_capacity": Metric(
        "gauge",
        (),
        "Number of failed tasks that can be kept before new ones become dead letters: `failed_max_length`, or"
        " fewer if tasks of the current average size reach `failed_max_mib` first.",
    ),
    "clusterkit_chords_overdue": Metric(
        "gauge",
        (),
        "Number of chords whose body or error callbacks should have been sent more than 2 minutes ago.",
    ),
    "clusterkit_scheduler_up": Metric("gauge", (), "1 if a scheduler is active."),
    "clusterkit_schedule_missed": Metric(
        "gauge", ("entry",), "1 if a periodic task was due, and no run has succeeded in time."
    ),
    "clusterkit_schedule_last_success_timestamp_seconds": Metric(
        "gauge", ("entry",), "Unix time of a periodic task's last success. Absent before the first one."
    ),
    "clusterkit_schedule_next_run_timestamp_seconds": Metric(
        "gauge", ("entry",), "Unix time of a periodic task's next run. Absent if it is disabled or unknown."
    ),
    "clusterkit_certificate_expiry_timestamp_seconds": Metric(
        "gauge",
        ("host", "server"),
        "Unix time at which a server's TLS certificate expires; 0 if the certificate is currently invalid.",
    ),
}


#: Field of `Queue` -> metric name.
_OF_QUEUE: Final = {
    "ready": "clusterkit_queue_messages_ready",
    "unacknowledged": "clusterkit_queue_messages_unacknowledged",
    "acknowledged": "clusterkit_queue_messages_acknowledged_total",
    "consumers": "clusterkit_queue_consumers",
}
#: Key of `Node.usage` -> metric name.
_OF_BROKER: Final = {
    "disk_free": "clusterkit_broker_disk_free_bytes",
    "mem_used": "clusterkit_broker_memory_bytes",
    "mem_limit": "clusterkit_broker_memory_limit_bytes",
}
_OF_HOST: Final = "clusterkit_host_"

#: A sample: the metric name, the label values, and the arguments of `add_metric`.
Value = tuple[str, tuple[str, ...], tuple[Any, ...]]


class Certificates(Protocol):
    """The expiry times of the servers' TLS certificates."""

    expiries: dict[tuple[str, str], float]
    """Unix times, by host and server."""


class Metrics:
    """A Prometheus collector that queries Redis and RabbitMQ on each scrape. `names` are the queue names."""

    def __init__(
        self,
        store: redis.Redis,
        broker: Broker,
        names: Collection[str],
        certificates: Certificates,
        result_expires: int = 0,
    ) -> None:
        """With ``result_expires``, in seconds, also forecast when the result store will be full."""
        self._result_expires = result_expires
        self._store, self._broker, self._names, self._certificates = store, broker, names, certificates

    def collect(self) -> Iterator[Any]:
        """Yield all metric families. Families whose source (broker or result store) is down are empty."""
        families = {name: metric.family(name) for name, metric in METRICS.items()}
        for name, labels, value in self.values():
            families[name].add_metric(labels, *value)
        for server, expiry in self._certificates.expiries.items():
            families["clusterkit_certificate_expiry_timestamp_seconds"].add_metric(server, expiry)
        yield from families.values()

    def values(self) -> Iterator[Value]:
        """Yield the samples from the result store and the broker, and whether each of the two answered."""
        queues: dict[str, Queue] = {}
        read_broker = cache(partial(observe.of_broker, self._broker))  # the problems reuse the replies
        for source, values in (("broker", partial(self._of_broker, read_broker)), ("results", self.of_store)):
            try:
                samples, up = list(values(queues)), 1
            except Exception as error:  # noqa: BLE001 - the other source is still exported
                logger.warning("cannot read metrics from the %s: %r", SOURCES[source], error)
                samples, up = [], 0
            yield "clusterkit_source_up", (source,), (up,)
            yield from samples
        names = [name for name in self._names if name != DEAD_LETTERS]
        try:
            facts = Facts(
                *observe.of_cluster(read_broker, self._store, names), sentinels.observe(self._store)
            )
            findings = flatten(diagnose(facts))
        except Exception as error:  # noqa: BLE001 - the other metrics are still exported
            logger.warning("cannot evaluate the problems: %r", error)
            findings = []
        for labels in sorted({(finding.id, readable(finding.subject)) for finding in findings}):
            yield "clusterkit_problem", labels, (1,)

    def of_store(self, queues: Mapping[str, Queue]) -> Iterator[Value]:
        """Yield the store's samples, and which ``queues`` have stalled. Raise `RedisError` if it is down."""
        reports = node_reports.read(self._store)
        expected = observe.expected(self._store)
        yield "clusterkit_scheduler_up", (), (self._store.exists(schedule_keys.LOCK),)
        yield from self._of_dead_letters()
        yield "clusterkit_chords_overdue", (), (len(chord_state.due(self._store, chord_records.OVERDUE)),)
        yield from of_schedule(self._store)
        yield from self._of_queues(queues, reports)
        yield from self._of_store_health(expected)
        yield from _of_nodes(expected, reports)
        yield from _of_hosts(reports)
        for worker, report in reports.items():
            yield from _of_worker((logical(worker), worker), report)

    def _of_store_health(self, expected: Expected) -> Iterator[Value]:
        info: Any = self._store.info("memory", "replication", "clients")
        yield "clusterkit_store_memory_bytes", (), (info["used_memory"],)
        yield "clusterkit_store_memory_limit_bytes", (), (info["maxmemory"],)
        if info.get("maxclients"):  # a provider may hide it
            yield "clusterkit_store_connections_ratio", (), (info["connected_clients"] / info["maxclients"],)
        if self._result_expires:
            outlook = forecast.read(self._store, info, self._result_expires)
            if outlook.full_in is not None:
                yield "clusterkit_store_full_in_seconds", (), (outlook.full_in,)
            if outlook.task:
                yield "clusterkit_store_largest_task_ratio", (readable(outlook.task),), (outlook.task_share,)
        yield "clusterkit_store_replicas_missing", (), (replicas_missing(expected, info),)

    def _of_dead_letters(self) -> Iterator[Value]:
        deaths = [(queue, reason) for queue in self._names if queue != DEAD_LETTERS for reason in REASONS]
        found: Any = self._store.mget([f"{counters.DIED}{queue}:{reason}" for queue, reason in deaths])
        for death, number in zip(deaths, found, strict=True):
            yield "clusterkit_dead_letters_total", death, (int(number or 0),)

    def _of_queues(self, queues: Mapping[str, Queue], reports: dict[str, Report]) -> Iterator[Value]:
        names = [name for name in self._names if name != DEAD_LETTERS]
        paused = paused_queues.read(self._store, names)
        facts = Facts(Queues(dict(queues)), Reports.of(reports), Paused(tuple(paused)))
        stalled = {stall.subject for stall in queue_stalled.find(facts)}
        for name, wait in backlog.read(self._store).by_queue.items():
            if wait.seconds is not None:
                yield "clusterkit_queue_wait_seconds", (name,), (wait.seconds,)
        for name in names:
            yield "clusterkit_queue_paused", (name,), (int(name in paused),)
            if name in queues:
                yield "clusterkit_queue_stalled", (name,), (int(name in stalled),)

    def _of_broker(self, read: Callable[[], Iterable[object]], queues: dict[str, Queue]) -> Iterator[Value]:
        """Yield the samples from the broker, and add its queues to ``queues``."""
        facts = Facts(*read())
        queues.update(facts[Queues].by_name)
        nodes, down = facts[Brokers].nodes, facts[MembersDown].by_node
        running = [node.name for node in nodes if node.running]
        missing = health.missing_replicas(queues.values(), self._names, running)
        for name in sorted({*running, *down}):
            affected = {*down.get(name, ()), *missing.get(name, ())}
            yield "clusterkit_broker_replicas_down", (name,), (len(affected),)
        for node in nodes:
            yield "clusterkit_broker_up", (node.name,), (int(node.running),)
            yield "clusterkit_broker_alarm", (node.name, "memory"), (int(node.memory_alarm),)
            yield "clusterkit_broker_alarm", (node.name, "disk"), (int(node.disk_alarm),)
            for key, metric in _OF_BROKER.items():
                if isinstance(value := node.usage.get(key), int):  # a stopped node has no values
                    yield metric, (node.name,), (value,)
        if failed := queues.get(FAILED):
            kept = failed.ready + failed.unacknowledged  # a reader holds the messages unacknowledged
            yield "clusterkit_failed_tasks_kept", (), (kept,)
            if limit := capacity(failed.settings, kept, failed.size):
                yield "clusterkit_failed_tasks_capacity", (), (limit,)
        for name in sorted(queues.keys() & self._names):
            for field, metric in _OF_QUEUE.items():
                yield metric, (name,), (getattr(queues[name], field),)


def of_schedule(store: redis.Redis) -> Iterator[Value]:
    """Yield the samples of each periodic task, from the scheduler's last report in the result ``store``."""
    for entry in timetable.entries(store):
        labels = (readable(entry["name"]),)
        yield "clusterkit_schedule_missed", labels, (int(entry["missed"]),)
        for field in ("last_success", "next_run"):
            if entry[field]:
                seconds = datetime.fromisoformat(entry[field]).timestamp()
                yield f"clusterkit_schedule_{field}_timestamp_seconds", labels, (seconds,)


def _of_nodes(expected: Expected, reports: dict[str, Report]) -> Iterator[Value]:
    for node, (is_up, consumes) in consumption(expected, reports).items():
        yield "clusterkit_node_up", (node,), (int(is_up),)
        yield "clusterkit_node_consuming", (node,), (int(consumes),)


def _of_hosts(reports: dict[str, Report]) -> Iterator[Value]:
    """Yield each host's disk space, memory and load, as reported by one of its worker nodes."""
    hosts = {worker.partition("@")[2]: report.host for worker, report in reports.items() if report.host}
    for host, measured in hosts.items():
        for what, value in measured.items():
            if _OF_HOST + what in METRICS:  # a newer worker may report more
                yield _OF_HOST + what, (host,), (value,)


def _of_worker(worker: tuple[str, str], report: Report) -> Iterator[Value]:
    if not report.final:
        yield "clusterkit_worker_info", (*worker, report.pool, report.release), (1,)
        yield "clusterkit_worker_slots", worker, (report.slots,)
        yield "clusterkit_worker_busy_slots", worker, (report.busy,)
        if report.sizing:
            yield "clusterkit_worker_needed_slots", worker, (report.sizing["need"],)
            yield "clusterkit_worker_resized_timestamp_seconds", worker, (report.sizing["since"],)
    if report.blocked is not None:
        yield "clusterkit_worker_loop_blocked_seconds_total", worker, (report.blocked,)
    for task, counted in report.tasks.items():
        labels = (*worker, task)
        for what in ("started", "redelivered", "succeeded", "failed", "retried", "deferred", "deduplicated"):
            yield f"clusterkit_tasks_{what}_total", labels, (getattr(counted, what),)
        yield "clusterkit_tasks_incompatible_total", labels, (counted.incompatible,)
        if counted.started:  # histograms have five times as many series as the counters
            yield "clusterkit_task_wait_seconds", labels, _buckets(counted.waited)
            yield "clusterkit_task_run_seconds", labels, _buckets(counted.ran)


def _buckets(histogram: Histogram) -> tuple[list[tuple[str, float]], float]:
    bounds = [*map(str, counters.BOUNDS), "+Inf"]
    return list(zip(bounds, itertools.accumulate(histogram.buckets), strict=True)), histogram.sum
