"""The background thread of a ``ClusterExecutor``: sends chunks of calls and collects their results.

Workers publish the results of all chunks on one pub/sub channel, so a chunk needs no subscription of its own.
The thread also polls for results, in case it missed a message. A result with attachments only names the key
that has them, because publishing would send them to the store twice.

Large values are sent and fetched a few pieces at a time, so that the thread keeps serving its connections. A
chunk waits until the store has its large arguments, and later chunks wait behind it.

A single call is cancelled by a claim, which decides exactly whether it runs. Other chunks are cancelled by
their scope, such as one `map`: a claim for each would cost a write to the store's disk.
"""

from __future__ import annotations

import atexit
import contextlib
import itertools
import os
import selectors
import socket
import sys
import threading
import time
from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

import redis.exceptions
from celery import uuid
from celery.states import READY_STATES
from celery.utils.log import get_logger

from clusterkit.runtime.compat import internals
from clusterkit.runtime.compute import attachments, call_values, calls, large_values, outcomes, raised
from clusterkit.runtime.contract import stored_results
from clusterkit.runtime.contract.headers import CALL_ENCODING, CALL_FOLDER, CALL_SCOPE
from clusterkit.runtime.core.publish.frames import Maker
from clusterkit.runtime.core.publish.pipeline import WINDOW, Message, Pipeline
from clusterkit.runtime.errors import (
    BadInputError,
    MessageTooLargeError,
    NotAllowedError,
    PublishTimeoutError,
    RefusedError,
)

if TYPE_CHECKING:
    import logging
    from collections.abc import Callable

    from celery import Celery

    from clusterkit.runtime.compute.chunks import Chunk, Work
    from clusterkit.runtime.core.store import backend

logger: logging.Logger = get_logger(__name__)

#: Seconds between polls for all outstanding results.
_POLL_INTERVAL: Final = 5.0
#: Seconds without a result after which a worker process is assumed to have been replaced.
_PROCESS_EXPIRY: Final = 60.0
#: Seconds between attempts to reach the result store.
_RETRY_INTERVAL: Final = 0.5
#: Seconds for which the store may leave the subscription's PING unanswered.
_PONG_TIMEOUT: Final = 5.0
#: Seconds between checks whether the main thread has exited.
_TICK: Final = 0.5
#: Results fetched or deleted per command.
_BATCH: Final = 100
#: Bytes sent or fetched before the thread reads results again. The store disconnects a subscriber that lags.
_BURST: Final = 4 * 2**20
#: Pieces of received results that may wait for their deletion.
_PIECES_KEPT: Final = 16
#: Stands for every scope.
_ALL: Final = "*"
_STORE_ERRORS: Final = (redis.exceptions.RedisError, OSError)


@dataclass
class _Download:
    """A result whose outcome is in other ``keys``, and the ``pieces`` that were fetched so far."""

    meta: dict[str, Any]
    keys: list[Any]
    pieces: list[bytes] = field(default_factory=list)


class Dispatcher:
    """Sends an executor's calls and collects their results, in a thread that starts with the first call."""

    def __init__(self, app: Celery, work: Work, *, queue: str | None) -> None:
        self._app, self._work = app, work
        self._backend: backend.Backend = app.tasks[calls.CALL].backend
        self._options: dict[str, Any] = {"queue": queue} if queue else {}
        self._channel = self._backend.get_key_for_task(uuid()).decode()
        self.encoding = call_values.of_sender(app)
        self._room, self._outcomes = calls.chunk_size(app), outcomes.Reader(work, self.encoding)
        cluster = app.conf.get("clusterkit_cluster_file")
        self._uploads = large_values.Uploads(self._backend, cluster.role if cluster else "")
        #: By function, scope, serializer, and whether the message has a keyword.
        self._makers: dict[tuple[str, str, str, bool], Maker] = {}
        self._pipeline: Pipeline | None = None
        self._numbers = itertools.count()
        #: Task id -> chunk without a result; only the thread changes it.
        self._sent: dict[str, Chunk] = {}
        #: The task ids in `_sent` whose messages wait for their large arguments.
        self._staged: deque[str] = deque()
        #: By task id. The chunk is still in `_sent`.
        self._unfetched: dict[str, _Download] = {}
        self._revoked: deque[str] = deque()
        self._cancelled_scopes: deque[str] = deque()
        #: Whether the last cancellation failed to reach the store.
        self._store_failed = False
        self._lock = threading.Lock()
        #: Keys of results that were received, of the claims of their chunks, and of their large values.
        self._received: list[Any] = []
        self._claims: list[str] = []
        self._pieces: list[str] = []
        #: Worker process -> monotonic time of its last result.
        self._processes: dict[str, float] = {}
        self._listener: Any = None
        self._polled_at = self._listen_at = 0.0
        self._thread: threading.Thread | None = None
        self._exited, self._pid = threading.Event(), os.getpid()
        self._waker, self._wakened = socket.socketpair()
        self._waker.setblocking(False)  # noqa: FBT003 - the standard library's signature
        self._wakened.setblocking(False)  # noqa: FBT003
        self._awake = self._is_exiting = self._is_cancelled = False

    # -- called from other threads

    def wake(self) -> None:
        """Start the thread, or wake it to check for work."""
        with self._lock:
            if self._thread is None:
                # Not a daemon: as with the standard library's executors, exit waits for the calls.
                self._thread = threading.Thread(target=self._run, name="ClusterExecutor", daemon=False)
                atexit.register(self._cancel_at_exit)
                self._thread.start()
            if self._awake:
                return
            self._awake = True
        with contextlib.suppress(BlockingIOError):
            self._waker.send(b".")

    def check_room(self, size: int) -> None:
        """Raise `BadInputError` if the result store has no room for an argument of ``size`` bytes."""
        with contextlib.suppress(*_STORE_ERRORS):  # the thread checks again, before it sends anything
            self._uploads.check(size)

    def close(self) -> None:
        """Signal the thread to exit once all calls have finished."""
        self._work.closed = True
        if self._thread is not None:
            self.wake()

    def join(self) -> None:
        """Wait for the thread to exit."""
        if self._thread is not None:
            self._exited.wait()  # after Ctrl-C in `join`, Python would take the thread for finished
            self._thread.join()

    def cancel_scope(self, scope: str) -> None:
        """Cancel the sent chunks of ``scope`` that no worker has started, without waiting.

        The garbage collector may call this, so it takes no lock.
        """
        self._cancelled_scopes.append(scope)
        with contextlib.suppress(OSError):
            self._waker.send(b".")

    def cancel_all(self) -> None:
        """Cancel the calls that no worker has started. Give up if the result store is unreachable."""
        self._is_cancelled = True  # for a chunk that has left `_work`, and is not in `_sent` yet
        for batch in self._work.take_all():
            batch.cancel()
        self.cancel_scope(_ALL)
        for chunk in list(self._sent.values()):
            if chunk.claim and not chunk.future.cancel() and self._store_failed:
                break  # each further call would wait for the same timeout

    def _cancel_at_exit(self) -> None:
        """Python runs this while the thread is alive only if Ctrl-C has ended its wait for the thread."""
        if os.getpid() == self._pid:
            self.cancel_all()
            self._exited.wait(_TICK)

    def _revoke(self, task_id: str) -> bool:
        """Cancel the sent task ``task_id`` in the result store. Return False if a worker may still run it."""
        try:
            revoked = self._backend.claim(calls.CLAIM + task_id, calls.CANCELLED, task_id, "")
        except _STORE_ERRORS:
            self._store_failed = True
            return False
        self._store_failed = False
        if revoked:
            self._revoked.append(task_id)
            self.wake()
        return revoked

    # -- the thread

    def _run(self) -> None:
        try:
            while not self._finished():
                self._round()
        except BaseException as error:
            self._fail_all(error)
            raise
        finally:
            try:
                self._delete_received()
                with contextlib.suppress(*_STORE_ERRORS):
                    self._uploads.delete_unused(set())
                if self._pipeline is not None:
                    self._pipeline.close()
                self._stop_listening()
            finally:
                atexit.unregister(self._cancel_at_exit)
                self._exited.set()

    def _finished(self) -> bool:
        is_exiting = not threading.main_thread().is_alive()
        if is_exiting and not self._is_exiting:
            self._is_exiting = True
            # In a shell, the variable has the error of any earlier statement.
            if isinstance(getattr(sys, "last_value", None), KeyboardInterrupt) and not hasattr(sys, "ps1"):
                self.cancel_all()
        over = self._work.closed or is_exiting
        return over and not self._sent and self._work.close_if_idle()

    def _round(self) -> None:
        self._listen()
        has_more = self._send()
        try:
            self._wait(0 if has_more or (self._unfetched and self._listener) else _TICK)
            self._receive()
            self._cancel_scopes()
            self._fetch()
        except _STORE_ERRORS as error:
            self._lose(error)
        while self._revoked:
            if chunk := self._sent.pop(self._revoked.popleft(), None):
                chunk.cancel()
        if self._pipeline is not None:
            self._publish(self._pipeline.poll)
        if time.monotonic() - self._polled_at > _POLL_INTERVAL:
            self._poll()

    def _cancel_scopes(self) -> None:
        while self._cancelled_scopes:
            wanted = self._cancelled_scopes[0]
            scopes = {chunk.scope for chunk in self._sent.values() if wanted in {chunk.scope, _ALL}} - {""}
            for scope in scopes:
                store = self._backend.fail_fast_client
                store.set(calls.CLAIM + scope, calls.CANCELLED, ex=self._backend.expires or None)
            self._cancelled_scopes.popleft()
            if not scopes or self._listener is None:
                continue  # the workers answer for each chunk
            self._catch_up()  # the chunks that started before the write
            for task_id, chunk in list(self._sent.items()):
                if chunk.scope in scopes and not chunk.may_have_started:
                    self._sent.pop(task_id).cancel()

    def _wait(self, seconds: float) -> None:
        sockets: list[Any] = [self._wakened]
        if self._listener is not None:
            if self._listener.connection.can_read(timeout=0):
                return
            sockets.append(internals.redis_socket(self._listener.connection))
        if self._pipeline is not None and self._pipeline.socket is not None:
            sockets.append(self._pipeline.socket)
        # select() cannot handle descriptors above 1023.
        with selectors.DefaultSelector() as selector:
            for sock in sockets:
                selector.register(sock, selectors.EVENT_READ)
            selector.select(seconds)
        with self._lock:
            # Drain first, then clear the flag: the other order could lose a wake-up.
            with contextlib.suppress(BlockingIOError):
                self._wakened.recv(1024)
            self._awake = False

    # -- sending

    def _send(self) -> bool:
        """Send the chunks that are due. Return True if more may be due."""
        size = 0
        while size < _BURST:
            if not self._staged:
                oldest = next(iter(self._sent.values()), None)
                waited = time.monotonic() - oldest.sent_at if oldest else 0.0
                chunk = self._work.next_chunk(len(self._sent), max(len(self._processes), 1), waited)
                if chunk is None:
                    return False
                self._stage(chunk)
            task_id = self._staged[0]
            if chunk := self._sent.get(task_id):
                if chunk.stored and (has_more := self._upload(task_id, chunk)) is not None:
                    return has_more
                size += chunk.calls.size + chunk.common.inline_size
                self._publish(self._dispatch, task_id, chunk)
            self._staged.popleft()
        return True

    def _stage(self, chunk: Chunk) -> None:
        chunk.calls, chunk.sent_at = attachments.fitted(chunk.calls, self._room), time.monotonic()
        self._sent[task_id := uuid()] = chunk  # first, so that any error can fail the chunk
        self._staged.append(task_id)

    def _upload(self, task_id: str, chunk: Chunk) -> bool | None:
        """Store more of a chunk's large arguments. Return None when done, or whether to go on at once."""
        if self._is_cancelled or (chunk.claim and chunk.future.cancel_requested):
            self._sent.pop(task_id).cancel()
            return True
        try:
            if self._listener is None or not self._uploads.has_room(chunk.stored, self._in_use):
                return False
            with self._backend.without_retries():
                return None if self._uploads.advance(chunk.stored) else True
        except (BadInputError, NotAllowedError) as error:
            self._sent.pop(task_id).fail(error)
        except _STORE_ERRORS as error:
            self._lose(error)
        return True

    def _in_use(self, *, with_staged: bool = False) -> set[str]:
        """Return the names of the large arguments that unfinished messages have."""
        left_out = () if with_staged else set(self._staged)
        chunks = (chunk for task_id, chunk in self._sent.items() if task_id not in left_out)
        return {value.name for chunk in chunks for value in chunk.stored}

    def _maker(self, function: str, scope: str, serializer: str, *, has_keyword: bool) -> Maker:
        key = function, scope, serializer, has_keyword
        if key not in self._makers:
            if len(self._makers) >= _BATCH:
                self._makers.clear()
            headers = {
                CALL_ENCODING: self.encoding.name,
                CALL_FOLDER: self._uploads.folder,
                CALL_SCOPE: scope,
            }
            options = {
                **self._options,
                "shadow": function,
                "argsrepr": f"({function}, ...)",
                "kwargsrepr": "{}",
                "headers": headers,
                "serializer": serializer,
            }
            self._makers[key] = Maker(self._app, self._app.tasks[calls.CALL], options)
        return self._makers[key]

    def _dispatch(self, task_id: str, chunk: Chunk) -> None:
        function, chunk.sent_at = chunk.function, time.monotonic()
        serializer, attached = attachments.as_argument(chunk.common.attached + chunk.calls.attached)
        keywords = {}
        if any(map(call_values.NEWER_TYPE.search, (chunk.common.text, chunk.calls.text))):
            keywords["shared"] = sorted({value.name for value in chunk.stored if self._uploads.use(value)})
        maker = self._maker(function, chunk.scope, serializer, has_keyword=bool(keywords))
        if self._pipeline is None:
            deadline = self._app.conf.get("clusterkit_publish_deadline")
            self._pipeline = Pipeline(self._app, self, window=WINDOW, timeout=deadline)
        number = next(self._numbers)
        others = (self._channel, chunk.stop, chunk.claim, chunk.flat, chunk.common.text, *attached)
        try:
            message = maker.message(number, task_id, (function, chunk.calls.text, *others), keywords)
        except MessageTooLargeError as error:  # the broker's limit is very low
            self._sent.pop(task_id).fail(error)
            return
        if chunk.claim:
            chunk.future.revoke = lambda: self._revoke(task_id)
        if self._is_cancelled or (chunk.claim and chunk.future.cancel_requested):
            self._sent.pop(task_id).cancel()
            return
        self._pipeline.declare(maker.declare)
        self._pipeline.send(message)
        if chunk.stored or self._work.idle:
            self._pipeline.poll()

    def _publish(self, act: Callable[..., Any], *args: Any) -> None:
        """Run the publishing step ``act(*args)``. On an error, fail the affected calls and continue."""
        try:
            act(*args)
        except Exception as error:  # noqa: BLE001 - passed to the futures
            failed: list[str] = []
            if self._pipeline is not None:
                failed += [message.id for message in self._pipeline.unconfirmed]
                self._pipeline.close()
                self._pipeline = None
            if not isinstance(error, PublishTimeoutError):
                failed += [task_id for task_id, chunk in list(self._sent.items()) if chunk in args]
            for chunk in [self._sent.pop(task_id, None) for task_id in failed]:
                if chunk is not None:
                    chunk.fail(error)
            if isinstance(error, PublishTimeoutError):
                self._fail_waiting(error)

    def confirmed(self, message: Message) -> None:
        """Ignore the broker's publisher confirm. A call is complete only when its result arrives."""

    def refused(self, message: Message, reason: str) -> None:
        """Fail the calls of a message that the broker refused."""
        chunk = self._sent.pop(message.id, None)
        if chunk is not None:
            chunk.fail(RefusedError(f"the broker refused {chunk.function}: {reason}"))

    def _fail_waiting(self, error: BaseException) -> None:
        for batch in self._work.take_all():
            batch.fail(error)

    def _fail_all(self, error: BaseException) -> None:
        self._work.closed = True
        self._fail_waiting(error)
        while self._sent:
            self._sent.popitem()[1].fail(error)

    # -- receiving results

    def _listen(self) -> None:
        if self._listener is not None or time.monotonic() < self._listen_at:
            return
        store: Any = self._backend.fail_fast_client
        for chunk in self._sent.values():
            chunk.may_have_started = True
        self._listener = store.pubsub()
        try:
            self._listener.subscribe(self._channel)
            self._catch_up()
        except _STORE_ERRORS as error:
            self._lose(error)
        else:
            self._poll()  # results published before the subscription

    def _receive(self) -> None:
        while self._listener is not None and self._listener.connection.can_read(timeout=0):
            self._read(0)

    def _catch_up(self) -> None:
        """Receive all that was published so far. The reply to a command can overtake those messages."""
        self._listener.ping()
        while (kind := self._read(_PONG_TIMEOUT)) != "pong":
            if not kind:
                raise redis.exceptions.TimeoutError(f"no reply to PING for {_PONG_TIMEOUT:g} s")

    def _read(self, seconds: float) -> str:
        """Handle the subscription's next message and return its type, or "" if none arrives in time."""
        message = self._listener.get_message(timeout=seconds) or {"type": ""}
        if message["type"] == "message":
            self._take(message["data"])
        return str(message["type"])

    def _poll(self) -> None:
        self._polled_at = now = time.monotonic()
        self._processes = {name: at for name, at in self._processes.items() if now - at < _PROCESS_EXPIRY}
        outstanding = list(self._sent)
        try:
            for start in range(0, len(outstanding), _BATCH):
                keys = [self._backend.get_key_for_task(task_id) for task_id in outstanding[start:][:_BATCH]]
                for meta in self._backend.mget(keys):
                    if meta:
                        self._take(meta)
            self._delete_received()
            if self._uploads:  # a value stays for a moment, because the caller's next call may have it too
                self._uploads.delete_unused(self._in_use(with_staged=True), _POLL_INTERVAL)
                self._uploads.renew()
        except _STORE_ERRORS as error:
            self._lose(error)

    def _lose(self, error: Exception) -> None:
        logger.info("The executor lost its connection to the result store: %s", error)
        self._stop_listening()
        self._listen_at = time.monotonic() + _RETRY_INTERVAL

    def _stop_listening(self) -> None:
        listener, self._listener = self._listener, None
        if listener is not None:
            with contextlib.suppress(*_STORE_ERRORS):
                listener.close()

    def _take(self, data: bytes) -> None:
        try:
            meta = _decode(data)
            task_id, status = meta["task_id"], meta["status"]
        except (ValueError, TypeError, KeyError) as error:
            logger.warning("Cannot decode a worker's result: %s", error)
            return
        chunk = self._sent.get(task_id)
        if status == "STARTED":
            if chunk is not None:
                chunk.start()
            return
        if status not in READY_STATES:
            return  # the worker lost its connection, and the message will be redelivered
        if not (keys := self._keys_of(meta.get("result"))):
            self._finish(meta)
        elif chunk is None or (task_id in self._unfetched and self._unfetched[task_id].keys != keys):
            self._discard(keys)  # the calls were cancelled, or have run twice
            self._received += [self._backend.get_key_for_task(task_id)] * (chunk is None)
        else:
            chunk.may_have_started = True
            self._unfetched.setdefault(task_id, _Download(meta, keys))

    def _keys_of(self, result: Any) -> list[Any]:
        """Return the keys that have the outcome of ``result``, unless it is the outcome itself."""
        if isinstance(result, dict) and result.keys() == {"attachment", "bytes"}:
            return [self._backend.get_key_for_task(result["attachment"])]
        if isinstance(result, dict) and result.keys() == {"stored", "bytes"}:
            return large_values.keys(result["stored"], result["bytes"])
        return []

    def _discard(self, keys: list[Any]) -> None:
        (self._received if isinstance(keys[0], bytes) else self._pieces).extend(keys)

    def _fetch(self) -> None:
        """Fetch the next pieces of the oldest results in one request, and finish the complete ones."""
        if not self._unfetched or self._listener is None:
            return
        wanted: list[tuple[_Download, Any]] = []
        size = 0
        for download in self._unfetched.values():
            wanted += [(download, key) for key in download.keys[len(download.pieces) :][: large_values.BURST]]
            if (size := size + download.meta["result"]["bytes"]) >= _BURST:
                break
        for (download, _), piece in zip(wanted, self._backend.mget([key for _, key in wanted]), strict=True):
            download.pieces.append(piece)
            if len(download.pieces) == len(download.keys):
                del self._unfetched[download.meta["task_id"]]
                self._discard(download.keys)
                missing = LookupError("the result store no longer has the result; submit the call again")
                result = missing if None in download.pieces else b"".join(download.pieces)
                download.pieces.clear()
                self._finish({**download.meta, "result": result})

    def _finish(self, meta: dict[str, Any]) -> None:
        task_id, result = meta["task_id"], meta["result"]
        self._received.append(self._backend.get_key_for_task(task_id))
        if len(self._received) >= _BATCH or len(self._pieces) >= _PIECES_KEPT:
            self._delete_received()
        chunk = self._sent.pop(task_id, None)
        if chunk is None:
            return  # cancelled, or a duplicate
        if _cancelled(result):  # this answer can overtake the store's reply to `_revoke`
            chunk.cancel()
            return
        if chunk.claim:
            self._claims.append(calls.CLAIM + task_id)
        try:
            if isinstance(result, Exception):
                values, errors = chunk.failed(result)
            elif meta["status"] != "SUCCESS":
                values, errors = chunk.failed(self._failure(meta))
            else:
                outcome = outcomes.parsed(result)
                self._processes[outcome["by"]] = time.monotonic()
                if outcome.get("missing") and not chunk.is_resent:
                    self._resend(chunk)
                    return
                values, errors = self._outcomes.read(chunk, outcome)
        except Exception as error:  # noqa: BLE001 - passed to the futures
            values, errors = chunk.failed(error)
        chunk.settle(values, errors)

    def _resend(self, chunk: Chunk) -> None:
        """Send ``chunk`` and its large arguments again. The store has lost one, so no call has run."""
        self._uploads.lost(chunk.stored, chunk.sent_at)
        chunk.start()  # its claim is taken
        chunk.is_resent, chunk.claim = True, False
        self._stage(chunk)

    def _failure(self, meta: dict[str, Any]) -> BaseException:
        """Return the exception with which the task itself has failed."""
        error: BaseException = self._backend.exception_to_python(meta["result"])
        if meta.get("traceback"):
            error.__cause__ = raised.RemoteTraceback(meta["traceback"])
        return error

    def _delete_received(self) -> None:
        kinds = self._received, self._claims, self._pieces
        self._received, self._claims, self._pieces = [], [], []
        # Separate commands: a producer's ACL allows each kind of key, but not two in one command.
        for keys in filter(None, kinds):
            with contextlib.suppress(*_STORE_ERRORS):
                large_values.delete(self._backend.fail_fast_client, keys)


def _decode(data: bytes) -> dict[str, Any]:
    try:
        meta: dict[str, Any] = stored_results.decode(data, loads=call_values.parse)
    except Exception as error:  # noqa: BLE001 - decoders of an app's own types may raise anything
        meta = {**stored_results.decode(data), "result": error}
    return meta


def _cancelled(result: Any) -> bool:
    return isinstance(result, dict) and "cancelled" in result
