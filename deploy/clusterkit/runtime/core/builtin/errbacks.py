"""The task that calls the errbacks (`link_error` callbacks) of a dead-lettered or revoked task.

Celery calls some errbacks in-process, which needs the app's code. The process that handles dead letters does
not have that code, so it sends this task to a worker. If the message is not JSON, or the app has its own
result backend, the worker also fails the task's chain and chord. `worker.reconciler` sends the task too, with
a header task that is counted already, so that the worker only finishes the chord.
"""

from __future__ import annotations

import base64
import contextlib
from typing import TYPE_CHECKING, Any, Final

from celery import states
from celery.app.task import Context
from kombu import Message
from kombu.serialization import prepare_accept_content

from clusterkit.runtime.compat import internals
from clusterkit.runtime.contract import custom_properties, parameters
from clusterkit.runtime.contract.workflow import ERRBACKS
from clusterkit.runtime.core.store.backend import BUILT_IN

if TYPE_CHECKING:
    from collections.abc import Callable

    import celery
    from celery import Celery

#: The fields of a task's request that its errbacks get.
FIELDS: Final = ("id", "task", "root_id", "parent_id", "group", "args", "kwargs", "errbacks", "retries")


def send(store: Any, request: Context, error: Exception, **options: Any) -> None:
    """Ask a worker to call the errbacks of ``request``. ``store`` is the cluster's result backend."""
    fields = {name: getattr(request, name, None) for name in FIELDS}
    store.app.send_task(
        ERRBACKS,
        ({**fields, "delivery_info": {}}, store.prepare_exception(error, "json")),
        argsrepr=f"({request.id!r},)",
        headers={parameters.HEADER: getattr(request, parameters.HEADER, None)},
        parent_id=request.id,
        root_id=request.root_id or request.id,
        **options,
    )


def register(app: Celery, guard: Callable[[Any, Any, Any], Any] | None = None) -> None:
    """Register the task `clusterkit.errbacks` with `app`. `guard` wraps the body of a chord."""

    @app.task(name=ERRBACKS, ignore_result=True, **BUILT_IN)  # type: ignore[untyped-decorator]
    def errbacks(
        task: celery.Task,
        request: dict[str, Any],
        error: dict[str, Any],
        message: dict[str, Any] | None = None,
    ) -> None:
        """Call the errbacks of a dead-lettered task. `request` is its context and `error` its exception.

        If `message` is given, also store the failure in the app's result backend, and fail the task's chain
        and chord. `message` describes the dead-lettered message, with the keys `body` (Base64),
        `content_type`, `content_encoding`, `headers` and `state` (the task state to store).
        """
        store, backend = task.backend, app.backend
        failure = store.exception_to_python(error)
        if message is None:
            internals.call_errbacks(backend, Context(request), failure)
            return
        state = message["state"]
        custom_properties.unpack(request, message["headers"])  # the app's result backend may store them
        context = Context(request | _decoded(app, message))
        if guard and context.chord:
            context.chord = guard(task, task.request, context.chord)
        if not context.ignore_result:
            if store.get_state(context.id) != state or backend.get_state(context.id) == states.SUCCESS:
                return  # replayed in the meantime, or an earlier delivery succeeded
            if backend is not store:
                backend.store_result(context.id, failure, state, request=context)
        internals.fail_dependents(backend, context, failure, state)


def _decoded(app: Celery, message: dict[str, Any]) -> dict[str, Any]:
    """Decode the body of `message`, and return the task's args, kwargs, errbacks, chain and chord.

    Return {} if the body is invalid, or if the app's `accept_content` does not allow its content type.
    """
    with contextlib.suppress(Exception):  # a decoder may raise anything
        args, kwargs, embed = Message(
            base64.b64decode(message["body"]),
            accept=prepare_accept_content(app.conf.accept_content),
            **{name: message[name] for name in ("content_type", "content_encoding", "headers")},
        ).decode()
        return {"args": args, "kwargs": kwargs} | {
            name: embed.get(name) for name in ("errbacks", "chain", "chord")
        }
    return {}
