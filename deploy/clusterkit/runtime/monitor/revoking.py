"""Revokes or terminates any number of tasks, and finds out what that has done to each.

A job is revoked by the ids of its items, like any other tasks. A revoke of their common prefix would be one
entry in the store, but a second lookup for every task, and nodes of the previous release would ignore it.
"""

from __future__ import annotations

import time
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from amqp.exceptions import AMQPError
from kombu.exceptions import OperationalError
from redis.exceptions import RedisError

from clusterkit.runtime.contract import job_records
from clusterkit.runtime.contract.actions import Outcome, Result
from clusterkit.runtime.contract.attempts import FINAL, State
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError, RefusedError
from clusterkit.runtime.masking import masker
from clusterkit.runtime.monitor.history import results
from clusterkit.runtime.monitor.history.tasks import Task
from clusterkit.runtime.monitor.queues import running

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from celery import Celery
    from redis import Redis

    from clusterkit.runtime.monitor.history.acts import Reporter

#: What a confirmation says of a revoke, and of a terminate.
EFFECT: Final = (
    "Workers discard a revoked task instead of starting it, which fails its chord. A task that is already"
    " running continues. This cannot be undone."
)
KILL_EFFECT: Final = (
    "A running task is killed if its pool allows that, and is not retried. It may leave work half done."
)
#: The most items of a job that are revoked at once. Each takes about 100 bytes here and in the result store.
LARGEST_JOB: Final = 1_000_000
#: Seconds in which the event of a task that has just started reaches the history: a node and the recorder
#: each collect events for 1 s.
_EVENT_DELAY: Final = 2.0
#: Seconds to wait for a terminated task. A prefork node kills a process that ignores the signal before that.
_TERMINATION: Final = 20.0
_POLL_INTERVAL: Final = 0.5
#: Tasks that are in memory at once, with their results.
_STEP: Final = 2_000
_CHECK: Final = "check clusterkit status"
#: An outcome -> what it says of a task, after a revoke and after a terminate.
_WORDS: Final = {
    Outcome.DONE: ("revoked, and will not start", "terminated"),
    Outcome.ALREADY: ("already revoked", "already revoked"),
    Outcome.LATE: ("finished before the revoke", "finished before it could be terminated"),
    Outcome.PARTLY: (
        "revoked, but already running; to stop a running task, terminate it",
        "revoked, but not seen to end; the threads and solo pools cannot terminate a task",
    ),
}


class Target(NamedTuple):
    """The tasks to revoke, which a message calls ``subject``."""

    ids: Sequence[str]
    subject: str
    words: tuple[str, ...] = ()
    """The filters that have selected the tasks, as options. A finished match is then not reported."""


class Revoked(NamedTuple):
    """The result of a revoke, and the number of tasks with each outcome."""

    result: Result
    counts: Counter[Outcome]


def of_job(job: job_records.Job) -> Target:
    """Return all tasks of ``job``, whether they were sent or not. Raise `BadInputError` for too many."""
    if job.total > LARGEST_JOB:
        raise BadInputError(
            f"job {job.name!r} has {job.total:,} items, and at most {LARGEST_JOB:,} are revoked at once",
            next_step="stop its script, then revoke it with the state `waiting` until nothing matches",
        )
    ids = [job_records.task_id(job.prefix, index) for index in range(job.total)]
    return Target(ids, f"Job {job.name}", ("--job", job.name))


def of_matches(ids: Sequence[str], filters: Mapping[str, str]) -> Target:
    """Return the tasks ``ids``, which match ``filters``, the parameters of the Tasks page."""
    used = {"task" if name == "name" else name: value for name, value in filters.items() if value}
    subject = masker.masked("Tasks with " + ", ".join(f"{name} {value}" for name, value in used.items()))
    return Target(ids, subject, tuple(word for name, value in used.items() for word in (f"--{name}", value)))


@dataclass(frozen=True)
class Revoker:
    """Sends revokes with ``app``, and reads their effect from the nodes and from ``store``."""

    app: Celery
    store: Redis
    recorded: Callable[[Sequence[str]], Iterable[Task]]
    """Returns those of some tasks that the history has."""
    terminate: bool
    on_step: Callable[[str], None]
    """Takes a sentence about the progress."""

    def revoke(self, target: Target, reporter: Reporter) -> Revoked:
        """Revoke the ``target``. A finished task is left alone, because a revoke would prevent its retry.

        Raises:
            ClusterkitError: a server does not answer.
        """
        needless = self.needless(target.ids)
        outcomes, doubts = {} if target.words else needless, list[str]()
        if unfinished := [task_id for task_id in target.ids if task_id not in needless]:
            try:
                self.on_step(f"Revoking {len(unfinished):,}.")
                self.app.control.revoke(unfinished, terminate=self.terminate)
                for task_id in unfinished:
                    reporter.add(task_id, "")
                reporter.flush()
                effects, doubts = self._effects(unfinished)
            except (OSError, AMQPError, OperationalError, RedisError) as error:
                raise ClusterUnreachableError(
                    f"{target.subject} may not be revoked, because a server stopped answering: {error!r}",
                    next_step=_CHECK,
                ) from error
            outcomes |= effects
        self.on_step("Recording the outcomes.")
        for task_id, effect in outcomes.items():
            reporter.add(task_id, effect)
        counts = Counter(outcomes.values())
        outcome, message = Outcome.of_parts(counts), self._sentence(target, counts)
        if target.words and needless and unfinished:
            message += f" Another {len(needless):,} had ended or been revoked earlier."
        if silent := [doubt for doubt in doubts if doubt != running.NO_REPORTS]:
            outcome = Outcome.PARTLY if outcome is Outcome.DONE else outcome
            message += f" Some may still run, because {'; '.join(silent)}."
        affected = (f"count={len(unfinished)}",) if target.words else ()
        return Revoked(Result(outcome, message, affected), counts)

    def _sentence(self, target: Target, counts: Counter[Outcome]) -> str:
        words = {outcome: texts[self.terminate] for outcome, texts in _WORDS.items() if counts[outcome]}
        if self.terminate and counts[Outcome.DONE] > 1:
            words[Outcome.DONE] = "terminated or kept from starting"
        if len(words) > 1 or target.words:
            words = {outcome: f"{counts[outcome]:,} {text}" for outcome, text in words.items()}
        return f"{target.subject}: {'. '.join(words.values()) or 'nothing is left to revoke'}."

    def needless(self, ids: Sequence[str]) -> dict[str, Outcome]:
        """Return the outcome for each task that has finished or is revoked. Raise `RefusedError`."""
        try:
            return {
                task.id: Outcome.LATE if task.state in FINAL - {State.REVOKED} else Outcome.ALREADY
                for task, _ in self._read(ids, "Looking up")
                if task.state in FINAL or (task.revoked and not self.terminate)
            }
        except RedisError as error:
            raise RefusedError(
                f"nothing was revoked, because the result store does not answer: {error}", next_step=_CHECK
            ) from error

    def _effects(self, ids: Sequence[str]) -> tuple[dict[str, Outcome], list[str]]:
        """Return the outcome for each task, and a sentence for each node that may still run some."""
        deadline = time.monotonic() + (_TERMINATION if self.terminate else 0)
        time.sleep(_EVENT_DELAY)
        outcomes: dict[str, Outcome] = {}
        while True:
            started, doubts = self._running(set(ids))
            for task, result in self._read(ids, "Revoked. Checking"):
                # Without an answer, a task that a node had when it was revoked may be running.
                may_run = not task.attempts and result.ran_when_revoked
                may_run = may_run or (self.terminate and task.reported is State.UNKNOWN)
                outcomes[task.id] = _effect(task, is_running=task.id in started or bool(doubts and may_run))
            ids = [task_id for task_id in ids if outcomes[task_id] is Outcome.PARTLY]
            if not ids or time.monotonic() > deadline:
                return outcomes, doubts
            time.sleep(_POLL_INTERVAL)

    def _running(self, ids: set[str]) -> tuple[set[str], list[str]]:
        """Return the running ones of ``ids``, and a sentence for each node whose tasks are unknown.

        A node handles commands in order, so its answer also shows that it has the revoke.
        """
        for is_last in (False, True):  # a pool lists a revoked task for the moment in which it skips it
            report = running.read(self.app, self.store)
            ids = ids & {task["id"] for task in report["tasks"]}
            if not ids or is_last:
                break
            time.sleep(_POLL_INTERVAL)
        is_cut = report["total"] > len(report["tasks"])
        return ids, report["unknown"] + (["the nodes run more tasks than they list"] if is_cut else [])

    def _read(self, ids: Sequence[str], doing: str) -> Iterator[tuple[Task, results.Result]]:
        for start in range(0, len(ids), _STEP):
            self.on_step(f"{doing} {start:,} of {len(ids):,}." if start else "")
            step = ids[start : start + _STEP]
            known = {task.id: task for task in self.recorded(step)}
            for task_id, result in zip(step, results.read(self.store, step), strict=True):
                task = known.get(task_id) or Task(task_id)
                result.update(task)
                yield task, result


def _effect(task: Task, *, is_running: bool) -> Outcome:
    if task.state in FINAL:
        return Outcome.DONE if task.state is State.REVOKED else Outcome.LATE
    return Outcome.PARTLY if is_running or task.reported is State.STARTED else Outcome.DONE
