"""Gives the skipped duplicate calls of a unique or debounced task the result of the call that ran.

Celery processes a duplicate like any other call, except that the task's function is not called. So the
duplicate's result is stored as usual, and its callbacks, chain and chord continue.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from celery.utils.log import get_logger
from kombu.serialization import dumps, loads, prepare_accept_content
from kombu.utils.encoding import str_to_bytes

from clusterkit.runtime.core import server_waits
from clusterkit.runtime.core.config.task_keys import UNIQUE, is_unique
from clusterkit.runtime.core.store import backend, leases

logger = get_logger(__name__)

#: Bytes in a shared result. The main process reads it once for each skipped call.
_MAX_RESULT: Final = 2**20


def reuse_result(task: Any, body: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap ``body``, the function of ``task``, to skip duplicate calls.

    A skipped call returns the result of the equivalent call that did run. If the task sets neither
    `unique_key` nor `debounce`, return ``body`` itself.
    """

    def call(*args: Any, **kwargs: Any) -> Any:
        shared = task.request.get(UNIQUE)
        if shared is None:
            return body(*args, **kwargs)
        content_type, encoding, data = shared.split(b"\n", 2)
        accept = prepare_accept_content([task.app.conf.result_serializer])
        return loads(data, content_type.decode(), encoding.decode(), accept=accept)

    return call if is_unique(task) else body


def share_result(task: Any, run: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap ``run``, Celery's function that executes ``task``, to save the result of each successful call.

    Duplicate calls then return the saved result instead of running. If the task sets neither `unique_key` nor
    `debounce`, return ``run`` itself.
    """

    def trace(uuid: str, args: Any, kwargs: Any, request: Any = None) -> Any:
        if not isinstance((request or {}).get(UNIQUE), list):
            return run(uuid, args, kwargs, request)
        name, token = request.pop(UNIQUE)  # a retry would copy it
        outcome = run(uuid, args, kwargs, request)
        if not outcome.info and outcome.runtime is not None:
            try:
                _share(task, leases.Lease(name, 1, token), outcome.retval)
            except Exception as error:  # noqa: BLE001 - the task has succeeded
                logger.warning("the duplicates of task %s[%s] will run too: %r", task.name, uuid, error)
        return outcome

    return trace if is_unique(task) else run


def _share(task: Any, lease: leases.Lease, result: Any) -> None:
    encoded = b"\n".join(map(str_to_bytes, dumps(result, task.app.conf.result_serializer)))
    if len(encoded) > _MAX_RESULT:
        raise ValueError(
            f"the task succeeded, but its result is too large for duplicate calls to reuse: {len(encoded):,}"
            f" bytes (the limit is {_MAX_RESULT:,}). Make the task return a smaller result"
        )
    if store := backend.store_of(task.app):
        with server_waits.request():
            leases.share(store.fail_fast_client, lease, encoded)
