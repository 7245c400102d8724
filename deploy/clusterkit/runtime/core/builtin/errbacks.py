"""The stand-in: the task that ends another task's workflow in that task's context (`store.task_context`).

It calls the errbacks (`link_error` callbacks), some of which Celery calls in-process. If the message of a
dead letter is not JSON, or the app has its own result backend, it also fails the task's chain and chord.
`worker.reconciler` sends it with a header task that is counted already, so that it only finishes the chord.
"""

from __future__ import annotations

import base64
import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Final

import celery
from billiard.einfo import ExceptionInfo
from celery import Celery, signals, states
from celery.app.task import Context
from kombu import Message
from kombu.serialization import prepare_accept_content

from clusterkit.runtime.compat import internals
from clusterkit.runtime.compat.results import dependents
from clusterkit.runtime.compat.worker import prerun
from clusterkit.runtime.contract import custom_properties, workflow
from clusterkit.runtime.contract.workflow import ERRBACKS
from clusterkit.runtime.core.store import task_context
from clusterkit.runtime.core.store.backend import BUILT_IN
from clusterkit.runtime.core.store.task_context import MissingContextError, Scope, TaskContext

#: A field of the first argument: send only the signal `task_failure`. The value describes the message.
SIGNAL: Final = "clusterkit_signal"


def register(app: Celery, guard: Callable[[Any, Any, Any], Any] | None = None) -> None:
    """Register the task `clusterkit.errbacks` with `app`. `guard` wraps the body of a chord."""
    app.clusterkit_task_context = task_context  # type: ignore[attr-defined, unused-ignore]

    @app.task(name=ERRBACKS, ignore_result=True, **BUILT_IN)  # type: ignore[untyped-decorator]
    def errbacks(
        task: celery.Task,
        request: dict[str, Any],
        error: dict[str, Any],
        message: dict[str, Any] | None = None,
    ) -> None:
        """Call the errbacks of a task that cannot. `request` has its fields, and `error` is its exception.

        If `message` is given, also store the failure in the app's result backend, and fail the task's chain
        and chord. `message` describes the dead-lettered message, with the keys `body` (Base64),
        `content_type`, `content_encoding`, `headers` and `state` (the task state to store).

        Raises:
            MissingContextError: the errbacks were not called.
        """
        context, failure = TaskContext.decode(request), task.backend.exception_to_python(error)
        failed = _request(app, request, context, message or request.get(SIGNAL))
        if guard and failed.chord:
            failed.chord = guard(task, task.request, failed.chord)
        obstacle = _obstacle(task, context)
        with (
            task_context.entered(Scope(context, task.request, is_restored=not obstacle, is_stand_in=True)),
            _passing_on(task, context, failed),
        ):
            if message and not _fail_workflow(task, failed, failure, message["state"]):
                return
            if obstacle and (failed.errbacks or SIGNAL in request):
                raise MissingContextError(f"the error callbacks of task {failed.id} did not run: {obstacle}")
            if failed.errbacks:
                internals.call_errbacks(app.backend, failed, failure)
            if SIGNAL in request and request.get("task") in app.tasks:
                _signal_failure(app.tasks[request["task"]], failed, failure)


def with_task_headers(task: Any, run: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the stand-in's tracer, so that the app's headers of its request are exactly those of its task.

    The app's publishing hooks may have changed the message's, because its sender had no context.
    """

    def trace(uuid: str, args: Any, kwargs: Any, request: Any) -> Any:
        headers = TaskContext.decode(args[0]).headers
        if headers is not None:
            for name in ("headers", *(TaskContext.of(request).headers or ())):
                request.pop(name, None)
            request.update(headers)
            custom_properties.unpack(request, headers)
        return run(uuid, args, kwargs, request)

    return trace if task.name == ERRBACKS else run


def _request(app: Celery, fields: dict[str, Any], context: TaskContext, message: Any) -> Context:
    """Return the request of the task for which the stand-in runs."""
    links = () if SIGNAL in fields else ("errbacks", "chain", "chord")
    fields = {name: value for name, value in fields.items() if name not in {task_context.FIELD, SIGNAL}}
    fields = (context.headers or {}) | fields
    # The app's result backend may store the custom options.
    custom_properties.unpack(fields, message["headers"] if message else context.headers or {})
    return Context(fields | (_decoded(app, message, links) if message else {}))


def _obstacle(stand_in: Any, context: TaskContext) -> str:
    """Return why the app's code must not run in this run of ``stand_in``, or ""."""
    if context.headers is None:
        has_hooks = any(map(prerun.hooks, stand_in.app.tasks.values()))
        return "a node of an earlier version has not kept the task's headers" if has_hooks else ""
    errors = stand_in.request.get(prerun.ERRORS)
    return f"a receiver of task_prerun raised {errors[0]!r}" if errors and not context.is_empty else ""


@contextlib.contextmanager
def _passing_on(stand_in: Any, context: TaskContext, failed: Context) -> Iterator[None]:
    """Copy the task's headers to the tasks that the block sends, if the app's hooks cannot.

    That is so if one has failed, or if the task has hooks that the stand-in lacks.
    """
    if not context.headers or context.is_empty or _restores_all(stand_in, context.task):
        yield
        return
    steps = workflow.steps(context.task, ((), {}, vars(failed)))
    explicit = {step.name: (step.options or {}).get("headers") or {} for step in steps}
    scope, inherited = task_context.scope.get(), context.headers

    def copy(sender: str, headers: dict[str, Any], **_: Any) -> None:
        if task_context.scope.get() is scope:  # not in the node's other threads
            headers.update(inherited | explicit.get(sender, {}))

    # Not weak: after a weak receiver has died, Celery 5.5 and 5.6 miss the receivers that connect later.
    signals.before_task_publish.connect(copy, weak=False)  # after the app's receivers
    try:
        yield
    finally:
        signals.before_task_publish.disconnect(copy)


def _restores_all(stand_in: Any, name: str) -> bool:
    """Return whether every hook of the task ``name`` has run for ``stand_in``, without an error."""
    task, shared = stand_in.app.tasks.get(name), prerun.hooks(stand_in)
    is_alike = task is not None and all(hook in shared for hook in prerun.hooks(task))
    return is_alike and not stand_in.request.get(prerun.ERRORS)


def _fail_workflow(stand_in: Any, failed: Context, failure: BaseException, state: str) -> bool:
    """Store the failure in the app's backend, and fail the later steps. Return False if it is outdated."""
    store, backend = stand_in.backend, stand_in.app.backend
    if not failed.ignore_result:
        if store.get_state(failed.id) != state or backend.get_state(failed.id) == states.SUCCESS:
            return False  # replayed in the meantime, or an earlier delivery succeeded
        if backend is not store:
            backend.store_result(failed.id, failure, state, request=failed)
    dependents.fail(backend, failed, failure, state)
    return True


def _signal_failure(task: Any, request: Context, failure: BaseException) -> None:
    """Send `task_failure` as Celery does for a task whose process has died."""
    try:
        raise failure  # noqa: TRY301 - for its traceback
    except Exception:  # noqa: BLE001
        einfo = ExceptionInfo()
    task.request_stack.push(request)
    try:
        signals.task_failure.send(
            sender=task,
            task_id=request.id,
            exception=failure,
            args=request.args or (),
            kwargs=request.kwargs or {},
            traceback=failure.__traceback__,
            einfo=einfo,
        )
    finally:
        task.request_stack.pop()


def _decoded(app: Celery, message: dict[str, Any], links: tuple[str, ...]) -> dict[str, Any]:
    """Decode the body of `message`, and return the task's args, kwargs and `links` to other tasks.

    Return {} if the body is invalid, or if the app's `accept_content` does not allow its content type.
    """
    with contextlib.suppress(Exception):  # a decoder may raise anything
        args, kwargs, embed = Message(
            base64.b64decode(message["body"]),
            accept=prepare_accept_content(app.conf.accept_content),
            **{name: message[name] for name in ("content_type", "content_encoding", "headers")},
        ).decode()
        return {"args": args, "kwargs": kwargs} | {name: embed.get(name) for name in links}
    return {}
