"""Sends numbered tasks, and checks that each one ran and has the right result in the store."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from celery import Celery, chain, uuid

from clusterkit.runtime.bulk import submit_many
from tests.benchmarks.soak.app.soakapp import RECORD, result_of

PLAIN, FAILURES, COUNTDOWNS, RETRIES, STEPS = "plain", "failures", "countdowns", "retries", "steps of chains"
_TASKS: Final = {PLAIN: "plain", FAILURES: "fail", COUNTDOWNS: "plain", RETRIES: "retry_once"}
#: Seconds. Such a task passes through two delay queues.
_COUNTDOWN: Final = 3
_CHAIN_LENGTH: Final = 3


@dataclass(frozen=True)
class Batch:
    """Tasks of one kind that the broker has confirmed. ``task_id`` takes an index of ``numbers``."""

    kind: str
    numbers: range
    task_id: Callable[[int], str]


class Ledger:
    """The tasks that were sent through ``app``."""

    def __init__(self, app: Celery) -> None:
        self.app = app
        self.batches: list[Batch] = []
        self.sent: Counter[str] = Counter()
        self.total = 0
        self._next_number = 0

    def send_mix(self, count: int) -> None:
        """Send ``count`` tasks: 1 % failures, 0.5 % countdowns, 0.3 % steps of chains and 0.1 % retries."""
        goal = self.total + count
        self.send(FAILURES, count // 100)
        self.send(COUNTDOWNS, count // 200, countdown=_COUNTDOWN)
        self.send(RETRIES, max(count // 1_000, 1))
        for _ in range(max(count // 1_000, 1)):
            self.send_chain()
        self.send(PLAIN, goal - self.total)

    def send(self, kind: str, count: int, **options: Any) -> None:
        """Send ``count`` tasks in bulk."""
        numbers = self._take(count)
        submission = submit_many(_TASKS[kind], numbers, app=self.app, **options)
        self._add(Batch(kind, numbers, submission.id))

    def send_singly(self, count: int) -> None:
        """Send ``count`` plain tasks, as a loop of `delay()` does."""
        numbers = self._take(count)
        ids = [self.app.send_task("plain", [number]).id for number in numbers]
        self._add(Batch(PLAIN, numbers, ids.__getitem__))

    def send_chain(self) -> None:
        numbers = self._take(_CHAIN_LENGTH)
        ids = [uuid() for _ in numbers]
        first = self.app.signature("plain", [numbers[0]], task_id=ids[0])
        others = [self.app.signature("follow", task_id=task_id) for task_id in ids[1:]]
        chain(first, *others, app=self.app).apply_async()
        self._add(Batch(STEPS, numbers, ids.__getitem__))

    def _take(self, count: int) -> range:
        self._next_number += count
        return range(self._next_number - count, self._next_number)

    def _add(self, batch: Batch) -> None:
        self.batches.append(batch)
        self.sent[batch.kind] += len(batch.numbers)
        self.total += len(batch.numbers)

    def wrong_results(self, batch: Batch) -> Iterator[str]:
        """Yield the id of each task whose stored result is missing or wrong."""
        ids = [batch.task_id(index) for index in range(len(batch.numbers))]
        records = self.app.backend.client.mget([f"celery-task-meta-{task_id}" for task_id in ids])
        for number, task_id, record in zip(batch.numbers, ids, records, strict=True):
            if not record or not _is_right(json.loads(record), batch.kind, result_of(number)):
                yield task_id


def _is_right(record: dict[str, Any], kind: str, expected: str) -> bool:
    if kind == FAILURES:
        return bool(record["status"] == "FAILURE" and record["result"]["exc_message"] == [expected])
    return bool(record["status"] == "SUCCESS" and record["result"] == expected)


class Runs:
    """The runs that the tasks have recorded in the file ``path``, which does not depend on the cluster."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.finished = 0
        self.repeated = 0
        self._has_run = bytearray()

    def update(self) -> None:
        """Read the records that were added since the last call."""
        with self.path.open("rb") as file:
            file.seek((self.finished + self.repeated) * RECORD.size)
            added = file.read()
        for (number,) in RECORD.iter_unpack(added):
            if number >= len(self._has_run):
                self._has_run.extend(bytes(number + 1))
            if self._has_run[number]:
                self.repeated += 1
            else:
                self._has_run[number] = True
                self.finished += 1

    def missing(self, numbers: range) -> int:
        """Return how many of these tasks have not run."""
        return len(numbers) - sum(self._has_run[numbers.start : numbers.stop])
