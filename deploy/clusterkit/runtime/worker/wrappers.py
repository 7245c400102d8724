"""Lists what surrounds a running task, in order. Read `install` first.

Celery executes a task through its *tracer*, which sends the signals, calls the task's function and handlers,
stores the result, and sends the next steps of a workflow. Every pool calls the same wrapped tracer, and so do
batches and the fast path.
"""

from __future__ import annotations

import contextvars
import functools
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, Final
from zlib import crc32

from celery import Celery, current_app, signals
from celery.app.task import Context
from celery.app.trace import trace_ok_t
from celery.exceptions import Reject, Retry, SoftTimeLimitExceeded
from celery.utils.log import get_logger
from kombu.utils.compat import detect_environment
from kombu.utils.encoding import safe_repr
from redis.exceptions import RedisError

from clusterkit.runtime.compat.app.call_path import can_change_arguments
from clusterkit.runtime.compat.internals import ignores_result, is_process_terminating
from clusterkit.runtime.compat.monitoring import announcer
from clusterkit.runtime.compat.profiling import stacks
from clusterkit.runtime.compat.worker import green_pools, soft_limit, tracer
from clusterkit.runtime.contract.calls import CALL_CONTENT_TYPE
from clusterkit.runtime.contract.headers import SENT
from clusterkit.runtime.contract.workflow import ERRBACKS
from clusterkit.runtime.core import server_waits
from clusterkit.runtime.core.builtin import errbacks
from clusterkit.runtime.core.config import task_keys
from clusterkit.runtime.core.publish import chord_bodies, retries
from clusterkit.runtime.core.store import predecessors
from clusterkit.runtime.masking import masker
from clusterkit.runtime.util import subprocesses
from clusterkit.runtime.util.watchdog import watchdog
from clusterkit.runtime.worker.admit import unique
from clusterkit.runtime.worker.execute import coroutines, hand_over, log_lines, revokes
from clusterkit.runtime.worker.receive import duplicates, redelivery
from clusterkit.runtime.worker.settle import failures

logger = get_logger(__name__)

#: The types returned by a call that has not run the function's body.
_LAZY: Final = frozenset({CoroutineType, GeneratorType, AsyncGeneratorType})
#: `execute.tracing.traced` if the cluster has `traces`. That module needs optional packages.
span_wrapper: Callable[[Any, Callable[..., Any]], Callable[..., Any]] | None = None


def install(app: Celery, hostname: str, *, in_pool_process: bool) -> None:
    """Wrap each task of ``app`` on the node ``hostname``.

    Each list starts with the outermost wrapper. A wrapper takes the task and the next function. It returns a
    function with the same parameters, or the next function itself if it does not concern the task.
    """
    around_tracer = (
        *([_end_subprocesses] if in_pool_process else [_notify_watchdog, _end_shared_subprocesses]),
        errbacks.with_task_headers,
        _note_secrets,
        _note_retries,
        _contain_errors,
        _skip_revoked,
        _skip_duplicates,
        _isolate_stand_in,
        _export_span,
        unique.share_result,
    )
    around_function = (
        _protect_next_steps,
        _require_completion,
        unique.reuse_result,
        task_keys.checking_maps,
        # The function of an `async def` task waits for its coroutine (`execute.coroutines`).
    )
    masker.declare(app.tasks)
    tracer.accept(CALL_CONTENT_TYPE)
    for task in app.tasks.values():
        if task.__trace__ is not None:
            tracer.replace(
                task,
                hostname,
                whole=functools.partial(_nest, around_tracer, task),
                before_start=functools.partial(_require_completion, task),
                body=functools.partial(_nest, around_function, task),
                handlers=failures.log_errors,
                in_pool_process=in_pool_process,
            )


@signals.worker_process_init.connect  # type: ignore[untyped-decorator]
def _install_in_pool_process(sender: str, **_: Any) -> None:
    install(current_app, sender, in_pool_process=True)
    signals.worker_process_shutdown.connect(announcer.finish)  # a pool process skips `atexit`


def _nest(wrappers: Sequence[Callable[..., Any]], task: Any, inner: Callable[..., Any]) -> Callable[..., Any]:
    for wrapper in reversed(wrappers):
        inner = wrapper(task, inner)
    return inner


def _end_subprocesses(_task: Any, run: Callable[..., Any]) -> Callable[..., Any]:
    """Kill the task's subprocesses if it or its process is terminated. After a crash, the pool does that."""
    tracker = subprocesses.Tracker.latest
    if not (tracker and subprocesses.is_supported()):
        return run

    def trace(uuid: str, args: Any, kwargs: Any, request: Any = None) -> Any:
        tracker.begin(uuid)
        try:
            return run(uuid, args, kwargs, request)
        finally:
            # The task is requeued before this process exits. After SIGUSR1, the process does not exit at all.
            if is_process_terminating() or tracker.is_terminated:
                tracker.kill()
            tracker.end()

    return trace


def _end_shared_subprocesses(task: Any, run: Callable[..., Any]) -> Callable[..., Any]:
    """Kill the subprocesses of a greenlet or coroutine that is terminated, or reaches its hard time limit."""
    is_green = detect_environment() != "default"
    if not ((is_green or hasattr(task, "clusterkit_awaits")) and subprocesses.is_supported()):
        return run

    def trace(uuid: str, args: Any, kwargs: Any, request: Any = None) -> Any:
        # Only now, because pool processes must not inherit it.
        subprocesses.mark_each_start(is_green=is_green)
        shared, is_stopped = subprocesses.SharedRun(), False
        token = shared.current.set(shared)
        try:
            outcome = run(uuid, args, kwargs, request)
            is_stopped = bool(outcome.info) and isinstance(outcome.info.retval, coroutines.StoppedError)
        except failures.HardTimeLimit:
            is_stopped = True
            raise
        finally:
            shared.current.reset(token)
            if is_stopped or green_pools.is_terminated():
                shared.kill()
        return outcome

    return trace


def _notify_watchdog(task: Any, run: Callable[..., Any]) -> Callable[..., Any]:
    """Give the watchdog the name of a task that runs in the main process, and so could freeze it."""

    def trace(uuid: str, args: Any, kwargs: Any, request: Any = None) -> Any:
        watchdog.task_starts(task.name)
        return run(uuid, args, kwargs, request)

    return trace


def _note_secrets(_task: Any, run: Callable[..., Any]) -> Callable[..., Any]:
    """Find the secrets in the arguments before the task can change them, unless the fast path has."""

    def trace(uuid: str, args: Any, kwargs: Any, request: Any = None) -> Any:
        found = request.pop(masker.Secrets, None) if request else None
        masker.running.set(masker.secrets(request or {}, (args, kwargs)) if found is None else found)
        return run(uuid, args, kwargs, request)

    return trace


def _note_retries(task: Any, run: Callable[..., Any]) -> Callable[..., Any]:
    """Record whether the task's next attempt is sent during this run, for `_require_completion`."""

    def trace(uuid: str, args: Any, kwargs: Any, request: Any = None) -> Any:
        with retries.Run(task.name, uuid):
            return run(uuid, args, kwargs, request)

    return trace


def _contain_errors(task: Any, run: Callable[..., Any]) -> Callable[..., Any]:
    """Requeue the task if the result store fails, and keep errors such as `MemoryError` from the worker."""

    @stacks.marks_task
    def trace(uuid: str, args: Any, kwargs: Any, request: Any = None) -> Any:
        try:
            soft_limit.start()
            server_waits.running.set(uuid)
            outcome = run(uuid, args, kwargs, request or {})
        except (RedisError, SoftTimeLimitExceeded) as error:
            # Not the task's own error, which the tracer stores. Celery would acknowledge the message.
            logger.exception("Task %s[%s] is requeued: the result store failed", task.name, uuid)
            raise Reject(repr(error), requeue=True) from error
        except BaseException as error:
            is_ordinary = isinstance(error, Exception) and not isinstance(error, MemoryError)
            if is_ordinary or failures.is_termination(error):
                raise
            context = Context(request or {}, id=uuid, args=args, kwargs=kwargs)
            return failures.outcome_after(error, task, context)
        return failures.without_memory_error(outcome) if outcome.info else outcome

    return trace


def _skip_revoked(task: Any, run: Callable[..., Any]) -> Callable[..., Any]:
    """Skip a revoked task. Ask the result store only if the marks in shared memory cannot rule that out."""
    marks = revokes.marks

    def trace(uuid: str, args: Any, kwargs: Any, request: Any) -> Any:
        marked = marks[crc32(uuid.encode()) % revokes.MARKS] or not marks[revokes.COMPLETE]
        suspect = marked or request.get("eta") or request.get("stamps")
        if suspect and revokes.is_revoked(task.app, uuid, request):
            return revokes.outcome()
        return run(uuid, args, kwargs, request)

    return trace


def _skip_duplicates(task: Any, run: Callable[..., Any]) -> Callable[..., Any]:
    """Skip a redelivered task that has already succeeded."""

    def trace(uuid: str, args: Any, kwargs: Any, request: Any) -> Any:
        if (request.get("delivery_info") or {}).get("redelivered"):
            redelivery.clear_flag_if_unstarted(task.app, request)
            if duplicates.skip(task, uuid, request):
                return trace_ok_t(None, None, None, None)  # as Celery reports a duplicate
            if server_waits.has_waited():  # the function would have only the rest of its time limit
                server_waits.excuse(uuid)
            redelivery.warn_of_rerun(task.name, uuid, request)
        outcome = run(uuid, args, kwargs, request)
        if not outcome.info:
            duplicates.recent_successes.append((uuid, request.get(SENT)))
        return outcome

    return trace


def _isolate_stand_in(task: Any, run: Callable[..., Any]) -> Callable[..., Any]:
    """Run the stand-in in a new thread, if the app can change the arguments of a task that it sends.

    That code could pass on what an unrelated task has left in a thread-local or a context variable.
    """
    if task.name != ERRBACKS or not any(can_change_arguments(task.app, name) for name in task.app.tasks):
        return run

    def trace(*call: Any) -> Any:
        context, thread = contextvars.Context(), ThreadPoolExecutor(1)
        for own in (masker.running, retries.current, server_waits.running, log_lines.current):
            context.run(own.set, own.get())  # type: ignore[arg-type]
        outcome = thread.submit(context.run, run, *call)
        thread.shutdown(wait=False)  # a signal must be able to end the wait
        return outcome.result()

    return trace


def _export_span(task: Any, run: Callable[..., Any]) -> Callable[..., Any]:
    return span_wrapper(task, run) if span_wrapper else run


def _protect_next_steps(task: Any, body: Callable[..., Any]) -> Callable[..., Any]:
    """Keep the time limits from failing a task whose function has returned.

    Also stop a workflow after a result that cannot be stored, and keep a chord's body that cannot be sent.
    From here on, the result may be handed over to the main process.
    """
    may_hand_over = not hand_over.own_obstacle(task)

    def call(*args: Any, **kwargs: Any) -> Any:
        request = task.request
        if task.name == "celery.chord_unlock":
            soft_limit.end()  # its function sends a chord's body
            args = (args[0], chord_bodies.guarded(task, request, args[1]), *args[2:])
        result = body(*args, **kwargs)
        soft_limit.end()
        if request.chord:
            request.chord = chord_bodies.guarded(task, request, request.chord)
        if request.chain or request.callbacks:
            failures.check_storable(task, result)
            setattr(request, predecessors.RETURNED, not ignores_result(task, request))
            if duplicates.will_have_proof(task, request):
                server_waits.excuse(request.id)  # a failure would call errbacks, but the workflow goes on
        if may_hand_over:
            hand_over.allow(task, request)
        return result

    return call


def _require_completion(task: Any, body: Callable[..., Any]) -> Callable[..., Any]:
    """Fail the task if ``body``, its function or ``before_start``, ends without having done its work.

    That is if it exits, returns code that has not run, or raises ``Retry`` without having sent one.
    """

    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            result = body(*args, **kwargs)
        except BaseException as error:
            soft_limit.end()
            if isinstance(error, Retry):
                failures.check_retry(task, error)
            if isinstance(error, Exception) or failures.is_termination(error):
                raise
            raise failures.TaskExitedError(
                f"the task raised {safe_repr(error)}, which counts as a failure;"
                " change the task to return, or to raise a subclass of Exception"
            ) from error
        if type(result) in _LAZY:  # with `ignore_result`, Celery would report a success
            getattr(result, "close", list)()  # or Python warns of a coroutine during a later task
            raise TypeError(
                f"the task returned {result!r}, which Celery does not run. If it is a coroutine, make the"
                " task `async def` and await the coroutine. If it is a generator, return a list instead"
            )
        return result

    return call
