"""Tells the log and the probe `ready` why a worker cannot connect to the broker or the result store.

Open connections survive a new CA, a new password and a new firewall rule. An external node, which no
deployment restarts, therefore tries new connections regularly.
"""

from __future__ import annotations

import contextlib
import threading
import time
from typing import TYPE_CHECKING, Final, Protocol

from celery.concurrency import solo
from celery.utils.log import get_logger

from clusterkit.runtime.core import causes
from clusterkit.runtime.core.publish import connecting
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.util import probes
from clusterkit.runtime.worker.protocols import Connected, PoolOwner, is_consuming

if TYPE_CHECKING:
    from clusterkit.runtime.contract.cluster_file import ClusterFile

logger = get_logger(__name__)

#: Seconds between the trials of an external node.
INTERVAL = 30.0
#: Seconds for each server. Except on gevent, eventlet and solo, the main process is blocked meanwhile.
_TIMEOUT: Final = 2.0


class _Consumer(Connected, PoolOwner, Protocol): ...


class Connectivity:
    """Records the outcome of the attempts of ``consumer`` to connect."""

    def __init__(self, consumer: _Consumer) -> None:
        self._consumer = consumer
        self._cluster: ClusterFile | None = consumer.app.conf.get("clusterkit_cluster_file")
        #: Server -> the cause that was logged last.
        self._logged: dict[str, str] = {}
        if not (self._cluster and self._cluster.node):
            return
        self._store = store_client(self._cluster, retry_for=0, timeout=_TIMEOUT)
        if isinstance(consumer.pool, solo.TaskPool):  # as for the reporter
            threading.Thread(target=self._run, name="connectivity", daemon=True).start()
        elif consumer.timer is not None:  # an empty timer is falsy
            consumer.timer.call_repeatedly(INTERVAL, self._try)

    def record(self, server: str, error: Exception | None) -> None:
        """Record that connecting to ``server`` has failed with ``error``, or has worked if that is None."""
        cause = (causes.of(error) or "error") if error else ""
        probes.status.report_fault(server, cause)
        if cause and cause != self._logged.get(server):
            probes.status.report()  # a starting node has shown nothing yet
            renewal = self._cluster.renewal if self._cluster else ""
            logger.warning("cannot connect to the %s: %s", server, causes.explained(error, renewal))
        self._logged[server] = cause

    def _run(self) -> None:
        while True:
            time.sleep(INTERVAL)
            self._try()

    def _try(self) -> None:
        if not is_consuming(self._consumer):
            return
        for server, connect in ((probes.BROKER, self._try_broker), (probes.STORE, self._try_store)):
            try:
                connect()
            except Exception as error:  # noqa: BLE001 - a trial must never affect tasks
                self.record(server, error)
            else:
                self.record(server, None)

    def _try_broker(self) -> None:
        connection = self._consumer.app.connection_for_write(connect_timeout=_TIMEOUT)
        try:
            connecting.connect(connection, None)
            with contextlib.suppress(OSError), connecting.until(connection, time.monotonic() + _TIMEOUT):
                connection.connection.close()
        finally:
            connection.collect()

    def _try_store(self) -> None:
        try:
            self._store.ping()
        finally:
            self._store.connection_pool.disconnect()
