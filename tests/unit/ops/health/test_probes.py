"""Which worker nodes pass the probes at the end of a deployment."""

from __future__ import annotations

import io
import itertools
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from celery import Celery
from rich.console import Console

from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.health import checks, probes
from clusterkit.ops.health.probes import is_busy
from clusterkit.ops.remote import session
from clusterkit.runtime.contract import counters
from clusterkit.runtime.contract.counters import Counts, Report
from clusterkit.runtime.core.builtin.probe import PROBE
from clusterkit.runtime.core.store import node_reports
from tests.support.servers import resultstore


def report(task: str, started: int, busy: int) -> Report:
    counts = Counts(started=started, succeeded=started - busy)
    return Report("prefork", "", 2, busy, ("cpu",), final=False, tasks={task: counts})


@pytest.mark.parametrize(
    ("before", "now", "backlog", "busy"),
    [
        pytest.param(report("work", 5, 1), report("work", 900, 1), True, True, id="works off a backlog"),
        pytest.param(report("work", 5, 2), report("work", 5, 2), False, True, id="long tasks in all slots"),
        pytest.param(report("work", 5, 1), report("work", 5, 1), True, False, id="a free slot takes nothing"),
        pytest.param(report("work", 5, 0), report("work", 9, 0), False, False, id="its probes fail"),
        pytest.param(report(PROBE, 0, 0), report(PROBE, 2, 2), True, False, id="its probes hang"),
    ],
)
def test_only_non_probe_tasks_make_a_node_busy(
    before: Report, now: Report, backlog: bool, busy: bool
) -> None:
    assert is_busy(before, now, backlog=backlog) == busy


def test_finished_tasks_do_not_excuse_slots_in_which_probes_hang() -> None:
    hanging = report(PROBE, 2, 2)
    hanging.tasks["work"] = Counts(started=9, succeeded=3, failed=3, retried=3)
    assert not is_busy(hanging, hanging, backlog=True)


class Clock:
    """Replaces the module `time`. Each sleep takes 8 s, so reports are compared in every second round."""

    now = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, _: float) -> None:
        self.now += 8


@pytest.fixture
def app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Celery]:
    """The command's app, with a real result store. The tests act as the worker nodes."""
    with resultstore.running(tmp_path, replicated=False) as store:
        app = store.app("operator")
        monkeypatch.setattr(session, "operator_app", lambda _: app)
        monkeypatch.setattr(probes, "time", Clock())
        monkeypatch.setattr(checks, "PROBE_DEADLINE", 60)
        yield app


def answer(app: Celery, queue: str, state: str = "SUCCESS") -> None:
    """Finish the probes in ``queue``, as the node of the same name."""
    result = {"node": f"{queue}@localhost"} if state == "SUCCESS" else OSError("broken")
    with app.connection_for_write() as connection:
        while message := connection.default_channel.basic_get(queue, no_ack=True):
            app.backend.store_result(message.headers["id"], result, state)


def verify(app: Celery, cpu_node: Callable[[], object]) -> probes.Probes:
    """Verify the local cluster. In each round, call ``cpu_node``, and answer for the other nodes."""

    def run_nodes(_: object) -> None:
        answer(app, "default")
        answer(app, "io")
        cpu_node()

    with Progress("up", [checks.PROBE], Console(file=io.StringIO())) as progress:
        return checks.verify(resultstore.CLUSTER, progress, lambda _: "read the log", watch=run_nodes)


ONLY_CPU_IS_SILENT = r"answered:\s+cpu@localhost did not answer on queue cpu\nnext: read the log"


def test_a_deployment_passes_if_every_node_answers(app: Celery) -> None:
    result = verify(app, lambda: answer(app, "cpu"))
    assert {queue: list(nodes) for queue, nodes in result.answers.items()} == {
        queue: [f"{queue}@localhost"] for queue in ("default", "cpu", "io")
    }


def test_one_silent_node_fails_a_deployment(app: Celery) -> None:
    with pytest.raises(ClusterUnhealthyError, match=ONLY_CPU_IS_SILENT):
        verify(app, lambda: None)


def test_a_failed_probe_is_no_answer(app: Celery) -> None:
    with pytest.raises(ClusterUnhealthyError, match=ONLY_CPU_IS_SILENT):
        verify(app, lambda: answer(app, "cpu", "FAILURE"))


def test_a_full_node_counts_as_busy_only_while_it_reports(app: Celery) -> None:
    result = verify(
        app, lambda: node_reports.write(app.backend.client, "cpu@localhost", report("work", 5, 2))
    )
    assert result.busy == {"cpu": ["cpu@localhost"]}
    with pytest.raises(ClusterUnhealthyError, match=ONLY_CPU_IS_SILENT):
        verify(app, lambda: None)  # the node hangs, and its last report stays in the store


def test_a_reporting_node_with_a_free_slot_must_answer(app: Celery) -> None:
    with pytest.raises(ClusterUnhealthyError, match=ONLY_CPU_IS_SILENT):
        verify(app, lambda: node_reports.write(app.backend.client, "cpu@localhost", report("work", 5, 1)))


def test_a_working_node_counts_as_busy_only_while_its_probes_wait(app: Celery) -> None:
    started = itertools.count(5)

    def work() -> None:
        node_reports.write(app.backend.client, "cpu@localhost", report("work", next(started), 1))

    assert verify(app, work).busy == {"cpu": ["cpu@localhost"]}
    with pytest.raises(ClusterUnhealthyError, match=ONLY_CPU_IS_SILENT):
        verify(app, lambda: (work(), answer(app, "cpu", "FAILURE")))


@pytest.mark.parametrize(("is_stuck", "expected"), [(False, [9, 9]), (True, [])])
def test_probes_do_not_pile_up_in_a_busy_queue(app: Celery, is_stuck: bool, expected: list[int]) -> None:
    standstill = counters.Stall(seconds=20, tasks=["work"], usual=None, allowed=0)
    full = replace(report("work", 5, 2), standstill=standstill if is_stuck else None)
    with app.connection_for_write() as connection:
        connection.default_channel.queue_purge("cpu")
        app.send_task("work", queue="cpu")
        result = verify(app, lambda: node_reports.write(app.backend.client, "cpu@localhost", full))
        waiting = [*iter(lambda: connection.default_channel.basic_get("cpu", no_ack=True), None)]
    assert result.busy == {"cpu": ["cpu@localhost"]}
    assert [each.properties["priority"] for each in waiting if each.headers["task"] == PROBE] == expected
