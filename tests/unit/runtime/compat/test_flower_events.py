"""Flower's event loop stays available during a backlog of task events."""

from __future__ import annotations

import asyncio
import itertools
import pickle
from types import SimpleNamespace
from typing import Any

import pytest
from flower.events import Events
from tornado.ioloop import IOLoop

from clusterkit.runtime._compat.monitoring import flower_events


def test_flower_serves_a_request_during_a_backlog_of_events(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Events, "on_event", Events.on_event)  # restored after the test
    monkeypatch.setattr(flower_events, "time", SimpleNamespace(monotonic=itertools.count(0, 0.001).__next__))
    flower_events.patch_event_backlog()
    ids = [str(number) for number in range(300)]

    async def main() -> tuple[int, list[str]]:
        events = Events(None, IOLoop.current(), max_tasks_in_memory=1_000)
        common: dict[str, Any] = {"type": "task-received", "hostname": "io@h1", "name": "add", "clock": 1}
        events.on_event({})  # an invalid event must not stop the others
        for task_id in ids:
            events.on_event({"uuid": task_id, "timestamp": 1.0, "local_received": 1.0, **common})
        await asyncio.sleep(0)  # one step of a request
        applied = len(events.state.tasks)
        for _ in ids:
            await asyncio.sleep(0)
        return applied, list(events.state.tasks)

    applied, order = asyncio.run(main())
    assert applied < len(ids)
    assert order == ids


def test_a_full_backlog_drops_the_oldest_events_and_says_so(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(Events, "on_event", Events.on_event)  # restored after the test
    monkeypatch.setattr(flower_events, "_MAX_WAITING", 3)
    flower_events.patch_event_backlog()

    async def main() -> list[str]:
        events = Events(None, IOLoop.current(), max_tasks_in_memory=1_000)
        common: dict[str, Any] = {"type": "task-received", "hostname": "io@h1", "name": "add", "clock": 1}
        for task_id in "abcde":
            events.on_event({"uuid": task_id, "timestamp": 1.0, "local_received": 1.0, **common})
        while "e" not in events.state.tasks:  # noqa: ASYNC110 - Flower has nothing to wait for
            await asyncio.sleep(0)
        return list(events.state.tasks)

    assert asyncio.run(main()) == ["c", "d", "e"]
    assert "skips events" in caplog.text


@pytest.mark.parametrize("restarts", [False, True])
def test_the_search_index_has_the_last_state_of_exactly_the_kept_tasks(
    monkeypatch: pytest.MonkeyPatch, *, restarts: bool
) -> None:
    monkeypatch.setattr(Events, "on_event", Events.on_event)  # restored after the test
    flower_events.patch_event_backlog()

    async def main() -> Any:
        events = Events(None, IOLoop.current(), max_tasks_in_memory=3)
        common: dict[str, Any] = {"hostname": "io@h1", "name": "add", "clock": 1, "local_received": 1.0}
        if restarts:
            events.state.event({"uuid": "d", "type": "task-received", "timestamp": 1.0, **common})
            events.state = pickle.loads(pickle.dumps(events.state))  # noqa: S301 - as Flower saves it
        order = "adbde" if restarts else "abcde"  # the saved task must get an event before it is evicted
        for task_id, step in [*itertools.product(order, ("received", "succeeded")), ("f", "received")]:
            events.on_event({"uuid": task_id, "type": f"task-{step}", "timestamp": 1.0, **common})
        while "f" not in events.state.tasks:  # noqa: ASYNC110 - Flower has nothing to wait for
            await asyncio.sleep(0)
        return events.state.search_engine.documents

    states = {task_id: document.state for task_id, document in asyncio.run(main()).items()}
    assert states == {"d": "success", "e": "success", "f": "received"}
