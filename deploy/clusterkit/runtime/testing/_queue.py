"""`TaskQueue`, the object with which the `task_queue` fixture records and runs tasks without a broker."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from pprint import pformat
from typing import Any, Final

from celery import Celery, Signature, Task, states
from celery.app import trace
from celery.result import denied_join_result

from clusterkit.runtime.compat.app import apps, redirect
from clusterkit.runtime.core.asyncio import event_loop
from clusterkit.runtime.testing import _memory
from clusterkit.runtime.testing._memory import Message, SentTask
from clusterkit.runtime.util.suggest import did_you_mean
from clusterkit.runtime.worker.execute import coroutines

#: Makes pytest report a failure at the line of the test.
__tracebackhide__ = True
#: Attempts after which a task is assumed to retry forever.
_ATTEMPTS: Final = 100
#: Tasks listed in a failure message.
_LISTED: Final = 20
_NODE: Final = "pytest@localhost"


@contextlib.contextmanager
def recording() -> Iterator[TaskQueue]:
    """Redirect every app to a new `TaskQueue` during the block."""
    sent: list[SentTask] = []
    waiting: dict[SentTask, Message] = {}
    results: dict[Any, Any] = {}

    def record(message: Message) -> None:
        task = message.describe()
        sent.append(task)
        waiting[task] = message

    def isolate(app: Celery) -> contextlib.AbstractContextManager[None]:
        return redirect.connections(
            app, _memory.connection(app, record), lambda: _memory.Backend(app, results)
        )

    with redirect.every_app(isolate):
        yield TaskQueue(sent, waiting)


class TaskQueue:
    """Records the tasks sent during one test, and runs them on request in the test's thread.

    Arguments and results pass through the app's serializers. Tasks run in Celery's tracer, as on a worker, so
    task signals, handlers such as `on_failure`, and callbacks work. Delays, expiry, priorities, revokes, rate
    limits and time limits are ignored.
    """

    def __init__(self, sent: list[SentTask], waiting: dict[SentTask, Message]) -> None:
        self.sent = sent
        """The tasks sent so far, in order, including those that have run."""
        self._waiting = waiting

    def clear(self) -> None:
        """Forget the tasks sent so far. Those that are waiting will not run."""
        self.sent.clear()
        self._waiting.clear()

    def assert_sent(
        self,
        task: Task | str,
        *,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        queue: str | None = None,
        count: int = 1,
    ) -> list[SentTask]:
        """Assert that exactly `count` sent tasks match, and return them. An omitted filter matches any value.

        Args:
            task: A task or a task name.
            args: All positional arguments, as the worker receives them. `unittest.mock.ANY` is a wildcard.
            kwargs: All keyword arguments, likewise.
            queue: The name of the queue.
            count: The expected number of messages. Each retry is a message.

        Raises:
            AssertionError: The number of matches is not `count`. The error lists the sent tasks.
            TypeError: `task` is neither a task nor a name.
        """
        name = _name_of(task)
        filters = {"args": None if args is None else list(args), "kwargs": kwargs, "queue": queue}
        wanted = {key: value for key, value in filters.items() if value is not None}
        named = [call for call in self.sent if call.name == name]
        found = [call for call in named if all(value == getattr(call, key) for key, value in wanted.items())]
        if len(found) != count:
            details = "".join(f", {key}={value!r}" for key, value in wanted.items())
            listing = _listing(list(dict.fromkeys([*found, *named, *self.sent])))
            raise AssertionError(f"expected {count} of {name}{details}; found {len(found)}\n{listing}")
        return found

    def assert_nothing_sent(self) -> None:
        """Assert that no task was sent at all. To check one task name, use `assert_sent` with `count=0`."""
        if self.sent:
            raise AssertionError(
                f"expected no task to be sent, but found {len(self.sent)}\n{_listing(self.sent)}"
            )

    def run(self, signature: Signature) -> Any:
        """Send one task, such as `charge.s(7)`, run it and its retries, and return the deserialized result.

        Any further tasks that the task sends are recorded in `sent`, but do not run until `drain`. The
        message for `signature` itself is not recorded. An ignored result is returned without serialization.
        If the task raises `Ignore`, or replaces itself with a chain or a group, the result is None.

        Raises:
            Exception: The exception with which the task failed, or `Reject`.
            kombu.exceptions.EncodeError: An argument or the result cannot be serialized, or exceeds 16 MiB.
            AssertionError: The task is unknown, or still retries after 100 attempts.
            TypeError: `signature` is not the signature of a single task.
        """
        return self._complete(self._send(signature))

    def assert_idempotent(self, signature: Signature, *, state: Callable[[], Any]) -> None:
        """Deliver one message twice, as after a worker's crash, and assert that the rerun changes nothing.

        Each delivery runs as in `run`, and raises the same errors. The second has the same task ID, and
        `request.delivery_info["redelivered"]` is true.

        Args:
            signature: The task and its arguments.
            state: Returns what the task changes, such as a list of rows, as values that compare with `==`.

        Raises:
            AssertionError: The second delivery changed the state, or the first did not.
        """
        before = copy.deepcopy(state())
        if before != state():
            raise AssertionError(
                f"state() differs between two calls before the task has run: {before!r}\n"
                "Make the `state` function return plain values, such as list(queryset.values())."
            )
        message = self._send(signature)
        sent = message.describe()
        self._complete(message)
        once = copy.deepcopy(state())
        if once == before:
            raise AssertionError(
                f"{sent.name} did not change state(), so a second delivery would prove nothing: {once!r}\n"
                "Make the `state` function return the data that the task changes."
            )
        message.app.backend.forget(sent.id)  # the worker crashed before it stored the result
        try:
            self._complete(message, redelivered=True)
        except Exception as error:
            error.add_note(f"{sent.name} is not idempotent: only its second delivery failed")
            raise
        if (twice := state()) != once:
            raise AssertionError(
                f"{sent.name} is not idempotent: its second delivery changed the state\n"
                f"after one delivery:   {pformat(once)}\nafter two deliveries: {pformat(twice)}"
            )

    def drain(self, *, propagate: bool = True, limit: int = 1_000) -> None:
        """Run the waiting tasks, and the tasks that they send, in order. Afterwards `result.get()` works.

        Args:
            propagate: Stop at the first failed task, and raise its exception. With False, continue, for
                example to run error callbacks.
            limit: The maximum number of deliveries, besides those of the tasks that are already waiting.

        Raises:
            AssertionError: A task is unknown, or tasks are still waiting after `limit` deliveries.
        """
        for _ in range(len(self._waiting) + limit):
            if not self._waiting:
                break
            _deliver(self._waiting.pop(next(iter(self._waiting))), propagate=propagate)
        if self._waiting:
            raise AssertionError(
                f"drain() gave up: the tasks have sent more than {limit} further tasks;"
                f" next: {next(iter(self._waiting))}\n"
                "Look for a task that retries or sends itself forever, or pass a higher limit= to drain()."
            )

    def _send(self, signature: Signature) -> Message:
        if not isinstance(signature, Signature) or signature.subtask_type:
            raise TypeError(
                f"expected the signature of one task, such as add.s(1, 2), not {signature!r};"
                " for a chain, group or chord, call its delay(), then task_queue.drain()"
            )
        earlier = len(self.sent)
        result = signature.apply_async()
        sent = next((call for call in self.sent[earlier:] if call.id == result.id), None)
        if sent is None:
            raise AssertionError(
                f"apply_async() of {signature.task} sent no message, so there is no task to run;"
                " if the task class overrides apply_async(), check that it calls super().apply_async()"
            )
        self.sent.remove(sent)
        return self._waiting.pop(sent)

    def _complete(self, message: Message, *, redelivered: bool = False) -> Any:
        sent = message.describe()
        for attempt in range(_ATTEMPTS):
            result = _deliver(message, redelivered=redelivered and not attempt)
            retry = next((call for call in self._waiting if call.id == sent.id), None)
            if retry is None:
                return result
            message = self._waiting.pop(retry)
        raise AssertionError(f"{sent.name} still retries after {_ATTEMPTS} attempts: check its max_retries")


def _deliver(message: Message, *, redelivered: bool = False, propagate: bool = True) -> Any:
    request = {**message.request(), "hostname": _NODE, "is_eager": False}
    request["delivery_info"]["redelivered"] = redelivered
    task = _find(request["task"], message.app)
    if coroutines.prepare(task.app):
        event_loop.get().call_soon(task.app.set_current)  # for `@shared_task`; it is set per thread
    tracer = trace.build_tracer(task.name, task, hostname=_NODE, app=task.app)
    with denied_join_result():  # a prefork worker refuses get() inside a task
        value, problem, *_ = tracer(request["id"], request["args"], request["kwargs"], request)
    if problem is None:
        stored = task.backend.get_task_meta(request["id"], cache=False)
        return stored["result"] if stored["status"] == states.SUCCESS else value
    if propagate and problem.state in {states.FAILURE, states.REJECTED}:
        raise problem.retval
    return None


def _find(name: str, sender: Celery) -> Task:
    """Return the task ``name``, which may belong to another app than the one that sent the message."""
    for app in dict.fromkeys(
        [sender, *(app for app in apps.existing() if app.autofinalize or app.finalized)]
    ):
        if name not in app.tasks:
            app.loader.import_default_modules()  # `include` and autodiscovery, as when a worker starts
        if name in app.tasks:
            return app.tasks[name]
    known = sorted(task for task in sender.tasks if not task.startswith(("celery.", "clusterkit.")))
    raise AssertionError(
        f"cannot run the unknown task {name!r}: import its module, or correct the name."
        f" {did_you_mean(name, known, otherwise='Tasks')}"
    )


def _name_of(task: Any) -> str:
    name = getattr(task, "name", task)
    if isinstance(task, Signature) or not isinstance(name, str):
        raise TypeError(f"expected a task or a task name, not {task!r}; pass arguments as args= and kwargs=")
    return name


def _listing(tasks: list[SentTask]) -> str:
    if not tasks:
        return "No task was sent."
    more = [f"and {len(tasks) - _LISTED} more"] if len(tasks) > _LISTED else []
    return "\n  ".join(["Sent:", *map(str, tasks[:_LISTED]), *more])
