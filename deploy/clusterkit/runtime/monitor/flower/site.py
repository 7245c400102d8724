"""What the pages share: connections, the audit log, and a cached view of the cluster."""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

from redis.exceptions import RedisError

from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE, ClusterFile
from clusterkit.runtime.contract.store_keys import COMMITS, PLANNED
from clusterkit.runtime.core.store import node_reports, paused_queues
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.errors import ClusterkitError, ClusterUnreachableError
from clusterkit.runtime.monitor import observe, queue_overview, receivers
from clusterkit.runtime.monitor.catalogue import Facts, Finding, Severity, diagnose
from clusterkit.runtime.monitor.catalogue.activity import Bursts, Heartbeats, Pauses
from clusterkit.runtime.monitor.catalogue.model import flatten
from clusterkit.runtime.monitor.catalogue.observations import Unreachable
from clusterkit.runtime.monitor.catalogue.service_checks import FailedCheck, FailedChecks, ShortHistories
from clusterkit.runtime.monitor.exporter import Broker
from clusterkit.runtime.monitor.flower import incidents, journal
from clusterkit.runtime.monitor.flower.api import HISTORY
from clusterkit.runtime.monitor.history import summary
from clusterkit.runtime.monitor.history.queries import HistoryError
from clusterkit.runtime.monitor.history.review import DELAYED
from clusterkit.runtime.monitor.queues import backlog
from clusterkit.runtime.monitor.queues.backlog import Waits
from clusterkit.runtime.monitor.rabbitmq_api import ERRORS
from clusterkit.runtime.monitor.wait_meter import WaitMeter

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from celery.events.state import State

    from clusterkit.runtime.contract import counters
    from clusterkit.runtime.monitor.history.recorder import Recorder

logger = logging.getLogger(__name__)

_TIMEOUT: Final = 8.0  # seconds
#: Seconds for which an answer is reused: the interval of RabbitMQ's statistics.
_FRESH: Final = 5.0
#: The same for the queues' waits, which are measured each second.
_FRESH_WAITS: Final = 0.5
#: Seconds of a wait from which a page measures it again, because it ends at once when its task starts.
_LONG_WAIT: Final = 10
#: Seconds between diagnoses while no page is open.
WATCH_INTERVAL: Final = 10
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
        self.journal = journal.Journal(self.admin_store, Path(journal.FILE))
        self.incidents = incidents.Incidents(Path(incidents.FILE))
        self._excuses = incidents.Excuses()
        self._meter = WaitMeter(self.admin_store, self.broker, HISTORY, self.file.queues)
        self.room = self._meter.room
        #: Flower's view of the events. Only a request can reach it, so a page sets it.
        self.events: State | None = None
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

    def watch(self) -> None:
        """Diagnose the cluster in the background, so that an incident is recorded while nobody looks."""
        threading.Thread(target=self._keep_watching, name="watch", daemon=True).start()
        if self.recorder:
            measure = partial(self._meter.run, self.recorder.recorded_until)
            threading.Thread(target=measure, name="waits", daemon=True).start()

    def _keep_watching(self) -> None:
        while True:
            time.sleep(WATCH_INTERVAL)
            try:
                self.incidents.note(self.cached(self.findings), time.time())
                with contextlib.suppress(RedisError):  # that is a finding
                    self.incidents.note_crashes(self.cached(self.reports), time.time())
            except Exception:  # the next attempt may succeed
                logger.exception("cannot diagnose the cluster")

    def findings(self) -> list[Finding]:
        """Return what the catalogue finds in the servers and the history. No worker is asked."""
        read_broker = partial(observe.of_broker, self.broker)
        facts = observe.of_cluster(read_broker, self.store, self.file.queues, writer=self.admin_store)
        facts += [self.cached(self.heartbeats), _bursts()]
        if "results" not in Facts(*facts)[Unreachable].errors:  # or this would wait for a second timeout
            with contextlib.suppress(RedisError):
                facts.append(Pauses(tuple(paused_queues.read(self.store, self.file.queues).values())))
                self._excuses.is_planned = bool(self.store.exists(PLANNED))
        if self.recorder:
            facts.append(ShortHistories({"": self.recorder.period.remark}))
            if problem := self.recorder.problem():
                facts.append(FailedChecks((FailedCheck("", "flower", "history", problem),)))
        if port := os.environ.get(receivers.PORT_VARIABLE):
            facts.append(receivers.observe(port, _TIMEOUT))
        return self._excuses.apply(diagnose(Facts(*facts)), time.monotonic())

    def heartbeats(self) -> Heartbeats:
        """Return the signs of life of the worker processes."""
        workers = dict(self.events.workers.items()) if self.events else {}
        # Celery clears the heartbeats of a worker that has announced its shutdown.
        heard = {name: worker.alive for name, worker in workers.items() if worker.heartbeats}
        with contextlib.suppress(RedisError):  # the banner reports it
            return Heartbeats(heard, frozenset(queue_overview.overdue(self.store, self.cached(self.reports))))
        return Heartbeats(heard)

    def problems(self) -> list[str]:
        """Return `problems_of` the `findings`."""
        return problems_of(self.findings())

    def expected_nodes(self) -> list[str]:
        """Return the names of the worker nodes that the last deployment started."""
        return list(node_reports.expected(self.store).get("nodes", ()))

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
        return node_reports.read(self.store)

    def queues(self) -> dict[str, Any]:
        """Return `queue_overview.read` of the cluster's queues."""
        return queue_overview.read(self._get, self.store, self.file.queues, self.file.vhost)

    def current_queues(self) -> dict[str, Any]:
        """Return the cached `queues`, with the latest waits."""
        overview, waits = self.cached(self.queues), self.cached(self._waits, _FRESH_WAITS)
        if any(row["is_late"] != waits.of(row["name"]).is_late for row in overview["queues"]):
            self.forget(self.queues)  # for the reasons and problems
            overview = self.cached(self.queues)
        is_long = any((wait.seconds or 0) > _LONG_WAIT for wait in waits.by_queue.values())
        if is_long and self.recorder and self.recorder.catch_up():
            waits = self._meter.renewed(waits, self.recorder.recorded_until)
        rows = [row | {"wait": waits.of(row["name"]).seconds} for row in overview["queues"]]
        return overview | {"queues": rows}

    def _waits(self) -> Waits:
        return backlog.read(self.store)

    def _get(self, path: str) -> Any:
        if not isinstance(items := self.broker.query(path), list):
            raise ClusterUnreachableError(
                "RabbitMQ's HTTP API does not answer", next_step="check clusterkit status"
            )
        return items


def problems_of(findings: Sequence[Finding]) -> list[str]:
    """Return the sentences of the problems among ``findings``, each cause before its symptoms."""
    return [finding.what for finding in flatten(findings) if finding.severity is Severity.PROBLEM]


def _bursts() -> Bursts | None:
    now = time.time()
    try:
        bursts = summary.current_bursts(HISTORY, now)
    except HistoryError:  # the Overview shows the error
        return None
    return Bursts({burst["name"]: (burst["failed"], max(round(now - burst["time"]), 1)) for burst in bursts})
