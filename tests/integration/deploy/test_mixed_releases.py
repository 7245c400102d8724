"""A node defers the messages that only another release can run, and fails them if no such release comes."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import twoversions
from celery import Celery, chord
from celery.exceptions import TaskRevokedError

from clusterkit.ops.queues import dead_letters
from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime.contract.counters import BAD_OUTCOMES
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.headers import DEFERRED
from clusterkit.runtime.contract.replies import OUTCOMES_COMMAND
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.errors import DeadLetterError
from clusterkit.runtime.monitor.queues.dead_message import Selection
from tests.support.clusters.workers import Workers
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually

pytestmark = pytest.mark.live_services()
TIMEOUT = 3_600
LIVE = {"unknown_task_timeout": TIMEOUT}
#: The tasks of `twoversions` that get a new keyword, each defined in another way.
CHANGED = ("scale", "decorated", "claimed", "lenient", "custom", "retried", "keyed", "early", "awaited")


@pytest.fixture(scope="module")
def shared(cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Workers]:
    folder: Path = tmp_path_factory.mktemp("workers")
    with contextlib.closing(Workers(cluster, "default", folder, "twoversions")) as workers:
        workers.wait_until_ready(workers.launch("twoversions", "--concurrency=1", CLUSTERKIT_RELEASE="old"))
        yield workers


@pytest.fixture
def workers(shared: Workers) -> Iterator[Workers]:
    """The workers, of which only the old release's node runs."""
    yield shared
    for name in list(shared.nodes)[1:]:
        shared.stop(name)  # after a kill, the old node could receive a message again
        shared.join(name)


@pytest.fixture
def app(cluster: LocalCluster) -> Celery:
    """A producer with the code of the new release."""
    return twoversions.define(cluster.producer(), is_new=True)


@pytest.fixture(params=["with the node's code", "by name"])
def same(cluster: LocalCluster, request: pytest.FixtureRequest) -> Celery:
    """A producer that gives no evidence of another release."""
    producer = cluster.producer()
    return producer if request.param == "by name" else twoversions.define(producer, is_new=False)


def ask(workers: Workers, command: str) -> Any:
    """Return the old node's reply to a control command."""
    node = next(iter(workers.nodes))
    with operator_app(workers.cluster.model) as operator:
        (reply,) = operator.control.broadcast(command, destination=[node], reply=True, timeout=WAIT_TIMEOUT)
    return reply[node]


def counted(workers: Workers, outcome: str) -> dict[str, int]:
    tasks = ask(workers, OUTCOMES_COMMAND)["tasks"]
    return {name: counts[outcome] for name, counts in tasks.items() if counts[outcome]}


def kept(cluster: LocalCluster) -> tuple[int, int]:
    return cluster.waiting(FAILED), cluster.waiting(DEAD_LETTERS)


@pytest.mark.gate
def test_a_correct_release_causes_no_failure_beside_an_old_node(workers: Workers, app: Celery) -> None:
    def call(name: str, *args: Any, **kwargs: Any) -> Any:
        return app.signature(name, args, kwargs)

    def harm() -> object:
        return kept(workers.cluster), [counted(workers, outcome) for outcome in BAD_OUTCOMES]

    before = harm()

    # A web app of the new release is deployed before its workers.
    sent: list[tuple[Any, object]] = [(call(name, 2, times=3).delay(), 6) for name in CHANGED]
    sent += [((call("scale", 2) | call(name, times=3)).delay(), 6) for name in ("scale", "decorated")]
    sent += [(chord([call("scale", 1), call("scale", 2)], call("total"))(), 3)]
    sent += [(call("celery.map", task=call("total"), it=[[1, 2]]).delay(), [3])]
    sent += [(unknown := call("total", [4]).delay(), 4)]
    names = {*CHANGED, "total", "celery.map"}
    eventually(
        lambda: counted(workers, "incompatible").keys() >= names or any(result.ready() for result, _ in sent),
        what="the old node has deferred each task",
    )
    assert [result.result for result, _ in sent if result.ready()] == []
    assert "has no parameter times" in ask(workers, "stats")["clusterkit_incompatible"]["retried"]
    assert f"total[{unknown.id}] is deferred for up to {TIMEOUT} s" in workers.log(next(iter(workers.nodes)))

    workers.wait_until_ready(workers.launch("twoversions", "--pool=threads", CLUSTERKIT_RELEASE="new"))
    orders = [call("order", number).delay() for number in range(20)]
    totals = [app.AsyncResult(order.get(timeout=WAIT_TIMEOUT)).get(timeout=WAIT_TIMEOUT) for order in orders]
    assert totals == [3 * number for number in range(20)]
    assert [result.get(timeout=WAIT_TIMEOUT) for result, _ in sent] == [value for _, value in sent]
    assert harm() == before

    # Celery calls this kind of errback in the process of the task that has failed.
    failing = [call("scale", None).apply_async(link_error=call("explain")) for _ in range(4)]
    runs = workers.folder / "runs"
    eventually(
        lambda: set(runs.read_text().splitlines()) == {f"{result.id} TypeError" for result in failing},
        what="the new errback has run for each failure",
    )
    workers.cluster.take(FAILED, len(failing))


def test_does_not_defer_a_call_that_works_or_that_fails_inside_the_task(
    workers: Workers, app: Celery
) -> None:
    before = counted(workers, "incompatible")
    assert app.send_task("custom", [1], {"tenant": "a"}).get(timeout=WAIT_TIMEOUT) == 1
    with pytest.raises(TypeError, match="unsupported operand"):
        app.send_task("decorated", [None]).get(timeout=WAIT_TIMEOUT)
    workers.cluster.take(FAILED, 1)
    steps = [app.signature("scale", [1]), app.signature("scale"), app.signature("total", queue="io")]
    (steps[0] | steps[1] | steps[2]).delay()
    (last,) = workers.cluster.take("io", 1)
    assert "clusterkit-release" not in last.headers, "a node of this release would not defer it"
    assert last.headers["clusterkit-parameters"] == "total(numbers)"
    assert counted(workers, "incompatible") == before


def test_a_wrong_keyword_behind_a_decorator_fails_and_is_kept(workers: Workers, same: Celery) -> None:
    result = same.send_task("claimed", [time.time_ns()], {"times": 2})
    with pytest.raises(TypeError, match="times"):
        result.get(timeout=WAIT_TIMEOUT)
    assert workers.cluster.take(FAILED, 1)[0].headers["id"] == result.id


@pytest.mark.gate
def test_mistakes_fail_at_once_and_delay_no_correct_step(workers: Workers, same: Celery) -> None:
    before = counted(workers, "incompatible")
    with pytest.raises(DeadLetterError, match="NotRegistered"):
        same.send_task("scael", [1]).get(timeout=WAIT_TIMEOUT)
    workers.cluster.take(DEAD_LETTERS, 1)
    assert (
        same.send_task("scale", [1], link_error=same.signature("nobody.has")).get(timeout=WAIT_TIMEOUT) == 1
    )
    with pytest.raises(TypeError, match="positional"):
        (same.signature("scale", [1]) | same.signature("scale", [2])).delay().get(timeout=WAIT_TIMEOUT)
    workers.cluster.take(FAILED, 1)
    assert counted(workers, "incompatible") == before


def test_a_step_that_gets_an_argument_from_apply_async_does_not_wait(workers: Workers, same: Celery) -> None:
    result = (same.signature("scale", [1]) | same.signature("injected")).delay()
    assert result.get(timeout=WAIT_TIMEOUT) == [1, "acme"]


def test_keeps_a_deferred_call_that_expires_with_the_reason(workers: Workers, app: Celery) -> None:
    # As a header, without the TTL by which a slow broker would expire the first delivery itself.
    expires = datetime.now(UTC) + timedelta(seconds=2)
    result = app.send_task(
        "lenient", [2], {"times": 3}, headers={DEFERRED: 1, "expires": expires.isoformat()}
    )
    with pytest.raises(TaskRevokedError):
        result.get(timeout=WAIT_TIMEOUT)
    eventually(lambda: workers.cluster.waiting(DEAD_LETTERS), what="the call is kept")
    ((_, dead),) = dead_letters.read(workers.cluster.model, Selection(), print)
    assert dead.worker
    assert dead.worker.detail.startswith(
        "expired while it waited for another release: on this node, lenient passes times to **kwargs"
    )
    assert workers.cluster.take(DEAD_LETTERS, 1)[0].headers["id"] == result.id


@pytest.mark.gate
def test_runs_a_call_whose_release_never_came_only_if_forced(workers: Workers, app: Celery) -> None:
    result = app.send_task("lenient", [2], {"times": 3}, headers={DEFERRED: TIMEOUT - 1})
    with pytest.raises(DeadLetterError, match=r"lenient passes times to .* failed retry --dead --force"):
        result.get(timeout=WAIT_TIMEOUT)
    eventually(lambda: workers.cluster.waiting(DEAD_LETTERS), what="the call is kept")
    workers.cluster.make("failed-retry", f"ID={result.id}", "DEAD=yes", "FORCE=yes")
    assert app.AsyncResult(result.id).get(timeout=WAIT_TIMEOUT) == 2
