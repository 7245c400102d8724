"""The ``requeue_waiting`` command requeues the messages that wait for a slot, and nothing else."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from celery.worker.control import Panel

from tests.support.fakes.steppedworker import Start, Worker


def send_command(worker: Worker) -> Any:
    """Run the control command that the worker has registered under this name."""
    return Panel.data["requeue_waiting"](SimpleNamespace(app=worker.app, consumer=worker.consumer))


@pytest.mark.parametrize("pool", ["prefork", "unbatched", "threads", "gevent"])
def test_each_waiting_message_is_requeued_once_and_counted(start_worker: Start, pool: str) -> None:
    worker = start_worker(pool)
    assert send_command(worker) == {"ok": 0}
    worker.occupy()
    worker.send("a b")
    assert send_command(worker) == {"ok": 2}
    assert worker.settled("a b") == ["requeue", "requeue"]
    assert send_command(worker) == {"ok": 0}
    worker.send("later")
    worker.release()
    assert worker.settled("gate later") == ["ack", "ack"]
    assert worker.runs == ["gate", "later"]


def test_leaves_other_semaphore_waiters_alone(start_worker: Start) -> None:
    worker, called = start_worker("unbatched"), list[str]()
    worker.occupy()
    worker.consumer.controller.semaphore.acquire(called.append, "other")
    assert (send_command(worker), called) == ({"ok": 0}, [])
    worker.release()
    worker.until(lambda: called)
