"""Generated tasks are stopped and crashed at any point, and compared with the same task without checkpoints.

The tasks keep nothing in a local variable across a crash: the guide lists that as a mistake that the kit
cannot detect. For the same reason, no crash falls between a guard's claim and the step that follows it.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import math
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import checkpointjob
import pytest
from celery import states
from checkpointjob import AutoretriedError, Job
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from clusterkit.runtime import checkpoint
from clusterkit.runtime._store import checkpoints

#: Each of these happens only the first time that the task gets there.
FAILURES = st.sampled_from([None, None, "raise", "retry", "autoretry"])


@dataclass(frozen=True)
class Block:
    """One step of a task, and the code around it."""

    kind: str
    has_guard: bool
    #: The last item of a loop that saves its own cursor.
    breaks_at: int | None
    #: What happens in the item `fails_at`, or in the function of `once`.
    inside: str | None
    fails_at: int
    #: The items that the step passes over at first, and what the task does about them after the step.
    skips: frozenset[int]
    after: str | None
    #: What the `finally` block does, and how that fails.
    cleanup: str | None
    in_cleanup: str | None


BLOCKS = st.builds(
    Block,
    kind=st.sampled_from(["list", "function", "step", "once", "batches"]),
    has_guard=st.sampled_from([False, False, False, True]),
    breaks_at=st.none() | st.integers(0, 3),
    inside=FAILURES,
    fails_at=st.integers(0, 3),
    skips=st.frozensets(st.integers(0, 3)),
    after=FAILURES | st.just("retry with arguments"),
    cleanup=st.sampled_from([None, "effect", "once", "flush"]),
    in_cleanup=FAILURES,
)
#: Each fault, and the number of points between it and the fault before it.
FAULTS = st.lists(st.tuples(st.integers(0, 8), st.sampled_from(["stop", "crash"])), max_size=6)
#: Retries in a step and again in its cleanup. One of the two messages fails, and the other succeeds later.
TWO_RETRIES = [
    Block("list", False, None, "retry", 0, frozenset({0}), "retry with arguments", "effect", "retry"),
    Block("list", True, None, None, 0, frozenset(), None, None, None),
    Block("list", False, None, "raise", 0, frozenset(), None, "once", None),
]


class Plain:
    """The API without checkpoints, for the reference."""

    cursor = 0

    @staticmethod
    def each(_name: str, items: Any, function: Any, *, start: int = 0, batch_size: int = 0, **_: Any) -> None:
        if batch_size:
            items = [items[first : first + batch_size] for first in range(0, len(items), batch_size)]
        for item in items(start) if callable(items) else items:
            function(item)

    @staticmethod
    def once(_name: str, function: Callable[..., Any], *args: Any) -> Any:
        return function(*args)

    @staticmethod
    def step(_name: str, function: Callable[..., Any], **_: Any) -> Any:
        return function(Plain())

    def save(self, cursor: int) -> None:
        self.cursor = cursor


class World:
    """A generated task, and everything that outlasts one of its runs."""

    def __init__(self, job: Job, api: Any, blocks: list[Block], faults: list[tuple[int, str]]) -> None:
        self.job, self.api, self.blocks = job, api, blocks
        self.faults = iter([step for wait, fault in faults for step in [*[""] * wait, fault]])
        self.effects: Counter[tuple[int, Any]] = Counter()
        self.claims: set[int] = set()
        self.happened: set[Any] = set()
        self.skipped: list[set[int]] = [set() for _ in blocks]

    def finish(self, size: int) -> None:
        """Run the task until it succeeds. If it fails, it must be kept, and the operator retries it."""
        state = self.job.run(self.task, [list(range(size))] * len(self.blocks))
        while self.job.failures:  # `Job` limits the number of runs
            assert isinstance(self.job.failures[-1][1], TimeoutError | checkpoint.CheckpointError)
            self.claims.clear()
            state = self.job.retry_failed()
        assert state == states.SUCCESS

    def task(self, lists: list[list[int]]) -> None:
        self.has_crashed = False
        self.buffer: list[tuple[int, int]] = []
        for number, block in enumerate(self.blocks):
            self.point()
            if block.has_guard and number in self.claims:
                return
            self.claims.add(number)
            try:
                self.step(number, block, lists[number])
            finally:
                if not self.has_crashed:
                    self.clean_up(number, block)
            self.point()
            if skipped := sorted(self.skipped[number]):
                self.skipped[number].clear()
                if block.after == "retry with arguments":
                    self.claims.clear()
                    raise self.job.task.retry(args=[[*lists[:number], skipped, *lists[number + 1 :]]])
                self.fail(block.after)
        self.effect(len(self.blocks), "end")

    def step(self, number: int, block: Block, items: list[int]) -> None:  # noqa: C901
        def by_hand(step: Any) -> None:
            for index in range(step.cursor, len(items)):
                if self.item(number, block, items[index]):
                    break
                step.save(index + 1)

        def after(last: int) -> Iterator[int]:
            for item in items:
                self.point()
                if item > last:
                    yield item

        name, work = f"step {number}", functools.partial(self.item, number, block)
        if block.kind == "once":
            self.api.once(name, self.call, number, "once", block.inside)
        elif block.kind == "step":
            self.api.step(name, by_hand, start=0)
        elif block.kind == "batches":
            self.api.each(name, items, lambda batch: [*map(work, batch)], batch_size=2)
        elif block.kind == "function":
            self.api.each(name, after, work, start=-1, cursor=int)
        else:
            self.api.each(name, items, work)

    def item(self, number: int, block: Block, item: int) -> bool:
        """Work on an item, and return whether the loop ends with it."""
        if item == block.fails_at and self.is_first(number, "inside"):
            self.fail(block.inside)
        if block.after and item in block.skips and self.is_first(number, item):
            self.skipped[number].add(item)
        elif block.cleanup == "flush":
            self.point()
            self.buffer.append((number, item))
        else:
            self.effect(number, item)
        return item == block.breaks_at

    def clean_up(self, number: int, block: Block) -> None:
        if block.cleanup == "once":
            self.api.once(f"cleanup {number}", self.call, number, "cleanup", block.in_cleanup)
        elif block.cleanup == "flush" and block.in_cleanup == "retry" and self.is_first(number, "cleanup"):
            # Without an error of its own, this would be a retry for the step's error, which resumes.
            try:
                self.fail("raise")
            except TimeoutError:
                self.fail("retry")
        elif block.cleanup:
            self.call(number, "cleanup", block.in_cleanup)
            self.effects.update(self.buffer)
            self.buffer.clear()

    def call(self, number: int, what: str, failure: str | None) -> object:
        if self.is_first(number, what):
            self.fail(failure)
        self.effect(number, what)
        return object() if number % 2 else None

    def is_first(self, *where: Any) -> bool:
        is_first = where not in self.happened
        self.happened.add(where)
        return is_first

    def fail(self, how: str | None) -> None:
        if how == "retry":
            raise self.job.task.retry()
        if how:
            raise AutoretriedError if how == "autoretry" else TimeoutError

    def effect(self, number: int, what: Any) -> None:
        self.point()
        self.effects[number, what] += 1
        self.point()

    def point(self) -> None:
        fault = next(self.faults, "")
        if fault == "crash" and not self.buffer:
            self.has_crashed = True
            checkpointjob.crash()
        if fault:
            checkpointjob.stop()


@pytest.fixture
def job(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Job]:
    with checkpointjob.running(tmp_path_factory.mktemp("store")) as made, contextlib.ExitStack() as stack:
        stack.callback(logging.disable, logging.NOTSET)
        logging.disable()  # pytest would keep thousands of tracebacks
        yield made


@pytest.mark.parametrize(
    "examples", [200, pytest.param(5_000, marks=[pytest.mark.long, pytest.mark.timeout(5_400)])]
)
def test_every_effect_happens_or_the_task_fails_and_is_kept(
    job: Job, monkeypatch: pytest.MonkeyPatch, examples: int
) -> None:
    @settings(
        max_examples=examples,
        deadline=None,
        database=None,
        derandomize=True,
        suppress_health_check=list(HealthCheck),
    )
    @given(st.lists(BLOCKS, min_size=1, max_size=3), st.integers(1, 4), FAULTS, st.booleans())
    @example(TWO_RETRIES, 1, [], False)
    def check(blocks: list[Block], size: int, faults: list[tuple[int, str]], stores_rarely: bool) -> None:
        monkeypatch.setattr(checkpoints, "INTERVAL", math.inf if stores_rarely else 0)
        reference, world = World(job, Plain, blocks, []), World(job, checkpoint, blocks, faults)
        reference.finish(size)
        world.finish(size)
        assert reference.effects.keys() - world.effects.keys() == set()
        may_repeat = any(fault == "crash" for _, fault in faults) or any(
            block.inside or block.after or block.in_cleanup or block.has_guard for block in blocks
        )
        if not may_repeat:
            assert {count for (_, what), count in world.effects.items() if what != "cleanup"} == {1}

    check()
