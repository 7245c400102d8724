"""Republish a dead letter or a failed task, and clear its old failure from the result store."""

from __future__ import annotations

import contextlib
import hashlib
import json
from collections import ChainMap, Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Self

import redis.exceptions
from kombu.utils.encoding import ensure_bytes

from clusterkit.runtime.compat.results import publish_ids
from clusterkit.runtime.contract import parameters, store_keys
from clusterkit.runtime.contract.actions import Outcome, Result
from clusterkit.runtime.contract.headers import (
    DEATHS,
    DEFERRED,
    DELIVERIES,
    FAILURE,
    ORIGIN,
    PRIORITY,
    SENT,
    SINCE,
    UNREADABLE,
    Headers,
    extended,
)
from clusterkit.runtime.contract.x_death import identity
from clusterkit.runtime.core.store import rejections, revokes, settled
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.monitor.queues import chord_outlook
from clusterkit.runtime.monitor.queues.chord_outlook import Outlook
from clusterkit.runtime.monitor.queues.dead_message import readable
from clusterkit.runtime.monitor.queues.messages import batches

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from clusterkit.runtime.contract.cluster_file import ClusterFile
    from clusterkit.runtime.monitor.queues.dead_message import DeadLetter
    from clusterkit.runtime.monitor.queues.messages import Message, Publisher, Reader

#: The most messages that share a request to the result store, or a wait for the broker's confirms.
_BATCH: Final = 200
_STORE_TIMEOUT: Final = 2.0  # seconds
#: Headers that a replay removes. With its old `SINCE`, a unique task would reuse an earlier run's result.
_NOT_REPLAYED: Final = frozenset({FAILURE, SINCE, DELIVERIES, DEFERRED})

#: Why a revoked task is skipped, even with `force`.
REVOKED: Final = "the task is revoked, so a worker would discard it; send it again under a new ID"
#: What has happened to a message that `call_of` recognizes as a duplicate.
MERGED: Final = "removed without a retry: another failure of a task that was just retried"

Report = Callable[[str], None]
#: A callback that receives a task's id, and the outcome of an action on that task.
OnTask = Callable[[str, Outcome], None]


def with_reasons(file: ClusterFile, letters: Iterator[DeadLetter], warn: Report) -> Iterator[DeadLetter]:
    """Yield each dead letter in ``letters``, adding the worker's reason for rejecting it if one is stored.

    If the result store is unreachable, call ``warn`` once and continue without the reasons.
    """
    available = True
    with store_client(file, retry_for=0, timeout=_STORE_TIMEOUT) as store:
        for batch in batches(letters, lambda dead: len(dead.message.body), _BATCH):
            records: dict[str, rejections.Rejection] = {}
            if available and not all(dead.failure for dead in batch):
                try:
                    records = rejections.read(store, (dead.fingerprint for dead in batch))
                except redis.exceptions.RedisError as error:
                    available = False
                    warn(f"cannot show rejection details because the result store is not responding: {error}")
            yield from (replace(dead, worker=records.get(dead.fingerprint)) for dead in batch)


def call_of(dead: DeadLetter) -> bytes | None:
    """Return a key that the failures of one call share, or None for a dead letter or an unknown call.

    A call fails twice if the broker delivers it twice, or a resumed job sends it again. The task id is not
    enough, because callers may reuse it.
    """
    with contextlib.suppress(TypeError, ValueError):  # the message may be malformed
        headers = dead.message.headers
        if dead.failure and (sent := publish_ids.origin(headers) or headers.get(SENT)):
            return hashlib.sha256(ascii((dead.id, sent)).encode() + ensure_bytes(dead.message.body)).digest()
    return None


@dataclass(frozen=True)
class Destination:
    """Decides whether a dead-lettered message may be republished, and to which queue.

    Messages go to the queue ``to``, or to their original queue if ``to`` is empty. Unless ``force`` is set, a
    message is skipped if it has expired or names no task of the deployed app.
    """

    tasks: Collection[str]
    """The task names in the deployed release; empty if they are unknown."""
    queues: Collection[str]
    """The queues in the inventory."""
    to: str = ""
    force: bool = False

    def queue(self, dead: DeadLetter) -> str:
        """Return the queue to replay ``dead`` to."""
        return self.to or dead.queue

    def skip_reason(self, dead: DeadLetter) -> str:
        """Return the reason to skip ``dead``, or an empty string if it can be replayed."""
        if problem := _damage(dead):
            return f"the message cannot be published again, so drop it: {problem}"
        return self._wrong_queue(dead) or ("" if self.force else self._unrunnable(dead))

    def _wrong_queue(self, dead: DeadLetter) -> str:
        if not self.queue(dead):
            return "the original queue is unknown; pass --to QUEUE"
        # The sender can forge the original queue, whereas --to comes from the operator.
        if not self.to and dead.queue not in self.queues:
            return f"queue {readable(dead.queue)} is not in the inventory; pass --to QUEUE"
        return ""

    def _unrunnable(self, dead: DeadLetter) -> str:
        if not dead.task:
            return "the message has no task name, so a worker would reject it again"
        if (
            self.tasks
            and dead.task not in self.tasks
            and not dead.task.startswith(("celery.", "clusterkit."))
        ):
            return f"the deployed release has no task {dead.task!r}"
        return "the task has expired, so a worker would discard it" if dead.has_expired else ""


@dataclass
class Replayed:
    """The result of a replay: messages replayed per queue, and messages skipped (``left``) per reason."""

    queues: Counter[str] = field(default_factory=Counter)
    left: Counter[str] = field(default_factory=Counter)
    succeeded: int = 0
    """The number of failed tasks that were removed instead of replayed, because they have since succeeded."""
    chords: dict[str, Outlook] = field(default_factory=dict)
    """The `DeadLetter.chord` of each replayed task, and what the replay can do for that chord."""
    duplicates: int = 0
    """The number of further failures of the replayed calls, which were only removed."""

    @property
    def number(self) -> int:
        """The total number of replayed messages."""
        return self.queues.total()

    @property
    def handled(self) -> int:
        """The number of messages with any outcome."""
        return self.number + self.left.total() + self.succeeded + self.duplicates

    def result(self, summary: str, missing: int = 0) -> Result:
        """Return the result, which starts with ``summary``. ``missing`` selected tasks had no message."""
        left = dict(self.left)  # a copy, because another thread may be replaying
        parts = [
            (
                Outcome.ALREADY,
                self.succeeded,
                "removed without a retry: already succeeded after a redelivery",
            ),
            (Outcome.ALREADY, self.duplicates, MERGED),
            (Outcome.LATE, missing, "had no message in the broker, or only that of a newer failure"),
            *((Outcome.REFUSED, count, f"kept and not retried: {why}") for why, count in left.items()),
        ]
        outcomes = [outcome for outcome, count, _ in parts if count] + ([Outcome.DONE] if self.queues else [])
        sentences = [summary, *(f"{count:,} {what}." for _, count, what in parts if count)]
        sentences += chord_outlook.sentences(tuple(self.chords.values()))
        return Result(Outcome.of_parts(outcomes), " ".join(sentences))


@dataclass(frozen=True)
class _Outcomes:
    """Removes a message unless it is skipped, and counts and reports what has happened to it."""

    reader: Reader
    done: Replayed
    on_letter: Callable[[DeadLetter, Outcome], None]

    def skipped(self, dead: DeadLetter, reason: str) -> None:
        self.done.left[reason] += 1
        self.on_letter(dead, Outcome.REFUSED)

    def succeeded(self, dead: DeadLetter) -> None:
        self.done.succeeded += 1
        self._remove(dead, Outcome.ALREADY)

    def merged(self, dead: DeadLetter) -> None:
        self.done.duplicates += 1
        self._remove(dead, Outcome.DONE)

    def resent(self, dead: DeadLetter, queue: str, chords: dict[str, Outlook]) -> None:
        self.done.queues[queue] += 1
        self.done.chords |= chords
        self._remove(dead, Outcome.DONE)

    def _remove(self, dead: DeadLetter, outcome: Outcome) -> None:
        self.reader.remove(dead.message)
        self.on_letter(dead, outcome)


class Results:
    """Clears the failure results of replayed tasks, so that callers can wait for the new results.

    If the result store is unreachable, the replay continues, and the old result stays until the task reruns.
    """

    def __init__(self, file: ClusterFile, report: Report) -> None:
        self._store = store_client(file, retry_for=0, timeout=_STORE_TIMEOUT)
        self._file = file
        self._report = report
        self._available = True
        self._sent: set[bytes | None] = set()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._store.close()

    def replay(  # noqa: PLR0913, PLR0917
        self,
        letters: Iterable[DeadLetter],
        destination: Destination,
        publisher: Publisher,
        reader: Reader,
        done: Replayed,
        on_letter: Callable[[DeadLetter, Outcome], None],
    ) -> None:
        """Republish, remove or skip each of ``letters``, and count it in ``done``.

        ``on_letter`` is called with each message and its outcome. A skipped message stays in its queue.
        """
        for batch in batches(letters, lambda dead: len(dead.message.body), _BATCH):
            self._replay(batch, destination, publisher, _Outcomes(reader, done, on_letter))

    def _replay(
        self, batch: list[DeadLetter], destination: Destination, publisher: Publisher, outcomes: _Outcomes
    ) -> None:
        is_any_revoked = self._is_revoked(batch)
        moves: dict[str, list[tuple[Message, Callable[[], None]]]] = defaultdict(list)
        calls: set[bytes | None] = set()
        duplicates: list[DeadLetter] = []
        resent: list[settled.Resent] = []
        chords = ChainMap({}, outcomes.done.chords)

        def confirmed(dead: DeadLetter, call: bytes | None, chord: str, tasks: list[settled.Resent]) -> None:
            resent.extend(tasks)
            self._sent.add(call)
            outcomes.resent(dead, destination.queue(dead), {chord: chords[chord]} if chord else {})

        for dead, tasks in zip(batch, self._tasks(batch), strict=True):
            is_revoked = is_any_revoked and self._is_revoked([dead])
            if destination.force and not dead.has_expired:  # overriding an expiry must not also end deferrals
                dead.message.headers.pop(parameters.HEADER, None)
            if reason := destination.skip_reason(dead) or (REVOKED if is_revoked else ""):
                outcomes.skipped(dead, reason)
            elif (call := call_of(dead)) and (call in calls or call in self._sent):
                duplicates.append(dead)
            elif dead.failure and tasks and settled.has_succeeded(dead.message.headers, tasks[0].before):
                outcomes.succeeded(dead)
            else:
                calls.add(call)
                if (chord := dead.chord) and chord not in chords:  # before the retry, which may end the chord
                    chords[chord] = self._outlook(dead)
                move = for_replay(dead), partial(confirmed, dead, call, chord, tasks)
                moves[destination.queue(dead)].append(move)
        try:
            for queue, of_queue in moves.items():
                publisher.move_all(of_queue, queue)
        finally:
            self._call(partial(settled.replayed, self._store, resent))
        for dead in duplicates:  # only now is the other copy safe
            outcomes.merged(dead)

    def _tasks(self, batch: list[DeadLetter]) -> list[list[settled.Resent]]:
        """Return the task of each message and the later steps of its chain, with their stored results."""
        deaths = list(map(_deaths, batch))
        task_ids = [death.task_id for of_letter in deaths for death in of_letter]
        stored = iter(self._call(partial(settled.results, self._store, task_ids)) or ())
        return [
            [settled.Resent(death, dead.times, next(stored, None)) for death in of_letter]
            for dead, of_letter in zip(batch, deaths, strict=True)
        ]

    def _outlook(self, dead: DeadLetter) -> Outlook:
        outlook = self._call(partial(chord_outlook.read, self._store, self._file, dead.chord_group))
        return outlook or Outlook.UNKNOWN

    def deployed_tasks(self) -> frozenset[str]:
        """Return the task names that the last deployment has stored; none if they are unknown."""
        return frozenset(json.loads(self._call(partial(self._store.get, store_keys.TASKS)) or "[]"))

    def _is_revoked(self, letters: list[DeadLetter]) -> bool:
        """Return whether the id or a stamp of any of ``letters`` is revoked."""
        names: list[str] = []
        for dead in letters:
            stamps = dead.message.headers.get("stamps")
            names += revokes.names_of(dead.id, stamps if isinstance(stamps, dict) else None)
        encodable = [name.encode(errors="backslashreplace").decode() for name in names]
        return bool(self._call(partial(revokes.has, self._store, encodable)))

    def _call(self, request: Callable[[], Any]) -> Any:
        if not self._available:
            return None
        try:
            return request()
        except redis.exceptions.RedisError as error:
            self._available = False
            self._report(
                "the result store is not responding, so old failures stay until tasks finish, and revoked"
                f" tasks are not recognized: {error}"
            )
            return None


def _deaths(dead: DeadLetter) -> list[settled.Death]:
    if not dead.id:
        return []
    own = settled.Death(dead.id, identity(dead.id, dead.message.headers), dead.times)
    return [own, *(settled.Death(follower, follower, 0) for follower in dead.followers)]


def _damage(dead: DeadLetter) -> str:
    if UNREADABLE in dead.message.headers:
        return "its headers could not be read"
    return for_replay(dead).encoding_error()


def for_replay(dead: DeadLetter) -> Message:
    """Return the message that runs ``dead`` again."""
    message = dead.message.without_deaths()
    kept = {name: value for name, value in message.headers.items() if name not in _NOT_REPLAYED}
    headers: Headers = {} if dead.failure else {DEATHS: dead.times}
    with contextlib.suppress(TypeError, ValueError):  # the message may be malformed
        headers[ORIGIN] = publish_ids.origin(kept)
    if dead.has_expired:
        headers["expires"] = None
    if SENT in message.headers:
        headers[SENT] = publish_ids.publish_time(kept)
    priority = kept.pop(PRIORITY, None)
    properties = {"priority": priority} if isinstance(priority, int) else {}
    return replace(message, properties=message.properties | properties, headers=extended(kept, headers))
