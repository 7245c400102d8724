"""Count the task failures and retries that worker nodes report while `status --watch` runs."""

import contextlib
from collections import Counter

from redis.exceptions import RedisError

from clusterkit.ops.health.facts import STORE_TIMEOUT
from clusterkit.runtime.contract import counters
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.core.store import node_reports
from clusterkit.runtime.core.store.connection import store_client
lazy from clusterkit.ops.inventory.model import Cluster


class Failures:
    """The numbers of failures and retries by task name, since the first reading."""

    def __init__(self) -> None:
        self.failed: Counter[str] = Counter()
        self.retried: Counter[str] = Counter()
        #: Celery node name -> its last report.
        self._last: dict[str, counters.Report] = {}

    def read(self, cluster: Cluster) -> None:
        """Add the reports in the result store. Ignore an outage of the store, which the status reports."""
        file = ClusterFile.load(cluster.operator_file)
        store = store_client(file, retry_for=0, timeout=STORE_TIMEOUT)
        with contextlib.suppress(RedisError), contextlib.closing(store):
            self.add(node_reports.read(store))

    def add(self, reports: dict[str, counters.Report]) -> None:
        """Add the increase of each node's counters since its last report. A first report is the baseline."""
        for node in reports.keys() & self._last.keys():
            for task, now in reports[node].tasks.items():
                before = self._last[node].tasks.get(task)
                if not before or now.started < before.started:  # the node has restarted
                    before = counters.Counts()
                self.failed[task] += max(now.failed - before.failed, 0)
                self.retried[task] += max(now.retried - before.retried, 0)
        self._last |= reports

    def lines(self) -> list[str]:
        """Return a line for each task name that failed or was retried, most frequent first."""
        return [
            f"{task}: {self.failed[task]} failed, {self.retried[task]} retried"
            for task, _ in (self.failed + self.retried).most_common()
        ]
