"""Time limits, acknowledgements and concurrency limits of tasks, on real workers."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest
from celery import Celery, chord
from celery.canvas import xmap, xstarmap
from celery.exceptions import ChordError, TimeLimitExceeded

from clusterkit.runtime.compute.calls import CALL
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.headers import FAILURE
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.errors import BadInputError
from tests.support.clusters import everypool, faults
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually
from tests.support.servers.resultstore import suspended, unwritable

pytestmark = pytest.mark.live_services()
LIVE = everypool.LIVE | {"force_acks_late": True}


@pytest.fixture(scope="module")
def broker(cluster: LiveCluster) -> Iterator[faults.Faults]:
    with faults.of(cluster) as found:
        yield found


@pytest.fixture(scope="module", params=["prefork", "gevent"])
def workers(
    request: pytest.FixtureRequest, broker: faults.Faults, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Workers]:
    """One running worker, which connects through the tap of ``broker``."""
    folder = tmp_path_factory.mktemp("workers")
    with contextlib.closing(Workers(broker.cluster, "default", folder, "limitapp")) as made:
        made.file = replace(made.file, broker_url=broker.tapped(made.file.broker_url))
        options = ("--pool", request.param, "--concurrency=2")
        made.wait_until_ready(made.launch(ENTRY, *options, CLUSTERKIT_APP="limitapp:app"))
        yield made


def recorded(workers: Workers, task_id: str) -> list[str]:
    lines = (workers.folder / "runs").read_text().splitlines()
    return [line.split()[0] for line in lines if line.endswith(task_id)]


def take_failed(cluster: LocalCluster, number: int) -> dict[str, str]:
    """Remove the failed tasks. Return task id -> the class of the error."""
    return {
        message.headers["id"]: message.headers[FAILURE]["kind"] for message in cluster.take(FAILED, number)
    }


@pytest.mark.gate
def test_a_task_that_exceeds_its_time_limit_fails_once_and_is_kept(workers: Workers, app: Celery) -> None:
    alone = app.send_task("act", ["hang"], time_limit=2, link_error=app.signature("errback"))
    # Requests to a healthy store are no reason to requeue it.
    part = app.signature("act", ["report"], time_limit=2)
    part_id = part.freeze().id
    whole = chord([part], app.signature("act", immutable=True), app=app)()
    with pytest.raises(TimeLimitExceeded):
        alone.get(timeout=WAIT_TIMEOUT)
    with pytest.raises(ChordError, match="TimeLimitExceeded"):
        app.AsyncResult(whole.id).get(timeout=WAIT_TIMEOUT)
    assert take_failed(workers.cluster, 2) == dict.fromkeys([alone.id, part_id], "TimeLimitExceeded")
    assert recorded(workers, alone.id) == ["run", "errback", "signal"]


@pytest.mark.gate
@pytest.mark.parametrize("server", ["result store", "broker"])
def test_a_task_that_waits_for_a_server_at_its_time_limit_is_requeued(
    workers: Workers, app: Celery, broker: faults.Faults, server: str
) -> None:
    (node,) = workers.nodes
    with (
        store_client(broker.operator, retry_for=0) as admin,
        broker.withheld_confirm() if server == "broker" else unwritable(admin),
    ):
        action = "send" if server == "broker" else ""
        sent = app.send_task("act", [action], time_limit=4, link_error=app.signature("errback"))
        line = f"[{sent.id}] is requeued: it was waiting"
        eventually(lambda: line in workers.log(node), what="the task is requeued")
    assert sent.get(timeout=WAIT_TIMEOUT) == "done"
    assert (set(recorded(workers, sent.id)), workers.cluster.waiting(FAILED)) == ({"run"}, 0)


def start_chain(app: Celery, action: str, limit: int) -> Any:
    """Send two steps with an error callback, and return the last result. The first step does ``action``."""
    steps = app.signature("act", [action], time_limit=limit) | app.signature("act", immutable=True)
    return steps.on_error(app.signature("errback")).delay()


def limits_reached(workers: Workers, task_id: str) -> int:
    (node,) = workers.nodes
    return workers.log(node).count(f"[{task_id}]: Stack at the hard time limit")


def assert_only_continued(workers: Workers, last: Any) -> None:
    (node,) = workers.nodes
    step = last.parent.id
    ending = re.compile(rf"\[{step}\] (succeeded|is skipped)|Hard time limit .*\[{step}\]")
    eventually(
        lambda: ending.search(workers.log(node).rpartition(f"[{step}]: Stack")[2]), what="the step ends"
    )
    assert not re.search(rf"Hard time limit .*\[{step}\]", workers.log(node))
    assert (last.get(timeout=WAIT_TIMEOUT), last.parent.get(timeout=WAIT_TIMEOUT)) == ("done", "done")
    assert (set(recorded(workers, step)), workers.cluster.waiting(FAILED)) == ({"run"}, 0)


@pytest.mark.gate
def test_a_chain_goes_on_if_the_store_stalls_for_several_time_limits(
    workers: Workers, app: Celery, broker: faults.Faults
) -> None:
    last = start_chain(app, "gated", limit=4)
    step = last.parent.id
    eventually(lambda: (workers.folder / "runs").exists() and recorded(workers, step), what="the step runs")
    with store_client(broker.operator, retry_for=0) as admin, suspended(admin):
        (workers.folder / step).touch()
        eventually(lambda: limits_reached(workers, step) >= 2, what="the redelivery reaches its limit too")
    assert_only_continued(workers, last)


@pytest.mark.gate
def test_a_hard_time_limit_does_not_fail_a_step_that_has_sent_the_next(workers: Workers, app: Celery) -> None:
    last = start_chain(app, "linger", limit=2)
    eventually(lambda: limits_reached(workers, last.parent.id), what="the step reaches its limit")
    assert_only_continued(workers, last)
    assert recorded(workers, last.parent.id) == recorded(workers, last.id) == ["run"]


@pytest.mark.gate
@pytest.mark.parametrize("workers", ["prefork"], indirect=True)
@pytest.mark.usefixtures("workers")
def test_force_acks_late_runs_a_crashed_task_again_whatever_its_options(app: Celery) -> None:
    sent = [app.send_task(name) for name in ("decorated", "inherited", "annotated")]
    assert [result.get(timeout=WAIT_TIMEOUT) for result in sent] == ["delivered again"] * len(sent)


@pytest.mark.parametrize("workers", ["prefork"], indirect=True)
def test_refuses_calls_that_would_bypass_a_concurrency_limit(workers: Workers, app: Celery) -> None:
    def limited(number: int) -> int:
        return number

    refusal = "cannot run exclusive through chunks, map or starmap, .* clusterkit_concurrency_limit"
    call = app.signature("exclusive")
    sent = [xmap(call, [1], app=app).delay(), xstarmap(call, [[1]], app=app).delay()]
    for result in sent:  # this producer does not know the task
        with pytest.raises(BadInputError, match=refusal):
            result.get(timeout=WAIT_TIMEOUT)
    assert take_failed(workers.cluster, 2).keys() == {result.id for result in sent}
    assert xmap(app.signature("act"), [""], app=app).delay().get(timeout=WAIT_TIMEOUT) == ["done"]

    by_executor = app.send_task(
        CALL, ["limitapp:exclusive", [[1]], "celery-task-meta-none"], ignore_result=True
    )
    outcome = app.AsyncResult(by_executor.id)
    eventually(outcome.ready, what="the executor's call has ended")
    assert "the executor would ignore" in str(outcome.result["error"])

    task = app.task(limited, name="exclusive", shared=False, clusterkit_concurrency_limit=1)
    with pytest.raises(BadInputError, match=refusal):
        task.chunks([[1], [2]], 1).apply_async()
