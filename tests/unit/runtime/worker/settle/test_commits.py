"""How `Commits` groups results. tests/integration/delivery/test_group_commits.py has real faults."""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery, bootsteps
from celery.exceptions import Reject
from redis.exceptions import NoPermissionError

from clusterkit.runtime.compat.internals import exception_of
from clusterkit.runtime.core.store import backend, write_behind
from clusterkit.runtime.core.store.write_behind import Write
from clusterkit.runtime.worker.invocation import Invocation
from clusterkit.runtime.worker.records import Start
from clusterkit.runtime.worker.settle import commits
from tests.support.harness import eventually
from tests.support.servers.resultstore import cluster_file


class Node:
    """Records what is written and settled. The store takes nothing until ``is_open`` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        app = Celery("unit", broker="memory://", set_as_current=False)
        backend.attach(app, cluster_file("worker"))
        monkeypatch.setattr(backend.Backend, "try_group", self._try_group)
        monkeypatch.setattr(backend.Backend, "store_handed_over", self._store_alone)
        monkeypatch.setattr("os.register_at_fork", lambda **_: None)
        consumer: Any = SimpleNamespace(app=app, blueprint=SimpleNamespace(state=bootsteps.RUN))
        consumer.timer = SimpleNamespace(call_repeatedly=lambda *_: None)
        consumer.hub = SimpleNamespace(readers={}, add_reader=lambda *_: None)
        self.is_open, self.groups = threading.Event(), list[list[bytes]]()
        self.settled, self.shown = list[commits.Success](), list[commits.Success]()
        batches: Any = SimpleNamespace(settle_stored=self.settled.extend, show=self.shown.append)
        batches.collect = lambda: self.add(b"collected")
        monkeypatch.setattr(write_behind, "backlog", None)  # to restore it
        self.commits = commits.Commits(consumer, batches)

    def _try_group(self, writes: list[Write]) -> list[bool]:
        self.groups.append([write.key for write in writes])
        self.is_open.wait()
        return [write.key not in {b"denied", b"last", b"other"} for write in writes]

    def _store_alone(self, write: Write) -> bool:
        if write.key == b"denied":
            raise NoPermissionError("no")
        return write.key != b"last"

    def add(self, *keys: bytes, **fields: Any) -> None:
        defaults = {"type": "echo", "acknowledged": False, "is_orphan": False, "_already_cancelled": False}
        ended = time.monotonic() - 2 * commits.LATE
        self.commits.add(
            [
                commits.Success(
                    Invocation(SimpleNamespace(**defaults | fields)),
                    Start(1, 0),
                    ended,
                    "success",
                    [],
                    Write(key, b"", 0, []),
                )
                for key in keys
            ]
        )

    def finish(self) -> dict[bytes, Any]:
        """Let the store answer, and return the outcomes with which the messages are settled."""
        self.is_open.set()
        eventually(lambda: self.commits.synchronize() or not self.commits.pending, what="all are settled")
        return {success.write.key: success.outcome for success in self.settled}


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Node:
    return Node(monkeypatch)


def test_the_next_group_is_what_arrived_during_a_commit(node: Node) -> None:
    node.add(b"a")
    eventually(lambda: node.groups, what="the first commit has begun")
    node.add(b"b", b"c")
    node.add(b"d")
    node.commits.synchronize()
    assert (node.settled, len(node.shown)) == ([], 4)
    eventually(lambda: node.commits.is_late, what="the store is late")
    assert list(node.finish()) == [b"a", b"b", b"c", b"d"]
    assert (node.groups, node.commits.is_late) == ([[b"a"], [b"b", b"c", b"d"]], False)


@pytest.mark.parametrize("key", [b"denied", b"last"])
def test_a_denied_result_or_a_chords_last_member_requeues_only_its_own_task(node: Node, key: bytes) -> None:
    node.add(b"a", key, b"other")
    outcomes = node.finish()
    info, _, has_raised = outcomes.pop(key)
    assert (has_raised, type(exception_of(info)), exception_of(info).requeue) == (True, Reject, True)
    assert outcomes == {b"a": "success", b"other": "success"}


def test_a_process_that_flushes_waits_for_the_results_in_its_batch(node: Node) -> None:
    assert write_behind.backlog
    write_behind.backlog.add()
    with ThreadPoolExecutor() as process:
        flushed = process.submit(write_behind.flush)
        eventually(lambda: node.commits.answer_requests() or node.groups, what="the commit has begun")
        assert wait([flushed], timeout=0.1).not_done
        node.is_open.set()
    assert node.finish() == {b"collected": "success"}


@pytest.mark.parametrize(
    ("fields", "is_stored"),
    [
        pytest.param({"acknowledged": True}, False, id="requeued"),
        pytest.param({"_already_cancelled": True}, False, id="cancelled"),
        pytest.param({"acknowledged": True, "is_orphan": True}, True, id="its queue was deleted"),
    ],
)
def test_a_late_result_is_dropped_if_its_task_runs_again(
    node: Node, fields: dict[str, bool], is_stored: bool
) -> None:
    node.add(b"a", **fields)
    assert (node.finish()[b"a"] == "success") is is_stored
    assert any(node.groups) is is_stored
