"""Patches and helpers that use Celery's private APIs to support `async def` tasks.

They replace the function inside a task, and make ``current_task`` and ``task.request`` work in coroutines.
"""

from __future__ import annotations

import functools
import inspect
import threading
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from types import MethodType
from typing import Any, Final

from celery import Celery, _state
from celery.app import base
from celery.backends.base import Backend
from celery.utils.threads import LocalStack

#: Stack -> its entries in the thread that started the current coroutine.
_inherited: Final[ContextVar[dict[Any, list[Any]]]] = ContextVar("clusterkit_stacks")
_NOTHING: Final[dict[Any, list[Any]]] = {}
#: The thread and name of each task that Celery is about to call as a plain function, without awaiting it. The
#: thread matters because the app may copy the context to a coroutine in another, as ``async_to_sync`` does.
called_by_celery: Final[ContextVar[tuple[tuple[int, str], ...]]] = ContextVar("clusterkit_called", default=())
#: The task attribute that says what ``self.run()`` returns in a custom ``__call__``, and its values.
RUN_RETURNS: Final = "clusterkit_run_returns"
RESULT, COROUTINE = "result", "coroutine"


class _InheritingStack(LocalStack):
    """Celery's per-thread stack of current tasks or requests, extended to work in coroutines.

    A coroutine also sees the entries of the thread that started it, which `inherit` saves in a context
    variable.
    """

    @property
    def stack(self) -> list[Any]:
        return [*_inherited.get(_NOTHING).get(self, ()), *super().stack]

    @property
    def top(self) -> Any:
        own = super().top
        if own is None and (inherited := _inherited.get(_NOTHING).get(self)):
            return inherited[-1]
        return own

    def __len__(self) -> int:
        return len(self.stack)


def patch_task_stack() -> None:
    """Patch Celery so that ``current_task`` also works inside an `async def` task.

    Celery keeps the current task per thread, but the coroutine runs in another thread. Call `inherit` before
    starting the coroutine, to pass the task to it in a context variable.
    """
    _state._task_stack.__class__ = _InheritingStack


def share_requests(task: Any) -> None:
    """Make ``task.request`` work in the threads and asyncio tasks that run the code of ``task``."""
    task.request_stack.__class__ = _InheritingStack


def inherit(task: Any) -> None:
    """Save this thread's current task and request in a context variable.

    Code that runs in a copy of this context, such as an asyncio task, then sees the same task and request.
    """
    stacks = (_state._task_stack, task.request_stack)
    _inherited.set({**_inherited.get(_NOTHING), **{stack: stack.stack for stack in stacks}})


def _call_marked(signatures: Iterable[Any], function: Callable[..., Any], *args: Any) -> Any:
    names = [signature.get("task", "") for signature in signatures if isinstance(signature, dict)]
    token = called_by_celery.set(tuple((threading.get_ident(), name) for name in names))
    try:
        return function(*args)
    finally:
        called_by_celery.reset(token)


def patch_errback_calls() -> None:
    """Patch every result backend to list error callbacks in `called_by_celery` while it calls them."""
    call = Backend._call_task_errbacks

    @functools.wraps(call)
    def call_errbacks(self: Any, request: Any, exc: Any, traceback: Any) -> Any:
        return _call_marked(request.errbacks, call, self, request, exc, traceback)

    Backend._call_task_errbacks = call_errbacks


def mark_map_calls(app: Celery) -> None:
    """Make ``map``, ``starmap`` and ``chunks`` list their task in `called_by_celery` while they call it."""

    def marking(run: Callable[..., Any]) -> Callable[..., Any]:
        return functools.wraps(run)(lambda task, it: _call_marked([task], run, task, it))

    for builtin in (app.tasks["celery.map"], app.tasks["celery.starmap"]):
        builtin.run = marking(type(builtin).run)


def _function_attribute(task: Any) -> str:
    return "_orig_run" if hasattr(task, "_orig_run") else "run"  # the first with `autoretry_for`


def patch_pydantic_wrapper() -> None:
    """Patch Celery so that `replace_function` also works for tasks that set ``pydantic=True``.

    Celery wraps such a task's function in a validator. The patch adds ``around(function)`` to the validator,
    which returns an equally configured validator for another function.
    """
    build = base.pydantic_wrapper

    @functools.wraps(build)
    def pydantic_wrapper(app: Any, task_fun: Any, *args: Any, **options: Any) -> Any:
        wrapper = build(app, task_fun, *args, **options)
        wrapper.around = lambda function: build(app, function, *args, **options)
        return wrapper

    base.pydantic_wrapper = pydantic_wrapper


def _is_pydantic_wrapper(function: Any) -> bool:
    return bool(getattr(function, "__globals__", {}).get("__name__") == base.__name__)


def function_of(task: Any) -> Any:
    """Return the function that defines ``task``, without Celery's ``autoretry_for`` and Pydantic wrappers."""
    function = getattr(task, _function_attribute(task))
    return function.__wrapped__ if _is_pydantic_wrapper(function) else function


def is_replaceable(task: Any) -> bool:
    """Return whether `replace_function` can replace the body of ``task``.

    The result is False only for a Pydantic task that was created before `patch_pydantic_wrapper` ran.
    """
    function = getattr(task, _function_attribute(task))
    return not _is_pydantic_wrapper(function) or hasattr(function, "around")


def replace_function(task: Any, function: Callable[..., Any]) -> None:
    """Replace the body of ``task`` with ``function``, keeping the ``autoretry_for`` and Pydantic wrappers."""
    name = _function_attribute(task)
    if _is_pydantic_wrapper(wrapper := getattr(task, name)):
        function = wrapper.around(function)
        if inspect.ismethod(wrapper):  # bind=True
            function = MethodType(function, task)
    setattr(task, name, function)


def is_async(task: Any, *, decorated: bool = False) -> bool:
    """Return whether calling ``task`` would return a coroutine that still has to be awaited.

    That is true of an `async def` task, unless it declares that its ``__call__`` runs the coroutine itself.
    With ``decorated``, an `async def` function also counts if a synchronous decorator wraps it.
    """
    function = function_of(task)
    if decorated:
        function = inspect.unwrap(function, stop=inspect.iscoroutinefunction)
    return inspect.iscoroutinefunction(function) and getattr(task, RUN_RETURNS, None) != COROUTINE
