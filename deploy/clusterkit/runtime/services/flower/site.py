"""What the pages of the administrator's Flower share: connections, and a cached view of the cluster."""

from __future__ import annotations

import contextlib
import json
import os
import threading
import time
from typing import TYPE_CHECKING, Any, Final, TypeVar

from redis.exceptions import RedisError

from clusterkit.runtime._queues import overview
from clusterkit.runtime._store.connection import store_client
from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE, ClusterFile
from clusterkit.runtime.contract.counters import EXPECTED
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.schedule_keys import LOCK
from clusterkit.runtime.errors import ClusterkitError, ClusterUnreachableError
from clusterkit.runtime.services.exporter import Broker, Certificates
from clusterkit.runtime.services.metrics import SOURCES, Metrics

if TYPE_CHECKING:
    from collections.abc import Callable

_TIMEOUT: Final = 8.0  # seconds
#: Seconds for which an answer is reused: the interval of RabbitMQ's statistics.
_FRESH: Final = 5.0
#: Seconds after a resume in which those statistics may still show a queue without consumers.
_RESUMING: Final = 3 * _FRESH
#: Metric -> whether any value but 0 is the problem (or else 0 is), and the problem, with the metric's labels.
_PROBLEMS: Final = {
    "clusterkit_source_up": (False, "the {0} does not answer"),
    "clusterkit_broker_up": (False, "broker node {0} is down, or cut off from the others"),
    "clusterkit_broker_alarm": (True, "the broker is blocking publishers: {0}: {1} alarm"),
    "clusterkit_broker_replicas_down": (True, "replicas of queues are down on broker node {0}"),
    "clusterkit_store_replicas_missing": (True, "a replica of the result store is down or lags"),
    "clusterkit_node_consuming": (False, "worker node {0} is down, or does not consume all of its queues"),
}
_T = TypeVar("_T")


class Site:
    """``file`` and ``store`` read as the user `flower`; ``admin_file`` and ``admin_store`` act as `retry`."""

    def __init__(self, retry_file: str, broker_api: str) -> None:
        self.file, self.admin_file = map(ClusterFile.load, (os.environ[CONFIG_VARIABLE], retry_file))
        self.store = store_client(self.file, retry_for=0, timeout=_TIMEOUT)
        self.admin_store = store_client(self.admin_file, retry_for=0, timeout=_TIMEOUT)
        self.broker = Broker(broker_api, self.file.vhost, _TIMEOUT)
        self._metrics = Metrics(self.store, self.broker, self.file.queues, Certificates(self.store))
        self._answers: dict[Callable[[], Any], tuple[float, Any]] = {}
        self._lock = threading.RLock()
        #: Queue -> the monotonic time at which a page resumed it.
        self.resumed: dict[str, float] = {}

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
        """Return the cluster's problems that show in its metrics. This sends nothing to the workers."""
        values = list(self._metrics.values())
        found = [
            _PROBLEMS[name][1].format(*(SOURCES.get(label, label) for label in labels))
            for name, labels, value in values
            if name in _PROBLEMS and bool(value[0]) == _PROBLEMS[name][0]
        ]
        latest = {name: value[0] for name, _, value in values}
        if 0 < latest.get("clusterkit_failed_tasks_capacity", 0) <= latest["clusterkit_failed_tasks_kept"]:
            found.append(f"queue {FAILED} is full, and each new failed task drops the oldest")
        with contextlib.suppress(ClusterkitError, RedisError):  # `found` names the server that is down
            stored: Any = self.store.get(EXPECTED)
            expected = json.loads(stored or "{}")
            if expected.get("scheduler") and not self.store.exists(LOCK):
                found.append("no scheduler is active")
            external = expected.get("external", {}).values()
            may_wait = {name for names, scales_to_zero in external if scales_to_zero for name in names}
            found += [
                f"queue {one['name']} {one['problem']}"
                for one in self.cached(self.queues)["queues"]
                if one["problem"] and not (one["name"] in may_wait and one["problem"] == overview.UNSERVED)
            ]
        return found

    def queues(self) -> dict[str, Any]:
        """Return `overview.read` of the cluster's queues."""
        found = overview.read(self._get, self.store, self.file.queues, self.file.vhost)
        recently = time.monotonic() - _RESUMING
        for one in found["queues"]:
            if one["problem"] == overview.UNSERVED and self.resumed.get(one["name"], recently) > recently:
                one["problem"] = ""
        return found

    def last_hour(self) -> dict[str, list[dict[str, int]]]:
        """Return RabbitMQ's samples of each queue's ready messages: one per minute, newest first."""
        items = self._get(
            f"{self.broker.queues_path}?lengths_age=3600&lengths_incr=60&columns=name,messages_ready_details"
        )
        return {one["name"]: one.get("messages_ready_details", {}).get("samples", []) for one in items}

    def _get(self, path: str) -> Any:
        if not isinstance(found := self.broker.query(path), list):
            raise ClusterUnreachableError(
                "RabbitMQ's HTTP API does not answer", next_step="check clusterkit cluster status"
            )
        return found
