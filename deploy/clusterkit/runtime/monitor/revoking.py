"""Revokes or terminates any number of tasks, and finds out what that has done to each."""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from amqp.exceptions import AMQPError
from kombu.exceptions import OperationalError
from redis.exceptions import RedisError

from clusterkit.runtime.contract.actions import Outcome, Result
from clusterkit.runtime.contract.attempts import FINAL, State
from clusterkit.runtime.errors import ClusterUnreachableError, RefusedError
from clusterkit.runtime.monitor.history import results
from clusterkit.runtime.monitor.history.queries import HistoryError
from clusterkit.runtime.monitor.history.tasks import Task

if TYPE_CHECKING:
    from collections.abc import Sequence

    from celery import Celery
    from redis import Redis

    from clusterkit.runtime.monitor.history.acts import Reporter
    from clusterkit.runtime.monitor.history.queries import History

#: Seconds in which the event of a task that has just started reaches the history: a node and the recorder
#: each collect events for 1 s.
_EVENT_DELAY: Final = 2.0
#: Seconds to wait for a terminated task. A prefork node kills a process that ignores the signal before that.
_TERMINATION: Final = 20.0
_POLL_INTERVAL: Final = 0.5
_CHECK: Final = "check clusterkit cluster status"
#: An outcome -> what it says of a task, after a revoke and after a terminate.
_WORDS: Final = {
    Outcome.DONE: ("revoked, and will not start", "terminated"),
    Outcome.ALREADY: ("already revoked", "already revoked"),
    Outcome.LATE: ("finished before the revoke", "finished before it could be terminated"),
    Outcome.PARTLY: (
        "revoked, but already running; only Terminate stops a running task",
        "revoked, but not seen to end; the threads and solo pools cannot terminate a task",
    ),
}


@dataclass(frozen=True)
class Revoker:
    """Sends revokes with ``app``, and reads their effect from ``store`` and ``history``."""

    app: Celery
    store: Redis
    history: History

    def revoke(self, ids: Sequence[str], subject: str, reporter: Reporter, *, terminate: bool) -> Result:
        """Revoke the tasks ``ids``, which the message calls ``subject``.

        A task that has finished is left alone, because a revoke would prevent its retry.

        Raises:
            ClusterkitError: a server does not answer.
        """
        outcomes = self._needless(ids, terminate=terminate)
        if unfinished := [task_id for task_id in ids if task_id not in outcomes]:
            try:
                self.app.control.revoke(unfinished, terminate=terminate)
                for task_id in unfinished:
                    reporter.add(task_id, "")
                reporter.flush()
                outcomes |= self._effects(unfinished, terminate=terminate)
            except (OSError, AMQPError, OperationalError, RedisError) as error:
                raise ClusterUnreachableError(
                    f"{subject} may not be revoked, because a server stopped answering: {error!r}",
                    next_step=_CHECK,
                ) from error
        for task_id, outcome in outcomes.items():
            reporter.add(task_id, outcome)
        counts = Counter(outcomes.values())
        parts = [
            words[terminate] if len(counts) == 1 else f"{counts[outcome]:,} {words[terminate]}"
            for outcome, words in _WORDS.items()
            if counts[outcome]
        ]
        return Result(Outcome.of_parts(counts), f"{subject}: {'. '.join(parts)}.")

    def _needless(self, ids: Sequence[str], *, terminate: bool) -> dict[str, Outcome]:
        try:
            tasks = self._read(ids)
        except RedisError as error:
            raise RefusedError(
                f"nothing was revoked, because the result store does not answer: {error}", next_step=_CHECK
            ) from error
        return {
            task.id: Outcome.LATE if task.state in FINAL - {State.REVOKED} else Outcome.ALREADY
            for task in tasks
            if task.state in FINAL or (task.revoked and not terminate)
        }

    def _effects(self, ids: Sequence[str], *, terminate: bool) -> dict[str, Outcome]:
        deadline = time.monotonic() + (_TERMINATION if terminate else 0)
        time.sleep(_EVENT_DELAY)
        while True:
            outcomes = {task.id: _effect(task, terminate=terminate) for task in self._read(ids)}
            if Outcome.PARTLY not in outcomes.values() or time.monotonic() > deadline:
                return outcomes
            time.sleep(_POLL_INTERVAL)

    def _read(self, ids: Sequence[str]) -> list[Task]:
        known: dict[str, Task] = {}
        with contextlib.suppress(HistoryError):  # the store still knows the finished tasks
            known = {task.id: task for task in self.history.tasks(ids)}
        tasks = [known.get(task_id) or Task(task_id) for task_id in ids]
        for task, result in zip(tasks, results.read(self.store, ids), strict=True):
            result.update(task)
            if result.ran_when_revoked and not task.attempts:  # a node has it, and has sent no event
                task.stored = task.stored or State.STARTED
        return tasks


def _effect(task: Task, *, terminate: bool) -> Outcome:
    if task.state in FINAL:
        return Outcome.DONE if task.state is State.REVOKED else Outcome.LATE
    has_started = task.reported is State.STARTED
    return Outcome.PARTLY if has_started or (terminate and task.reported is State.UNKNOWN) else Outcome.DONE
