"""Gives the work that clusterkit does on a task's behalf that task's context.

A task's *context* is the headers that the app has added to its message, and what the app restores from them
before the task runs, such as a tenant. It exists only in a run. So if a task has such headers, no other code
sends its chord's body or calls its error callbacks. The *stand-in* does: the task `workflow.ERRBACKS`, which
carries the same headers, and runs inside the app's signals and base class like any task.

The stand-in is sent for:

- A chord that has lost its process, or is idle (`worker.reconciler`).
- A chord whose body becomes due outside a run: after a skipped redelivery, a dead letter, or a revoke of a
  header task that had succeeded. The reconciler takes it over.
- The error callbacks of a task, and of the chords around it, after an expiry, a revoke, a hard time limit, a
  lost process, `Reject`, an error outside the task's function, or a dead letter.
- The signal ``task_failure`` of a task that has reached the delivery limit, and the failure of a dead letter
  in the app's own result backend (`worker.notifier`).

These need no stand-in:

- A skipped unique or debounced call runs in its own tracer; only its function is left out.
- A skipped redelivery sends no chain step or callback. It runs again unless those were sent.
- Failed tasks, dead letters, dumps, and deferred or delayed tasks are copies of the message with its headers.
- A body that cannot be sent is kept by the run that tried (`publish.chord_bodies`).

A task's own ``apply_async``, or a receiver that takes the message's body, can also pass on what the sender's
function has set up, such as a keyword for its tenant. Only a whole run may send such a task as its next step
(`needs_own_run`).

Headers may hold secrets. They are stored only in the record of an open chord, which no producer can read, and
in the stand-in's arguments, which its ``argsrepr`` hides.

Sending the header task's own `task_prerun` again instead would make the app record a run that never happened.
"""

from __future__ import annotations

import base64
import contextlib
from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from typing import Any, Final, NamedTuple

from amqp import serialization as amqp_serialization
from celery.app.task import Context
from kombu import serialization

from clusterkit.runtime.compat.app.call_path import can_change_arguments
from clusterkit.runtime.contract import custom_properties, header_times, parameters, workflow, x_death
from clusterkit.runtime.contract.queues import named
from clusterkit.runtime.contract.workflow import ERRBACKS

#: The field of the stand-in's first argument that holds `TaskContext.encoded`. Older records lack it.
FIELD: Final = "clusterkit_context"
#: The fields of a task's request that its errbacks get, besides the app's headers.
FIELDS: Final = (
    *("id", "task", "root_id", "parent_id", "group", "args", "kwargs", "errbacks", "retries"),
    *("stamps", "stamped_headers"),
)
#: The names that Celery and RabbitMQ use.
_RESERVED: Final = frozenset(
    {*vars(Context), *x_death.BROKER_HEADERS, "CC", "BCC"}
    | {"lang", "task", "meth", "argsrepr", "kwargsrepr", "compression", "time_limit", "soft_time_limit"}
)
#: Prefixes of the headers of W3C's trace context and Sentry. They are passed on, but no result needs them.
_TRACING: Final = ("traceparent", "tracestate", "sentry-", "baggage")


class MissingContextError(RuntimeError):
    """The context of a task cannot be restored, so its chord's body or its error callbacks must not run."""


class TaskContext(NamedTuple):
    """The name of a task, and the app's headers of its message; None if their sender has not kept them."""

    task: str
    headers: dict[str, Any] | None

    @classmethod
    def of(cls, fields: Mapping[str, Any]) -> TaskContext:
        """Return the context in the ``fields`` of a request, or in the headers of a message."""
        headers = _of_app(fields)
        # Sentry sets a header with this name. Otherwise, Celery fills the field with the other headers.
        nested = _of_app(fields["headers"]) if isinstance(fields.get("headers"), dict) else {}
        headers |= {name: value for name, value in nested.items() if name not in headers}
        properties = fields.get("properties")
        received = properties.get("application_headers") if isinstance(properties, dict) else None
        options = (received or fields).get(custom_properties.HEADER)
        if options and not custom_properties.problem(options):
            headers[custom_properties.HEADER] = options
        return cls(str(fields.get("task")), headers)

    @classmethod
    def decode(cls, request: Mapping[str, Any]) -> TaskContext:
        """Return the context in ``request``, the first argument of the stand-in."""
        if not request.get(FIELD):
            return cls(str(request.get("task")), None)
        (table,), _ = amqp_serialization.loads("F", base64.b64decode(request[FIELD]), 0)
        headers = header_times.restore(table["headers"])
        headers.pop(header_times.HEADER, None)
        return cls(table["task"], headers)

    def encoded(self) -> dict[str, str]:
        """Return the fields for `decode`. An AMQP table keeps the type of every header."""
        if self.headers is None:
            return {}
        table = {"task": self.task, "headers": header_times.pack(self.headers)}
        return {FIELD: base64.b64encode(amqp_serialization.dumps("F", [table])).decode()}

    @property
    def is_empty(self) -> bool:
        """Whether it is known that the app has nothing to restore."""
        return self.headers is not None and all(name.startswith(_TRACING) for name in self.headers)


def _of_app(fields: Mapping[str, Any]) -> dict[str, Any]:
    headers = {}
    for name, value in fields.items():
        if isinstance(name, str) and name not in _RESERVED and not name.startswith("clusterkit"):
            with contextlib.suppress(Exception):  # not a header, but an attribute that the app has set
                amqp_serialization.dumps("F", [{name: value}])
                headers[name] = value
    return headers


class Scope(NamedTuple):
    """Work on behalf of a task with ``context``, whose message, or that of its stand-in, is ``request``."""

    context: TaskContext
    request: Any
    is_restored: bool
    """Whether the app's code may run here."""
    is_stand_in: bool = False


#: None in an ordinary run, which has its own context.
scope: Final[ContextVar[Scope | None]] = ContextVar("scope", default=None)


@contextlib.contextmanager
def entered(new: Scope | None) -> Iterator[None]:
    """Set `scope` for the block."""
    token = scope.set(new)
    try:
        yield
    finally:
        scope.reset(token)


def acting_for(app: Any, request: Any) -> contextlib.AbstractContextManager[None]:
    """Mark a block as work on behalf of ``request``, unless it is part of a run or of such a block."""
    if not request or scope.get() or app.current_worker_task:
        return contextlib.nullcontext()
    context = TaskContext.of(getattr(request, "request_dict", None) or vars(request))
    return entered(Scope(context, request, is_restored=context.is_empty))


def current(app: Any) -> TaskContext:
    """Return the context of the task that runs, or on whose behalf this code does."""
    if active := scope.get():
        return active.context
    running = app.current_worker_task
    return TaskContext.of(without_attributes(running.request) if running else {})


def needs_own_run(app: Any, links: Mapping[str, Any]) -> bool:
    """Return whether the app can change the arguments of a step after a success. ``links`` has the steps."""
    later = {name: links.get(name) for name in ("callbacks", "chain", "chord")}
    _, *steps = workflow.steps("", ((), {}, later))
    return any(can_change_arguments(app, step.name) for step in steps)


def without_attributes(request: Any) -> dict[str, Any]:
    """Return the fields of ``request`` except those that the app has set on it, which may have any size."""
    fields: dict[str, Any] = vars(request)
    properties = fields.get("properties")
    received = properties.get("application_headers") if isinstance(properties, dict) else None
    if not received:  # there is no message to compare with
        return fields
    return {name: value for name, value in fields.items() if name in received or name in _RESERVED}


def send_stand_in(app: Any, context: TaskContext, arguments: tuple[Any, ...], **options: Any) -> None:
    """Send the stand-in with ``arguments``, the first of which is a request. ``options`` are Celery's."""
    request, *others = arguments
    headers = {**(context.headers or {}), **options.pop("headers", {})}
    app.send_task(
        ERRBACKS,
        (request | context.encoded(), *others),
        headers=headers,
        **{"argsrepr": f"({request['id']!r},)", "ignore_result": True, **options},
    )


def send_errbacks(backend: Any, request: Any, error: BaseException, **options: Any) -> None:
    """Ask a worker to call the errbacks of ``request``. ``backend`` is any result backend."""
    fields = {name: getattr(request, name, None) for name in FIELDS}
    send_stand_in(
        backend.app,
        current(backend.app),
        ({**fields, "delivery_info": {}}, backend.prepare_exception(error, "json")),
        headers={parameters.HEADER: getattr(request, parameters.HEADER, None)},
        parent_id=request.id,
        root_id=request.root_id or request.id,
        **options,
    )


def delegate_errbacks(backend: Any, request: Any, error: BaseException) -> bool:
    """Leave the errbacks of ``request`` to a stand-in and return True, if this code lacks their context."""
    active = scope.get()
    if not active or active.is_restored:
        return False
    if request.errbacks:
        send_errbacks(backend, request, error, **route_from_worker(active.request))
    return True


def route_from_worker(delivered: Any) -> dict[str, Any]:
    """Return the options with which a worker sends a stand-in after the request ``delivered``.

    The sender may be the main process, which must not wait for room in a full queue. The delay queues have no
    limit.
    """
    content_type = (getattr(delivered, "properties", None) or {}).get("content_type")
    return {
        "queue": named(delivered.delivery_info or {}),
        "countdown": 1,
        "serializer": serialization.registry.type_to_name.get(content_type, "json"),
    }
