"""A revoke is kept for as long as its task may be waiting in a queue."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from celery import bootsteps

from clusterkit.runtime.core.store import backend, revokes
from clusterkit.runtime.worker.execute import revokes as node_revokes
from tests.support.servers.resultstore import Store, running

DAY = 86_400


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running(tmp_path_factory.mktemp("store"), replicated=False) as server:
        yield server


@pytest.mark.parametrize(
    ("outage", "days"),
    [({}, 0), ({"paused": ["mail"]}, 40), ({"queues": ["default"]}, 40), ({"known": False}, 40)],
    ids=["none", "a pause", "no node", "unknown pauses"],
)
def test_a_revoke_outlasts_a_pause_and_expires_afterwards(
    store: Store, monkeypatch: pytest.MonkeyPatch, outage: dict[str, Any], days: int
) -> None:
    store.app("operator").backend.client.flushall()
    app, clock = store.app("worker"), [time.time()]
    backend.attach(app, replace(store.file("worker"), queues=("default", "mail")))
    monkeypatch.setattr(revokes, "time", SimpleNamespace(time=lambda: clock[0]))

    def restart_daily(count: int, **state: Any) -> None:
        timers: list[tuple[Callable[..., None], tuple[Any, ...]]] = []
        node: Any = SimpleNamespace(
            pool=None,
            connection=True,
            task_consumer=True,
            blueprint=SimpleNamespace(state=bootsteps.RUN),
            timer=SimpleNamespace(call_after=lambda _, *call: timers.append(call)),
            pauses=SimpleNamespace(
                state=lambda: {"known": True, "queues": ["default", "mail"], "paused": []} | state
            ),
        )
        for _ in range(count):
            clock[0] += DAY
            timers.clear()
            node_revokes.load(app, node)
            for function, arguments in timers.copy():
                function(*arguments)

    restart_daily(20)
    app.backend.record_revokes(["task"])
    restart_daily(days, **outage)
    restart_daily(11)
    assert revokes.has(app.backend.client, ["task"])
    restart_daily(2)
    assert not revokes.has(app.backend.client, ["task"])
