"""Tells whether the steps from ``apply_async`` to the socket are still those of Celery and its libraries.

A speed-up may skip a step only if the step is a library's own function. An app changes a step by overriding,
wrapping or assigning it, so the names of all steps are listed here, and each definition is checked. A test
records the methods that a real call enters, and fails if the list lacks one.
"""

from __future__ import annotations

import copy
import functools
from itertools import chain
from operator import attrgetter, call
from types import FunctionType, MethodType
from typing import Any, Final

import celery.app.amqp
import celery.app.routes
import kombu.messaging
from celery import Celery, signals
from kombu import serialization
from kombu.transport.pyamqp import Channel

from clusterkit.runtime.contract.parameters import signature_of

_LIBRARIES: Final = ("amqp.", "celery.", "clusterkit.", "kombu.", "logging.")
_PLAIN: Final = frozenset({type(None), bool, int, float, str})
_SIGNALS: Final = (signals.before_task_publish, signals.after_task_publish, signals.task_sent)
_OF_TASK: Final = (
    *("name", "typing", "time_limit", "soft_time_limit", "ignore_result", "__v2_compat__"),
    *("apply_async", "shadow_name", "_get_exec_options", "_get_app", "AsyncResult"),
    "_dump_pydantic_arguments",
)
_OF_AMQP: Final = ("create_task_message", "send_task_message", "argsrepr_maxsize", "kwargsrepr_maxsize")
_OF_ROUTER: Final = ("route", "lookup_route", "query_router", "expand_destination")
#: The attributes of an app whose values stay the same during one submission.
_CONSTANT: Final = ("conf", "backend", "_backend", "current_task", "current_worker_task", "thread_oid")
_publishing: Final = attrgetter("basic_publish", "basic_publish_confirm", "_basic_publish", "send_method")


def is_library(method: Any) -> bool:
    """Return whether ``method`` is a function or a method of one of `_LIBRARIES`."""
    # A wrapper can copy `__module__`, and a proxy can pass `isinstance`.
    function = method.__func__ if type(method) is MethodType else method
    if type(function) is not FunctionType:
        return False
    inner = getattr(function, "clusterkit_wraps", None)
    module = f"{function.__globals__.get('__name__')}."
    return module.startswith(_LIBRARIES) and (inner is None or is_library(inner))


def can_change_arguments(app: Any, name: str) -> bool:
    """Return whether code of ``app`` gets the arguments of a call of task ``name`` while that is sent.

    That code is the task's own ``apply_async``, or a receiver of ``before_task_publish`` with the parameter
    ``body``. Other receivers do not count, because most apps that pass on a header have one.
    """
    if (task := app.tasks.get(name)) and not is_library(task.apply_async):
        return True
    receivers = signals.before_task_publish._live_receivers(name)
    return any("body" in signature_of(receiver).parameters for receiver in receivers)


def has_stock_channel() -> bool:
    """Return whether py-amqp's channel publishes with its own methods."""
    return all(map(is_library, _publishing(Channel)))


def has_stock_publish() -> bool:
    """Return whether no code of the app would see a message after it has been serialized."""
    return is_library(kombu.Producer._publish) and has_stock_channel()


def has_stock_argsrepr() -> bool:
    """Return whether Celery's own functions would compute the headers `argsrepr` and `kwargsrepr`."""
    return is_library(celery.app.amqp.AMQP.as_task_v2) and is_library(celery.app.amqp.saferepr)  # type: ignore[attr-defined, unused-ignore]


class CallPath:
    """The functions and values with which ``app`` builds a message of ``task`` (None: sent by name)."""

    def __init__(self, app: Any, task: Any) -> None:
        self._app, self._task, self._changes = app, task, app.conf.changes
        self._amqp, self._router = app.amqp, app.amqp.router
        self.steps: list[tuple[Any, tuple[str, ...]]] = [
            (app, ("send_task", "producer_or_acquire", "amqp")),
            (self._amqp, (*_OF_AMQP, "router")),
            (self._router, _OF_ROUTER),
            (kombu.Producer, ("publish", "_delivery_details", "_prepare")),
            (kombu.messaging, ("dumps", "compress")),
            (celery.app.amqp, ("saferepr", "anon_nodename")),
            # clusterkit's subclasses call these.
            (Celery, ("send_task", "producer_or_acquire")),
            (celery.app.amqp.AMQP, ("as_task_v2", "as_task_v1")),
        ]
        if task is not None:
            self.steps.append((task, tuple(name for name in _OF_TASK if _definitions(task, name))))
        self._readers = [functools.partial(attrgetter(*names), owner) for owner, names in self.steps]
        self._types: list[type] = []
        self._values: list[Any] = []
        self._settings: list[Any] = []

    def is_stock(self) -> bool:
        """Return whether a call runs no code of the app, other than to show and serialize its arguments."""
        steps = [*self.steps, (self._app, _CONSTANT), (self._app.backend, ("on_task_call",))]
        steps += [(signal, ("send",)) for signal in _SIGNALS]
        steps += [(route, ("__call__",)) for route in self._router.routes]
        definitions = [
            definition for owner, names in steps for name in names for definition in _definitions(owner, name)
        ]
        # Reading a value could run a property of the app, so the definitions come first.
        if not all(self._is_inert(_function_of(definition)) for definition in definitions):
            return False
        self._values, self._types = self._read()
        self._settings = [*map(copy.copy, self._mutable())]
        return (
            all(map(self._is_inert, self._values))
            and all(type(route) is celery.app.routes.MapRoute for route in self._router.routes)
            and not any(signal.receivers for signal in _SIGNALS)
            and getattr(self._task, "_dump_pydantic_arguments", None) is None
        )

    def is_unchanged(self) -> bool:
        """Return whether all steps and settings are as `is_stock` has found them."""
        values, types = self._read()
        # A proxy equals the function that it wraps, and 1 equals True, so the types are compared first.
        return types == self._types and values == self._values and self._mutable() == self._settings

    def defaults(self, name: str) -> list[Any]:
        """Return the options that the routes and the task give a call. Requires `is_stock`."""
        routes = [route(name) for route in self._router.routes]
        return routes if self._task is None else [*routes, self._task._get_exec_options()]

    def _read(self) -> tuple[list[Any], list[type]]:
        values = [*chain.from_iterable(map(call, self._readers))]
        return values, [*map(type, values)]

    def _mutable(self) -> list[Any]:
        before, after, sent = _SIGNALS
        encoders = serialization.registry._encoders
        return [
            before.receivers,
            after.receivers,
            sent.receivers,
            self._router.routes,
            self._changes,
            encoders,
        ]

    def _is_inert(self, value: Any) -> bool:
        return type(value) in _PLAIN or is_library(value) or value is self._amqp or value is self._router


def _definitions(owner: Any, name: str) -> list[Any]:
    return [vars(scope)[name] for scope in (owner, *type(owner).__mro__) if name in vars(scope)]


def _function_of(definition: Any) -> Any:
    if isinstance(definition, functools.cached_property):
        return definition.func
    if type(definition) is property:
        return definition.fget
    return definition.__func__ if type(definition) is classmethod else definition
