"""Every message is settled and the worker keeps running, whatever goes wrong."""

from __future__ import annotations

import time
from collections import Counter
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest
from billiard.einfo import ExceptionInfo
from celery import Celery, bootsteps
from celery.concurrency import solo, thread
from celery.exceptions import Reject
from celery.worker import state
from fuzz import Fuzzed, messages
from greenlet import GreenletExit, greenlet
from hypothesis import HealthCheck, given, settings
from redis.exceptions import ConnectionError as StoreAwayError
from workernode import Node

from clusterkit.runtime._compat.green_pools import mark_terminated_greenlets
from clusterkit.runtime._compat.prefork import _LoggedHandler, _lower_limit_first
from clusterkit.runtime._setup import protect
from clusterkit.runtime._worker.consumer import Consumer
from clusterkit.runtime._worker.error_boundary import Run, capture_errors
from clusterkit.runtime._worker.leaks import LeakFinder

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


#: The number of fuzzed messages with each outcome.
OUTCOMES: Counter[str] = Counter()


@settings(
    max_examples=400, deadline=None, database=None, suppress_health_check=[*HealthCheck], derandomize=False
)
@given(fuzzed=messages(NAME))
def test_every_fuzzed_message_is_settled_without_crashing_the_worker(node: Node, fuzzed: Fuzzed) -> None:
    message = node.receive(fuzzed)
    if not node.is_scheduled(message):
        outcome = node.outcome(node.number)
        assert outcome in {"ack", "dead"}, fuzzed
        OUTCOMES[outcome] += 1
    held = [request for request in state.reserved_requests.copy() if request.message is message]
    assert not held or state.active_requests, "no request is left behind"


def test_fuzzing_covers_both_acknowledged_and_dead_lettered_messages(node: Node) -> None:
    assert node
    if not OUTCOMES:
        pytest.skip("the test before this one did not run")
    assert OUTCOMES["ack"], OUTCOMES  # the counts are random
    assert OUTCOMES["dead"], OUTCOMES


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
    terminated: list[int] = []
    pool = SimpleNamespace(terminate_job=lambda pid, signal: terminated.append(pid))
    mark_terminated_greenlets(pool)
    started: list[str] = []

    def run() -> None:
        pool.terminate_job(1)
        capture_errors(started.append, "started")

    pool._pool_map = {1: greenlet(run), 2: greenlet(run)}
    pool._pool_map[1].switch()
    assert (terminated, started) == ([], [])
    pool.terminate_job(2)
    assert terminated == [2]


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


class Held:
    """A reserved request."""

    name, id, acknowledged = "shop.ping", "1", False

    def __init__(self) -> None:
        self.requeued: list[bool] = []

    def reject(self, *, requeue: bool) -> None:
        self.acknowledged = True
        self.requeued.append(requeue)


@pytest.fixture
def held() -> Iterator[Held]:
    request = Held()
    state.task_reserved(request)
    yield request
    state.task_ready(request)


def finder(runs: set[int], slots: Any = None, jobs: int = 0) -> LeakFinder:
    return LeakFinder(
        SimpleNamespace(
            blueprint=SimpleNamespace(state=bootsteps.RUN),
            boundary=SimpleNamespace(is_in_pool=lambda request: id(request) in runs),
            batches=None,
            waiting=(),
            controller=SimpleNamespace(semaphore=slots),
            pool=SimpleNamespace(
                uses_semaphore=slots is not None, _pool=SimpleNamespace(_cache=dict.fromkeys(range(jobs)))
            ),
        )
    )


def test_requeues_and_reports_a_leaked_message_after_two_checks(held: Held) -> None:
    leaks = finder(set())
    leaks.check()
    assert held.requeued == []
    leaks.check()
    assert held.requeued == [True]
    assert held not in state.reserved_requests
    stats = leaks.to_json()
    assert (stats["messages"], stats["last"][0]["task"], stats["last"][0]["id"]) == (1, "shop.ping", "1")


def test_a_running_or_waiting_message_is_not_a_leak(held: Held) -> None:
    waiting = SimpleNamespace(initial_value=2, value=0, _waiting=[(None, (held,), {})])
    for leaks in (finder({id(held)}), finder(set(), waiting, jobs=2)):
        leaks.check()
        leaks.check()
        assert held.requeued == []
        assert leaks.to_json()["messages"] == 0


def test_releases_a_leaked_slot_after_two_checks() -> None:
    released: list[int] = []
    slots = SimpleNamespace(initial_value=4, value=1, _waiting=[], release=lambda: released.append(1))
    leaks = finder(set(), slots, jobs=2)
    leaks.check()
    assert not released
    leaks.check()
    assert len(released) == leaks.to_json()["slots"] == 1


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
