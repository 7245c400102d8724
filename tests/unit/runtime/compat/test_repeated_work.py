"""What the patched tracer remembers is what Celery would compute."""

from __future__ import annotations

import inspect
import random
import runpy
from typing import Any

import pytest
from celery.app import trace
from celery.app.task import Context
from celery.utils import threads

from clusterkit.runtime.compat.worker import tracer

REQUESTS: list[dict[str, Any]] = [
    {},
    {"id": "1", "task": "add", "lang": "py"},
    {"id": "2", "tenant": "a", "user": None},
    {"id": "3", "tenant": "b", "user": 7},
    {"id": "4", "user": 7, "tenant": "b"},
    {"id": "5", "tenant": "c", "headers": {"own": 1}},
]


@pytest.fixture(autouse=True)
def _unpatched(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Context, "_get_custom_headers", inspect.unwrap(Context._get_custom_headers))
    monkeypatch.setattr(trace, "saferepr", inspect.unwrap(trace.saferepr))


def observe() -> str:
    headers = [Context(request, args=(), extra=1).headers for request in REQUESTS]
    headers += [Context(request).headers for request in REQUESTS]
    return repr([headers, [trace.saferepr(value, size) for value in (None, 0, "") for size in (3, 1_024)]])


def test_custom_headers_and_result_texts_equal_those_of_unpatched_celery() -> None:
    expected = observe()
    tracer.patch_repeated_work()
    assert [observe(), observe()] == [expected, expected]


def test_an_attribute_that_is_added_to_the_context_is_no_longer_a_header(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    tracer.patch_repeated_work()
    assert Context({"tenant": "a"}).headers == {"tenant": "a"}
    monkeypatch.setattr(Context, "tenant", None, raising=False)
    assert Context({"tenant": "a"}).headers is None


def test_the_apps_own_search_for_headers_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Context, "_get_custom_headers", lambda _, fields: {"copy": fields["id"]})
    tracer.patch_repeated_work()
    assert Context({"id": "1"}).headers == {"copy": "1"}


def test_task_stacks_behave_like_those_of_unpatched_celery() -> None:
    tracer.patch_local_stacks()
    stacks = threads.LocalStack(), runpy.run_path(threads.__file__, run_name=threads.__name__)["LocalStack"]()
    choices, thread = random.Random(1), 0  # noqa: S311 - seeded
    for stack in stacks:
        stack.__ident_func__ = lambda: thread
    for item in range(1_000):
        thread, is_push = choices.randrange(3), choices.random() < 0.4
        patched, stock = (
            (stack.push(item) if is_push else stack.pop(), stack.top, len(stack), dict(stack._local))
            for stack in stacks
        )
        assert patched == stock
