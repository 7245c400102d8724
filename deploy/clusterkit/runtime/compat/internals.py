"""Wrappers for the APIs of Celery and its libraries that are private or differ between versions."""

from __future__ import annotations

import contextlib
from typing import Any

import billiard.common
import billiard.einfo
import celery.app.base
from amqp import Message, spec
from billiard.einfo import ExceptionInfo
from billiard.exceptions import WorkerLostError
from celery.app.task import Context
from celery.canvas import _chain
from celery.result import AsyncResult
from celery.utils.log import get_logger
from kombu import serialization
from kombu.utils import json

from clusterkit.runtime.compat.results import dependents

logger = get_logger(__name__)

#: The class of all chains. ``celery.chain`` is only a subclass that creates them.
Chain = _chain


def is_json_decoder_replaced() -> bool:
    """Return whether the app has registered its own decoder for the content type application/json."""
    return serialization.registry._decoders.get("application/json") is not json.loads


def has_json_decoder(kind: type) -> bool:
    """Return whether kombu's JSON writes ``kind`` with an encoder for just that type, and reads it back."""
    if hasattr(kind, "__json__") or issubclass(kind, (str, int, float, list, tuple, dict)):
        return False  # the encoders are not asked
    first = next((registered for registered in json._encoders if issubclass(kind, registered)), None)
    return first is kind and json._encoders[kind][0] is not None


def unwrap_proxy(proxy: Any) -> Any:
    """Return the object behind a Celery proxy, such as ``current_app`` or a ``@shared_task``."""
    return proxy._get_current_object()


def cached_state(result: AsyncResult) -> dict[str, Any] | None:
    """Return the fields of the final state that ``result`` has cached, or None. Never queries the backend."""
    state: dict[str, Any] | None = result._cache
    return state


def cached_value(result: AsyncResult) -> Any:
    """Return the value or exception that ``result`` has cached, or None. Never queries the backend."""
    return (result._cache or {}).get("result")


def argument_check(task: Any) -> Any:
    """Return the empty function with which ``apply_async`` checks the arguments of ``task``, or None."""
    return getattr(task, "__header__", None) if getattr(task, "typing", False) else None


def new_task_id() -> str:
    """Return an id from the function that ``send_task`` calls, which an app may have replaced."""
    task_id: str = celery.app.base.uuid()
    return task_id


def converts_arguments(task: Any) -> bool:
    """Return whether Celery converts Pydantic models in the arguments to plain data when sending ``task``."""
    return getattr(task, "_dump_pydantic_arguments", None) is not None


def converted_arguments(task: Any, args: Any, kwargs: Any) -> Any:
    """Return ``(args, kwargs)`` with plain data for Pydantic models, if Celery `converts_arguments`."""
    return task._dump_pydantic_arguments(args, kwargs) if converts_arguments(task) else (args, kwargs)


def call_errbacks(backend: Any, request: Any, error: BaseException) -> None:
    """Call the error callbacks of ``request``, as ``mark_as_failure`` does."""
    backend._call_task_errbacks(request, error, None)


def fail_dependents(backend: Any, request: Context, error: BaseException, state: str) -> None:
    """Fail the chord and the remaining chain of the failed task ``request``, and call its errbacks."""
    dependents.fail(backend, request, error, state)
    if request.errbacks:
        call_errbacks(backend, request, error)


def without_errbacks(errbacks: list[Any], unwanted: list[Any]) -> list[Any]:
    """Return ``errbacks`` without those in ``unwanted``.

    The comparison ignores the option ``immutable``, which a group adds to its errbacks before Celery 5.7.
    """

    def comparable(errback: Any) -> dict[str, Any]:
        return {**errback, "options": {**errback.get("options", {}), "immutable": None}}

    return [errback for errback in errbacks if comparable(errback) not in map(comparable, unwanted)]


def library_errors(connection: Any) -> Any:
    """Return a context manager that turns the broker's errors into kombu's `OperationalError`."""
    return connection._reraise_as_library_errors()


def decode_properties(encoded: bytes) -> Message:
    """Return a message without a body that has the ``encoded`` properties and headers."""
    message = Message()
    message._load_properties(spec.Basic.CLASS_ID, encoded, 0)
    return message


def redis_socket(connection: Any) -> Any:
    """Return the socket of a redis-py connection."""
    return connection._sock


def snapshot(requests: Any) -> set[Any]:
    """Return a copy of one of the sets in ``celery.worker.state``, which pool threads modify concurrently."""
    while True:
        try:
            return set(requests)
        except RuntimeError:  # changed size during iteration
            continue


def exception_of(exc_info: ExceptionInfo) -> BaseException:
    """Return the exception in ``exc_info``, without the wrapper that billiard 4 adds."""
    is_wrapped = isinstance(exc_info.exception, getattr(billiard.einfo, "ExceptionWithTraceback", ()))
    exception: BaseException = exc_info.exception.exc if is_wrapped else exc_info.exception
    return exception


def cancel_task(request: Any, pool: Any) -> None:
    """Terminate a running task, because the broker has requeued its message and will deliver it again.

    If ``pool`` cannot terminate tasks, as with the thread pool, the task keeps running.
    """
    logger.warning("cancelling task %s[%s]: the broker has requeued its message", request.name, request.id)
    try:
        request.cancel(pool)
    except Exception as error:  # noqa: BLE001 - the other tasks must still be cancelled
        logger.warning("cannot cancel task %s[%s], so it keeps running: %r", request.name, request.id, error)


def worker_lost(cause: BaseException) -> ExceptionInfo:
    """Return the failure that billiard reports for a task whose process died."""
    try:
        raise WorkerLostError(f"Worker exited prematurely: {type(cause).__name__}.")  # noqa: TRY301 - for its traceback
    except WorkerLostError:
        return ExceptionInfo()


def is_process_terminating() -> bool:
    """Return whether this pool process has received a signal to exit."""
    return bool(billiard.common._should_have_exited[0])


def ignores_result(task: Any, request: Context) -> bool:
    """Return whether the result is ignored. A per-call ``ignore_result`` overrides the task's option."""
    of_call = vars(request).get("ignore_result")
    return bool(task.ignore_result if of_call is None else of_call)


def rejects_on(task: Any, outcome: str) -> bool:
    """Return whether the message of ``task`` is rejected after the ``outcome`` "failure" or "timeout"."""
    acks = getattr(task, f"acks_on_{outcome}", None)
    if acks is None:  # before Celery 5.7
        acks = task.app.conf.get(f"task_acks_on_{outcome}")
    if acks is None:
        acks = task.acks_on_failure_or_timeout
    return bool(task.acks_late and not acks)


def settles_message(function: Any) -> bool:
    """Return whether ``function`` is the method with which Celery acknowledges or rejects a message."""
    return getattr(function, "__name__", "") in {"ack_log_error", "reject_log_error"}


def set_socket_timeout(connection: Any, seconds: float) -> None:
    """Limit each read and write of a kombu ``connection`` to ``seconds``, if the connection is open."""
    with contextlib.suppress(AttributeError, OSError):
        connection._connection._transport.sock.settimeout(seconds)


def callback_context(handle: object) -> Any:
    """Return the context variables of an `asyncio.Handle`, which has no accessor before Python 3.12."""
    return getattr(handle, "_context", {})
