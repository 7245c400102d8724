"""``clusterkit cluster status``: once, as a live view, or with probe tasks."""

import time
from contextlib import suppress
from dataclasses import asdict, replace
from typing import Annotated, Final
lazy from collections.abc import Callable

import typer

from clusterkit.ops.cli.console import print_json, stderr, stdout
from clusterkit.ops.cli.options import ClusterName, Json, load_deployed
from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.errors import (
    BadInputError,
    ClusterkitError,
    ClusterUnreachableError,
    InterruptedByUserError,
    report,
)
from clusterkit.runtime.util.plurals import counted
lazy from clusterkit.ops.cli import views
lazy from clusterkit.ops.compose import compose as compose_project
lazy from clusterkit.ops.health import checks, problems
lazy from clusterkit.ops.health.failures import Failures
lazy from clusterkit.ops.health.status import Status
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.records import drain_marks

#: Seconds between updates of the live view.
_WATCH_INTERVAL: Final = 3
#: Seconds to wait for the counts of queues. RabbitMQ collects them every 5 s.
_COUNTS_TIMEOUT: Final = 12.0


def show_status(
    cluster: ClusterName = DEFAULT_CLUSTER,
    is_live: Annotated[bool, typer.Option("--watch", "-w", help="Refresh every 3 s until Ctrl-C.")] = False,
    probe: Annotated[
        bool, typer.Option("--probe", help="Instead, send a probe task through each queue of each node.")
    ] = False,
    timeout: Annotated[
        float,
        typer.Option(min=0, help="Seconds to keep trying a slow server, or to wait for the probe tasks."),
    ] = 60.0,
    as_json: Json = False,
) -> None:
    """Show services, worker nodes, queues and problems.

    Exits with 7 if there is a problem, or 6 if the broker is unreachable. A certificate or CA that expires
    within 60 days is a problem. Values from unreachable components show as `unknown`. --watch also
    lists the tasks that fail or are retried while it runs.

    \b
    Examples:
      clusterkit status
      clusterkit status --watch
      clusterkit status --cluster compose
      clusterkit status --timeout 0             # report a timeout at once
      clusterkit status --probe --timeout 120   # allow for a backlog
      clusterkit status --json | jq '.nodes[] | {name, pool, running}'
    """

    def status_of(loaded: Cluster) -> Status:
        if loaded.service_backend == "compose":
            return compose_project.status_of(loaded, deadline=timeout, report=stderr.print)
        found = checks.status_of(loaded, deadline=timeout, report=stderr.print)
        return found if as_json else replace(found, urls=views.page_links(loaded))

    if probe:
        if is_live:
            raise BadInputError("--probe cannot be combined with --watch", next_step="remove one of them")
        _probe(cluster, timeout, as_json=as_json)
    elif is_live:
        watch(lambda: load_deployed(cluster, containers=True), status_of, as_json=as_json)
    else:
        loaded = load_deployed(cluster, containers=True, ask_source=True)
        print_once(with_counts(lambda: status_of(loaded), timeout), as_json=as_json)


def _probe(cluster: str, deadline: float, *, as_json: bool) -> None:
    loaded = load_deployed(cluster, containers=True)
    probes = checks.check(loaded, deadline)
    if as_json:
        print_json(
            {
                "complete": probes.complete,
                "probes_ms": probes.answers,
                "missing": probes.missing,
                "paused": probes.paused,
                "drained": [asdict(mark) for mark in drain_marks.marks(loaded)],
            }
        )
    else:
        views.show_probes(probes, stdout)
        views.show_drained(drain_marks.marks(loaded), stdout)
    if not probes.complete:
        raise ClusterUnhealthyError(
            "\n  ".join(["some worker nodes did not answer the probe task:", *probes.describe_missing()]),
            next_step="for long queues, try --timeout 300;"
            f" otherwise {problems.probe_advice(loaded, probes)}",
        )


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
