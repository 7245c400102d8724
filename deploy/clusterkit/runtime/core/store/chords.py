"""Counts the header tasks of chords, and sends the body or fails the chord when it is due (`chord_state`)."""

from __future__ import annotations

import base64
import contextlib
import json
import re
import threading
from collections.abc import Iterator
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, NamedTuple

from celery import states
from celery.canvas import chord, group, maybe_signature
from celery.exceptions import ChordError, Reject, SoftTimeLimitExceeded
from celery.utils.log import get_logger
from kombu import serialization
from kombu.exceptions import OperationalError
from kombu.utils.encoding import ensure_bytes
from kombu.utils.functional import maybe_list
from redis.exceptions import RedisError

from clusterkit.runtime.compat.app.nesting import final_tasks
from clusterkit.runtime.compat.internals import Chain, without_errbacks
from clusterkit.runtime.compat.results import dependents
from clusterkit.runtime.contract import parameters, stored_results
from clusterkit.runtime.contract.chord_records import Record
from clusterkit.runtime.contract.queues import named
from clusterkit.runtime.core import server_waits
from clusterkit.runtime.core.store import chord_state, task_context, write_behind
from clusterkit.runtime.core.store.chord_state import ChordState
from clusterkit.runtime.core.store.replication import SMALL_VALUE, ReplicatedBackend
from clusterkit.runtime.masking import masker

#: Celery's logger, because an app's log filters know its messages about chords.
logger = get_logger("celery.backends.redis")

#: After these errors, the body may have been sent, and another attempt may succeed. The chord stays due.
INTERRUPTIONS: Final = (SoftTimeLimitExceeded, OperationalError, RedisError)
#: The field of a request that is counted already, and only claims its chord.
_RECOUNT: Final = "clusterkit_recount"
_NO_HEADERS: Final = (
    "a node of an earlier version was lost, and has not recorded the headers that the body needs;"
    " send the chord again"
)
#: While a header task finishes: its result (key, value), unless that is stored already.
_unstored: Final[ContextVar[list[tuple[bytes, Any]] | None]] = ContextVar("unstored", default=None)


class _Member(NamedTuple):
    """A header task's encoded outcome, and the key and value of its result if that is not stored yet."""

    outcome: Any
    key: bytes
    stored: Any


class _NeedsStandInError(Exception):
    """The body is due, but this code lacks its context. The reconciler sends a stand-in."""


def _errbacks(body: Any) -> Any:
    """Return the error callbacks of a chord's ``body``. Celery overlooks those inside a chain or chord."""
    if errbacks := body.options.get("link_error"):
        return errbacks
    if not isinstance(body, Chain | chord):
        return []
    inner = [body.body] if isinstance(body, chord) else [*body.tasks[:1]]
    collected: list[Any] = []
    for part in map(maybe_signature, inner):
        if isinstance(part, group):
            inner.extend(part.tasks)
        collected += [errback for errback in maybe_list(_errbacks(part)) if errback not in collected]
    return collected


class ChordBackend(ReplicatedBackend):
    """The part of the result backend that counts the header tasks of chords."""

    def apply_chord(self, header_result_args: Any, body: Any, **options: Any) -> None:
        """Start a chord, after resetting its count of finished header tasks in Redis.

        A chord that is sent again with the same ids (after ``freeze()``) must not start with the old count.
        Celery's own reset comes just before the last header task is sent, when other header tasks may already
        have been counted. Celery also keeps the count of a failed chord, so a rerun would fail too.

        For a nested chord, also remove the error callbacks that Celery copies from the enclosing chord. They
        would otherwise run twice, because a failure of the nested chord also fails the enclosing chord.
        """
        for part in final_tasks(body):
            outer = maybe_signature(part.options.get("chord"))
            if outer and (callbacks := part.options.get("link_error")):
                others = [
                    errback for end in final_tasks(outer) for errback in end.options.get("link_error") or ()
                ]
                part.options["link_error"] = without_errbacks(callbacks, others)
        group_id = header_result_args[0]
        suffixes = (*chord_state.SUFFIXES, chord_state.MEMBERS)
        self.client.delete(*(self.get_key_for_group(group_id, suffix) for suffix in suffixes))
        super().apply_chord(header_result_args, body, **options)

    def add_to_chord(self, group_id: str, result: Any) -> None:
        """Make a chord wait for the task of ``result`` too, unless an earlier delivery has added that id."""
        whole = ChordState(self, group_id, is_ordered=self.are_chords_ordered)
        whole.run(chord_state.ADD, result.id, self.chord_lifetimes[0])

    def mark_as_done(
        self, task_id: str, result: Any, request: Any = None, *args: Any, **options: Any
    ) -> None:
        """Store a task's success. A header task's result goes to Redis together with the chord's count."""
        if not (request and request.chord):
            super().mark_as_done(task_id, result, request, *args, **options)
            return
        token = _unstored.set([])
        try:
            super().mark_as_done(task_id, result, request, *args, **options)
            self._store_unstored()
        finally:
            _unstored.reset(token)

    def mark_as_failure(
        self,
        task_id: str,
        exc: Exception,
        traceback: Any = None,
        request: Any = None,
        *args: Any,
        **options: Any,
    ) -> None:
        """Store a task's failure, and end its workflow in the task's context."""
        with task_context.acting_for(self.app, request):
            super().mark_as_failure(task_id, exc, traceback, request, *args, **options)

    def store_success(self, key: bytes, value: Any) -> None:
        """Store and publish a successful task's encoded result, or hand it over to the main process."""
        if (unstored := _unstored.get()) == []:
            unstored.append((key, value))
        elif buffer := write_behind.open_for(key, len(value)):
            data = ensure_bytes(value)
            buffer.write = write_behind.Write(key, data, self.expires or 0, self.set_command(key, data))
            buffer.write_through = partial(self.store_success, key, value)
        else:
            with write_behind.timed():
                if not self.try_write(key, value):
                    self.set(key, value)

    def store_handed_over(self, write: write_behind.Write) -> bool:
        """Store one success that a pool process has handed over.

        Return False, and store nothing, if it would complete a chord. Only a member's run may send the body.
        """
        if not write.is_member:
            self.write_and_publish(write.key, write.value, write.expires)
            return True
        if (
            self.replicated(lambda pipe: pipe.eval(chord_state.COUNT, *write.command[2:]))
            != chord_state.COUNTED
        ):
            return False
        if self.cluster.store_is_replicated:
            self.client.publish(write.key, write.value)
        return True

    def _store_unstored(self) -> None:
        unstored = _unstored.get() or []
        _unstored.set(None)
        for key, value in unstored:
            self.store_success(key, value)

    def on_chord_part_return(self, request: Any, state: str, result: Any, *_: Any, **__: Any) -> None:
        """Count a finished header task. After the last one, send the chord's body or fail the chord."""
        if not (request.id and request.group):
            return
        whole = ChordState(self, request.group, is_ordered=self.are_chords_ordered)
        with task_context.acting_for(self.app, request):
            self._count_and_finish(whole, request, state, self._member(request, state, result))

    def _count_and_finish(self, whole: ChordState, request: Any, state: str, member: _Member) -> None:
        """Count a header task. If that claims its chord, send the body or fail the chord."""
        if not self._count(whole, request, state, member):
            return
        try:
            with self._renewing(whole):
                self._finish(whole, maybe_signature(request.chord, app=self.app))
        except _NeedsStandInError:
            whole.run(chord_state.RELEASE)
        except INTERRUPTIONS as error:
            if whole.token.startswith(chord_state.OWN_RUN) and state == states.SUCCESS:
                raise Reject(f"the chord's body was not sent: {error!r}", requeue=True) from error
            logger.warning("Chord %r is left to the reconciler: %r", request.group, error)

    def count_chord_part(self, whole: ChordState, request: Any, state: str, result: Any) -> bool:
        """Count a header task, and store its success in the same step. Return whether to finish the chord."""
        return self._count(whole, request, state, self._member(request, state, result))

    def _member(self, request: Any, state: str, result: Any) -> _Member:
        """Encode a header task's outcome, and take over its unstored result."""
        is_recount = getattr(request, _RECOUNT, False)
        outcome = "" if is_recount else self.encode([1, request.id, state, self.encode_result(result, state)])
        key, stored = next(iter(_unstored.get() or ()), (b"", ""))
        _unstored.set(None)
        return _Member(outcome, key, stored)

    def _count(self, whole: ChordState, request: Any, state: str, member: _Member) -> bool:
        index = "+inf" if request.group_index is None else request.group_index
        outcome, key, stored = member
        # With replicas, a result is published only after one has confirmed it.
        keys, publishes = (key,) if key else (), not self.cluster.store_is_replicated
        values = f"{request.id}:{index}", index, outcome, stored, self.expires or 0, int(publishes)
        arguments = whole.arguments(*values, self.chord_lifetimes[0], more_keys=keys)
        words = [word if isinstance(word, bytes) else str(word).encode() for word in arguments]
        command = [b"EVALSHA", chord_state.COUNT_DIGEST, *words]
        buffer = write_behind.open_for(key, len(stored))
        if buffer and buffer.reserve_member(whole.group_id):
            buffer.write = write_behind.Write(
                key, ensure_bytes(stored), self.expires or 0, [*command, b""], is_member=True
            )
            buffer.write_through = partial(self._count_and_finish, whole, request, state, member)
            return False
        is_small = max(len(outcome), len(stored)) <= SMALL_VALUE
        reply = chord_state.COUNTED
        with server_waits.request(), write_behind.timed():
            if not (is_small and self.try_together(command) == b":1"):
                if not task_context.scope.get() and task_context.needs_own_run(self.app, vars(request)):
                    whole.token = chord_state.OWN_RUN + request.id
                record = self._record(request)
                reply = whole.run(chord_state.COUNT, *values, self.chord_lifetimes[0], record, more_keys=keys)
            if key and not publishes and not self.client.try_once([[b"PUBLISH", key, ensure_bytes(stored)]]):
                self.client.publish(key, stored)
        if reply == chord_state.REPEATED and state == states.SUCCESS:  # as with `acks_on_timeout=False`
            for earlier in whole.read(index)[0]:
                _, task_id, earlier_state, _ = self.decode(earlier)
                if task_id == request.id and earlier_state != states.SUCCESS:
                    whole.run(chord_state.REPLACE, earlier, outcome, index)
        return bool(reply == chord_state.CLAIMED)

    def _record(self, request: Any) -> str:
        """Return the `Record` of the chord of ``request``. The body keeps the serializer that it came in."""
        body, running = request.chord, self.app.current_worker_task
        content_type = (getattr(request, "properties", None) or {}).get("content_type")
        serializer = serialization.registry.type_to_name.get(content_type)
        payload = [[], {}, {"chord": body if serializer else self.preview(body)}]
        content_type, encoding, data = serialization.dumps(payload, serializer or "json")
        message = {"content_type": content_type, "content_encoding": encoding, "headers": {}}
        message |= {"body": base64.b64encode(ensure_bytes(data)).decode(), "state": states.FAILURE}
        fields = {name: getattr(request, name, None) for name in ("id", "group", "group_index", "root_id")}
        # A later step of a failed chain has not been delivered.
        delivery = getattr(request, "delivery_info", None) or (running and running.request.delivery_info)
        record = Record(
            f"{body.get('task')}[{(body.get('options') or {}).get('task_id')}]",
            named(delivery or {}) or "",
            self.are_chords_ordered,
            fields | {_RECOUNT: True, "ignore_result": True} | task_context.current(self.app).encoded(),
            message,
            getattr(request, parameters.HEADER, None),
        )
        return json.dumps(record._asdict(), default=str)

    @contextlib.contextmanager
    def _renewing(self, whole: ChordState) -> Iterator[None]:
        """Keep the claim, so that a body that waits for the broker or a full queue is not sent twice."""
        done = threading.Event()

        def renew() -> None:
            while not done.wait(chord_state.CLAIM_EXPIRES / 5):
                with contextlib.suppress(RedisError, OSError):
                    self.fail_fast_client.eval(chord_state.RENEW, *whole.arguments())

        try:
            threading.Thread(target=renew, name="chord claim", daemon=True).start()
            yield
        finally:
            done.set()

    def _finish(self, whole: ChordState, body: Any) -> None:
        """Send the ``body`` of a claimed chord, or fail the chord. Then close it."""
        outcomes, claim, recorded = whole.read()
        if not (claim and claim.startswith(whole.token.encode())):
            return
        has_failed = True
        try:
            self._raise_for_failure(outcomes, recorded)
            has_failed = not self.send_chord_body(whole, body, outcomes)
        except ChordError as error:
            logger.exception("Chord %r raised: %r", whole.group_id, error)  # noqa: TRY401 - as in Celery
            own_secrets = masker.running.get()
            try:
                masker.running.set(own_secrets + self._secrets_in(error))
                self.chord_error_from_stack(body, error)
            except INTERRUPTIONS:
                raise
            except Exception:  # each further attempt would only call the error callbacks again
                logger.exception("Chord %r: cannot store its failure", whole.group_id)
            finally:
                masker.running.set(own_secrets)
        # As in Celery 5.7, a closed chord ignores late copies of its header tasks for this long.
        ignoring = max(int((self.app.conf.result_chord_join_timeout or 0) * (2 if has_failed else 4)), 300)
        whole.run(chord_state.CLOSE, int(has_failed), *self.chord_lifetimes, ignoring)

    def _secrets_in(self, error: ChordError) -> masker.Secrets:
        """Return the message of the header task's exception that ``error`` quotes, if that has a secret."""
        culprit = re.search(r"Dependency (\S+) raised", str(error))
        stored = culprit and self.get(self.get_key_for_task(culprit[1]))
        with contextlib.suppress(ValueError, TypeError, LookupError):  # no secrets, or no longer that failure
            meta = stored_results.decode(stored or "")
            if masker.MASK in meta[stored_results.MASKED]["result"]:
                return masker.secrets({}, ((), {"secret": meta["result"]["exc_message"]}))
        return masker.NO_SECRETS

    def _raise_for_failure(self, outcomes: list[bytes], recorded: bytes | None) -> None:
        if recorded:
            raise ChordError(recorded.decode())
        for outcome in outcomes:
            if stored_results.decode(outcome)[2] in states.PROPAGATE_STATES:
                try:
                    self.value_of_outcome(outcome)  # raises the `ChordError` that names this task
                except (ChordError, *INTERRUPTIONS):
                    raise
                except Exception as error:  # this process cannot rebuild the task's exception
                    raise ChordError(f"Join error: {error!r}") from error

    def send_chord_body(self, whole: ChordState, body: Any, outcomes: list[bytes]) -> bool:
        """Send ``body`` with the header's results. Return False if it fails, but may have been sent before.

        Raises:
            ChordError: no process has sent the body, and none will.
        """
        scope, step = task_context.scope.get(), "Join"
        if scope and not (scope.is_restored or scope.is_stand_in):
            raise _NeedsStandInError
        try:
            if saved := self.get(self.get_key_for_group(whole.group_id)):  # the header contains groups
                by_id = {stored_results.decode(outcome)[1]: outcome for outcome in outcomes}
                results = self._nested_value(self.decode(saved)["result"], by_id)
            else:
                results = [self.value_of_outcome(outcome) for outcome in outcomes]
            step = "Callback"
            if scope and not scope.is_restored and scope.context.headers is None:
                raise task_context.MissingContextError(_NO_HEADERS)  # noqa: TRY301 - like any other refusal
            body.delay(results)
        except INTERRUPTIONS:
            raise
        except Exception as error:
            failure = ChordError(f"{step} error: {error!r}")
            if whole.run(chord_state.FAIL, str(failure)):
                raise failure from error
            logger.exception("Chord %r fails without error callbacks: its body may have run", whole.group_id)
            dependents.fail_steps(self, [body, *(body.options.get("chain") or ())], failure, overwrite=False)
            return False
        return True

    def _nested_value(self, saved: Any, outcomes: dict[str, bytes]) -> Any:
        """Return the result of a task, or a list for a group. ``saved`` is its ``AsyncResult.as_tuple()``.

        Celery reads each result from the task's own key, and passes None for one that has expired.
        """
        (task_id, _parent), members = saved
        if members is not None:
            return [self._nested_value(member, outcomes) for member in members]
        if task_id in outcomes:
            return self.value_of_outcome(outcomes[task_id])
        meta = self.get_task_meta(task_id)  # Celery 5.5 and 5.6 can save an id that is never counted
        if meta["status"] != states.SUCCESS:
            raise LookupError(f"the header task {task_id} has no result")
        return meta["result"]

    def chord_error_from_stack(self, callback: Any, exc: Exception | None = None) -> Any:
        """Fail a chord. Unlike Celery, also fail each task of its body, and the chord that encloses it."""
        if errbacks := _errbacks(callback):
            callback.options["link_error"] = errbacks
        try:
            return super().chord_error_from_stack(callback, exc)
        finally:
            dependents.fail_steps(self, [callback], exc, overwrite=False)

    def write_chord_key(self, key: Any, value: Any) -> None:
        """Store a chord's size or header results under ``key``, and wait for a replica to confirm."""
        seconds = self.chord_expires + chord_state.KEPT if self.chord_expires else None
        self.ensure(self.replicated, (lambda pipe: pipe.set(key, value, ex=seconds),))
