"""What the kit tells Prometheus: the metrics by name, and where their values come from.

Worker nodes write what they count to the result store (`base.counts`), and the broker's HTTP API has the
queues' figures. Nothing is remembered here from one scrape to the next: any number of exporters say the same.
A node and the one that replaces it have counters of their own, with another label `worker`: added up here
they would go backwards when the old one ends.
"""

from __future__ import annotations

import itertools
import json
import logging
from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from redis.exceptions import NoPermissionError

from clusterkit.runtime._config import counters, schedule_keys
from clusterkit.runtime._config.node_name import logical
from clusterkit.runtime._config.x_death import DEAD_LETTERS, REASONS
from clusterkit.runtime._util import quorum_members

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    import redis

    from clusterkit.runtime._config.counters import Histogram, Report

logger = logging.getLogger(__name__)

#: Where figures come from, by the label `source`.
SOURCES: Final = {"results": "result store", "broker": "broker"}


@dataclass(frozen=True)
class Metric:
    """What a metric says, of what; a counter's name ends in `_total`, as Prometheus has it."""

    kind: Literal["counter", "gauge", "histogram"]
    labels: tuple[str, ...]
    help: str

    def family(self, name: str) -> Any:
        """Return it without values yet."""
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
        "1 if the source of other metrics answered: results (the result store), or broker.",
    ),
    "clusterkit_node_up": Metric(
        "gauge", ("node",), "1 if a worker node of the inventory runs, 0 if it was silent for a minute."
    ),
    "clusterkit_node_consuming": Metric(
        "gauge", ("node",), "1 if a worker node of the inventory takes tasks from all of its queues."
    ),
    "clusterkit_worker_info": Metric(
        "gauge", (*_WORKER, "pool", "release"), "Always 1; the labels say with what a worker runs."
    ),
    "clusterkit_worker_slots": Metric("gauge", _WORKER, "Tasks that a worker can run at once."),
    "clusterkit_worker_busy_slots": Metric("gauge", _WORKER, "Tasks that a worker runs."),
    "clusterkit_worker_needed_slots": Metric(
        "gauge",
        _WORKER,
        "Slots that a worker which sizes itself needs for its tasks to begin in time. When it has fewer, it"
        " is at its largest, or its host is full.",
    ),
    "clusterkit_worker_resized_timestamp_seconds": Metric(
        "gauge", _WORKER, "When a worker that sizes itself got the slots that it has."
    ),
    "clusterkit_tasks_started_total": Metric("counter", _TASK, "Tasks that began."),
    "clusterkit_tasks_redelivered_total": Metric(
        "counter",
        _TASK,
        "Tasks that began and had been delivered before: a process, a node or a connection was lost.",
    ),
    "clusterkit_tasks_succeeded_total": Metric("counter", _TASK, "Tasks that returned."),
    "clusterkit_tasks_failed_total": Metric(
        "counter", _TASK, "Tasks that raised, or exceeded their time limit."
    ),
    "clusterkit_tasks_retried_total": Metric("counter", _TASK, "Tasks that asked to be run again."),
    "clusterkit_task_wait_seconds": Metric(
        "histogram", _TASK, "From when a task was submitted, or was due, until it began."
    ),
    "clusterkit_task_run_seconds": Metric("histogram", _TASK, "How long tasks ran that returned."),
    "clusterkit_queue_messages_ready": Metric(
        "gauge", ("queue",), "Tasks that wait in a queue; celery.dead has the dead letters."
    ),
    "clusterkit_queue_messages_unacknowledged": Metric(
        "gauge", ("queue",), "Tasks of a queue that worker nodes have taken and not finished."
    ),
    "clusterkit_queue_messages_acknowledged_total": Metric(
        "counter", ("queue",), "Tasks of a queue that worker nodes have finished, as its broker counts them."
    ),
    "clusterkit_queue_consumers": Metric("gauge", ("queue",), "Worker nodes that take tasks from a queue."),
    "clusterkit_broker_up": Metric("gauge", ("broker",), "1 if a broker runs, as the others see it."),
    "clusterkit_broker_alarm": Metric(
        "gauge",
        ("broker", "resource"),
        "1 if a broker has too little of it, memory or disk: nobody can submit tasks then.",
    ),
    "clusterkit_broker_replicas_down": Metric(
        "gauge",
        ("broker",),
        "Quorum queues whose member on a running broker is down or stuck. With RabbitMQ 3.10, the broker of a"
        " stuck member is `unknown`.",
    ),
    "clusterkit_broker_disk_free_bytes": Metric("gauge", ("broker",), "What is left of a broker's disk."),
    "clusterkit_broker_memory_bytes": Metric("gauge", ("broker",), "Memory that a broker uses."),
    "clusterkit_broker_memory_limit_bytes": Metric(
        "gauge", ("broker",), "Memory from which on a broker lets nobody submit tasks."
    ),
    "clusterkit_store_memory_bytes": Metric("gauge", (), "Memory that the result store uses."),
    "clusterkit_store_memory_limit_bytes": Metric(
        "gauge", (), "Memory from which on the result store takes no results; 0 if there is no limit."
    ),
    "clusterkit_store_replicas_missing": Metric(
        "gauge", (), "Replicas of the result store that are away, or 10 s behind or more."
    ),
    "clusterkit_host_disk_free_bytes": Metric(
        "gauge", ("host",), "What is left of the disk of a host with worker nodes: its fullest one."
    ),
    "clusterkit_host_disk_size_bytes": Metric("gauge", ("host",), "Size of that disk."),
    "clusterkit_host_memory_available_bytes": Metric(
        "gauge", ("host",), "What is left of the memory of a host with worker nodes."
    ),
    "clusterkit_host_memory_size_bytes": Metric("gauge", ("host",), "Its memory."),
    "clusterkit_host_load": Metric(
        "gauge", ("host",), "Processes that run or wait for a core, for each core, over a minute."
    ),
    "clusterkit_dead_letters_total": Metric(
        "counter", ("queue", "reason"), "Tasks of a queue that became dead letters, by the broker's reason."
    ),
    "clusterkit_scheduler_up": Metric("gauge", (), "1 if a scheduler sends the tasks that are due."),
    "clusterkit_certificate_expiry_timestamp_seconds": Metric(
        "gauge",
        ("host", "server"),
        "When the certificate ends that a server shows; 0 if it is not valid now.",
    ),
}


#: What RabbitMQ's HTTP API says of a node -> the metric.
_OF_BROKER: Final = {
    "disk_free": "clusterkit_broker_disk_free_bytes",
    "mem_used": "clusterkit_broker_memory_bytes",
    "mem_limit": "clusterkit_broker_memory_limit_bytes",
}
_OF_HOST: Final = "clusterkit_host_"
#: Seconds after which the result store counts a silent replica as away (`min-replicas-max-lag`).
_BEHIND: Final = 10

#: A metric, its labels' values, its own.
Value = tuple[str, tuple[str, ...], tuple[Any, ...]]


class Broker(Protocol):
    """Knows the broker's queues, and the nodes of its cluster, as the HTTP API has them."""

    def queues(self) -> list[dict[str, Any]]:
        """Return all queues."""

    def nodes(self) -> list[dict[str, Any]]:
        """Return all nodes."""

    def query(self, path: str) -> Any:
        """Return the JSON body of ``path``, or None."""


class Certificates(Protocol):
    """Knows until when the certificates of servers are good."""

    ends: dict[tuple[str, str], float]
    """By host and server, in seconds since 1970."""


class Metrics:
    """A collector of ``prometheus_client``, which asks for all values anew at each scrape.

    ``names`` are the queues to tell of.
    """

    def __init__(
        self,
        store: redis.Redis,
        broker: Broker,
        names: Collection[str],
        certificates: Certificates,
    ) -> None:
        self._store, self._broker, self._names, self._certificates = store, broker, names, certificates

    def collect(self) -> Iterator[Any]:
        """Yield the metrics with their values; without those whose source does not answer."""
        families = {name: metric.family(name) for name, metric in METRICS.items()}
        for source, values in (("results", self._of_store), ("broker", self._of_broker)):
            try:
                found = list(values())
            except Exception as error:  # noqa: BLE001 - whatever it is, the other source's are told
                logger.warning("no figures of the %s: %r", SOURCES[source], error)
                found, up = [], 0
            else:
                up = 1
            families["clusterkit_source_up"].add_metric([source], up)
            for name, labels, value in found:
                families[name].add_metric(labels, *value)
        for server, end in self._certificates.ends.items():
            families["clusterkit_certificate_expiry_timestamp_seconds"].add_metric(server, end)
        yield from families.values()

    def _of_store(self) -> Iterator[Value]:
        reports = counters.read(self._store)
        expected = json.loads(self._store.get(counters.EXPECTED) or "{}")
        yield "clusterkit_scheduler_up", (), (self._store.exists(schedule_keys.LOCK),)
        yield from self._of_deaths()
        yield from self._of_room(expected.get("servers", []))
        yield from _of_nodes(expected.get("nodes", {}), reports)
        yield from _of_hosts(reports)
        for worker, report in reports.items():
            yield from _of_worker((logical(worker), worker), report)

    def _of_room(self, servers: list[list[Any]]) -> Iterator[Value]:
        """Yield what the result store has left, and how many of its replicas do not follow."""
        try:
            info: Any = self._store.info("memory", "replication")
        except NoPermissionError:  # by a cluster of an older version, on the way back to it
            return
        yield "clusterkit_store_memory_bytes", (), (info["used_memory"],)
        yield "clusterkit_store_memory_limit_bytes", (), (info["maxmemory"],)
        replicas = [info[f"slave{number}"] for number in range(info["connected_slaves"])]
        follow = sum(one["state"] == "online" and one["lag"] < _BEHIND for one in replicas)
        wanted = sum(name == "results" for _, name, *_ in servers) - 1
        yield "clusterkit_store_replicas_missing", (), (max(wanted - follow, 0),)

    def _of_deaths(self) -> Iterator[Value]:
        deaths = [(queue, reason) for queue in self._names if queue != DEAD_LETTERS for reason in REASONS]
        found: Any = self._store.mget([f"{counters.DIED}{queue}:{reason}" for queue, reason in deaths])
        for death, number in zip(deaths, found, strict=True):
            yield "clusterkit_dead_letters_total", death, (int(number or 0),)

    def _of_broker(self) -> Iterator[Value]:
        nodes, queues = self._broker.nodes(), self._broker.queues()
        running = [node["name"] for node in nodes if node.get("running")]
        down = quorum_members.members_down(queues, running, self._broker.query)
        for name in sorted({*running, *down}):
            yield "clusterkit_broker_replicas_down", (name,), (len(down.get(name, ())),)
        for node in nodes:
            yield "clusterkit_broker_up", (node["name"],), (int(node.get("running", False)),)
            for resource, alarm in (("memory", "mem_alarm"), ("disk", "disk_free_alarm")):
                yield "clusterkit_broker_alarm", (node["name"], resource), (int(node.get(alarm, False)),)
            for key, metric in _OF_BROKER.items():
                if isinstance(value := node.get(key), int):  # one that is down says nothing
                    yield metric, (node["name"],), (value,)
        for queue in queues:
            if queue["name"] in self._names:
                labels = (queue["name"],)
                # Those that failed and wait for their next delivery (RabbitMQ 4.3) are ready, too.
                ready = queue.get("messages_ready", 0) + queue.get("messages_delayed", 0)
                yield "clusterkit_queue_messages_ready", labels, (ready,)
                unacknowledged = queue.get("messages_unacknowledged", 0)
                yield "clusterkit_queue_messages_unacknowledged", labels, (unacknowledged,)
                acknowledged = queue.get("message_stats", {}).get("ack", 0)
                yield "clusterkit_queue_messages_acknowledged_total", labels, (acknowledged,)
                yield "clusterkit_queue_consumers", labels, (queue.get("consumers", 0),)


def _of_nodes(expected: dict[str, list[str]], reports: dict[str, Report]) -> Iterator[Value]:
    queues: dict[str, set[str]] = defaultdict(set)
    running = set()
    for worker, report in reports.items():
        if not report.ended:
            running.add(logical(worker))
            queues[logical(worker)].update(report.queues)
    for node, wanted in expected.items():
        yield "clusterkit_node_up", (node,), (int(node in running),)
        yield "clusterkit_node_consuming", (node,), (int(queues[node].issuperset(wanted)),)


def _of_hosts(reports: dict[str, Report]) -> Iterator[Value]:
    """Yield what hosts have left, as one of the worker nodes of each says."""
    hosts = {worker.partition("@")[2]: report.host for worker, report in reports.items() if report.host}
    for host, room in hosts.items():
        for what, value in room.items():
            if _OF_HOST + what in METRICS:  # a newer worker node may say more
                yield _OF_HOST + what, (host,), (value,)


def _of_worker(worker: tuple[str, str], report: Report) -> Iterator[Value]:
    if not report.ended:
        yield "clusterkit_worker_info", (*worker, report.pool, report.release), (1,)
        yield "clusterkit_worker_slots", worker, (report.slots,)
        yield "clusterkit_worker_busy_slots", worker, (report.busy,)
        if report.sizing:
            yield "clusterkit_worker_needed_slots", worker, (report.sizing["need"],)
            yield "clusterkit_worker_resized_timestamp_seconds", worker, (report.sizing["since"],)
    for task, counted in report.tasks.items():
        labels = (*worker, task)
        for what in ("started", "redelivered", "succeeded", "failed", "retried"):
            yield f"clusterkit_tasks_{what}_total", labels, (getattr(counted, what),)
        if counted.started:  # buckets are five times as many as the others
            yield "clusterkit_task_wait_seconds", labels, _buckets(counted.waited)
            yield "clusterkit_task_run_seconds", labels, _buckets(counted.ran)


def _buckets(histogram: Histogram) -> tuple[list[tuple[str, float]], float]:
    ends = [*map(str, counters.BOUNDS), "+Inf"]
    return list(zip(ends, itertools.accumulate(histogram.buckets), strict=True)), histogram.sum
