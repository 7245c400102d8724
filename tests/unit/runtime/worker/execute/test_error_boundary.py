"""Every message is settled and the worker keeps running, whatever goes wrong."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

import gevent
import pytest
from billiard.einfo import ExceptionInfo
from celery import Celery
from celery.concurrency import gevent as gevent_pool
from celery.concurrency import solo, thread
from celery.exceptions import Reject
from celery.worker import state
from greenlet import GreenletExit
from hypothesis import HealthCheck, given, settings
from redis.exceptions import ConnectionError as StoreAwayError

from clusterkit.runtime.compat.worker.green_pools import mark_terminated_greenlets
from clusterkit.runtime.compat.worker.prefork import _LoggedHandler, _lower_limit_first
from clusterkit.runtime.configuration import protect
from clusterkit.runtime.worker.consumer import Consumer
from clusterkit.runtime.worker.execute.error_boundary import Run, capture_errors
from tests.support.fakes.workernode import Node
from tests.support.harness import eventually
from tests.support.inputs.malformed_messages import Fuzzed, messages

if TYPE_CHECKING:
    from collections.abc import Iterator

NAME = "unit.echo"


@pytest.fixture(params=[solo.TaskPool, thread.TaskPool], ids=["solo", "threads"], scope="module")
def node(request: pytest.FixtureRequest) -> Iterator[Node]:
    app = protect(Celery("unit", broker="memory://", backend="cache+memory://", set_as_current=False))

    @app.task(name=NAME, shared=False)
    def echo(*args: Any, **kwargs: Any) -> Any:
        return args, kwargs

    made = Node(app, request.param, Consumer)
    with made.activated():
        yield made


@pytest.mark.filterwarnings("ignore:Exception raised outside body")  # Celery's, for an unfit callback
def test_every_fuzzed_message_is_settled_without_crashing_the_worker(node: Node) -> None:
    outcomes = set()

    @settings(
        max_examples=150,
        deadline=None,
        database=None,
        suppress_health_check=[*HealthCheck],
    )
    @given(fuzzed=messages(NAME))
    def receive(fuzzed: Fuzzed) -> None:
        message = node.receive(fuzzed)
        if not node.is_scheduled(message):
            outcome = node.outcome(node.number)
            assert outcome in {"ack", "dead"}, fuzzed
            outcomes.add(outcome)

        def is_released() -> bool:
            held = [request for request in state.reserved_requests.copy() if request.message is message]
            return not held or bool(state.active_requests)

        # A pool thread rejects a message before it releases the request.
        eventually(is_released, what="no request is left behind", every=0.001)

    receive()
    assert outcomes == {"ack", "dead"}, "the examples cover both outcomes"


def valid(**headers: Any) -> Fuzzed:
    return Fuzzed({"task": NAME, "id": str(time.monotonic_ns()), **headers}, b"[[1], {}, {}]")


def test_a_valid_message_runs_and_is_acknowledged(node: Node) -> None:
    before = time.monotonic()
    message = node.receive(valid())
    assert message.arrived >= before, "the consumer timeout counts from arrival"
    assert node.outcome(node.number) == "ack"
    assert node.app.AsyncResult(message.headers["id"]).get() == [[1], {}]


def failing(error: BaseException) -> Any:
    def fail(*_: Any, **__: Any) -> None:
        raise error

    return fail


@pytest.mark.parametrize(
    ("error", "outcome"),
    [(ZeroDivisionError("a defect"), "dead"), (MemoryError(), "dead"), (StoreAwayError("away"), "requeue")],
)
@pytest.mark.parametrize("place", ["on_success", "execute_using_pool", "revoked"])
def test_an_error_in_the_main_process_rejects_only_its_own_message(
    node: Node, monkeypatch: pytest.MonkeyPatch, place: str, error: Exception, outcome: str
) -> None:
    """No known message causes these errors, so they are injected into Celery's code after validation."""
    create = node.consumer.create_task_handler
    received: list[Any] = []

    def take(request: Any) -> None:
        monkeypatch.setattr(type(request), place, failing(error))
        received.append(request)
        node.consumer.boundary.process(request)

    monkeypatch.setattr(node.consumer, "on_task_request", take)
    node.consumer.update_strategies()
    node.receive(valid())
    assert node.outcome(node.number) == outcome
    assert received[0] not in state.reserved_requests
    assert received[0] not in state.active_requests
    monkeypatch.undo()
    node.consumer.update_strategies()
    assert create
    node.receive(valid())
    assert node.outcome(node.number) == "ack"


def test_returns_the_exception_of_a_thread_or_greenlet() -> None:
    outcome = capture_errors(failing(Reject("no")))
    assert isinstance(outcome, ExceptionInfo)
    assert capture_errors(lambda value: value, 5) == 5
    with pytest.raises(GreenletExit):
        capture_errors(failing(GreenletExit()))


def test_a_greenlet_that_is_terminated_early_does_not_start_its_task() -> None:
    """The greenlet terminates itself in the accept callback, which must continue and settle the message."""
    pool = gevent_pool.TaskPool(limit=2)
    mark_terminated_greenlets(pool)
    pool.start()
    started: list[str] = []
    accepted: list[int] = []

    def terminate_itself(job: int, _when: float) -> None:
        pool.terminate_job(job)
        gevent.sleep(0.001)  # as when it writes to the broker; a kill would arrive here
        accepted.append(job)

    pool.apply_async(capture_errors, (started.append, "early"), callback=id, accept_callback=terminate_itself)
    pool.on_stop()
    assert (len(accepted), started) == (1, [])

    def run() -> None:
        started.append("running")
        gevent.sleep(60)
        started.append("not terminated")

    pool.apply_async(run, callback=id, accept_callback=lambda job, _: accepted.append(job))
    gevent.sleep(0)
    pool.terminate_job(accepted[1])
    pool.stop()
    assert started == ["running"]


@pytest.mark.parametrize(
    ("soft", "hard", "set_soft"), [(300, 3, None), (3, 3, None), (3, 300, 3), (3, None, 3), (None, 3, None)]
)
def test_ignores_a_soft_limit_that_is_not_below_the_hard_limit(
    soft: int | None, hard: int | None, set_soft: int | None
) -> None:
    limits: list[Any] = []
    _lower_limit_first(lambda *given: limits.append(given))("job", soft, hard)
    assert limits == [("job", set_soft, hard)]


def test_an_error_in_a_pool_result_handler_does_not_stop_the_event_loop() -> None:
    assert _LoggedHandler(lambda value: value, ())(5) == 5
    assert _LoggedHandler(failing(TypeError("a limit")), ())(5) is None
    with pytest.raises(KeyError):
        _LoggedHandler(failing(KeyError()), ())(5)
    with pytest.raises(ConnectionError):
        _LoggedHandler(failing(ConnectionResetError()), (ConnectionError,))(5)


def test_a_run_is_over_when_its_greenlet_finishes_or_is_collected() -> None:
    class Greenlet:
        done = False

        def ready(self) -> bool:
            return self.done

    run, greenlet = Run(), Greenlet()
    assert not run.is_over
    run.follow(greenlet)
    assert not run.is_over
    greenlet.done = True
    assert run.is_over
    greenlet.done = False
    del greenlet
    assert run.is_over
