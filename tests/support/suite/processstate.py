"""Restores what Celery, clusterkit and `logging` keep per process, so that tests pass in any order."""

from __future__ import annotations

import contextlib
import functools
import gc
import logging
import os
import signal
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from pkgutil import resolve_name
from typing import Any, Final

from celery import _state, signals
from celery.app import trace
from celery.worker import state, strategy
from kombu import pools

# Imported before any test, because they connect signals and apply patches only on their first import.
import clusterkit.runtime.worker.consumer
import clusterkit.runtime.worker.lifecycle  # noqa: F401
from clusterkit.runtime.compat import registry
from clusterkit.runtime.compat.monitoring import announcer
from clusterkit.runtime.monitor.catalogue.model import Entry
from clusterkit.runtime.worker.execute import revokes
from clusterkit.runtime.worker.node.reporter import Reporter

Undo = Callable[[], object]

#: Variables and attributes that are assigned at run time. Those that a patch requires are added.
_ASSIGNED: Final = (
    "amqp.transport:_AbstractTransport.write",
    "celery._state:default_app",
    "celery._state:_tls.current_app",
    "celery._state:_task_join_will_block",
    "celery._state:_task_stack.__class__",
    "celery.app.log:Logging._setup",
    "celery.app.task:Task.__call__",
    "celery.app.task:Task._stackprotected",
    "celery.worker.state:should_stop",
    "celery.worker.state:should_terminate",
    "kombu.asynchronous.hub:_current_loop",
    "logging:_warnings_showwarning",
)
_CONTAINERS: Final = (dict, list, set, deque, bytearray)
#: Its state is a running thread, which later tests use too.
_KEPT: Final = "clusterkit.runtime.core.asyncio.event_loop"
_MISSING: Final = object()


@contextlib.contextmanager
def restored() -> Iterator[None]:
    """Undo the block's changes to the process. Add further process-wide state here, not to a test file."""
    steps = [announcer.finish, *_interpreter(), *_logging(), *_celery(), *_runtime(), _reporters()]
    yield
    for undo in steps:
        undo()


def _interpreter() -> Iterator[Undo]:
    encoded = vars(os.environ)["_data"]  # much faster to copy and compare
    before = encoded.copy()

    def restore_environment() -> None:
        if encoded == before:
            return
        environment = {os.fsdecode(name): os.fsdecode(value) for name, value in before.items()}
        for name, _ in os.environ.items() - environment.items():
            del os.environ[name]
        os.environ.update(environment.items() - os.environ.items())

    yield restore_environment
    yield _contents(sys.path)
    yield functools.partial(gc.set_threshold, *gc.get_threshold())
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        yield functools.partial(signal.signal, number, signal.getsignal(number))


def _logging() -> Iterator[Undo]:
    loggers = [
        logger for logger in [*logging.root.manager.loggerDict.values()] if isinstance(logger, logging.Logger)
    ]
    before = [
        (logger, logger.level, logger.propagate, logger.disabled, [*logger.handlers])
        for logger in (logging.root, *loggers)
    ]

    def restore_loggers() -> None:
        for logger, *values in before:
            logger.level, logger.propagate, logger.disabled, logger.handlers = values  # type: ignore[assignment]
        logging.root.setLevel(logging.root.level)  # clears every logger's cached level

    yield restore_loggers
    for handler in logging.root.handlers:  # pytest uses the same handlers for all tests
        yield _attribute(handler, "formatter")
    for logger in (trace.logger, strategy.logger):
        yield _attribute(logger, "_log")


def _celery() -> Iterator[Undo]:
    for owner, name in _assigned():
        yield _attribute(owner, name)
        if isinstance(value := getattr(owner, name, None), dict):
            yield _contents(value)
    for candidate in vars(signals).values():
        if isinstance(candidate, signals.Signal):
            yield functools.partial(setattr, candidate, "receivers", [*candidate.receivers])
            yield candidate.sender_receivers_cache.clear
    yield from map(_contents, (_state._on_app_finalizers, trace._localized, trace._patched))
    yield from map(_contents, (pools.connections, pools.producers))  # a connection remembers declarations
    yield state.reset_state


@functools.cache
def _assigned() -> list[tuple[Any, str]]:
    patched = [
        require.partition("(")[0] for patch in registry.PATCHES if patch.needed for require in patch.requires
    ]
    paths = (name.replace(":", ":.").rpartition(".") for name in (*_ASSIGNED, *patched))
    return [(resolve_name(owner.replace(":.", ":")), name) for owner, _, name in paths]


def _runtime() -> Iterator[Undo]:
    yield revokes.invalidate  # its shared memory is too large to copy
    values = {}  # many modules import the same singleton
    for module, name in _variables(len(sys.modules)):
        value = getattr(module, name)
        values[id(value)] = value
        yield _attribute(module, name)
    for value in values.values():
        if isinstance(value, _CONTAINERS):
            yield _contents(value)
        elif hasattr(value, "cache_clear"):
            yield value.cache_clear
        elif fields := getattr(value, "__dict__", None):
            yield from (
                _contents(value) for value in (fields, *fields.values()) if isinstance(value, _CONTAINERS)
            )


def _reporters() -> Undo:
    """Silence the thread of each new solo node. It never ends, and would drain later tests' records."""
    before = set(threading.enumerate())

    def undo() -> None:
        for thread in set(threading.enumerate()) - before:
            if isinstance(reporter := getattr(vars(thread).get("_target"), "__self__", None), Reporter):
                vars(reporter).update(report=list, _write_promptly=list)

    return undo


@functools.lru_cache(maxsize=1)
def _variables(_module_count: int) -> list[tuple[Any, str]]:
    """Return the runtime's global containers, singletons, and functions that run once, such as warnings."""

    def is_state(value: Any) -> bool:
        if type(value) is Entry:  # constants, and more than all the rest
            return False
        if type(value) is type(_variables):
            return bool(value.__wrapped__.__annotations__.get("return") == "None")
        return (
            value is None
            or type(value) in _CONTAINERS
            or str(type(value).__module__).startswith("clusterkit.")
        )

    return [
        (module, name)
        for path, module in sys.modules.copy().items()
        if path.startswith("clusterkit.runtime.") and path != _KEPT
        for name, value in vars(module).items()
        if name.islower() and not name.startswith("__") and is_state(value)
    ]


def _attribute(owner: Any, name: str) -> Undo:
    return functools.partial(_reassign, owner, name, _read(owner, name))


def _read(owner: Any, name: str) -> Any:
    return type(owner) if name == "__class__" else vars(owner).get(name, _MISSING)


def _reassign(owner: Any, name: str, before: Any) -> None:
    if _read(owner, name) is before:
        return
    if before is _MISSING:
        delattr(owner, name)
    else:
        setattr(owner, name, before)


def _contents(container: Any) -> Undo:
    before = container.copy()

    def undo() -> None:
        if isinstance(container, dict):  # never empty, because a fixture's thread may be reading it
            for key in container.keys() - before.keys():
                container.pop(key, None)
            dict.update(container, before)
        elif container != before:
            container.clear()
            (container.update if isinstance(container, set) else container.extend)(before)

    return undo
