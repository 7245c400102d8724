"""Concurrent calls and `aio` on a real RabbitMQ and Valkey. The reference is a call that is alone."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest
from amqp import ChannelError
from celery import Celery, Task, chord, group, signals
from celery.app.routes import MapRoute
from celery.exceptions import TaskRevokedError
from celery.exceptions import TimeoutError as CeleryTimeoutError
from kombu.exceptions import DecodeError, EncodeError

from clusterkit.runtime import aio
from clusterkit.runtime.compat.app import call_path
from clusterkit.runtime.compat.monitoring import announcer
from clusterkit.runtime.contract.headers import SENT
from clusterkit.runtime.contract.queues import EXCHANGE
from clusterkit.runtime.core.publish import frames, line, sharing
from clusterkit.runtime.core.store import revokes
from clusterkit.runtime.errors import (
    MessageTooLargeError,
    NotAllowedError,
    PublishTimeoutError,
    WaitTimeoutError,
)
from tests.component.runtime.core.publish.test_groups import (
    CANVASES,
    anonymous,
    app_of,
    generated,
    members,
    nothing,
    numbers,
    receiving,
    taken,
)
from tests.support.clusters.faults import OF_A_PUBLISH, Faults, of
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import ENVIRONMENT, WAIT_TIMEOUT, eventually

LIVE = {
    "queues": {"default": {}, "cpu": {}, "io": {"max_length": 1}},
    "producers": [{"name": "narrow", "queues": ["default"]}],
}
Send = Callable[..., Any]


@pytest.fixture
def faults(live: LiveCluster) -> Iterator[Faults]:
    with of(live) as found:
        for queue in LIVE["queues"]:
            found.channel.queue_purge(queue)
        yield found


@pytest.fixture
def app(faults: Faults, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.setattr(line, "_IDLE", 2.0)
    with app_of(faults) as made:
        yield made


def beside_another_call(signature: Any, **options: Any) -> Any:
    signature.app.producer_pool.calls.add("another call")
    return signature.apply_async(**options)


def awaited(signature: Any, **options: Any) -> Any:
    return asyncio.run(aio.send(signature, **options))


both_ways = pytest.mark.parametrize("send", [beside_another_call, awaited])


@both_ways
def test_sends_and_announces_the_same_as_a_call_that_is_alone(
    faults: Faults, app: Any, send: Send, monkeypatch: pytest.MonkeyPatch
) -> None:
    def observed(send: Send) -> list[str]:
        events, announced = list[str](), list[str]()  # apart, because a group's confirms arrive at any time
        monkeypatch.setattr(announcer, "send", lambda *event: announced.append(repr(event[-1]["args"])))

        def record(signal: Any, headers: Any, **details: Any) -> None:
            details.pop("properties", None)
            events.append(repr((signal.name, {**headers, SENT: 0}, details)))

        with receiving(signals.before_task_publish, record), receiving(signals.after_task_publish, record):
            for signature in generated(app):
                if signature.options.get("serializer") != "latin":
                    send(signature)
            for options in ({"compression": "zlib"}, {"queue": "cpu"}, {"task_id": "é"}, {"retry": False}):
                send(app.signature("elsewhere", ["x" * 2**17], app=app), **options)
            for name in ("chord", "chains", "stamps", "chunks"):
                send(CANVASES[name](app))
        found = [message for queue in ("default", "cpu") for message in taken(faults, queue)]
        for message in found:
            assert message.headers.pop(SENT)
            message.properties.update(expiration="expiration" in message.properties, reply_to="")
        return anonymous(
            [*events, *announced, *(repr((message.properties, message.body)) for message in found)]
        )

    with mock.patch.object(Celery, "thread_oid", "oid"):
        alone = observed(lambda signature, **options: signature.apply_async(**options))
        assert not app.producer_pool.lines
        assert observed(send) == alone
    assert len(app.producer_pool.lines) == 2, "one for small messages, and one for large ones"


def test_a_repeated_call_sends_and_announces_the_same_from_its_template(
    faults: Faults, app: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def observed(send: Send) -> list[str]:
        seen = list[str]()

        def announce(_connection: Any, _kind: str, _id: str, fields: dict[str, Any]) -> None:
            seen.append(repr(fields | {"published": 0}))

        def repeat(signature: Any, **options: Any) -> None:
            for number in range(4):
                again = signature.clone()
                again.args = (number, *signature.args[1:]) if signature.args else ()
                result = send(again, **options)
                seen.append(repr((type(result), result.id, result.ignored, result.parent)))

        def add_header(headers: Any, **_: Any) -> None:
            headers["tenant"] = "a"

        monkeypatch.setattr(announcer, "send", announce)
        for signature in generated(app):
            if signature.options.get("serializer") != "latin":
                repeat(signature)
        one, tags = app.tasks["one"].s(0), ["a"]
        for options in ({"compression": "zlib"}, {"queue": "cpu", "priority": 3}, {"ignore_result": True}):
            repeat(app.signature("elsewhere", [0, "x" * 2**17], app=app), **options)
        repeat(one, headers={"tags": tags})
        tags.append("b")
        repeat(one, headers={"tags": ["a"]})
        repeat(one)
        with receiving(signals.before_task_publish, add_header):
            repeat(one)
        repeat(app.signature("elsewhere", [0], app=app))
        with mock.patch.object(app.amqp.router, "routes", [MapRoute({"elsewhere": "cpu"})]):
            repeat(app.signature("elsewhere", [0], app=app))
        found = [message for queue in ("default", "cpu") for message in taken(faults, queue)]
        for message in found:
            assert message.headers.pop(SENT)
            message.properties.update(expiration="expiration" in message.properties)
        return anonymous([*seen, *(repr((message.properties, message.body)) for message in found)])

    plain = observed(lambda signature, **options: signature.apply_async(**options))
    with mock.patch.object(
        frames.Template, "message", autospec=True, side_effect=frames.Template.message
    ) as copy:
        assert observed(awaited) == plain
    assert copy.call_count > 10


def test_a_copy_of_a_template_has_its_own_errors_and_is_sent_alone_as_it_was(
    faults: Faults, app: Any
) -> None:
    @app.task(name="strict", shared=False)
    def one(number: Any) -> None: ...

    for number in range(3):
        awaited(one.s(number))
    with pytest.raises(TypeError):
        awaited(one.s(*range(9)))
    with pytest.raises(EncodeError):
        awaited(one.s(object()))
    with mock.patch.object(line.Line, "add", lambda _, call: call.end(line.Outcome.HANDED_BACK)):
        result = awaited(one.s(7))
    *_, before, last = taken(faults)
    assert (last.headers["id"], last.properties["correlation_id"]) == (result.id, result.id)
    assert (last.headers["argsrepr"], last.headers.keys()) == ("(7,)", before.headers.keys())


@both_ways
def test_concurrent_calls_share_a_connection_and_wait_for_their_own_confirms(
    faults: Faults, app: Any, send: Send
) -> None:
    send(app.tasks["one"].s(-1))
    connections = len(faults.tap.clients)
    with ThreadPoolExecutor(64) as threads:
        with faults.tap.confirms:
            calls = [threads.submit(send, member) for member in members(app, 64)]
            eventually(lambda: faults.tap.events.count("publish") == 65, what="all are sent", every=0.01)
            assert not any(call.done() for call in calls)
        ids = {call.result().id for call in calls}
    assert ids < {message.headers["id"] for message in taken(faults)}
    assert len(faults.tap.clients) <= connections + 1, "the announcements have a connection too"


@both_ways
@pytest.mark.parametrize("fault", OF_A_PUBLISH)
def test_a_call_that_is_not_confirmed_raises_what_it_would_alone(
    faults: Faults, app: Any, send: Send, fault: str
) -> None:
    def error_of(send: Send) -> tuple[type, str]:
        send(app.tasks["one"].s(0))
        with getattr(faults, fault)(EXCHANGE), pytest.raises((PublishTimeoutError, ChannelError)) as raised:
            send(app.tasks["one"].s(1), timeout=2 if fault == "withheld_confirm" else None, retry=False)
        assert send(app.tasks["one"].s(2)).id in {message.headers["id"] for message in taken(faults)}
        return type(raised.value), str(raised.value)[:28]

    assert error_of(lambda signature, **options: signature.apply_async(**options)) == error_of(send)


@both_ways
def test_a_bad_message_fails_in_its_caller(faults: Faults, app: Any, send: Send) -> None:
    for bad, kind in ((object(), EncodeError), ("x" * 2**24, MessageTooLargeError)):
        with pytest.raises(kind):
            send(app.tasks["one"].s(bad))
    assert "publish" not in faults.tap.events


def test_a_refused_call_neither_fails_nor_repeats_the_others(faults: Faults) -> None:
    async def main() -> list[Any]:
        queues = ["default", "cpu"] * 30
        calls = [aio.send(app.tasks["one"].s(number), queue=queue) for number, queue in enumerate(queues)]
        return await asyncio.gather(*calls, return_exceptions=True)

    faults.cluster.declare()  # a fault that deletes the exchange also deletes its topic permissions
    with app_of(faults, "producer-narrow") as app:
        with pytest.raises(NotAllowedError):
            app.tasks["one"].apply_async(queue="cpu")
        outcomes = asyncio.run(main())
    assert all(isinstance(outcome, NotAllowedError) for outcome in outcomes[1::2])
    assert [message.headers["id"] for message in taken(faults)] == [result.id for result in outcomes[::2]]


@both_ways
def test_a_full_queue_holds_up_only_its_own_calls(faults: Faults, app: Any, send: Send) -> None:
    with contextlib.suppress(PublishTimeoutError):
        while True:
            app.tasks["one"].apply_async([-1], queue="io", retry=False)
    with ThreadPoolExecutor(12) as threads:  # more than the pool's connections
        refused = [threads.submit(send, member) for member in members(app, 12, queue="io")]
        eventually(lambda: faults.tap.events.count("publish") > 24, what="they are repeated", every=0.01)
        send(app.tasks["one"].s(0))
        with pytest.raises(PublishTimeoutError, match="the queue is full"):
            send(app.tasks["one"].s(-1), queue="io", retry=False)
        assert not any(call.done() for call in refused)
        arrived: list[int] = []
        eventually(
            lambda: arrived.extend(numbers(faults, "io")) or all(call.done() for call in refused),
            what="the queue takes them all",
        )
    assert {*arrived, *numbers(faults, "io")} == {*range(-1, 12)}


def test_calls_outlast_an_outage_unless_they_were_cancelled(faults: Faults, app: Any) -> None:
    async def main() -> None:
        with faults.tap.outage():
            kept, cancelled = (asyncio.create_task(aio.send(member)) for member in members(app, 2))
            with pytest.raises(PublishTimeoutError, match="the broker cannot be reached"):
                await aio.send(app.tasks["one"].s(2), retry=False)
            cancelled.cancel()
            await asyncio.wait([cancelled])
        await kept

    asyncio.run(main())
    assert numbers(faults) == [0]


def test_a_line_ends_when_it_is_idle_and_starts_again(
    faults: Faults, app: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(line, "_IDLE", 0.05)
    for number in range(2):
        awaited(app.tasks["one"].s(number))
        (own,) = app.producer_pool.lines.values()
        eventually(lambda own=own: not own._owner.locked(), what="the thread ends", every=0.05)  # type: ignore[misc]
    assert numbers(faults) == [0, 1]


def test_a_call_is_sent_alone_if_no_thread_can_start(faults: Faults, app: Any) -> None:
    with mock.patch.object(threading.Thread, "start", autospec=True, side_effect=refusing_publishers):
        beside_another_call(app.tasks["one"].s(0), expires=600, headers={"a": 1}, tenant="t")
    app.producer_pool.calls.clear()
    app.tasks["one"].apply_async((0,), expires=600, headers={"a": 1}, tenant="t")
    shown = [{**message.headers, SENT: 0, "expires": 0, "id": 0, "root_id": 0} for message in taken(faults)]
    assert shown[0] == shown[1]


def refusing_publishers(thread: threading.Thread, start: Any = threading.Thread.start) -> None:
    if thread.name == "publisher":
        raise RuntimeError("can't start new thread")
    start(thread)


FORKING = """
import sys
if sys.argv[1] == "gevent":
    from gevent import monkey
    monkey.patch_all()
elif sys.argv[1] == "eventlet":
    import eventlet
    eventlet.monkey_patch()
import os, warnings
from concurrent.futures import ThreadPoolExecutor
from celery import Celery
from clusterkit.runtime import configure

warnings.simplefilter("ignore")
app = configure(Celery("forking"))

def send(start):
    app.send_task("one", [start])
    with ThreadPoolExecutor(20) as threads:
        [*threads.map(lambda number: app.send_task("one", [number]), range(start + 1, start + 100))]
    assert app.producer_pool.lines

send(0)
if sys.argv[1] == "eventlet":  # a child would share the hub's epoll
    send(100), send(200), os._exit(0)
child = os.fork()
send(100 if child else 200)
os._exit(os.waitpid(child, 0)[1] and 1 if child else 0)
"""


@pytest.mark.parametrize("kind", ["threads", "gevent", "eventlet"])
def test_threads_and_greenlets_share_a_line_but_not_with_a_forked_process(faults: Faults, kind: str) -> None:
    variables = {"CLUSTERKIT_CONFIG": str(faults.cluster.home / "client.json")}
    command = [sys.executable, "-c", FORKING, kind]
    subprocess.run(command, env=ENVIRONMENT | variables, check=True, timeout=WAIT_TIMEOUT)
    assert sorted(numbers(faults)) == [*range(300)]


def test_a_fork_without_pythons_hooks_gets_a_new_pool(app: Any) -> None:
    inherited = app.producer_pool
    with mock.patch.object(os, "getpid", return_value=os.getpid() + 1):
        assert app.producer_pool.connections is not inherited.connections


def test_the_apps_own_apply_async_runs_in_a_thread_with_the_callers_context(faults: Faults, app: Any) -> None:
    tenant, seen = contextvars.ContextVar[str]("tenant"), []

    class Careful(Task):  # type: ignore[type-arg, unused-ignore]
        def apply_async(self, *args: Any, **options: Any) -> Any:
            try:
                return super().apply_async(*args, **options)
            except ChannelError:
                seen.append((tenant.get(), threading.current_thread() is threading.main_thread()))
                raise

    tenant.set("tea")
    careful = app.task(name="careful", base=Careful, shared=False)(nothing)
    with faults.missing_route(EXCHANGE), pytest.raises(ChannelError):
        awaited(careful.s())
    assert seen == [("tea", False)]


def test_the_patch_of_send_task_does_not_hide_an_earlier_wrapper(app: Any) -> None:
    assert call_path.is_library(Celery.send_task)
    with mock.patch.object(Celery.send_task, "clusterkit_wraps", nothing):
        assert frames.has_custom_call(app, "one")


def test_after_task_publish_follows_the_confirm(faults: Faults, app: Any) -> None:
    seen = []
    with receiving(signals.after_task_publish, lambda **_: seen.append(faults.tap.events[-1])):
        awaited(app.tasks["one"].s())
        with faults.missing_route(EXCHANGE), pytest.raises(ChannelError):
            awaited(app.tasks["one"].s())
    assert seen == ["confirm"]


def test_delay_on_an_event_loop_advises_once(app: Any, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        await aio.send(app.tasks["one"].s())
        assert "aio.send" not in caplog.text
        app.tasks["one"].delay()
        app.tasks["one"].delay()

    sharing._advise.cache_clear()
    app.tasks["one"].delay()
    asyncio.run(main())
    assert caplog.text.count("aio.send") == 1


def test_a_caller_that_reads_no_result_does_not_subscribe(faults: Faults, app: Any) -> None:
    results = [app.tasks["one"].delay(), *group(members(app)).delay()]
    assert app.backend.result_consumer._pubsub is None
    called, progress = [], []
    results[1].then(called.append)
    with app_of(faults, "worker") as worker:
        worker.backend.mark_as_done(results[1].id, 1)
        worker.backend.store_result(results[0].id, 50, "PROGRESS")

        def on_message(meta: Any) -> None:
            if meta["status"] == "PROGRESS":
                progress.append(meta["result"])
                worker.backend.mark_as_done(results[0].id, 0)

        assert results[0].get(timeout=5, on_message=on_message) == 0, "sooner than the poll"
    assert (progress, called) == ([50], [results[1]])


def test_a_wait_returns_and_raises_what_get_does(faults: Faults, app: Any) -> None:
    def result(name: str, parent: Any = None) -> Any:
        return app.AsyncResult(f"wait-{name}", parent=parent)

    def ignored() -> Any:
        made = result("never")
        made.ignored = True
        return made

    def together(*results: Any) -> Any:
        return app.GroupResult("group", [*results])

    cases: list[Callable[[], Any]] = [
        *(lambda name=name: result(name) for name in ("one", "failed", "revoked", "garbled")),  # type: ignore[misc]
        ignored,
        together,
        lambda: result("one", result("two")),
        lambda: result("one", together(result("two"), result("failed"))),
        lambda: together(result("one"), together(result("two"), result("one")), ignored()),
        lambda: together(result("one"), result("failed")),
    ]
    with app_of(faults, "worker") as worker:
        worker.backend.mark_as_done("wait-one", {"é": [1]})
        worker.backend.mark_as_done("wait-two", None)
        worker.backend.mark_as_failure("wait-failed", KeyError("no row"))
        worker.backend.client.zadd(revokes.KEY, {"wait-revoked": 1})
        worker.backend.set(worker.backend.get_key_for_task("wait-garbled"), b"not JSON")

    def outcome(call: Callable[..., Any], *args: Any, **options: Any) -> str:
        try:
            return f"returned {call(*args, **options)!r}"
        except (KeyError, TaskRevokedError, DecodeError) as error:
            return f"raised {error!r}"

    for case in cases:
        for propagate in (True, False):
            expected = outcome(case().get, timeout=WAIT_TIMEOUT, propagate=propagate)
            assert outcome(asyncio.run, aio.wait(case(), WAIT_TIMEOUT, propagate=propagate)) == expected
    for stuck in (result("never", result("failed")), together(result("never"), result("failed"))):
        with pytest.raises(KeyError):
            asyncio.run(aio.wait(stuck, WAIT_TIMEOUT))
    with pytest.raises(WaitTimeoutError) as raised:
        asyncio.run(aio.wait(result("never"), 0.05))
    assert isinstance(raised.value, CeleryTimeoutError)


def test_5000_waits_use_one_thread_and_one_connection(faults: Faults, app: Any) -> None:
    def connections() -> int:
        return int(operator.backend.client.info("stats")["total_connections_received"])

    def finish() -> None:
        with worker.backend.client.pipeline(transaction=False) as pipe:
            for number in range(5_000):
                meta = {"status": "SUCCESS", "result": number, "task_id": f"many-{number}"}
                pipe.set(worker.backend.get_key_for_task(f"many-{number}"), json.dumps(meta))
            pipe.execute()

    async def main() -> None:
        threads, opened = {*threading.enumerate()}, connections()
        waits = [asyncio.create_task(aio.wait(app.AsyncResult(f"many-{n}"))) for n in range(5_000)]
        await asyncio.sleep(0)
        assert len({*threading.enumerate()} - threads) <= 1
        waits.pop().cancel()
        finish()
        assert await asyncio.gather(*waits) == [*range(4_999)]
        assert await aio.wait(app.AsyncResult("many-4999")) == 4_999, "cancelling has left it alone"
        assert connections() - opened <= 1

    with app_of(faults, "worker") as worker, app_of(faults, "operator") as operator:
        worker.backend.client.ping()
        asyncio.run(main())


def test_a_wait_for_a_chord_and_bad_input(faults: Faults, app: Any) -> None:
    result = awaited(chord(members(app, 2), app.tasks["other"].s()))
    with app_of(faults, "worker") as worker:
        worker.backend.mark_as_done(result.id, "body")
    assert asyncio.run(aio.wait(result)) == "body"
    with pytest.raises(TypeError, match="expected a signature"):
        awaited(app.tasks["one"])
    with pytest.raises(TypeError, match="expected the result"):
        asyncio.run(aio.wait("an id"))  # type: ignore[arg-type]
