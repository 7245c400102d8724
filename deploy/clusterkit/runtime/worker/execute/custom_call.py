"""Supports `async def` tasks whose class overrides ``__call__`` (docs/howto/pools.md#write-async-tasks).

One kind of ``__call__`` holds a lock or a context around ``self.run()``, and needs the body to run during
that call. Another kind passes ``self.run()`` to ``asyncio.run``, and needs a coroutine. They cannot be told
apart in advance. So ``self.run()`` waits for the body, and returns a finished coroutine, which suits both.
The task attribute ``clusterkit_run_returns`` selects the plain result or the unstarted coroutine instead.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Coroutine, Generator
from dataclasses import dataclass
from typing import Any, Final

from celery.app.trace import task_has_custom
from celery.utils.log import get_logger

from clusterkit.runtime.compat.worker import async_tasks
from clusterkit.runtime.core.asyncio import event_loop

logger = get_logger(__name__)

#: The attribute ``call`` is the innermost `_Call` of this thread.
_thread: Final = threading.local()


@dataclass
class _Call:
    """A running ``__call__`` of ``task``."""

    task: Any
    started_in_coroutine: bool
    #: Whether the worker has awaited the body. A decorator of the task may have done that instead.
    is_awaited: bool = False


def adapt(task: Any, declared: Callable[..., Any]) -> None:
    """Wrap the ``__call__`` of ``task``, if it has its own. ``declared`` is its original ``run``."""
    if not task_has_custom(task, "__call__") or getattr(task, async_tasks.RUN_RETURNS, None):
        return
    own = type(task).__call__

    @functools.wraps(own)
    def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        outer, _thread.call = getattr(_thread, "call", None), _Call(self, event_loop.is_in_coroutine())
        try:
            result = own(self, *args, **kwargs)
        finally:
            _thread.call = outer
        return result.result if isinstance(result, _Finished) else result

    type(task).__call__ = call
    task.run = _RunMethod(task, declared)


def is_in_own_loop(task: Any) -> bool:
    """Return whether the caller is a coroutine that the ``__call__`` of ``task`` has started."""
    call = _call_of(task)
    return bool(call and not call.started_in_coroutine and event_loop.is_in_coroutine())


def note_awaited(task: Any) -> None:
    """Record that the worker awaits the body of ``task``, so that ``self.run()`` returns a coroutine."""
    if call := _call_of(task):
        call.is_awaited = True


def _call_of(task: Any) -> _Call | None:
    call: _Call | None = getattr(_thread, "call", None)
    return call if call and call.task is task else None


class _RunMethod:
    """Replaces ``task.run``. It has the original's attributes, for ``inspect.iscoroutinefunction``."""

    def __init__(self, task: Any, declared: Callable[..., Any]) -> None:
        self.__wrapped__, self._task, self._run = declared, task, task.run

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        result, call = self._run(*args, **kwargs), _call_of(self._task)
        return _Finished(self._task.name, result) if call and call.is_awaited else result


class _Finished(Coroutine[Any, Any, Any]):
    """A coroutine that returns ``result`` at once."""

    def __init__(self, task_name: str, result: Any) -> None:
        self._task_name, self.result = task_name, result

    def send(self, _: Any, /) -> Any:
        _warn_once(self._task_name)
        raise StopIteration(self.result)

    def throw(self, *error: Any) -> Any:
        return super().throw(*error)

    def close(self) -> None:
        """Do nothing: the coroutine has no code left to run."""

    def __await__(self) -> Generator[Any, Any, Any]:
        _warn_once(self._task_name)
        yield from ()
        return self.result


@functools.cache
def _warn_once(task_name: str) -> None:
    logger.warning(
        "The __call__ method of task %s awaits self.run(), but the task has already run on the worker's event"
        ' loop. To run it on the loop of that method, set %s = "%s" in the task class',
        task_name,
        async_tasks.RUN_RETURNS,
        async_tasks.COROUTINE,
    )
