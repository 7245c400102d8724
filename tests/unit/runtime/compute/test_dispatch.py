"""An error in the executor's thread affects only the calls concerned."""

from __future__ import annotations

import fcntl
import functools
import json
import os
import resource
import threading
import time
from collections.abc import Iterator
from concurrent.futures import CancelledError, Future, wait
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import redis.exceptions
from celery import Celery
from celery.backends.base import Backend
from kombu import compression, serialization

from clusterkit.runtime.compute import attachments, call_values, calls
from clusterkit.runtime.compute.chunks import Chunk
from clusterkit.runtime.compute.dispatch import Dispatcher
from clusterkit.runtime.compute.executor import CallFuture, _Submitted, _Work
from clusterkit.runtime.configuration import configure, protect
from clusterkit.runtime.contract.calls import CALL_CONTENT_TYPE
from clusterkit.runtime.errors import BadInputError


class Store:
    """A fake backend with an empty result store."""

    def __init__(self, app: Celery) -> None:
        self.exception_to_python = Backend(app).exception_to_python
        self.remove_pending_result = Mock()
        self.deleted: list[set[Any]] = []
        self.fail_fast_client = SimpleNamespace(
            pubsub=self.away, delete=lambda *keys: self.deleted.append(set(keys))
        )

    def get_key_for_task(self, task_id: str) -> bytes:
        return f"celery-task-meta-{task_id}".encode()

    def away(self, **_: Any) -> Any:
        raise redis.exceptions.ConnectionError("the store is away")

    def mget(self, keys: list[bytes]) -> list[None]:
        return [None for _ in keys]


@pytest.fixture
def dispatcher(monkeypatch: pytest.MonkeyPatch) -> Dispatcher:
    app = protect(configure(Celery("unit", broker="memory://", set_as_current=False)))
    monkeypatch.setattr(Celery, "backend", Store(app))
    made = Dispatcher(app, _Work(), queue=None)
    made._listen_at = time.monotonic() + 3_600
    return made


Settled = list[tuple[list[Any], dict[int, BaseException]]]


def chunk(items: list[Any], settled: Settled) -> Chunk:
    return Chunk(
        "m:f", calls.to_json(items), len(items), lambda values, errors: settled.append((values, errors))
    )


def send(dispatcher: Dispatcher, calls: Chunk) -> None:
    dispatcher._sent["id"] = calls
    dispatcher._dispatch("id", calls)


def single_call() -> Chunk:
    batch = _Submitted("m:f")
    batch.waiting.append((calls.to_json([[1]]), CallFuture()))
    taken = batch.take(1)
    assert taken
    return taken


def outcome(task_id: str, values: list[Any]) -> bytes:
    result = {"values": values, "errors": {}, "seconds": 0.1, "by": "node/1"}
    return json.dumps({"status": "SUCCESS", "task_id": task_id, "result": result}).encode()


def test_calls_wait_during_a_store_outage(dispatcher: Dispatcher) -> None:
    settled: Settled = []
    dispatcher._sent["id"] = chunk([[1]], settled)
    dispatcher._listener = SimpleNamespace(
        connection=SimpleNamespace(can_read=dispatcher._app.backend.away), close=lambda: None
    )
    dispatcher._polled_at = time.monotonic()
    dispatcher._round()
    assert dispatcher._listener is None
    assert not settled
    assert not dispatcher._work.closed


def test_unknown_result_type_fails_only_its_chunk(dispatcher: Dispatcher) -> None:
    first: Settled = []
    second: Settled = []
    dispatcher._sent |= {"a": chunk([[1], [2]], first), "b": chunk([[3]], second)}
    dispatcher._take(outcome("a", [1, {"__type__": "money", "__value__": 2}]))
    dispatcher._take(b"no json")
    dispatcher._take(outcome("b", [3]))
    assert list(first[0][1]) == [0, 1]
    assert "Unsupported type" in str(first[0][1][0])
    assert second == [([3], {})]


def test_malformed_result_fails_only_its_chunk(dispatcher: Dispatcher) -> None:
    settled: Settled = []
    dispatcher._sent["a"] = chunk([[1]], settled)
    dispatcher._take(b'{"status": "SUCCESS", "task_id": "a", "result": 5}')
    assert list(settled[0][1]) == [0]
    assert not dispatcher._sent


def test_error_before_sending_fails_the_chunk(dispatcher: Dispatcher) -> None:
    settled: Settled = []
    dispatcher._app.conf.task_always_eager = True
    dispatcher._stage(chunk([[1]], settled))
    dispatcher._send()
    assert isinstance(settled[0][1][0], BadInputError)
    assert not dispatcher._sent


@pytest.fixture
def _many_descriptors() -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(2_048, hard), hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.usefixtures("_many_descriptors")
def test_waiting_works_with_more_than_1024_open_files(dispatcher: Dispatcher) -> None:
    high = fcntl.fcntl(dispatcher._wakened.fileno(), fcntl.F_DUPFD, 1_100)
    dispatcher._pipeline = SimpleNamespace(socket=high)  # type: ignore[assignment]
    dispatcher._waker.send(b".")
    dispatcher._wait(10)
    os.close(high)
    with pytest.raises(BlockingIOError):
        dispatcher._wakened.recv(1)


def test_no_call_is_accepted_after_the_main_thread_exits(
    dispatcher: Dispatcher, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert not dispatcher._finished()
    monkeypatch.setattr(threading, "main_thread", lambda: SimpleNamespace(is_alive=lambda: False))
    assert dispatcher._finished()
    assert dispatcher._work.closed


def test_a_cancelled_chunk_is_forgotten_by_the_thread(dispatcher: Dispatcher) -> None:
    dispatcher._app.backend.claim = lambda *_: True
    dispatcher._sent["a"] = single_call()
    future = dispatcher._sent["a"].future
    future.revoke = lambda: dispatcher._revoke("a")
    dispatcher._thread = threading.current_thread()
    assert future.cancel()
    assert list(dispatcher._sent) == ["a"]
    dispatcher._polled_at = time.monotonic()
    dispatcher._round()
    assert not dispatcher._sent
    assert wait([future], timeout=0).done == {future}


def test_call_is_cancelled_if_the_worker_answers_before_the_store(
    dispatcher: Dispatcher, caplog: pytest.LogCaptureFixture
) -> None:
    def revoke() -> bool:
        error = {"exc_module": "concurrent.futures", "exc_type": "CancelledError", "traceback": ""}
        result = {"error": error, "by": "n", "cancelled": True}
        dispatcher._take(json.dumps({"status": "SUCCESS", "task_id": "a", "result": result}).encode())
        return True

    dispatcher._sent["a"] = call = single_call()
    call.future.revoke = revoke
    assert call.future.cancel()
    assert call.future.cancelled()
    assert wait([call.future], timeout=0).done == {call.future}
    assert not caplog.records


def test_call_is_not_sent_while_it_is_being_cancelled(
    dispatcher: Dispatcher, monkeypatch: pytest.MonkeyPatch
) -> None:
    call, cancel = single_call(), Future.cancel
    dispatcher._pipeline = pipeline = Mock()
    dispatcher._makers["m:f", "", "json", False] = Mock()

    def interrupted(future: Future[Any]) -> bool:
        monkeypatch.setattr(Future, "cancel", cancel)
        send(dispatcher, call)
        return cancel(future)

    monkeypatch.setattr(Future, "cancel", interrupted)
    assert call.future.cancel()
    pipeline.send.assert_not_called()
    assert wait([call.future], timeout=0).done == {call.future}


def test_received_results_and_claims_are_deleted(dispatcher: Dispatcher) -> None:
    for name in ("a", "b"):
        dispatcher._sent[name] = single_call()
    dispatcher._take(outcome("a", [1]))
    cancelled = {"error": {"exc_module": "m", "exc_type": "E", "traceback": ""}, "by": "n", "cancelled": True}
    for name in ("b", "cancelled and forgotten"):
        meta = {"status": "SUCCESS", "task_id": name, "result": cancelled}
        dispatcher._take(json.dumps(meta).encode())
    dispatcher._delete_received()
    results = {f"celery-task-meta-{name}".encode() for name in ("a", "b", "cancelled and forgotten")}
    assert dispatcher._app.backend.deleted == [results, {"celery-taskset-meta-claim-a"}]


def test_cancelling_stops_at_the_first_error_of_the_store(dispatcher: Dispatcher) -> None:
    keys_claimed = []

    def away(key: str, *_: Any) -> bool:
        keys_claimed.append(key)
        raise redis.exceptions.ConnectionError

    dispatcher._app.backend.claim = away
    for name in ("a", "b"):
        dispatcher._sent[name] = chunk([[1]], [])
        dispatcher._sent[name].claim = True
        dispatcher._sent[name].future = future = CallFuture[Any]()
        future.revoke = functools.partial(dispatcher._revoke, name)
    dispatcher.cancel_all()
    assert len(keys_claimed) == 1


def subscription(*started: str) -> Mock:
    """Return a subscription on which the announcements of ``started`` are still on their way."""
    announced = [
        {"type": "message", "data": json.dumps({"status": "STARTED", "task_id": n})} for n in started
    ]
    listener = Mock(**{"connection.can_read.return_value": False})
    listener.get_message.side_effect = [*announced, {"type": "pong"}, {"type": "pong"}]
    return listener


def in_scopes(dispatcher: Dispatcher, **scopes: str) -> dict[str, Settled]:
    settled: dict[str, Settled] = {name: [] for name in scopes}
    for name, scope in scopes.items():
        dispatcher._sent[name] = chunk([[1]], settled[name])
        dispatcher._sent[name].scope = scope
    dispatcher._backend.expires, dispatcher._backend.fail_fast_client.set = 60, Mock()
    return settled


def test_a_start_that_is_announced_after_the_stores_reply_is_not_cancelled(dispatcher: Dispatcher) -> None:
    settled = in_scopes(dispatcher, waiting="map", started="map", other="another map")
    dispatcher._listener = subscription("started")
    dispatcher.cancel_scope("map")
    dispatcher._cancel_scopes()
    assert list(dispatcher._sent) == ["started", "other"]
    assert isinstance(settled["waiting"][0][1][0], CancelledError)


@pytest.mark.parametrize("is_subscribed", [True, False])
def test_after_an_outage_a_scope_is_cancelled_but_only_workers_know_what_has_started(
    dispatcher: Dispatcher, is_subscribed: bool
) -> None:
    settled = in_scopes(dispatcher, started="map")
    store = dispatcher._backend.fail_fast_client
    store.set.side_effect, store.pubsub = [redis.exceptions.ConnectionError, True], subscription
    dispatcher.cancel_scope("map")
    dispatcher._round()
    dispatcher._listen_at = 0 if is_subscribed else time.monotonic() + 3_600
    dispatcher._listen()
    dispatcher._cancel_scopes()
    assert store.set.call_args_list == [(("celery-taskset-meta-claim-map", b"cancelled"), {"ex": 60})] * 2
    dispatcher._take(outcome("started", [1]))
    assert settled["started"] == [([1], {})]


def test_cancelling_all_includes_the_call_that_the_thread_is_about_to_send(dispatcher: Dispatcher) -> None:
    call = single_call()
    dispatcher._pipeline = pipeline = Mock()
    dispatcher.cancel_all()
    send(dispatcher, call)
    pipeline.send.assert_not_called()
    assert call.future.cancelled()


def test_a_caller_that_sent_json_unpickles_no_result(dispatcher: Dispatcher) -> None:
    pickled = json.loads(call_values.PICKLED.dumps([LookupError()]))
    error = {"exc_module": "builtins", "exc_type": "OSError", "exc_message": [], "traceback": ""}
    result = {"values": pickled, "errors": {"0": error | {"pickled": pickled}}, "seconds": 1, "by": "n"}
    values, errors = dispatcher._outcomes.read(chunk([[1]], []), result)
    assert (values, type(errors[0])) == (pickled, OSError)


ARRAY = np.arange(2**12)


def sent_body(dispatcher: Dispatcher) -> bytes:
    dispatcher._pipeline = pipeline = Mock()
    send(dispatcher, chunk([[ARRAY]], []))
    return pipeline.send.call_args.args[0].body


def argument_of(args: list[Any]) -> Any:
    return call_values.parse(args[1], attachments.Reader(args[-1]))[0][0]


@pytest.mark.parametrize("method", [None, "gzip"])
def test_a_large_array_is_sent_as_raw_bytes(dispatcher: Dispatcher, method: str | None) -> None:
    dispatcher._options["compression"] = method
    body = compression.decompress(sent_body(dispatcher), method) if method else sent_body(dispatcher)
    assert body.endswith(ARRAY.tobytes())
    args, _, _ = serialization.loads(body, CALL_CONTENT_TYPE, "binary")
    assert np.array_equal(argument_of(args), ARRAY)


def test_the_apps_own_json_serializer_gets_the_attachments(
    dispatcher: Dispatcher, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(serialization.registry._decoders, "application/json", json.loads)
    assert np.array_equal(argument_of(json.loads(sent_body(dispatcher))[0]), ARRAY)


def stored_with_attachment(dispatcher: Dispatcher, task_id: str) -> dict[bytes, bytes]:
    """Announce a result that has `ARRAY`, and return what the worker has stored beside it."""
    worker, fields = Mock(), {"errors": {}, "seconds": 0.1, "by": "node/1"}
    calls._publish(worker, {}, calls.as_json({"values": calls.to_json([ARRAY]), **fields}), "channel")
    _, text, _, beside = worker.publish_result.call_args.args
    dispatcher._take(f'{{"status": "SUCCESS", "task_id": "{task_id}", "result": {text}}}'.encode())
    return {dispatcher._backend.get_key_for_task(name): value for name, value in beside.items()}


def test_attachments_are_fetched_after_an_outage_and_then_deleted(dispatcher: Dispatcher) -> None:
    settled, store = in_scopes(dispatcher, whole="", expired=""), dispatcher._backend
    whole, expired, unwanted = (stored_with_attachment(dispatcher, name) for name in (*settled, "cancelled"))
    store.mget = Mock(side_effect=[redis.exceptions.ConnectionError, [*whole.values(), None]])
    dispatcher._listener = subscription()
    with pytest.raises(redis.exceptions.ConnectionError):
        dispatcher._fetch()
    dispatcher._delete_received()
    dispatcher._fetch()
    dispatcher._delete_received()
    store.mget.assert_called_with([*whole, *expired])
    np.testing.assert_equal(settled["whole"], [([ARRAY], {})])
    assert "no longer has" in str(settled["expired"][0][1][0])
    assert store.deleted == [
        {*unwanted, b"celery-task-meta-cancelled"},
        {*whole, *expired, b"celery-task-meta-whole", b"celery-task-meta-expired"},
    ]


def test_worker_process_expires_after_a_minute_without_results(dispatcher: Dispatcher) -> None:
    dispatcher._processes = {"old/1": time.monotonic() - 61, "new/2": time.monotonic()}
    dispatcher._poll()
    assert list(dispatcher._processes) == ["new/2"]
