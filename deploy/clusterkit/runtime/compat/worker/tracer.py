"""Lets the worker wrap a task's function and handlers, such as ``on_success``, to catch their exceptions.

Celery executes each task through a "tracer", a function that ``build_tracer`` creates from the task's
methods. This module swaps in wrapped methods, builds the tracer, then restores the originals, so calling the
task directly is unaffected. Only ``on_failure`` and ``on_retry`` stay wrapped, because Celery looks them up
on each call.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Callable, Iterator
from typing import Any, Final

from celery import _state
from celery.app import trace
from celery.app.task import Context
from celery.utils.threads import _LocalStack
from celery.worker.consumer import consumer

from clusterkit.runtime.errors import BadInputError

Wrapper = Callable[[Callable[..., Any]], Callable[..., Any]]

_task_has_custom: Final = trace.task_has_custom
#: The task whose tracer is being built.
_building: Final[set[Any]] = set()
#: Task -> its tracer in the main process.
_built: Final[dict[Any, Callable[..., Any]]] = {}


def patch_tracer_builder() -> None:
    """Patch Celery so that a task class with its own ``__call__`` cannot bypass the worker's error handling.

    `replace` installs the error handling as ``task.run``. Unpatched, Celery would call ``__call__`` instead.
    """

    def task_has_custom(task: Any, attr: str) -> Any:
        return not (attr == "__call__" and task in _building) and _task_has_custom(task, attr)

    trace.task_has_custom = task_has_custom


def patch_repeated_work() -> None:
    """Patch the tracer to remember which fields of a request are custom headers, and the text of None."""
    find_headers, represent = Context._get_custom_headers, trace.saferepr
    text_of_none = functools.lru_cache(functools.partial(represent, None))

    @functools.lru_cache
    def custom_names(names: tuple[Any, ...], _attributes: int) -> tuple[Any, ...]:
        return tuple(find_headers(None, dict.fromkeys(names)) or ())

    @functools.wraps(find_headers)
    def custom_headers(_: Context, *args: Any, **kwargs: Any) -> dict[Any, Any] | None:
        fields = args[0] if len(args) == 1 and type(args[0]) is dict and not kwargs else dict(*args, **kwargs)
        # An attribute that the app adds to the class is no longer a header.
        return {name: fields[name] for name in custom_names(tuple(fields), len(vars(Context)))} or None

    @functools.wraps(represent)
    def saferepr(value: Any, *args: Any, **options: Any) -> Any:
        return text_of_none(*args, **options) if value is None else represent(value, *args, **options)

    # A method that the app has replaced may depend on the values.
    if getattr(find_headers, "__globals__", {}).get("__name__") == Context.__module__:
        Context._get_custom_headers = custom_headers
    trace.saferepr = saferepr


def patch_local_stacks() -> None:
    """Patch the stacks of the current task and request to use their storage directly.

    Celery reaches it through ``__getattr__``, so each access raises and catches an exception.
    """

    def push(self: Any, item: Any) -> list[Any]:
        local = self._local
        stack: list[Any] = local.__storage__.setdefault(local.__ident_func__(), {}).setdefault("stack", [])
        stack.append(item)
        return stack

    def items(self: Any) -> Any:
        local = self._local
        return local.__storage__.get(local.__ident_func__(), {}).get("stack", [])

    def pop(self: Any) -> Any:
        stack = items(self)
        if len(stack) == 1:  # the storage must not outlive its thread or greenlet
            self._local.__release_local__()
            return stack[0]
        return stack.pop() if stack else None

    _LocalStack.push, _LocalStack.pop = push, pop
    _LocalStack.top = property(lambda self: stack[-1] if (stack := items(self)) else None)
    _LocalStack.__len__ = lambda self: len(items(self))


def replace(  # noqa: PLR0913
    task: Any,
    hostname: str,
    *,
    whole: Wrapper,
    before_start: Wrapper,
    body: Wrapper,
    handlers: Wrapper,
    in_pool_process: bool,
) -> None:
    """Rebuild the tracer (Celery's function that executes ``task``) with these wrappers applied.

    ``body`` wraps the task's function, and ``before_start`` that handler. ``handlers`` wraps the other
    handlers, such as ``on_success``. ``whole`` wraps the tracer itself.

    Raises:
        BadInputError: something has replaced Celery's tracer, so the wrappers might not be called.
    """
    original = inspect.unwrap(task.__trace__)  # Sentry wraps it
    if original.__module__ != trace.__name__:
        raise BadInputError(
            f"task {task.name} is not run by Celery but by {original.__module__}:{original.__qualname__},"
            " which has replaced Celery's function for executing tasks. clusterkit cannot add its error"
            " handling to that replacement, so the task's exceptions could crash the worker",
            next_step="remove the code that replaces celery.app.trace.build_tracer",
        )
    # Celery rebuilds tracers after a reconnect, when a running thread could see the wrappers. So build once.
    if in_pool_process or task not in _built:
        build = (trace if in_pool_process else consumer).build_tracer  # instrumentation may patch only one
        wrappers = {
            "run": body(task if _task_has_custom(task, "__call__") else task.run),
            "before_start": before_start(task.before_start),
            "on_success": handlers(task.on_success),
            "after_return": handlers(task.after_return),
        }
        # Before Celery 5.7, the signal `worker_process_init` does not name the node.
        node = hostname or node_name() or None
        if hasattr(trace, "get_actual_ignore_result"):
            _built[task] = _build(build, task, node, wrappers)
        else:  # Celery 5.5 reads `ignore_result` only while it builds a tracer
            both = {
                flag: _build(build, task, node, {**wrappers, "ignore_result": flag}) for flag in (False, True)
            }
            _built[task] = functools.partial(_trace_as_called, task, both)
    for name in ("on_failure", "on_retry"):  # Celery looks these up on each call
        if not hasattr(handler := getattr(task, name), "is_wrapped"):
            setattr(task, name, handlers(handler))
            getattr(task, name).is_wrapped = True
    task.__trace__ = whole(_built[task])


def has_custom(task: Any, handler: str) -> bool:
    """Return whether the tracer of ``task`` calls a ``handler`` of the app, such as ``on_success``."""
    return bool(_task_has_custom(task, handler))


@contextlib.contextmanager
def running(task: Any, request: Any) -> Iterator[None]:
    """Make ``task`` with ``request`` the current task for the block, as the tracer does for a run."""
    _state.push_current_task(task)
    task.request_stack.push(request)
    try:
        yield
    finally:
        task.request_stack.pop()
        _state.pop_current_task()


def accept(content_type: str) -> None:
    """Add ``content_type``, which the consumer already accepts, to the types that the pool decodes."""
    if trace._localized and (accepted := trace._localized[1]) is not None:
        accepted.add(content_type)


def node_name() -> str:
    """Return the name of the worker node that this pool process belongs to, or "" in another process."""
    return str(trace._localized[-1] or "") if trace._localized else ""


def _build(build: Callable[..., Any], task: Any, hostname: str | None, replacements: dict[str, Any]) -> Any:
    attributes = vars(task)
    saved = {name: attributes[name] for name in replacements.keys() & attributes.keys()}
    attributes.update(replacements)
    _building.add(task)
    try:
        return build(task.name, task, task.app.loader, hostname, app=task.app)
    finally:
        _building.clear()
        for name in replacements:
            del attributes[name]
        attributes.update(saved)


def _trace_as_called(task: Any, tracers: dict[bool, Any], *call: Any) -> Any:
    ignored = (call[-1] or {}).get("ignore_result")  # the last argument is the request
    return tracers[bool(task.ignore_result if ignored is None else ignored)](*call)
