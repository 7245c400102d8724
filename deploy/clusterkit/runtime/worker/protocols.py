"""The parts of Celery's consumer that the worker's components use: typing protocols and a state check."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from celery import bootsteps

if TYPE_CHECKING:
    from collections.abc import Callable, Container

    from celery import Celery
    from celery.bootsteps import Blueprint
    from celery.concurrency.base import BasePool
    from celery.worker import WorkController
    from kombu import Connection
    from kombu.asynchronous import Hub
    from kombu.asynchronous.timer import Timer
    from kombu.common import QoS

    from clusterkit.runtime.compat.amqp.prefetch import TaskConsumer
    from clusterkit.runtime.compat.amqp.wire import Delivery

_View = TypeVar("_View")


class Connected(Protocol):
    """A consumer's broker connection and event loop. ``hub`` is None on gevent and eventlet."""

    blueprint: Blueprint
    connection: Connection
    task_consumer: TaskConsumer
    connection_errors: tuple[type[Exception], ...]
    channel_errors: tuple[type[Exception], ...]
    hub: Hub
    timer: Timer
    call_soon: Callable[..., Any]


def is_consuming(consumer: Connected) -> bool:
    """Return whether ``consumer`` is running, and has a broker connection and a task consumer."""
    return bool(consumer.blueprint.state == bootsteps.RUN and consumer.connection and consumer.task_consumer)


class PoolOwner(Protocol):
    """The attributes of Celery's consumer that give access to the app and the worker's pool.

    On a prefork pool, ``controller.semaphore`` counts the idle processes.
    """

    app: Celery
    hostname: str
    pool: BasePool
    controller: WorkController
    on_task_request: Callable[[Any], None]


class Prefetching(Connected, Protocol):
    """A consumer's prefetch settings."""

    qos: QoS
    qos_global: bool
    prefetch_multiplier: int
    initial_prefetch_count: int

    def unparsed(self) -> list[Delivery]:
        """Return the prefetched messages that are not yet parsed into a Celery ``Request``."""


class Settling(Protocol):
    """A consumer that can handle a finished task's outcome and acknowledge or reject its message."""

    def settle(self, request: Any, callback: Callable[..., Any], /, *args: Any) -> Any:
        """Call ``callback``, such as ``request.on_success``. If that raises, reject the task's message."""


class Boundary(Protocol):
    """The parts of `execute.error_boundary.ErrorBoundary` that the modules below it use."""

    connection_errors: tuple[type[Exception], ...]

    def process(self, request: Any) -> None:
        """Send ``request`` to the pool."""

    def is_in_pool(self, request: Any) -> bool:
        """Return whether the pool is running ``request`` or has queued it."""

    def waiting(self) -> list[Any]:
        """Return the requests that wait for a free thread."""

    def withdraw(self, only: Container[Any] | None = None) -> list[Any]:
        """Cancel and return the requests that wait for a free thread."""

    def abandon(self, request: Any, error: BaseException) -> None:
        """Log ``error``, and requeue or dead-letter the message of ``request``."""


class ControlState(Protocol[_View]):
    """The ``state`` object that Celery passes to a remote control command: the worker's app and consumer."""

    app: Celery
    consumer: _View
