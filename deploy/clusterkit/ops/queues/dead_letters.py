"""List, replay and drop the messages in the dead-letter queue or in the queue of failed tasks.

Messages that stay in the queue are requeued together after the last one is read, which keeps their order.
"""

import contextlib
import itertools
from collections import Counter
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Final
lazy from collections.abc import Callable, Collection, Iterator, Sequence
lazy from pathlib import Path

from redis.exceptions import RedisError
lazy from kombu import Connection

from clusterkit.ops.config import urls
from clusterkit.ops.queues.transport import (
    Message,
    Publisher,
    Reader,
    SoleReader,
    check_destination,
    check_queue,
    connected,
    interruptible,
)
from clusterkit.ops.remote import session
from clusterkit.ops.remote.management import Broker
from clusterkit.ops.state.records.releases import Record
from clusterkit.runtime.contract.actions import Outcome
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.core.store import paused_queues
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.errors import (
    BadInputError,
    ClusterkitError,
    ClusterUnreachableError,
    InterruptedByUserError,
    UnknownTaskError,
)
from clusterkit.runtime.masking import masker
from clusterkit.runtime.monitor.queues import dump_file
from clusterkit.runtime.monitor.queues.dead_message import (
    DEAD,
    FAILURES,
    DeadLetter,
    Selection,
    Source,
    readable,
)
from clusterkit.runtime.monitor.queues.health import list_names
from clusterkit.runtime.monitor.queues.messages import check_delivery_limit
from clusterkit.runtime.monitor.queues.replay import (
    REVOKED,
    Destination,
    OnTask,
    Replayed,
    Report,
    Results,
    with_reasons,
)
from clusterkit.runtime.util.plurals import counted
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.runtime.contract import pauses

_REPORT_EVERY: Final = 100
#: The most messages that are read for the report of a release, which an operator may be waiting for.
_QUICKLY_READ: Final = 5_000


@dataclass
class Survey:
    """Counts of dead letters: in total, matching a filter, and matching but not eligible for replay."""

    total: int
    matched: int = 0
    names: frozenset[str] = frozenset()
    """The full message names (usually task ids) that match the prefixes in the selection."""
    skipped: Counter[str] = field(default_factory=Counter)
    """Reason -> number of matching messages that a replay would skip."""


def read(
    cluster: Cluster,
    selection: Selection,
    warn: Report,
    on_total: Callable[[int], None] = lambda _: None,
    report: Report = lambda _: None,
) -> Iterator[tuple[int, DeadLetter]]:
    """Yield (queue length, dead letter) for each message that matches ``selection``, oldest first.

    Each dead letter includes the worker's reason for rejecting it, read from the result store. ``warn`` is
    called if the result store is unreachable. ``on_total`` gets the queue length, even if nothing matches.
    ``report`` gets the progress.

    Raises:
        BadInputError: another command is reading the dead-letter queue.
    """
    with connected(cluster) as connection, sole_reader(cluster, connection, selection.source.queue) as reader:
        on_total(reader.ready)
        matching = filter(selection.matches, _parsed(cluster, reader, selection, report))
        for dead in with_reasons(_file(cluster), matching, warn):
            yield reader.ready, dead


def describe_since(cluster: Cluster, since: datetime, *, as_warnings: bool = False) -> Iterator[str]:
    """Yield a line about the failed tasks ``since`` a time, and one about the dead letters. Never raise.

    With ``as_warnings``, omit a count of zero, and add the command that retries the others.
    """
    for source in (DEAD,) if cluster.stock else (FAILURES, DEAD):
        command = cluster.command(source.command("list"), "--since", since.isoformat())
        if as_warnings:
            retry = cluster.command(source.command("retry"), "--since", since.isoformat())
            command += f"; once the cause is gone, run {retry}"
        try:
            tasks = _count_since(cluster, source, since)
        except ClusterkitError as error:
            yield f"{source.noun}s meanwhile: not counted, because {error}; see {command}"
        else:
            names = list_names([f"{task}: {number}" for task, number in tasks.most_common()])
            if tasks:
                yield f"{source.noun}s meanwhile: {tasks.total()} ({names}); see {command}"
            elif not as_warnings:
                yield f"{source.noun}s meanwhile: 0"


def _count_since(cluster: Cluster, source: Source, since: datetime) -> Counter[str]:
    selection = Selection(source=source, since=since)
    with connected(cluster) as connection:
        # Before consuming, because the messages of an abandoned read would be requeued out of order.
        total = check_queue(connection, source.queue)
        if total > _QUICKLY_READ:
            raise ClusterkitError(f"the queue has {total:,} messages")
        with sole_reader(cluster, connection, source.queue) as reader:
            matching = filter(selection.matches, _parsed(cluster, reader, selection))
            return Counter(readable(dead.task) for dead in matching)


def count(cluster: Cluster) -> int:
    """Return the number of dead letters without reading any; 0 if their queue is missing."""
    with connected(cluster) as connection, contextlib.suppress(BadInputError):
        return check_queue(connection, DEAD.queue)
    return 0


def _file(cluster: Cluster) -> ClusterFile:
    return ClusterFile.load(cluster.operator_file)


def sole_reader(cluster: Cluster, connection: Connection, queue: str) -> SoleReader:
    """Return a reader that has ``queue`` to itself.

    Raises:
        ClusterkitError: the queue has a delivery limit, so reading would use up its messages.
    """
    return SoleReader(connection, queue, _check_delivery_limit(cluster, connection, queue))


def _check_delivery_limit(cluster: Cluster, connection: Connection, queue: str) -> int | None:
    file = _file(cluster)  # unlike `session.monitor`, this needs no vault password
    login = str(connection.userid), str(connection.password)
    broker = Broker(urls.brokers(cluster), *login, file.ca_file, file.vhost)
    if not cluster.own_broker:  # its API may have a CA although AMQP has none
        broker = session.monitor(cluster)
    with contextlib.suppress(ClusterUnreachableError):  # the reader reports a missing queue
        return check_delivery_limit(broker.get, file.vhost, queue)
    return None


def _recorded_parameters(cluster: Cluster) -> dict[str, str]:
    """Return the parameters of each task, from the latest release that has recorded them."""
    record = Record.load(cluster)
    recorded = filter(None, (entry.signatures for entry in (*record.withdrawn, *record.entries)))
    return {name: text for signatures in recorded for name, text in signatures["parameters"].items()}


def _parsed(
    cluster: Cluster, reader: Reader, selection: Selection, report: Report = lambda _: None
) -> Iterator[DeadLetter]:
    """Parse the queue's messages. Add the workers' reasons if ``selection`` depends on them."""

    def refuse(problem: str) -> None:
        raise ClusterUnreachableError(problem, next_step="try again later, or select by ID, task or time")

    def parse(number: int, message: Message) -> DeadLetter:
        if number % _REPORT_EVERY == 0:
            report(f"{number} of {reader.ready} checked")
        return DeadLetter.of(message, recorded)

    masker.extend(cluster.masked_keys)
    recorded = _recorded_parameters(cluster)
    letters = itertools.starmap(parse, enumerate(reader.messages(reader.ready), 1))
    needs_reasons = selection.kind or selection.error or selection.search
    return with_reasons(_file(cluster), letters, refuse) if needs_reasons else letters


def survey(
    cluster: Cluster, selection: Selection, report: Report, destination: Destination | None = None
) -> Survey:
    """Count the dead letters that match ``selection``.

    If ``destination`` is given, also count the matches that a replay to that destination would skip.

    Raises:
        BadInputError: a selected task id is unknown or ambiguous, or another command is reading the queue.
        ClusterUnreachableError: the broker is unreachable or stopped delivering.
    """
    with connected(cluster) as connection, sole_reader(cluster, connection, selection.source.queue) as reader:
        surveyed = Survey(reader.ready)
        names: set[str] = set()
        for dead in _parsed(cluster, reader, selection, report):
            if not selection.matches(dead):
                continue
            if selection.names:
                names.add(dead.name)
            surveyed.matched += 1
            if destination and (reason := destination.skip_reason(dead)):
                surveyed.skipped[reason] += 1
    selection.check(names)
    surveyed.names = selection.exact(names)
    return surveyed


def replay(  # noqa: PLR0913 - options by name
    cluster: Cluster,
    selection: Selection,
    *,
    to: str = "",
    force: bool = False,
    report: Report,
    on_task: OnTask = lambda *_: None,
) -> Replayed:
    """Republish the matching dead letters to their original queues, or to ``to``.

    Each message is acknowledged after the broker confirms its copy, so killing the command can duplicate
    messages but not lose one. Unknown and expired tasks are skipped unless ``force`` is set. ``force`` also
    removes an ``expires`` header that is in the past. Messages from queues that are not in the inventory are
    skipped unless ``to`` is set. Revoked tasks are always skipped. ``on_task`` receives each outcome.

    Raises:
        BadInputError: the target queue is internal or missing.
        UnknownTaskError: all matching messages were skipped.
        ClusterkitError: the replay stopped early, for example because the connection was lost or the target
            queue is full. The remaining messages stay in the dead-letter queue.
    """
    check_destination(cluster, to)
    file = _file(cluster)
    destination = Destination(file.tasks, cluster.queues, to, force)
    surveyed = survey(cluster, selection, report, destination)
    if surveyed.matched and surveyed.matched == surveyed.skipped.total():
        raise _AllSkippedError(surveyed.skipped, selection.source)
    replayed = Replayed()

    def note(dead: DeadLetter, outcome: Outcome) -> None:
        on_task(dead.id, outcome)
        report(f"{replayed.number} of {surveyed.matched} retried")

    with (
        _advising_until(selection, replayed),
        Results(file, report) as results,
        connected(cluster) as connection,
        connected(cluster) as publishing,
    ):
        publisher = Publisher(publishing, cluster)
        if to:
            check_queue(publishing, to)
        with (
            sole_reader(cluster, connection, selection.source.queue) as reader,
            interruptible() as interrupted,
        ):
            letters = itertools.takewhile(lambda _: not interrupted(), _parsed(cluster, reader, selection))
            selected = (dead for dead in letters if _is_selected(dead, selection, surveyed))
            results.replay(selected, destination, publisher, reader, replayed, note)
        if interrupted() and replayed.handled < surveyed.matched:
            raise InterruptedByUserError(
                f"interrupted: retried {replayed.number} of {surveyed.matched}"
                f" {selection.source.noun}s; the rest are still in the queue",
                next_step="run the same command to resume",
            )
    if replayed.left and not (replayed.queues or replayed.succeeded):
        raise _AllSkippedError(replayed.left, selection.source)
    return replayed


def replay_each(  # noqa: PLR0913 - those of `replay`
    cluster: Cluster,
    selections: Sequence[Selection],
    *,
    to: str,
    force: bool,
    report: Report,
    on_task: OnTask,
) -> Replayed:
    """`replay` each of the ``selections``, and return the sum of the results.

    Raises:
        UnknownTaskError: all matching messages of all selections were skipped.
    """
    total, refusal = Replayed(), None
    for selection in selections:
        try:
            done = replay(cluster, selection, to=to, force=force, report=report, on_task=on_task)
        except _AllSkippedError as error:
            refusal, done = refusal or error, Replayed(left=error.reasons)
        total = Replayed(
            total.queues + done.queues,
            total.left + done.left,
            total.succeeded + done.succeeded,
            total.chords | done.chords,
            total.duplicates + done.duplicates,
        )
    if refusal and not (total.queues or total.succeeded):
        raise refusal
    return total


@contextlib.contextmanager
def _advising_until(selection: Selection, replayed: Replayed) -> Iterator[None]:
    """If an error interrupts a retry of failed tasks, extend its advice: rerun with `--until <time>`.

    That option selects only the tasks that had failed before this run. Without it, a rerun would also select
    the tasks that this run retried and that failed again.
    """
    now = datetime.now(UTC)
    until = min(selection.until or now, now).astimezone(UTC)
    try:
        yield
    except ClusterkitError as error:
        if selection.source == FAILURES and replayed.number and error.next_step:
            error.next_step += f"; add --until {until:%Y-%m-%dT%H:%M:%S} so that no task is retried twice"
        raise


class _AllSkippedError(UnknownTaskError):
    """Every selected message was skipped. ``reasons`` has the number of messages for each reason."""

    def __init__(self, reasons: Counter[str], source: Source) -> None:
        summary = "; ".join(f"{count} x {reason}" for reason, count in reasons.most_common())
        super().__init__(
            f"{counted(reasons.total(), source.noun)} not retried: {summary}",
            next_step=f"the messages are kept; clusterkit {source.command('drop')} removes them"
            if reasons.keys() == {REVOKED}
            else "deploy a release that has the task, or pass --to QUEUE; --force retries unknown and"
            " expired tasks anyway, and clears `expires`",
        )
        self.reasons = reasons


def _is_selected(dead: DeadLetter, selection: Selection, found: Survey) -> bool:
    return selection.matches(dead) and (not selection.names or dead.name in found.names)


def drop(  # noqa: PLR0913 - an option by name
    cluster: Cluster,
    selection: Selection,
    found: Survey,
    path: Path,
    report: Report,
    *,
    on_task: OnTask = lambda *_: None,
) -> int:
    """Save the matching dead letters to ``path``, remove them from the queue, and return their number.

    ``found`` is the result of `survey` for the same selection. `clusterkit queue load` restores the messages.

    Raises:
        BadInputError: the file exists or cannot be written, or another command is reading the queue.
        ClusterUnreachableError: the connection was lost; the dropped messages are in the incomplete file.
        InterruptedByUserError: Ctrl-C was pressed; dropped messages are in the file; the rest stay queued.
    """
    file = None
    try:
        with (
            connected(cluster) as connection,
            dump_file.Writer(path, cluster.name, selection.source.queue) as file,
            sole_reader(cluster, connection, selection.source.queue) as reader,
            interruptible() as interrupted,
        ):
            letters = itertools.takewhile(lambda _: not interrupted(), _parsed(cluster, reader, selection))
            selected = (dead.message for dead in letters if _is_selected(dead, selection, found))
            # The operator did not confirm dropping messages that arrived after the survey.
            confirmed = (message for number, message in enumerate(selected) if number < found.matched)
            for number, message in enumerate(dump_file.drop(confirmed, reader, file), 1):
                on_task(DeadLetter.of(message).id, Outcome.DONE)
                report(f"{number} of {found.matched} dropped")
    except (BadInputError, ClusterUnreachableError) as error:
        if not (file and file.count):
            raise
        raise type(error)(
            f"{error}; the command stopped after dropping at most {file.count} messages."
            f" Every dropped message is saved in {path}; some saved messages may also still be in the queue",
            next_step=error.next_step,
        ) from error
    dropped = file.count
    if interrupted() and dropped < found.matched:
        raise InterruptedByUserError(
            f"interrupted: dropped {dropped} of {found.matched} {selection.source.noun}s (saved in {path});"
            " the rest are still in the queue",
            next_step="run the same command to drop the rest; to undo, run"
            f" {cluster.command('queue load', path)}",
        )
    return dropped


def show(
    cluster: Cluster, selection: Selection, warn: Report, report: Report = lambda _: None
) -> list[DeadLetter]:
    """Return the dead letters whose task id (or content hash) is or starts with a name of ``selection``.

    Raises:
        BadInputError: a name matches no dead letter, or is a prefix of several different ids.
    """
    letters = [dead for _, dead in read(cluster, selection, warn, report=report)]
    selection.check(dead.name for dead in letters)
    exact = selection.exact(dead.name for dead in letters)
    return [dead for dead in letters if dead.name in exact]


def pauses_of(cluster: Cluster, queues: Collection[str]) -> list[pauses.Pause]:
    """Return who paused each paused queue in ``queues``, and why; [] if the result store is unreachable."""
    with contextlib.suppress(RedisError, OSError), store_client(_file(cluster), retry_for=0) as store:
        return list(paused_queues.read(store, queues).values())
    return []
