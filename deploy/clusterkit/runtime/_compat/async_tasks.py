"""Private access that `async def` tasks need: Celery's task wrappers, and its per-thread request stacks."""

from __future__ import annotations

import functools
import inspect
import re
from contextvars import ContextVar
from types import MethodType
from typing import TYPE_CHECKING, Any, Final

from celery import _state
from celery.app import base
from celery.app.trace import task_has_custom
from celery.utils.threads import LocalStack

if TYPE_CHECKING:
    from collections.abc import Callable

#: Stack -> its entries in the thread that started the current coroutine.
_inherited: Final[ContextVar[dict[Any, list[Any]]]] = ContextVar("clusterkit_stacks")
_NOTHING: Final[dict[Any, list[Any]]] = {}
#: A name that shows that a function deals with coroutines, as in ``asyncio.run`` or ``async_to_sync``.
_RUNS_COROUTINES: Final = re.compile(r"async|await|corou|anyio|trio|event_loop|run_until_complete")


class _InheritingStack(LocalStack):
    """A thread-local stack of tasks or requests that also includes entries inherited through contextvars."""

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
    """Make ``current_task`` work in the threads and asyncio tasks that run an async task's code.

    The thread that starts the task must call `inherit`, which passes the task on in a context variable.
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


def _function_attribute(task: Any) -> str:
    return "_orig_run" if hasattr(task, "_orig_run") else "run"  # the first with `autoretry_for`


def patch_pydantic_wrapper() -> None:
    """Patch Celery so that the function inside a task's Pydantic wrapper can be replaced.

    Each wrapper gets a method ``around(function)``, which wraps ``function`` with the same options.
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
    """Return whether ``task`` is an `async def` task whose coroutine clusterkit must run.

    Return False if a custom ``__call__`` already runs the coroutine. With ``decorated``, also look for an
    `async def` function beneath the task's decorators.
    """
    function = function_of(task)
    if decorated:
        function = inspect.unwrap(function, stop=inspect.iscoroutinefunction)
    return inspect.iscoroutinefunction(function) and not _runs_coroutines(task)


def _runs_coroutines(task: Any) -> bool:
    """Return whether ``task`` has a ``__call__`` that seems to run coroutines, e.g. with ``asyncio.run``.

    Such a method expects ``task.run`` to return a coroutine. Any other ``__call__``, such as one that enters
    Flask's app context, expects the result. The task has not run yet, so guess from the names in the code.
    """
    if not task_has_custom(task, "__call__"):
        return False
    names: list[str] = []
    for parent in type(task).__mro__:
        method = vars(parent).get("__call__")
        if inspect.isfunction(method) and not parent.__module__.startswith("celery."):
            names += method.__code__.co_names
            if "run" in method.__code__.co_names:  # as after `from asyncio import run`
                names.append(getattr(method.__globals__.get("run"), "__module__", ""))
    return bool(_RUNS_COROUTINES.search(" ".join(names)))
