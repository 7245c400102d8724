"""The output of ``clusterkit cluster status``: once, or as a live view."""

import time
from contextlib import suppress
from typing import Final
lazy from collections.abc import Callable

from clusterkit.ops.cli.console import print_json, stderr, stdout
from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.runtime.errors import ClusterkitError, ClusterUnreachableError, InterruptedByUserError, report
from clusterkit.runtime.util.plurals import counted
lazy from clusterkit.ops.cli import views
lazy from clusterkit.ops.health.failures import Failures
lazy from clusterkit.ops.health.status import Status
lazy from clusterkit.ops.inventory.model import Cluster

#: Seconds between updates of the live view.
_WATCH_INTERVAL: Final = 3
#: Seconds to wait for the counts of queues. RabbitMQ collects them every 5 s.
_COUNTS_TIMEOUT: Final = 12.0


def with_counts(query: Callable[[], Status], timeout: float) -> Status:
    """Return the result of ``query``. Repeat it while a healthy broker lacks counts, as after `up`."""
    deadline = time.monotonic() + min(timeout, _COUNTS_TIMEOUT)
    found, is_first = query(), True
    while not found.problems and not all(queue.counted for queue in found.queues):
        if time.monotonic() >= deadline:
            break
        if is_first:
            stderr.print("waiting for the broker to count the queues' messages")
        time.sleep(1)
        found, is_first = query(), False
    return found


def print_once(found: Status, *, as_json: bool) -> None:
    """Print the status.

    Raises:
        ClusterUnreachableError: the broker is down.
        ClusterUnhealthyError: the cluster has other problems.
    """
    if as_json:
        print_json(found.to_json())
    else:
        views.show(found, stdout)
    if found.problems:
        kind = ClusterUnhealthyError if found.broker_version else ClusterUnreachableError
        raise kind(
            f"cluster {found.cluster!r} has {counted(len(found.problems), 'problem')}: {found.problems[0]}",
            next_step=found.next_step,
        )


def watch(load: Callable[[], Cluster], status_of: Callable[[Cluster], Status], *, as_json: bool) -> None:
    """Print the status repeatedly until Ctrl-C. Only an error in the first update ends the command.

    ``load`` is called for each update, because the operator may drain a host or edit the inventory meanwhile.
    """
    failures, since = Failures(), time.strftime("%H:%M:%S")

    def update() -> None:
        cluster = load()
        status = status_of(cluster)
        if as_json:
            print_json(status.to_json())
            return
        failures.read(cluster)
        with stdout:  # one write, so that the screen does not flicker
            stdout.clear()
            views.show(status, stdout)
            views.show_failures(failures.lines(), since, stdout)

    with suppress(KeyboardInterrupt, InterruptedByUserError):
        update()
        while True:
            time.sleep(_WATCH_INTERVAL)
            try:
                update()
            except InterruptedByUserError:
                raise
            except ClusterkitError as error:
                report(error)
