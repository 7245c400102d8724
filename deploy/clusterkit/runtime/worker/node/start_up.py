"""Reports the errors of the receivers of a node's start-up signals in ``inspect stats``.

Celery only logs such an error, and starts the node without whatever the receiver was to set up.

The error does not fail a deployment, because stock Celery runs such a node too.
"""

from __future__ import annotations

import functools
import inspect
import json
import logging
import mmap
import os
import traceback
import weakref
from typing import TYPE_CHECKING, Any, Final

from celery import bootsteps, signals
from celery.utils.log import current_process_index

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from clusterkit.runtime.contract.replies import Stats

#: The signals that the main process sends once, before the node runs its first task.
NODE_SIGNALS: Final = (
    "celeryd_init",
    "worker_init",
    "celeryd_after_setup",
    "eventlet_pool_started",
    "worker_ready",
)
#: Code that concerns only its own process. Any other library may bind a port, clear a lock or read a result.
SHARES_NOTHING: Final = (
    "celery.fixups.",
    "clusterkit.runtime.",
    "ddtrace.",
    "django_structlog.",
    "elasticapm.",
    "newrelic.",
    "opentelemetry.",
    "sentry_sdk.",
)
_SIGNALS: Final = (*NODE_SIGNALS, "worker_process_init")
#: Logs a receiver's exception with the receiver as the first argument.
_LOGGER: Final = logging.getLogger("celery.utils.dispatch.signal")
#: The characters kept of an error's last line, and of the end of its traceback.
_LINE, _TRACEBACK = 300, 4_000
#: Pool processes share these slots by their index. A slot fits an error whose every character is escaped.
_SLOTS, _SLOT_BYTES = 64, 65_536


def name_of(hook: Any) -> str:
    """Return the dotted name of a receiver or a bootstep."""
    if isinstance(hook, str):  # a bootstep that Celery has yet to import
        return hook.replace(":", ".")
    if isinstance(hook, functools.partial):
        return name_of(hook.func)
    named = hook if inspect.isroutine(hook) or inspect.isclass(hook) else type(hook)
    return f"{getattr(named, '__module__', None) or 'builtins'}.{named.__qualname__}"


def receivers(names: Iterable[str]) -> Iterator[tuple[Any, str]]:
    """Yield each receiver of the Celery signals ``names``, with a description."""
    for name in names:
        for _, entry in getattr(signals, name).receivers:
            receiver = entry() if isinstance(entry, weakref.ref) else entry
            if receiver is not None:
                yield receiver, f"{name_of(receiver)}, a receiver of {name}"


class _Errors:
    """A logging filter that keeps the errors of the main process, and the last one of each pool process."""

    def __init__(self) -> None:
        self._main_pid, self._signal = os.getpid(), ""
        self._of_main: dict[str, tuple[str, str]] = {}
        self._of_pool = mmap.mmap(-1, _SLOTS * _SLOT_BYTES)  # forked processes share it

    def filter(self, record: logging.LogRecord) -> bool:
        error = record.exc_info[1] if record.exc_info else None
        if error and self._signal and isinstance(record.args, tuple):
            for receiver, description in receivers([self._signal]):
                if receiver in record.args[:1]:
                    self._keep(description[:_LINE], error)
        return True

    def expect(self, signal: Any, **_: Any) -> None:
        """Prepare for the other receivers of ``signal``."""
        self._signal = signal.name
        # By default, `dictConfig` disables the existing loggers, which then call no filter.
        _LOGGER.disabled = False
        if not _LOGGER.isEnabledFor(logging.ERROR):
            _LOGGER.setLevel(logging.ERROR)

    def _keep(self, description: str, error: BaseException) -> None:
        line = " ".join("".join(traceback.format_exception_only(error)).split())
        texts = _cut(line, _LINE), "".join(traceback.format_exception(error))[-_TRACEBACK:]
        if os.getpid() == self._main_pid:
            self._of_main[description] = texts
            return
        entry = json.dumps([os.getpid(), description, texts]).encode() + b"\0"
        start = (current_process_index(0) or 0) % _SLOTS * _SLOT_BYTES
        self._of_pool[start : start + len(entry)] = entry

    def current(self, pool_pids: Iterable[int]) -> dict[str, tuple[str, str]]:
        """Return the errors by receiver, without those of the pool processes that have been replaced."""
        errors, alive = dict(self._of_main), set(pool_pids)
        for start in range(0, _SLOTS * _SLOT_BYTES, _SLOT_BYTES):
            try:
                pid, description, texts = json.loads(self._of_pool[start : self._of_pool.find(b"\0", start)])
            except ValueError:  # the slot is empty, or is being written
                continue
            if pid in alive:
                errors[description] = texts
        return errors


def _cut(line: str, length: int) -> str:
    """Shorten ``line`` to whole words, because a part of a secret would not be redacted."""
    return line if len(line) <= length else f"{line[:length].rpartition(' ')[0]} ..."


def watch() -> None:
    """Begin to record the errors. Call this before the app connects its receivers."""
    errors = _Errors()
    _LOGGER.addFilter(errors)

    class StartErrorsStep(bootsteps.StartStopStep):
        def info(self, worker: Any) -> Stats:
            return {"clusterkit_start_errors": errors.current(worker.pool.info.get("processes", ()))}

    signals.worker_init.connect(
        lambda sender, **_: sender.app.steps["worker"].add(StartErrorsStep), weak=False
    )
    for name in _SIGNALS:
        getattr(signals, name).connect(errors.expect)
