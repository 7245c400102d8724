"""Find the delay queues whose messages stay for longer than the queue's TTL.

RabbitMQ expires only the first message of a queue, at a time that it computes on arrival. If the broker's
clock was ahead then, that message blocks all later ones for as long as the clock was wrong.

A length that never falls is no evidence: a task that keeps scheduling itself causes that too. RabbitMQ does
not count the messages that expire, and reading one would count as a delivery. But each arrival adds an entry
to the queue's Raft log, so the growth of the log and of the queue limit how many messages can have left.
"""

import contextlib
import time
from functools import partial
from itertools import pairwise
from typing import Final
lazy from collections.abc import Callable

from amqp.exceptions import AMQPError
from celery import Celery

from clusterkit.ops.remote import session
from clusterkit.runtime import client
from clusterkit.runtime.configuration import configure, join
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.queues import DELAY_PREFIX
from clusterkit.runtime.core.publish import connecting
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError
from clusterkit.runtime.monitor.catalogue.topology import OverdueDelays
from clusterkit.runtime.monitor.queues.messages import check_queue
lazy from clusterkit.ops.health.facts import ClusterState
lazy from clusterkit.ops.remote.management import Queue

#: The delay queues that are checked -> their TTL in seconds. Most delays pass through one of them, and the
#: status would have to wait too long for the others.
_TTLS: Final = frozendict({f"{DELAY_PREFIX}{level}": 1 << level for level in range(4)})
#: The number of samples in a minute.
_SAMPLES: Final = 12
#: Seconds that a busy broker may need beyond the TTL, and between two readings.
_MARGIN, _INTERVAL = 5.0, 0.5
#: Seconds after which the check gives up.
_TIMEOUT: Final = 20.0


def observe(state: ClusterState) -> OverdueDelays | None:
    """Watch each short delay queue that has not shrunk for a minute, until its messages have left."""
    suspects = [name for name in _TTLS if name in state.queues and _has_not_shrunk(state.queues[name])]
    if not suspects or "brokers" in state.errors:
        return None
    file, broker = ClusterFile.load(state.cluster.operator_file), session.monitor(state.cluster)
    with contextlib.suppress(BadInputError, ClusterUnreachableError, OSError, AMQPError):
        connection = client.connect_broker(join(configure(Celery("clusterkit")), file), file, _TIMEOUT)
        try:
            with connecting.until(connection, time.monotonic() + _TIMEOUT):
                return _watch(suspects, partial(check_queue, connection), broker.log_index)
        finally:
            connection.collect()  # closes it in any state, without blocking
    return None


def _has_not_shrunk(queue: Queue) -> bool:
    lengths = queue.samples.ready
    return len(lengths) >= _SAMPLES and all(0 < before <= after for before, after in pairwise(lengths))


def _watch(
    names: list[str], length: Callable[[str], int], log_index: Callable[[str], int | None]
) -> OverdueDelays:
    # The index is read first here and last below, so that it covers every arrival between the two lengths.
    first = {name: (log_index(name), length(name)) for name in names}
    started, overdue = time.monotonic(), {}
    while first:
        waited = time.monotonic() - started
        for name, (first_index, first_length) in list(first.items()):
            ready, index = length(name), log_index(name)
            if index is None or first_index is None:
                del first[name]
                continue
            most_departures = (index - first_index) - (ready - first_length)
            if not 0 <= most_departures < first_length:
                del first[name]
            elif waited > _TTLS[name] + _MARGIN:
                del first[name]
                overdue[name] = ready
        if first:
            time.sleep(_INTERVAL)
    return OverdueDelays(overdue)
