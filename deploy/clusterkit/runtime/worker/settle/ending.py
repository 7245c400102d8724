"""The one end of a delivery: `end` counts it, settles its message and reports its attempt.

Celery decides what becomes of a task in several methods, each of which acknowledges and sends events in its
own order. `EndingRequest` only collects those decisions in an `Ending`, and calls `end` when the outermost
method returns. The successes of the fast path have no request, and end in `Lifecycle.settle_unparsed`.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, Literal, NamedTuple

from billiard.einfo import ExceptionInfo
from celery.exceptions import Ignore, Retry, TimeLimitExceeded
from celery.utils.log import get_logger
from celery.utils.serialization import get_pickled_exception
from celery.utils.time import maybe_make_aware
from kombu import Message
from kombu.utils.encoding import safe_repr

from clusterkit.runtime.compat.internals import exception_of
from clusterkit.runtime.compat.results.ignored_results import REPLACED
from clusterkit.runtime.compat.worker.request import BaseRequest, decoded_body, send_ack, send_reject
from clusterkit.runtime.contract import attempts
from clusterkit.runtime.contract.attempts import LONGEST_LOG, LONGEST_VALUE, Attempt, State
from clusterkit.runtime.contract.headers import ENTRY, SENT
from clusterkit.runtime.contract.queues import named
from clusterkit.runtime.core.store import periodic_runs, rejections
from clusterkit.runtime.core.task_counters import counters, sender_of
from clusterkit.runtime.masking import error_texts, masker, shortening
from clusterkit.runtime.worker.settle import failed_tasks

logger = get_logger(__name__)

#: The fields of Celery's events that can repeat a secret.
_TEXTS: Final = frozenset({"result", "exception", "traceback"})
#: The outcomes that are recorded with the task's log lines.
_EXPLAINED: Final = frozenset({State.FAILURE, State.RETRY, State.REQUEUED})


class Usage(NamedTuple):
    """What one run of a task took and logged. The values are those of the same names in `Attempt`."""

    runtime: float | None = None
    cpu: float | None = None
    memory: int | None = None
    log: str = ""
    """Masked, and empty after a success."""


@dataclass(slots=True)
class Ending:
    """What was decided about a delivery."""

    fate: Literal["acknowledge", "requeue", "dead-letter", ""] = ""
    """What to do with the message. Empty if it is already settled, or the broker has taken it back."""
    events: dict[str, dict[str, Any]] = field(default_factory=dict)
    """The fields of Celery's events by type, in order."""
    result: tuple[Any, float | None] | None = None
    """Of a success: the result's text, and its seconds. A skipped duplicate has neither."""
    error: BaseException | None = None
    traceback: str = ""
    has_failed: bool = False
    """Whether the task has failed, rather than retried, or lost its process after a stored success."""
    depth: int = 0


def end(request: EndingRequest, ending: Ending) -> None:
    """Count a delivery, acknowledge, requeue, keep or dead-letter its message, and report its attempt.

    Celery may report more about a delivery that has ended, such as the failure of a terminated task. That
    adds events, but no attempt and no count.
    """
    is_first = not request.has_ended
    if is_first and request.acknowledged and not ending.events:
        _add_missing_event(ending)
    for fields in ending.events.values():
        for name in fields.keys() & _TEXTS:
            mask = request.masked_result if name == "result" else request.masked
            fields[name] = fields[name] and mask(str(fields[name]))
    request.has_ended = request.has_ended or bool(ending.events)
    has_message = ending.fate == "acknowledge" or request.is_orphan or not request.task.acks_late
    is_kept = ending.has_failed and has_message and is_first and failed_tasks.is_wanted(request, ending.error)
    try:
        if is_first:
            _count(request, ending)
    finally:
        if is_kept and ending.error:
            failed_tasks.keep(request, ending.error, ending.traceback, is_held=bool(ending.fate))
        elif ending.fate == "acknowledge":
            request.release()
        elif ending.fate:
            send_reject(request, requeue=ending.fate == "requeue")
    try:
        _report(request, ending, _conclude(request, ending, is_kept=is_kept) if is_first else None)
    except request.connection_errors:
        raise
    except Exception:
        logger.exception("cannot report the end of task %s[%s]", request.name, request.id)


def _add_missing_event(ending: Ending) -> None:
    """Add the event that Celery omits: for `Ignore`, in a cold shutdown, or while events are off."""
    if isinstance(ending.error, Ignore):
        ending.events["task-ignored"] = {}
    elif ending.has_failed:
        ending.events["task-failed"] = {"exception": safe_repr(ending.error), "traceback": ending.traceback}
    elif ending.result:
        ending.events["task-succeeded"] = {"result": ending.result[0], "runtime": ending.result[1]}


def _count(request: EndingRequest, ending: Ending) -> None:
    """Count the outcome in the node's metrics. A failure that is requeued counts as both."""
    sender = sender_of(request.request_dict)
    errors: dict[str, Any] = {}
    if ending.result and ending.result[1] is not None:
        counters.succeeded(request.type, ending.result[1])
        counters.sent_by(sender, request.type, "succeeded")
    if ending.fate == "requeue" and (request.time_start or ending.error):
        errors["requeued"] = request.masked(safe_repr(ending.error)) if ending.error else ""
    if failed := ending.events.get("task-failed"):
        errors["failed"] = failed.get("traceback") or failed.get("exception")
    if retried := ending.events.get("task-retried"):
        errors["retried"] = retried.get("traceback")
        counters.retried_from(request.type, named(request.delivery_info) or "")
    for outcome, text in errors.items():
        counters.went_wrong(request.type, outcome, shortening.shortened(str(text or "")))
        counters.sent_by(sender, request.type, outcome)


def _conclude(request: EndingRequest, ending: Ending, *, is_kept: bool) -> tuple[str, Attempt] | None:
    """Return the finished attempt, and the type of the event that carries it."""
    rejected = ending.events.get("task-rejected", {})
    kind = next((kind for kind in ending.events if kind != "task-rejected"), "task-rejected")
    # Unless the task has caused its dead letter, the notifier stores the failure and reports the attempt.
    if kind == "task-rejected" and not rejected.get("requeue"):
        return None
    attempt, error = request.attempt, ending.error
    attempt.state, attempt.due = attempts.EVENTS[kind], rejected.get("due")
    if rejected.get("requeue"):
        attempt.state = State.DEFERRED if attempt.due else State.REQUEUED
    elif isinstance(error, Ignore):
        attempt.state, error = State.REPLACED if str(error) == REPLACED else attempt.state, None
    elif isinstance(error, Retry):
        attempt.due, error = _due(error, request), error.exc
    if error and attempt.state is not State.SUCCESS:
        attempt.error = request.masked(safe_repr(get_pickled_exception(error)))[:LONGEST_VALUE]
    attempt.detail = _shortened(request.masked(rejected.get("detail") or request.detail))
    attempt.runtime, attempt.cpu, attempt.memory, log = request.usage
    if attempt.state in _EXPLAINED:
        attempt.log = log.encode(errors="replace")[-LONGEST_LOG:].decode(errors="ignore")
        attempt.log_lost = bool(request.detail) and attempt.runtime is None
    if attempt.state is State.SUCCESS:
        attempt.runtime = None  # the event has Celery's
    elif attempt.runtime is None and attempt.started:
        attempt.runtime = max(time.time() - attempt.started, 0)
    attempt.dead = ending.fate == "dead-letter"
    attempt.discarded = attempt.state is State.FAILURE and not (is_kept or attempt.dead)
    if ENTRY in request.request_dict:
        periodic_runs.note(request.request_dict, attempt.state)
    return kind, attempt


def _shortened(detail: str) -> str:
    """Keep the title and the innermost frames of a long ``detail``."""
    if len(detail) <= LONGEST_VALUE:
        return detail
    return detail.partition("\n")[0] + "\n  ...\n" + detail[-LONGEST_VALUE:].partition("\n")[2]


def _due(retry: Retry, request: EndingRequest) -> float | None:
    if isinstance(retry.when, datetime):
        return float(maybe_make_aware(retry.when, request.app.timezone).timestamp())
    return time.time() + retry.when if isinstance(retry.when, int | float) else None


def _report(request: EndingRequest, ending: Ending, concluded: tuple[str, Attempt] | None) -> None:
    for kind, fields in ending.events.items():
        if "traceback" in fields:  # Flower keeps these in memory
            fields.update(
                {name: shortening.shortened(str(fields[name])) for name in ("exception", "traceback")}
            )
        if kind == "task-revoked":  # Celery may have sent no `task-received`
            fields.update(request.described())
        fields.update({attempts.FIELD: None, "published": request.attempt.sent})
        if concluded and kind == concluded[0]:
            fields.update(concluded[1].to_event())
        BaseRequest.send_event(request, kind, **fields)


def received(headers: Mapping[str, Any], body: Any, node: str, *, redelivered: bool) -> Attempt:
    """Return the attempt of a valid message that has arrived at ``node``. ``body`` is decoded."""
    embed = body if isinstance(body, dict) else body[2] if "task" in headers else None
    return Attempt(
        State.RECEIVED,
        node=node,
        release=os.environ.get("CLUSTERKIT_RELEASE", ""),
        retries=headers.get("retries") or 0,
        redelivered=redelivered,
        sent=headers.get(SENT),
        links=attempts.links_of(headers, embed),
    )


class EndingRequest(BaseRequest):
    """A task request that leaves its message, its metrics and its final events to `end`."""

    acknowledged: bool
    #: Adds the message to the next group of acknowledgements, or returns False.
    defer_ack: Callable[[Message], bool] = staticmethod(lambda _: False)
    has_ended: bool = False
    #: Whether the message was deleted with its queue while the task ran.
    is_orphan: bool = False
    #: Why this node cannot run the message, if only another release can.
    obstacle: str = ""
    #: The task's stack at its hard time limit, or how its process died. No traceback shows these.
    detail: str = ""
    usage: Usage = Usage()
    _ending: Ending | None = None

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        is_again = bool(self.delivery_info["redelivered"])
        self.attempt = received(self.request_dict, decoded_body(self), self.hostname, redelivered=is_again)
        self.secrets = masker.secrets(self.request_dict, decoded_body(self))  # the task may change the body
        self._masked: dict[str, str] = {"": ""}

    def masked(self, text: str) -> str:
        """Return ``text`` masked, and no longer than `shortening.shortened` would make it."""
        if text not in self._masked:  # the event, the attempt and the failed task's record repeat an error
            self._masked[text] = error_texts.masked(text, self.secrets)
        return self._masked[text]

    def masked_result(self, text: str) -> str:
        """Return the ``text`` of a result masked. Celery has already cut it."""
        return masker.masked(text, self.secrets)

    @contextlib.contextmanager
    def ending(self) -> Iterator[Ending]:
        """Collect what the block decides, and `end` the delivery after the outermost such block."""
        ending = self._ending = self._ending or Ending()
        ending.depth += 1
        try:
            yield ending
        finally:
            ending.depth -= 1
            if not ending.depth:
                self._ending = None
                end(self, ending)

    def on_failure(self, exc_info: ExceptionInfo, *args: Any, **options: Any) -> Any:
        """Handle an exception of the task or of its pool process."""
        with self.ending() as ending:
            ending.error, ending.traceback = exception_of(exc_info), str(exc_info.traceback or "")
            if options.get("return_ok") and not isinstance(ending.error, Retry | Ignore):
                ending.has_failed = True  # a cold shutdown reports no failure
            return super().on_failure(exc_info, *args, **options)

    def on_timeout(self, soft: bool, timeout: float) -> None:  # noqa: FBT001 - Celery's signature
        """Handle an expired time limit."""
        with self.ending() as ending:
            ending.error, ending.traceback = TimeLimitExceeded(timeout), ""
            super().on_timeout(soft, timeout)

    def acknowledge(self) -> None:
        """Acknowledge the message: at the end of the delivery, or at once if that has not begun."""
        if not self.acknowledged:
            self.acknowledged = True
            if ending := self._ending:
                ending.fate = "acknowledge"
            else:
                self.release()

    def release(self) -> None:
        """Send the message's acknowledgement. If possible, buffer it, so that several share one write."""
        if not self.defer_ack(self.message):
            send_ack(self)

    def reject(self, requeue: bool = False) -> None:  # noqa: FBT001, FBT002 - Celery's signature
        """Requeue or dead-letter the message. When dead-lettering a failed task, record its exception."""
        if self.acknowledged:
            return
        with self.ending() as ending:
            if self.current_failure and not requeue:
                rejections.recorder(self.app, self.hostname).write(
                    self.message, self.current_failure, ran=True
                )
            self.acknowledged = True
            ending.fate, ending.error = (
                "requeue" if requeue else "dead-letter",
                self.current_failure or ending.error,
            )
            self.send_event("task-rejected", requeue=requeue)

    def send_event(self, type: str, **fields: Any) -> None:  # noqa: A002 - Celery's name
        """Send a task event, or leave it to `end`. Celery calls this method even if events are disabled."""
        if type == "task-started":
            self._count_start()
            # The main process hears of a start late.
            super().send_event(type, timestamp=self.time_start, published=self.attempt.sent, **fields)
        elif type == "task-received":
            super().send_event(type, **self.described() | self.attempt.to_event() | fields)
        elif type in attempts.EVENTS:
            with self.ending() as ending:
                ending.events[type] = fields
                ending.has_failed = ending.has_failed or type == "task-failed"
        else:
            super().send_event(type, **fields)

    def described(self) -> dict[str, Any]:
        """Return the fields of the event `task-received`."""
        return masker.described(self.request_dict, self.delivery_info.get("routing_key"), decoded_body(self))

    def _count_start(self) -> None:
        attempt = self.attempt
        if attempt.started:  # its batch was cut short, and it is starting again
            return
        attempt.started = self.time_start
        if attempt.sent is not None:
            due = max(attempt.sent, self.eta.timestamp()) if self.eta else attempt.sent
            attempt.waited = max(self.time_start - due, 0.0)  # clocks differ
        counters.started(self.type, attempt.waited, redelivered=attempt.redelivered)
        counters.sent_by(sender_of(self.request_dict), self.type, "started")
        if ENTRY in self.request_dict:
            periodic_runs.note(self.request_dict, State.STARTED, self.time_limits[0] or self.task.time_limit)
