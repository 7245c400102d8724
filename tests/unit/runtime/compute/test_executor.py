"""How `ClusterExecutor` validates calls and groups them into chunks."""

from __future__ import annotations

import functools
import itertools
import json
from typing import Any

import pytest
from celery import Celery

from clusterkit.runtime import client, configure
from clusterkit.runtime.bulk import Submission, submit_many
from clusterkit.runtime.compute import call_values
from clusterkit.runtime.compute.attachments import Encoded
from clusterkit.runtime.compute.dispatch import Dispatcher
from clusterkit.runtime.compute.executor import (
    CallFuture,
    ClusterExecutor,
    _Calls,
    _Mapped,
    _Submitted,
    _Work,
)
from clusterkit.runtime.core.store import backend
from clusterkit.runtime.errors import BadInputError
from tasks import compute


def sizes(work: _Work, *, processes: int = 2) -> list[int]:
    chunks = iter(lambda: work.next_chunk(0, processes, 0.0), None)
    return [chunk.count for chunk in itertools.islice(chunks, 10_000)]


def work_with(calls: int, chunksize: int | None = None, seconds: float | None = None) -> _Work:
    work = _Work()
    work.batches.append(_Mapped("m:f", _Calls(list(range(calls)), flat=True), chunksize))
    if seconds is not None:
        work.measured("m:f", 1, seconds)
    return work


def test_a_small_explicit_chunksize_is_exact() -> None:
    assert sizes(work_with(10, chunksize=4, seconds=1e-6)) == [4, 4, 2]


@pytest.mark.parametrize(
    ("item", "seconds", "expected"),
    [
        pytest.param(0, 1e-7, [500, 200, 100, 100, 100, 50], id="tiny, with some left for each process"),
        pytest.param(0, 2e-5, [200, 200, 200, 200, 100, 100, 50], id="5 ms together"),
        pytest.param(0, 1e-3, [100] * 10 + [50], id="long"),
        pytest.param(0, None, [100] * 10 + [50], id="not measured yet"),
        pytest.param("x" * 8_000, 1e-7, [100] * 10 + [50], id="two exceed the message size"),
    ],
)
def test_large_chunks_of_short_calls_share_a_message(
    connected: Celery, item: Any, seconds: float | None, expected: list[int]
) -> None:
    executor = ClusterExecutor(app=connected)
    items = [[number, item] for number in range(1_050)]
    executor.map(compute.tile_pixels, items, chunksize=100)
    if seconds:
        executor._work.measured("tasks.compute:tile_pixels", 1, seconds)
    chunks = list(iter(lambda: executor._work.next_chunk(0, 2, 0.0), None))
    assert [chunk.count for chunk in chunks] == expected
    assert [call for chunk in chunks for call in json.loads(chunk.calls.text)] == items


def test_no_more_than_eight_chunks_share_a_message_however_short_earlier_calls_were() -> None:
    assert max(sizes(work_with(100_000, chunksize=100, seconds=1e-7))) == 800


def test_slow_calls_get_one_message_each() -> None:
    assert sizes(work_with(20, seconds=0.5)) == [1] * 20


def test_short_calls_share_a_message_and_the_last_chunks_are_small() -> None:
    found = sizes(work_with(100_000, seconds=1e-4))
    assert sum(found) == 100_000
    assert max(found) == 1_000, "a tenth of a second"
    assert found[-2] == 50, "5 ms"
    assert found == sorted(found, reverse=True)


def test_tiny_calls_share_few_messages() -> None:
    assert len(sizes(work_with(100_000, seconds=1e-6))) <= 25


def test_limits_unmeasured_chunks_in_flight_until_calls_prove_slow() -> None:
    work = work_with(5_000)
    assert work.next_chunk(32, 1, waited=0.0) is None
    assert work.next_chunk(32, 1, waited=0.2) is not None


def test_map_with_a_chunksize_sends_pre_encoded_chunks() -> None:
    left = _Calls([], [(Encoded("[0, 1]"), 2), (Encoded("[2]"), 1)], flat=True)
    batch = _Mapped("m:f", left, 2)
    assert len(batch) == 3
    first, second = batch.take(2), batch.take(2)
    assert first
    assert second
    assert (first.calls.text, first.count, second.calls.text, len(batch)) == ("[0, 1]", 2, "[2]", 0)


def test_the_message_size_limit_overrides_chunksize() -> None:
    work = _Work()
    work.batches.append(_Mapped("m:f", _Calls(["x" * 2**18] * 10, flat=True), 10))
    assert sizes(work) == [3, 3, 3, 1]
    submitted = _Submitted("m:f")
    submitted.waiting.extend((Encoded("[[1]]", (bytes(2**18),)), CallFuture()) for _ in range(5))
    work.batches.append(submitted)
    work.measured("m:f", 1, 1e-6)
    assert sizes(work) == [3, 2]


def test_mutated_arguments_fail_only_their_own_map() -> None:
    work = work_with(0)
    bad = _Mapped("m:f", _Calls([{1, 2}], flat=True), None)
    work.batches.extend([bad, _Mapped("m:f", _Calls([1], flat=True), None)])
    assert sizes(work) == [1]
    with pytest.raises(BadInputError, match="JSON"):
        next(bad.results(60, lambda _: None))


def test_ids_of_a_submission_are_computed() -> None:
    app = configure(Celery("unit", set_as_current=False))
    submission = Submission(app.AsyncResult)
    submission.sent = 1_000_000
    assert submission[41].id == submission.id(41)
    assert submission[-1].id == submission.id(999_999)
    assert len({submission.id(n) for n in range(1_000)}) == 1_000
    assert all(len(submission.id(n)) == 36 for n in (0, 999_999))
    with pytest.raises(IndexError):
        submission[1_000_000]


def test_invalid_options_are_refused_before_sending() -> None:
    app = configure(Celery("unit", broker="memory://", set_as_current=False))
    with pytest.raises(BadInputError, match="task_id"):
        submit_many("a.task", [1], app=app, task_id="x")
    with pytest.raises(BadInputError, match="window"):
        submit_many("a.task", [1], app=app, window=0)
    with pytest.raises(BadInputError, match="connected to a cluster"):
        ClusterExecutor(app=app)


@pytest.fixture
def connected(monkeypatch: pytest.MonkeyPatch) -> Celery:
    """An app that passes the executor's connection check but sends nothing."""

    class Connected(backend.Backend):
        def __init__(self) -> None:
            self.key_prefix = b"k"

        def get_key_for_task(self, task_id: str, key: str = "") -> bytes:
            return task_id.encode()

    app = configure(Celery("unit", broker="memory://", set_as_current=False))
    monkeypatch.setattr(Celery, "backend", property(lambda wanted: Connected() if wanted is app else None))
    monkeypatch.setattr(Dispatcher, "wake", lambda _: None)
    return app


def test_the_constructor_accepts_max_workers_like_process_pool_executor(
    connected: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "connect", lambda: connected)
    assert ClusterExecutor(4)._app is connected
    assert ClusterExecutor(max_workers=4, app=connected)._app is connected
    with pytest.raises(ValueError, match="greater than 0"):
        ClusterExecutor(max_workers=0)
    with pytest.raises(TypeError, match="app="):
        ClusterExecutor(connected)


@pytest.mark.parametrize("chunksize", [None, 2])
def test_a_map_sends_what_all_its_calls_have_in_common_once(connected: Celery, chunksize: int | None) -> None:
    executor = ClusterExecutor(app=connected)
    tile: Any = compute.tile_pixels
    function = functools.partial(tile, 1, zoom=2)
    executor.map(function, range(2), chunksize=chunksize)
    executor.map(function, range(2), "ab", chunksize=chunksize)
    executor.map(tile, [{"a": 1}, [2]], chunksize=chunksize)
    executor._work.measured("tasks.compute:tile_pixels", 1, 1e-6)
    chunks = iter(lambda: executor._work.next_chunk(0, 1, 0.0), None)
    assert [(chunk.calls.text, chunk.flat, chunk.common.text) for chunk in chunks] == [
        ("[0, 1]", True, '[[1], {"zoom": 2}]'),
        ('[[0, "a"], [1, "b"]]', False, '[[1], {"zoom": 2}]'),
        ('[{"a": 1}, [2]]', True, ""),
    ]


@pytest.mark.parametrize("chunksize", [None, 1])
@pytest.mark.parametrize("items", [[1, object()], [1, {2}]])
def test_map_refuses_unserializable_items_before_sending(
    connected: Celery, items: list[Any], chunksize: int | None
) -> None:
    executor = ClusterExecutor(app=connected)
    with pytest.raises(BadInputError, match="JSON"):
        executor.map(compute.tile_pixels, items, chunksize=chunksize)
    assert executor._work.idle


@pytest.mark.parametrize("name", ["render", "pages.render", "pages:", ":render", "my pages:render"])
def test_refuses_a_malformed_name(connected: Celery, name: str) -> None:
    with pytest.raises(BadInputError, match=r"package\.module:function"):
        ClusterExecutor(app=connected).submit(name)


def test_each_pickled_function_is_timed_separately(connected: Celery) -> None:
    executor = ClusterExecutor(app=connected)
    executor._encoding = call_values.PICKLED
    executor.map(lambda number: number, range(100))
    executor._work.measured(executor._work.batches[0].timed_as, 1, 1e-6)
    executor.map(lambda number: -number, range(3))
    assert sizes(executor._work) == [100, 1, 1, 1]
