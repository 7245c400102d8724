"""Faults that a drill causes by sending problematic messages. Each fault is a context manager."""

import contextlib
import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final
lazy from collections.abc import Callable, Iterable, Iterator
lazy from contextlib import AbstractContextManager

from clusterkit.extras.drills.context import FaultContext, pool_queues, prefork_queue
from clusterkit.extras.drills.fault_actions import broker_node, rolling_release
from clusterkit.extras.drills.malformed import KINDS, content
from clusterkit.extras.drills.publish_log import SPECIAL, task_id
from clusterkit.ops.common.errors import DeployError
from clusterkit.runtime.core.builtin.drill import DRILL, Kind
from clusterkit.runtime.core.store import revokes as revoked

#: Messages of each special kind.
_MESSAGES: Final = 3
#: The name of a task that no worker knows.
_UNKNOWN: Final = "clusterkit.drill.unknown"
#: How often the notifier is killed, and seconds between two dead letters meanwhile.
_KILLS, _BETWEEN = 3, 0.05
#: The most failing tasks of one drill. They count towards `failed_max_length` until the drill ends.
_FAILING: Final = 200
#: Revoked ids, delayed tasks among them, and their countdown in seconds.
_REVOKED, _DELAYED, _DELAY = 100_000, 20, 60.0
#: Task ids that are used twice, and seconds that their first use may take.
_REUSED, _FIRST_USE = 200, 300.0


@contextlib.contextmanager
def _messages(context: FaultContext, what: str, send: Callable[[int], None]) -> Iterator[None]:
    context.log(f"{_MESSAGES} messages: {what}")
    context.mark_start()
    for number in range(SPECIAL, SPECIAL + _MESSAGES):
        send(number)
    context.mark_end()
    yield


def _tasks(context: FaultContext, what: str, kind: Kind, name: str = DRILL) -> AbstractContextManager[None]:
    return _messages(context, what, lambda number: context.sender.send(number, _queue(context), kind, name))


def memory_error(context: FaultContext) -> AbstractContextManager[None]:
    """Send tasks that raise MemoryError."""
    return _tasks(context, "tasks that raise MemoryError", "memory_error")


def poison(context: FaultContext) -> AbstractContextManager[None]:
    """Send poison tasks, which kill their own pool process every time they are delivered."""
    return _tasks(context, "tasks that kill -9 their own pool process, each time", "poison")


def unknown_task(context: FaultContext) -> AbstractContextManager[None]:
    """Send tasks whose name is not registered on any worker."""
    return _tasks(context, f"tasks named {_UNKNOWN}, which no worker knows", "ok", _UNKNOWN)


def undecodable(context: FaultContext) -> AbstractContextManager[None]:
    """Send messages with a JSON content type and an invalid JSON body."""

    def send(number: int) -> None:
        headers: dict[str, Any] = {"task": DRILL, "id": task_id(context.drill, number)}
        context.sender.publish(number, _queue(context), b"{", headers)

    return _messages(context, "of a known task, with a body that is not JSON", send)


@contextlib.contextmanager
def malformed(context: FaultContext) -> Iterator[None]:
    """Send every kind of malformed task message to each type of worker pool in the cluster."""
    queues, numbers = pool_queues(context.cluster), itertools.count(SPECIAL)
    context.log(f"messages that are wrong in one of {len(KINDS)} ways each, to {len(queues)} pools")
    context.mark_start()
    for queue in queues.values():
        for kind, number in zip(KINDS, numbers, strict=False):
            headers, body = content(context.drill, number, task_id(context.drill, number), kind)
            context.sender.publish(number, queue, body, headers)
    context.mark_end()
    yield


def _queue(context: FaultContext) -> str:
    return prefork_queue(context.cluster) or context.cluster.default_queue


@contextlib.contextmanager
def task_exits(context: FaultContext) -> Iterator[None]:
    """Send tasks that raise SystemExit or KeyboardInterrupt. Prefork also gets tasks that call `os._exit`."""
    raised: tuple[Kind, ...] = ("system_exit", "keyboard_interrupt")
    cases = [(queue, kind) for queue in pool_queues(context.cluster).values() for kind in raised]
    if queue := prefork_queue(context.cluster):
        cases.append((queue, "os_exit"))
    sent = cases * _MESSAGES
    context.log(f"{len(sent)} tasks that exit: {', '.join(f'{kind} to {queue}' for queue, kind in cases)}")
    context.mark_start()
    for number, (queue, kind) in enumerate(sent, SPECIAL):
        context.sender.send(number, queue, kind)
    context.mark_end()
    yield


@contextlib.contextmanager
def _sending(send: Callable[[int], None], numbers: Iterable[int]) -> Iterator[None]:
    """Call ``send`` with one task number after another in a background thread, until the block exits."""
    over = threading.Event()

    def send_all() -> None:
        for number in numbers:
            send(number)
            if over.wait(_BETWEEN):
                break

    with ThreadPoolExecutor(1) as thread:
        sending = thread.submit(send_all)
        try:
            yield
        finally:
            over.set()
    sending.result()


@contextlib.contextmanager
def failed_tasks(context: FaultContext) -> Iterator[None]:
    """Kill a broker node while tasks fail, to test that each failed task's message is saved for replay."""
    queues = itertools.cycle(pool_queues(context.cluster).values())

    def send(number: int) -> None:
        context.failing.add(number)
        context.sender.send(number, next(queues), "memory_error")

    context.log("tasks that fail, in each pool")
    with _sending(send, range(SPECIAL, SPECIAL + _FAILING)), broker_node(context):
        yield


@contextlib.contextmanager
def notifier(context: FaultContext) -> Iterator[None]:
    """Repeatedly kill the dead-letter notifier while sending tasks that will be dead-lettered.

    The notifier is the process that marks a dead-lettered task as failed and sends its error callbacks.
    """
    hosts = context.cluster.group("workers")
    send = partial(context.sender.send_with_callback, queue=_queue(context), name=_UNKNOWN)
    context.log(f"kill -9 of the dead-letter notifier, {_KILLS} times on each of {', '.join(hosts)}")
    with _sending(send, itertools.count(SPECIAL, 2)):
        context.inject(context.hosts.kill_notifier(_KILLS), *hosts)
    yield


@contextlib.contextmanager
def revokes(context: FaultContext) -> Iterator[None]:
    """Test that revokes survive a rolling update: revoke 100,000 ids, including those of 20 delayed tasks."""
    ids = [task_id(context.drill, number) for number in range(SPECIAL, SPECIAL + _REVOKED)]
    store = context.app.backend.client
    delayed = range(SPECIAL, SPECIAL + _DELAYED)
    for number in delayed:
        context.sender.send(number, context.cluster.default_queue, countdown=_DELAY)
    context.mark_start()
    start = time.time()
    try:
        context.app.control.revoke(ids)
        context.log(f"{_REVOKED:,} ids revoked in {time.time() - start:.1f} s")
        for number in delayed:
            context.sender.revoked(number)
        with rolling_release(context):
            time.sleep(max(start + _DELAY - time.time(), 0))
            yield
    finally:
        # Keep the revokes of the delayed tasks, which are only now due.
        for at in range(_DELAYED, _REVOKED, revoked.BATCH):
            store.zrem(
                revoked.KEY,
                *(entry for task_id in ids[at : at + revoked.BATCH] for entry in revoked.members_of(task_id)),
            )


@contextlib.contextmanager
def reused_ids(context: FaultContext) -> Iterator[None]:
    """Test that a requeued task still runs if an earlier task with the same id has already succeeded."""
    numbers = range(SPECIAL, SPECIAL + _REUSED)
    queues = dict(zip(numbers, itertools.cycle(pool_queues(context.cluster).values())))
    context.log(f"{_REUSED} tasks succeed; their ids are then reused by tasks that are redelivered")
    context.mark_start()
    ids = [context.sender.use_id(number, queue) for number, queue in queues.items()]
    store = context.open_store()
    give_up_at = time.monotonic() + _FIRST_USE
    while (done := sum(result["status"] == "SUCCESS" for result in store.results(ids).values())) < _REUSED:
        if time.monotonic() > give_up_at:
            raise DeployError(
                f"the drill cannot continue: only {done} of its {_REUSED} set-up tasks succeeded"
                f" within {_FIRST_USE:g} s, possibly because the workers are overloaded",
                next_step="run the drill with a lower RATE",
            )
        time.sleep(0.5)
    for number, queue in queues.items():
        context.sender.send(number, queue, "requeue")
    context.mark_end()
    yield
