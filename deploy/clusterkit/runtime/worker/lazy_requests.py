"""The fast path of gevent and eventlet: a task runs, and succeeds, without Celery's ``Request``.

That request and its callbacks take a quarter of a worker's time for a short task. In this module,
`fast_path` decodes the message and writes its events, and Celery's worker state gets a `LazyRequest`. That
object turns into an ordinary request when anything uses it: a control command, a shutdown, a lost connection,
the task's failure, or the app's own code. So no other module needs to know whether a request is built.
"""

from __future__ import annotations

import functools
import time
from typing import TYPE_CHECKING, Any, Final, Protocol

from celery import bootsteps
from celery.app.trace import fast_trace_task
from celery.worker import state

from clusterkit.runtime.compat.worker.request import share_request_dict
from clusterkit.runtime.core.task_counters import counters, sender_of
from clusterkit.runtime.worker.execute import fast_path, runs
from clusterkit.runtime.worker.lifecycle import Request
from clusterkit.runtime.worker.protocols import Connected, PoolOwner

if TYPE_CHECKING:
    from collections.abc import Callable

    from clusterkit.runtime.compat.amqp.wire import Delivery
    from clusterkit.runtime.worker.admit.step import Admission
    from clusterkit.runtime.worker.execute.error_boundary import ErrorBoundary

#: The attributes that can be read without building the request. They include all that the node's periodic
#: reports need, and all that `node.blocked_loop` reads from its own thread.
_KNOWN: Final = frozenset(
    {"id", "name", "type", "task", "delivery_info", "time_limits", "time_start", "worker_pid"}
)


class _Consumer(Connected, PoolOwner, Protocol):
    admission: Admission
    boundary: ErrorBoundary
    event_dispatcher: Any
    fast_path: fast_path.FastPath
    fast_path_count: int

    def is_stopping(self) -> bool: ...

    def defer_ack(self, message: Any) -> bool: ...


class LazyRequests:
    """Receives the raw messages of ``consumer``, and passes their requests to ``dispatch``."""

    def __init__(self, consumer: _Consumer, dispatch: Callable[[Any], None]) -> None:
        self._consumer, self._dispatch = consumer, dispatch

    def task_named(self, name: str) -> Any:
        """Return the Celery task ``name`` if it can use the fast path, otherwise None."""
        consumer = self._consumer
        is_running = consumer.blueprint.state == bootsteps.RUN and not consumer.is_stopping()
        # Not from the cache: another greenlet may have just paused a queue or set a rate limit.
        return consumer.fast_path[name] if is_running and not consumer.admission.obstacle(name) else None

    def submit(self, *deliveries: Delivery) -> None:
        """Report ``deliveries`` as received, and queue them for the pool. Celery handles the unusual ones."""
        consumer = self._consumer
        accept, events = consumer.task_consumer.accept, consumer.event_dispatcher
        shared = fast_path.shared_state(accept, events, deliveries, len(deliveries))
        calls = fast_path.parse(shared, [fast_path.job_of(delivery) for delivery in deliveries])
        for delivery, call in zip(deliveries, calls, strict=True):
            if call is None:
                delivery.dispatch()
                continue
            request, run = object.__new__(LazyRequest), _Run(consumer, delivery, call)
            object.__setattr__(request, "lazy_run", run)
            if call.received_event:
                run.send(call.received_event)
            state.task_reserved(request)
            self._dispatch(request)


class LazyRequest(Request):
    """A request that is not initialized yet. Its first use does that, and changes its class to `Request`."""

    def __getattribute__(self, name: str) -> Any:
        run = object.__getattribute__(self, "lazy_run")
        if name in _KNOWN:
            return getattr(run, name)
        if name == "execute_using_pool" and run.id not in state.revoked:
            return functools.partial(run.start, self)
        run.build(self)
        return getattr(self, name)

    def __setattr__(self, name: str, value: Any) -> None:
        object.__getattribute__(self, "lazy_run").build(self)
        setattr(self, name, value)


class _Run:
    """What is known about a `LazyRequest`. It has no reference to the request, which would be a cycle."""

    time_limits = (None, None)
    time_start: float | None = None
    worker_pid: int | None = None

    def __init__(self, consumer: _Consumer, delivery: Delivery, call: fast_path.Call) -> None:
        self._consumer, self._delivery, self._call = consumer, delivery, call
        self._sender = sender_of(call.headers)
        self.id, self.name = call.headers["id"], call.headers.get("shadow") or delivery.type
        self.type, self.task, self.delivery_info = delivery.type, delivery.task, call.delivery_info

    def send(self, event: str) -> None:
        if dispatcher := self._consumer.event_dispatcher:
            dispatcher.send_encoded(event)

    def build(self, request: Any) -> None:
        """Initialize ``request`` as if Celery had handled it so far. This lets no other greenlet run."""
        delivery, call = self._delivery, self._call
        message = delivery.parse((call.properties, call.payload))
        object.__setattr__(request, "__class__", Request)
        del request.lazy_run
        self._consumer.fast_path.initialize(request, delivery, message)
        share_request_dict(request, call.request)
        request.attempt, request.secrets = call.attempt, call.secrets
        request.time_start, request.worker_pid = self.time_start, self.worker_pid
        request.acknowledged = request.has_ended = delivery.acknowledged

    def start(self, request: Any, _pool: Any) -> None:
        job = ("", fast_trace_task, self.type, self.id, self._call.request, self._call.payload, None, None)
        self._consumer.boundary.apply_lazily(
            request,
            (runs.measured, *job),
            accepted=functools.partial(self._accepted, request),
            finish=functools.partial(self._finish, request),
        )

    def _accepted(self, request: Any, pid: int, time_accepted: float) -> None:
        if type(request) is not LazyRequest:
            request.on_accepted(pid, time_accepted)
            return
        call = self._call
        self.worker_pid, self.time_start = pid, time.time()
        call.start(self.time_start)
        state.task_accepted(request)
        counters.started(self.type, call.attempt.waited, redelivered=False)
        counters.sent_by(self._sender, self.type, "started")
        if call.received_event:
            self.send(fast_path.started_event(call.started_prefix, self.time_start))

    def _finish(self, request: Any, outcome: Any) -> bool:
        """Acknowledge and report a success. Return False, and do nothing, if the request must do that."""
        runtime = outcome.runtime if type(outcome) is runs.Result else None
        if runtime is None or not (type(request) is LazyRequest and self._consumer.defer_ack(self._delivery)):
            return False
        state.task_ready(request, successful=True)
        self._consumer.fast_path_count += 1
        counters.succeeded(self.type, runtime)
        counters.sent_by(self._sender, self.type, "succeeded")
        if self._call.received_event:
            self.send(fast_path.succeeded_event(self._call.summary(outcome, self._call.secrets)))
        return True
