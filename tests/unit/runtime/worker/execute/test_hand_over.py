"""Which successes a pool process hands over. Its own writes are only recorded, so no store is needed."""

from __future__ import annotations

import json
import pickle
from collections.abc import Iterator
from typing import Any

import pytest
from celery import Celery, _state, signals
from celery.app import trace
from celery.loaders.app import AppLoader

from clusterkit.runtime.compat.worker import tracer
from clusterkit.runtime.core.store import backend, write_behind
from clusterkit.runtime.core.store.chord_state import COUNT_DIGEST
from clusterkit.runtime.worker import records, wrappers
from clusterkit.runtime.worker.execute import batch_job, hand_over, revokes, runs
from tests.support.servers.resultstore import cluster_file

BODY = {"task": "echo", "args": [], "kwargs": {}, "options": {"task_id": "body"}}
MEMBER = {"group": "header", "group_index": 0}


def echo(value: Any = 1, *, contacts: bool = False, **_: Any) -> Any:
    if contacts:
        write_behind.flush()
    return value


class Process:
    """Runs tasks as a pool process does. ``own`` lists the commands with which it has stored a result."""

    def __init__(self, app: Celery) -> None:
        self.app, self.own = app, list[bytes]()

    def run(self, *calls: dict[str, Any], hands_over: bool | None = True, **options: Any) -> Any:
        """Run the task `echo` with ``options``, and return the write that the last call has handed over."""
        return self.run_batch(*calls or [{}], hands_over=hands_over, **options)[-1]

    def run_batch(self, *calls: dict[str, Any], hands_over: bool | None = True, **options: Any) -> list[Any]:
        """Like `run`, but return the write of each call."""
        task = self.app.task(echo, name="echo", shared=False, lazy=False, **{"acks_late": True, **options})
        trace.setup_worker_optimizations(self.app, "unit")
        task.__trace__ = trace.build_tracer("echo", task, app=self.app)
        wrappers.install(self.app, "unit", in_pool_process=True)
        task.__trace__ = self.around(task.__trace__)
        jobs = [self._job(f"id{number}", **call) for number, call in enumerate(calls)]
        (progress,) = batch_job.progress
        progress.open(len(jobs))
        result = pickle.loads(pickle.dumps(batch_job.run(0, jobs, None, hands_over)))  # noqa: S301
        progress.begin()
        reported = [*(records.unpacked(*values) for values in progress.records(progress.stop())), result.last]
        assert [record.outcome.value.runtime is not None for record in reported] == [True] * len(jobs)
        writes = [record.write for record in reported]
        assert sum(map(bool, writes)) + len(self.own) == len(jobs), "each is stored once"
        return writes

    def around(self, run: Any) -> Any:
        """Wrap the tracer, as a monitoring library does."""
        return run

    def _job(self, task_id: str, value: Any = 1, kwargs: Any = None, **fields: Any) -> tuple[Any, ...]:
        embed = {"chord": BODY if "group" in fields else None}
        request = {"id": task_id, "task": "echo", "delivery_info": {"routing_key": "default"}, **fields}
        return records.ParsedJob("echo", task_id, request, ([value], kwargs or {}, embed), None, None)


@pytest.fixture
def process(monkeypatch: pytest.MonkeyPatch) -> Iterator[Process]:
    app = Celery("unit", broker="memory://", set_as_current=False)
    backend.attach(app, cluster_file("worker"))
    made = Process(app)

    def record(_backend: Any, write: list[bytes], *_: Any) -> bytes:
        made.own.append(write[0])
        return b"+OK" if write[0] == b"SET" else b":1"

    monkeypatch.setattr(backend.Backend, "try_together", record)
    monkeypatch.setattr(revokes, "marks", bytearray(revokes.MARKS) + b"\1")  # the revoked ids are loaded
    monkeypatch.setattr(write_behind, "LONGEST", 3_600)
    monkeypatch.setattr(write_behind, "backlog", backlog := write_behind.Backlog())
    backlog.stored_until[0] = 1e18  # no main process is needed
    monkeypatch.setattr(batch_job, "SPAN", 3_600)
    monkeypatch.setattr(batch_job, "progress", [runs.Progress()])
    monkeypatch.setattr(trace, "task_has_custom", trace.task_has_custom)
    tracer.patch_tracer_builder()
    for name in ("task_prerun", "task_postrun", "task_success", "before_task_publish", "after_task_publish"):
        monkeypatch.setattr(getattr(signals, name), "receivers", [])
    previous, default = _state.get_current_app(), _state.default_app
    yield made
    trace.reset_worker_optimizations(app)
    previous.set_current()
    _state.set_default_app(default)


def test_hands_over_the_encoded_result_with_its_expiry(process: Process) -> None:
    write = process.run({"value": "é"})
    assert write.command == [b"SET", b"celery-task-meta-id0", write.value, b"EX", b"86400"]
    assert (json.loads(write.value)["status"], json.loads(write.value)["result"]) == ("SUCCESS", "é")


@pytest.mark.parametrize("hands_over", [False, None])
def test_stores_its_own_result_without_an_open_buffer(process: Process, hands_over: bool | None) -> None:
    assert not process.run(hands_over=hands_over)


def test_stores_a_large_result_itself(process: Process) -> None:
    assert not process.run({"value": "x" * write_behind.LARGEST})


def test_stores_the_result_of_a_long_run_itself(process: Process, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_behind, "LONGEST", 0)
    assert not process.run()


@pytest.mark.parametrize("handler", ["on_success", "after_return"])
def test_stores_the_result_before_a_handler(process: Process, handler: str) -> None:
    assert not process.run(**{handler: lambda *_: None})
    assert hand_over.obstacle(process.app.tasks["echo"]) == handler


def test_stores_the_result_before_a_loaders_cleanup(process: Process) -> None:
    process.app.loader = type("Loader", (AppLoader,), {"on_process_cleanup": lambda _: None})(process.app)
    assert not process.run()


@pytest.mark.parametrize("signal", ["task_success", "task_postrun"])
@pytest.mark.parametrize(("module", "is_harmless"), [("shop.signals", False), ("celery.fixups.django", True)])
def test_stores_the_result_before_a_receiver_of_the_app(
    process: Process, signal: str, module: str, is_harmless: bool
) -> None:
    def receiver(**_: Any) -> None: ...

    receiver.__module__ = module
    getattr(signals, signal).connect(receiver)
    assert bool(process.run()) is is_harmless
    assert (
        hand_over.obstacle(process.app.tasks["echo"]).endswith(f"a receiver of {signal}") is not is_harmless
    )


def test_stores_the_result_of_a_run_that_has_used_the_store_or_the_broker(process: Process) -> None:
    writes = process.run_batch({}, {"kwargs": {"contacts": True}}, {})
    assert [bool(write) for write in writes] == [True, False, True]


def test_takes_its_result_back_if_code_around_the_tracer_uses_the_store(process: Process) -> None:
    def around(run: Any) -> Any:
        return lambda *call: (run(*call), write_behind.flush())[0]

    process.around = around
    assert not any(process.run_batch({}, MEMBER, MEMBER, MEMBER))


@pytest.mark.parametrize(
    ("groups", "handed_over"),
    [("aaaa", "xxx-"), ("a", "-"), ("aabbb", "x-xx-"), ("aa.aa", "x-xx-"), ("abab", "----")],
)
def test_hands_over_a_member_only_before_another_of_its_chord(
    process: Process, groups: str, handed_over: str
) -> None:
    """The last one writes the chord's record, or sends the body."""
    writes = process.run_batch(*({} if name == "." else MEMBER | {"group": name} for name in groups))
    assert "".join("x" if write else "-" for write in writes) == handed_over
    assert {write.command[1] for write in writes if write and write.is_member} <= {COUNT_DIGEST}


def test_a_member_counts_itself_if_its_batch_cannot_go_on(
    process: Process, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runs.Progress, "reserve", lambda _: False)
    assert not any(process.run_batch(MEMBER, MEMBER, MEMBER))
