"""Which successes a pool process hands over. Its own writes are only recorded, so no store is needed."""

from __future__ import annotations

import json
import pickle
from collections.abc import Iterator
from typing import Any

import pytest
from celery import Celery, _state, signals
from celery.app import trace
from celery.canvas import Signature
from celery.loaders.app import AppLoader

from clusterkit.runtime.compat.worker import tracer
from clusterkit.runtime.contract.chord_records import Record
from clusterkit.runtime.core.store import backend, offers
from clusterkit.runtime.core.store.chord_state import CLAIMED, COUNT_DIGEST, RENEW, ChordState
from clusterkit.runtime.core.store.task_context import TaskContext
from clusterkit.runtime.worker import wrappers
from clusterkit.runtime.worker.execute import batches, hand_over, revokes, runs
from tests.support.servers.resultstore import cluster_file

BODY = {"task": "echo", "args": [], "kwargs": {}, "options": {"task_id": "body"}}
MEMBER = {"group": "header", "group_index": hand_over.FIRST_MEMBER}


def echo(value: Any = 1, **_: Any) -> Any:
    return value


class Process:
    """Runs tasks as a pool process does. ``own`` lists the commands with which it has stored a result."""

    def __init__(self, app: Celery) -> None:
        self.app, self.own = app, list[bytes]()

    def run(self, *calls: dict[str, Any], hands_over: bool | None = True, **options: Any) -> Any:
        """Run the task `echo` with ``options``, and return the last record's write."""
        task = self.app.task(echo, name="echo", shared=False, lazy=False, **{"acks_late": True, **options})
        trace.setup_worker_optimizations(self.app, "unit")
        task.__trace__ = trace.build_tracer("echo", task, app=self.app)
        wrappers.install(self.app, "unit", in_pool_process=True)
        jobs = [self._job(f"id{number}", **call) for number, call in enumerate(calls or [{}])]
        result = batches.run(0 if jobs[1:] else None, jobs, None, hands_over)
        *_, record, _ = pickle.loads(pickle.dumps(result))  # noqa: S301
        returned, (failed, *_), _ = record[3]
        assert (returned, failed) == (True, 0)
        assert bool(record[5]) != bool(self.own), "the result is stored once"
        return record[5]

    def _job(self, task_id: str, value: Any = 1, kwargs: Any = None, **fields: Any) -> tuple[Any, ...]:
        embed = {"chord": BODY if "group" in fields else None}
        request = {"id": task_id, "task": "echo", "delivery_info": {"routing_key": "default"}, **fields}
        return "echo", task_id, request, ([value], kwargs or {}, embed), None, None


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
    monkeypatch.setattr(offers, "LONGEST", 3_600)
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
def test_stores_its_own_result_without_an_offer(process: Process, hands_over: bool | None) -> None:
    assert not process.run(hands_over=hands_over)


def test_stores_a_large_result_itself(process: Process) -> None:
    assert not process.run({"value": "x" * offers.LARGEST})


def test_stores_the_result_of_a_long_run_itself(process: Process, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(offers, "LONGEST", 0)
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


@pytest.mark.parametrize("shortest", [0, 3_600])
def test_a_step_that_is_handed_over_ends_its_batch(
    process: Process, monkeypatch: pytest.MonkeyPatch, shortest: int
) -> None:
    monkeypatch.setattr(offers, "_SHORTEST_STEP", shortest)
    monkeypatch.setattr(batches, "SPAN", 3_600)
    monkeypatch.setattr(batches, "_progress", [progress := runs.Progress()])
    monkeypatch.setattr(Signature, "apply_async", lambda *_, **__: None)
    progress.open(2)
    write = process.run({"chain": [BODY]}, {"chain": [BODY]})
    assert (progress.stop(), write and write.key) == ((1, None) if shortest else (0, b"celery-task-meta-id0"))


def test_hands_over_a_member_with_what_its_chord_needs(process: Process) -> None:
    write = process.run({**MEMBER, "root_id": "root"})
    whole, request, outcome = process.app.backend.member_of(write)
    assert write.command[:2] == [b"EVALSHA", COUNT_DIGEST]
    assert whole.token.encode() in write.command
    assert (request.id, request.root_id, request.chord["options"]) == ("id0", "root", BODY["options"])
    assert json.loads(outcome) == [1, "id0", "SUCCESS", 1]


@pytest.mark.parametrize(
    "call",
    [
        pytest.param({"group_index": hand_over.FIRST_MEMBER - 1}, id="an early member"),
        pytest.param({"group_index": None}, id="no index"),
        pytest.param({"tenant": "a"}, id="a header"),
        pytest.param({"traceparent": "00-1-2-01"}, id="a trace"),
        pytest.param({"kwargs": {"password": "correct horse"}}, id="a secret"),
        pytest.param({"ignore_result": True}, id="no result"),
        pytest.param({"stamps": {"a": "x" * offers.LARGEST}}, id="a large request"),
    ],
)
def test_a_member_counts_itself(process: Process, call: dict[str, Any]) -> None:
    assert not process.run(MEMBER | call)


def test_the_body_is_sent_in_the_request_of_the_last_member(
    process: Process, monkeypatch: pytest.MonkeyPatch
) -> None:
    write, seen = process.run(MEMBER), []

    def finish(_backend: Any, whole: ChordState, body: Any) -> None:
        seen.append(
            (whole.token.encode() in write.command, body.id, process.app.current_worker_task.request.id)
        )

    monkeypatch.setattr(ChordState, "run", lambda _, script: seen.append(script))
    monkeypatch.setattr(backend.Backend, "_finish", finish)
    hand_over.finish_chord(write)
    assert seen == [RENEW, (True, "body", "id0")]
    assert not process.app.current_worker_task


def test_the_main_process_can_write_the_record_of_a_members_chord(
    process: Process, monkeypatch: pytest.MonkeyPatch
) -> None:
    write, records = process.run(MEMBER), []
    monkeypatch.setattr(backend.Backend, "try_together", lambda *_: b":0")
    monkeypatch.setattr(ChordState, "run", lambda *values, **_: records.append(values[-1]) or CLAIMED)
    assert process.app.backend.store_handed_over(write)
    record = Record(**json.loads(records[0]))
    assert (record.body, record.queue, record.request["id"]) == ("echo[body]", "default", "id0")
    assert TaskContext.decode(record.request) == ("echo", {})


@pytest.mark.parametrize("signal", ["task_prerun", "before_task_publish"])
def test_a_member_whose_receivers_may_keep_a_context_counts_itself(process: Process, signal: str) -> None:
    getattr(signals, signal).connect(echo)
    assert not process.run(MEMBER)
