"""The task API from the history, beside stock Flower's from the same events."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import flower.urls
import httpx
import pytest
from flower.events import EventsState
from tornado import httpserver, testing, web

from clusterkit.runtime.monitor.flower import api
from tests.support.inputs.task_events import event, record, run

HOUR = 3_600
START = time.time() // 60 * 60 - 9 * HOUR
#: Stock Flower has the first two only from `task-sent`. The history has no logical clock.
DIFFERENT = ("sent", "routing_key", "clock")
Ask = Callable[..., httpx.Response]


@pytest.fixture
def ask(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Ask:
    events = [
        *run("paid", START, "shop.pay", "('ann',)"),
        *run("failed", START + HOUR, "shop.mail", "('bob',)", error="OSError()"),
        event("received", "child", START + 2 * HOUR, name="shop.ship", parent_id="paid", hostname="io@two"),
    ]
    state = EventsState()
    for clock, reported in enumerate(events):
        if reported["type"] == "task-received":
            reported.update(retries=0, root_id=reported.get("parent_id", reported["uuid"]))
        state.event(reported | {"clock": clock, "local_received": reported["timestamp"]})
    monkeypatch.chdir(tmp_path)
    record(api.HISTORY.path, events)

    async def request(path: str, method: str = "GET", *, stock: bool = False, password: str = "b") -> Any:
        application: Any = web.Application(flower.urls.handlers if stock else list(api.ROUTES))
        application.options = SimpleNamespace(basic_auth=["a:b"], auth="", max_tasks=10_000)
        application.events = SimpleNamespace(state=state)
        listener, port = testing.bind_unused_port()
        server = httpserver.HTTPServer(application)
        server.add_socket(listener)
        async with httpx.AsyncClient(auth=("a", password), trust_env=False, timeout=60) as client:
            response = await client.request(method, f"http://127.0.0.1:{port}/api/{path}")
        server.stop()
        await server.close_all_connections()
        return response

    return lambda *args, **kwargs: asyncio.run(request(*args, **kwargs))


@pytest.mark.parametrize("task_id", ["paid", "failed", "child"])
def test_a_task_has_the_fields_and_values_of_stock_flower(ask: Ask, task_id: str) -> None:
    stock = ask(f"task/info/{task_id}", stock=True).json()
    task = ask(f"task/info/{task_id}").json()
    assert task == stock | {name: task[name] for name in DIFFERENT} | {"uncertain": False}
    assert task == ask("tasks").json()[task_id]


@pytest.mark.parametrize(
    "query",
    [
        "state=All",
        "state=failure",
        "limit=1&offset=1",
        "taskname=shop.pay",
        "workername=io@two",
        "sort_by=name",
        "sort_by=-received&limit=2",
        "search=ann",
        "search=args:bob state:FAILURE",
        "received_start=%Y-%m-%d %H:%M",
        "received_end=%Y-%m-%d %H:%M",
    ],
)
def test_lists_the_same_tasks_as_stock_flower(ask: Ask, query: str) -> None:
    # A time in the test's id would differ between xdist's processes, which then refuse to run.
    query = time.strftime(query, time.localtime(START + HOUR))
    expected = list(ask(f"tasks?{query}", stock=True).raise_for_status().json())
    assert expected
    assert list(ask(f"tasks?{query}").json()) == expected


@pytest.mark.parametrize("query", ["sort_by=x", "limit=x", "received_end=x", "search=ann OR bob"])
def test_refuses_a_query_that_it_cannot_answer(ask: Ask, query: str) -> None:
    assert ask(f"tasks?{query}").status_code == 400


@pytest.mark.parametrize("verb", ["apply", "async-apply", "send-task"])
def test_says_why_it_sends_no_task(ask: Ask, verb: str) -> None:
    refusal = ask(f"task/{verb}/shop.pay", "POST")
    assert (refusal.status_code, "may not send tasks" in refusal.text) == (403, True)


@pytest.mark.parametrize("path", ["tasks", "task/info/paid", "task/types"])
def test_needs_the_password_and_a_readable_history(ask: Ask, path: str) -> None:
    assert ask(path).is_success
    assert ask(path, password="wrong").status_code == 401
    api.HISTORY.path.unlink()
    assert ask(path).status_code == 503
