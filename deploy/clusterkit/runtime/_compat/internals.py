"""Wraps private attributes of Celery, py-amqp and redis-py, so that the rest of clusterkit avoids them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from amqp import Message, spec
from celery.canvas import _chain

if TYPE_CHECKING:
    from celery.result import AsyncResult

#: The class of all chains. ``celery.chain`` is only a subclass that creates them.
Chain = _chain


def unwrap_proxy(proxy: Any) -> Any:
    """Return the object behind a Celery proxy, such as ``current_app`` or a ``@shared_task``."""
    return proxy._get_current_object()


def cached_value(result: AsyncResult) -> Any:
    """Return the value or exception that ``result`` has cached, or None. Never queries the backend."""
    return (result._cache or {}).get("result")


def converts_arguments(task: Any) -> bool:
    """Return whether ``apply_async`` converts the Pydantic arguments of ``task``."""
    return getattr(task, "_dump_pydantic_arguments", None) is not None


def fail_chain(backend: Any, chain: Any, error: BaseException, **options: Any) -> None:
    """Store ``error`` for the remaining tasks of ``chain``, as ``mark_as_failure`` does."""
    backend._fail_chain(chain, error, **options)


def call_errbacks(backend: Any, request: Any, error: BaseException) -> None:
    """Call the error callbacks of ``request``, as ``mark_as_failure`` does."""
    backend._call_task_errbacks(request, error, None)


def encode_properties(message: Message) -> bytes:
    """Return the properties and headers of ``message`` in AMQP's wire format."""
    encoded: bytes = message._serialize_properties()
    return encoded


def decode_properties(encoded: bytes) -> Message:
    """Return a message without a body that has the ``encoded`` properties and headers."""
    message = Message()
    message._load_properties(spec.Basic.CLASS_ID, encoded, 0)
    return message


def redis_socket(connection: Any) -> Any:
    """Return the socket of a redis-py connection."""
    return connection._sock
