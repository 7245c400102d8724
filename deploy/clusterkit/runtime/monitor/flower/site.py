"""What the pages share: connections, the audit log, and a cached view of the cluster."""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

from redis.exceptions import RedisError

from clusterkit.runtime.contract import counters, hangs
from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE, ClusterFile
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.contract.store_keys import COMMITS, WRITE_TEST
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.errors import ClusterkitError, ClusterUnreachableError
from clusterkit.runtime.monitor import receivers
from clusterkit.runtime.monitor.exporter import Broker, Certificates
from clusterkit.runtime.monitor.flower import journal
from clusterkit.runtime.monitor.flower.api import HISTORY
from clusterkit.runtime.monitor.history.queries import HistoryError
from clusterkit.runtime.monitor.history.review import DELAYED
from clusterkit.runtime.monitor.metrics import Metrics
from clusterkit.runtime.monitor.queues import health, overview
from clusterkit.runtime.monitor.queues.statistics import Node, Queue
from clusterkit.runtime.monitor.quorum_members import members_down
from clusterkit.runtime.monitor.rabbitmq_api import ERRORS
from clusterkit.runtime.util.host_capacity import is_full

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from clusterkit.runtime.monitor.history.recorder import Recorder

logger = logging.getLogger(__name__)

_TIMEOUT: Final = 8.0  # seconds
#: Seconds for which an answer is reused: the interval of RabbitMQ's statistics.
_FRESH: Final = 5.0
#: The number of recent releases whose commits the pages show.
_RELEASES: Final = 200
_T = TypeVar("_T")


class Site:
    """``file`` and ``store`` read as the user `flower`; ``admin_file`` and ``admin_store`` act as `retry`."""

    def __init__(self, retry_file: str, broker_api: str, broker_ca: str = "") -> None:
        self.file, self.admin_file = map(ClusterFile.load, (os.environ[CONFIG_VARIABLE], retry_file))
        self.folder = Path(retry_file).parent
        self.store = store_client(self.file, retry_for=0, timeout=_TIMEOUT)
        self.admin_store = store_client(self.admin_file, retry_for=0, timeout=_TIMEOUT)
        self.broker = Broker(broker_api, self.file.vhost, _TIMEOUT, broker_ca)
        self._metrics = Metrics(self.store, self.broker, self.file.queues, Certificates(self.store))
        self.journal = journal.Journal(self.admin_store, Path(journal.FILE))
        self.recorder: Recorder | None = None
        self._answers: dict[Callable[[], Any], tuple[float, Any]] = {}
        self._lock = threading.RLock()

    def cached(self, read: Callable[[], _T], seconds: float = _FRESH) -> _T:
        """Return ``read()``, or its result of the last ``seconds``, so that more viewers add no load."""
        with self._lock:
            if self._answers.get(read, (0.0,))[0] < time.monotonic():
                try:
                    answer = read()
                except (ClusterkitError, RedisError) as error:  # or each viewer would wait for the timeout
                    self._answers[read] = time.monotonic() + _FRESH, error
                else:
                    self._answers[read] = time.monotonic() + seconds, answer
            found: _T = self._answers[read][1]
        if isinstance(found, Exception):
            raise found
        return found

    def forget(self, read: Callable[[], Any]) -> None:
        """Discard the cached result of ``read``, which an action has changed."""
        with self._lock:
            self._answers.pop(read, None)

    def problems(self) -> list[str]:
        """Return the problems that show in the broker and the result store. No worker is asked."""
        problems: list[str] = []
        for server, read in (("result store", self._of_store), ("broker", self._of_broker)):
            try:
                problems += read()
            except (RedisError, ClusterkitError, *ERRORS):
                problems.append(f"the {server} does not answer")
        if self.recorder and (problem := self.recorder.problem()):
            problems.append(problem)
        if port := os.environ.get(receivers.PORT_VARIABLE):
            problems += receivers.on_this_host(port, _TIMEOUT)
        return problems

    def _of_broker(self) -> Iterator[str]:
        nodes = [Node.from_api(node) for node in self.broker.nodes()]
        yield from (problem.what for node in nodes for problem in health.of_broker(node))
        running = [node.name for node in nodes if node.running]
        listed = self.broker.queues()
        missing = health.missing_replicas(map(Queue.from_api, listed), self.file.queues, running)
        yield from (health.of_missing_replicas(node, queues) for node, queues in missing.items())
        down = members_down(listed, running, self.broker.query, self.file.vhost)
        yield from (health.of_replicas(node, queues) for node, queues in down.items())
        with contextlib.suppress(RedisError):  # `_of_store` reports that
            yield from self.cached(self.queues)["problems"]

    def _of_store(self) -> Iterator[str]:
        """Yield the stopped services. The status asks their hosts instead, which Flower cannot do."""
        expected = counters.expected(self.store)
        try:
            self.admin_store.set(WRITE_TEST, "", px=1)
        except RedisError as error:
            yield f"the result store rejects writes, so tasks cannot finish: {error}"
        for name, labels, (value, *_) in self._metrics.of_store({}):
            if name == "clusterkit_node_consuming" and not value:
                yield f"worker node {labels[0]} is down, or does not consume all of its queues"
            elif name == "clusterkit_store_replicas_missing" and value:
                yield "a replica of the result store is down or not in sync"
            elif name == "clusterkit_scheduler_up" and not value and expected.get("scheduler"):
                yield "no scheduler is active"
        yield from (problem.what for problem in health.of_schedule(self.store))
        yield from (problem.what for problem in health.of_chords(self.store))
        yield from self._of_nodes()

    def _of_nodes(self) -> Iterator[str]:
        hosts = {
            name.partition("@")[2]: report
            for name, report in self.cached(self.reports).items()
            if not report.final
        }
        for host, report in hosts.items():
            if report.host and is_full(
                int(report.host["disk_free_bytes"]), int(report.host["disk_size_bytes"])
            ):
                yield f"the disk of {host} is full"
            if abs(report.clock_ahead or 0) > counters.CLOCK_TOLERANCE:
                yield f"the clock of {host} differs from the result store's by {report.clock_ahead:+.0f} s"
        for node in hangs.killed_repeatedly(hangs.read(self.store)):
            yield f"the watchdog keeps killing worker node {logical(node)}"

    def expected_nodes(self) -> list[str]:
        """Return the names of the worker nodes that the last deployment started."""
        return list(counters.expected(self.store).get("nodes", ()))

    def backlog(self) -> dict[str, int]:
        """Return the known numbers of ready messages by task queue, their sum as "", and the `DELAYED`."""
        with contextlib.suppress(RedisError, ClusterkitError, *ERRORS):
            listed = self.cached(self.queues)
            ready = {
                queue["name"]: queue["ready"] for queue in listed["queues"] if queue["ready"] is not None
            }
            if len(ready) == len(listed["queues"]):
                ready[""] = sum(ready.values())
            return ready if listed["delayed"] is None else ready | {DELAYED: listed["delayed"]}
        return {}

    def commits(self) -> dict[str, str]:
        """Return the known commits of the running and the recent releases, by release."""
        names: list[str] = []
        with contextlib.suppress(HistoryError):
            names += (mark.name for mark in HISTORY.releases()[-_RELEASES:])
        with contextlib.suppress(RedisError), self.store.pipeline(transaction=False) as commands:
            names += (report.release for report in self.cached(self.reports).values())
            for name in names:
                commands.hget(COMMITS, name)
            commits = zip(names, commands.execute(), strict=True)
            return {name: commit.decode(errors="replace") for name, commit in commits if commit}
        return {}

    def reports(self) -> dict[str, counters.Report]:
        """Return the latest report of each worker node."""
        return counters.read(self.store)

    def queues(self) -> dict[str, Any]:
        """Return `overview.read` of the cluster's queues."""
        return overview.read(self._get, self.store, self.file.queues, self.file.vhost)

    def _get(self, path: str) -> Any:
        if not isinstance(items := self.broker.query(path), list):
            raise ClusterUnreachableError(
                "RabbitMQ's HTTP API does not answer", next_step="check clusterkit cluster status"
            )
        return items
