"""Import the tasks, results and chords of a Celery installation. For a cluster, see `import_cluster`.

A message is removed from the old broker only after the cluster has confirmed its copy, and
results come before messages. The command saves no state, so it resumes wherever it was killed.

The old workers must stop first, or neither side would count all of a chord's members. A shovel or federation
would restart delays and leave results behind. kombu's Redis consumer is not used, because it pops a message
before recording it.
"""

import contextlib
import fcntl
import time
from collections import Counter
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from typing import Any, Final
lazy from collections.abc import Callable, Iterator, Sequence

import redis.exceptions

from clusterkit.extras.imports import old_state
from clusterkit.extras.imports.import_needs import Lacks, Reviewer, names
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.operations.recovery.store_migration import Copier
from clusterkit.ops.queues import shovel, sources
from clusterkit.ops.queues.server_url import GUIDE, ServerUrl
from clusterkit.ops.queues.sources import Effect
from clusterkit.ops.queues.transport import Message, Publisher, connected, interruptible
from clusterkit.ops.remote import session
from clusterkit.ops.remote.replies import from_all
from clusterkit.ops.state.lock import audited
from clusterkit.runtime.contract import priority_order
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.headers import UNREADABLE
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.core.store.connection import RETRY_TIMEOUT, store_client
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError, InterruptedByUserError
from clusterkit.runtime.monitor.queues.dead_message import readable
from clusterkit.runtime.util.plurals import counted
from clusterkit.runtime.util.suggest import did_you_mean
lazy from clusterkit.ops.common.progress import Progress
lazy from clusterkit.ops.inventory.model import Cluster

RESULTS, MESSAGES = PHASES = ("Results", "Messages")
#: Messages that are read from one queue before it is the next queue's turn.
_BATCH: Final = 500
#: Messages per queue whose headers a survey reads.
_SAMPLE: Final = 10_000
_POLL_INTERVAL: Final = 0.5  # seconds
_PING_TIMEOUT: Final = 60.0  # seconds
#: The share of the new result store's memory that may be in use afterwards. Its own tasks need the rest.
_MAX_MEMORY_SHARE: Final = 0.9


@dataclass(frozen=True)
class Request:
    """What to import. ``queues`` maps the only queues to import to their new names; empty means all."""

    broker: ServerUrl
    results: ServerUrl | None
    queues: dict[str, str]
    skips_results: bool = False
    """Whether the operator said that there are no results to copy."""
    allow_missing: bool = False
    force: bool = False


@dataclass
class Report(Lacks):
    """What an import found or did. The counters are by queue of the old broker."""

    waiting: Counter[str] = field(default_factory=Counter)
    delayed: Counter[str] = field(default_factory=Counter)
    kept: Counter[str] = field(default_factory=Counter)
    """Messages that stay on the old broker."""
    missing_queues: set[str] = field(default_factory=set)
    results: int = 0
    chords: int = 0
    schedule: list[str] = field(default_factory=list)
    """The periodic tasks that were added to the old cluster at run time."""
    problems: list[str] = field(default_factory=list)
    """After a survey, why the import cannot start. After an import, what it could not move."""
    warnings: list[str] = field(default_factory=list)

    @property
    def total(self) -> int:
        """The number of waiting and delayed tasks."""
        return self.waiting.total() + self.delayed.total()

    def require(self, *, allow_missing: bool) -> None:
        """Add a problem for each of the `lacks`, or with ``allow_missing`` a warning."""
        for what, fix in self.lacks():
            if allow_missing:
                self.warnings.append(f"{what}; those calls fail or become dead letters")
            else:
                self.problems.append(f"{what}; {fix}, or pass --allow-missing to let those calls fail")

    def require_memory(self, store: Any, needed: int) -> None:
        """Add a problem if the cluster's result ``store`` cannot take ``needed`` more bytes."""
        info = store.info("memory")
        free = max(_MAX_MEMORY_SHARE * info["maxmemory"] - info["used_memory"], 0)
        if info["maxmemory"] and needed > free:
            self.problems.append(
                f"the cluster is too small: its result store has {free / 1e6:,.0f} MB free, but the results"
                f" need {needed / 1e6:,.0f} MB"
            )

    def to_json(self) -> dict[str, Any]:
        """Return the report as a JSON-serializable dict."""
        return {
            name: sorted(value) if isinstance(value, set) else value for name, value in vars(self).items()
        }


@contextlib.contextmanager
def opened(cluster: Cluster, request: Request) -> Iterator[Import]:
    """Connect to the old servers and to the cluster's result store.

    Raises:
        BadInputError: a new queue name is not in the inventory.
        ClusterUnreachableError: a server does not answer, or refuses the login.
    """
    for old, new in request.queues.items():
        if old != new and new not in cluster.queues:
            raise BadInputError(
                f"--queue: the cluster has no queue {new!r}", next_step=did_you_mean(new, cluster.queues)
            )
    file = ClusterFile.load(cluster.operator_file)
    known = request.queues or cluster.queues
    with (
        store_client(file, retry_for=RETRY_TIMEOUT) as store,
        sources.opened(request.broker, known, complete=bool(request.queues)) as source,
    ):
        try:
            yield Import(cluster, file, request, source, store)
        except redis.exceptions.RedisError as error:
            raise ClusterUnreachableError(
                f"a request to the cluster's result store failed: {error}",
                next_step=f"check {cluster.command('status')}, then run the same command to resume",
            ) from error


class Import:
    """An import from one old broker. Call `survey` first, and `run` only if that found no problem."""

    def __init__(
        self, cluster: Cluster, file: ClusterFile, request: Request, source: sources.Source, store: Any
    ) -> None:
        self._cluster, self._file, self._request, self._source = cluster, file, request, source
        self._store, self._reviewer = store, Reviewer(cluster, file.serializers)
        #: Queue -> its length, for the queues that the request does not select.
        self._unselected: dict[str, int] = {}
        # An app that keeps its own backend goes on using the old one.
        self._results = None if file.app_backend else request.results
        self._revokes = old_state.state_file(cluster, request.broker, "revoked")
        #: Where RedBeat may have its entries. By default it uses the broker.
        self._stores = {str(url): url for url in (request.results, request.broker) if url and not url.is_amqp}

    def survey(self, *, dry_run: bool = False) -> Report:
        """Count what there is to import, and list the reasons why it cannot start.

        A ``dry_run`` changes no message, so on RabbitMQ it only counts. It precedes the migration, so running
        old workers are only a warning. Their revokes are saved for the import. An import that nothing else
        prevents also reads classic queues.
        """
        report, request = Report(), self._request
        in_groups = False
        with request.broker.errors():
            counts = self._queues()
            # With a wrong URL, everything else that a survey finds is misleading.
            has_others = self._unselected or counts.keys() - (request.queues or self._cluster.queues).keys()
            if (has_others or not request.force) and (mistakes := self._source.mistakes()):
                return Report(problems=mistakes)
            report.missing_queues |= set(filter(self._is_foreign, counts))
            obstacles = self._source.obstacles()
            (report.warnings if dry_run or request.force else report.problems).extend(obstacles)
            is_starting = not (dry_run or report.problems or report.missing_queues)
            allowed = {Effect.NONE, Effect.FLAGGED} if is_starting else {Effect.NONE}
            unread = {queue for queue in counts if self._source.effect(queue) not in allowed}
            for queue, count in counts.items():
                limit = 0 if queue in unread else min(count, _SAMPLE)
                sample = self._source.read(queue, limit)
                report.waiting[queue] += count - limit
                for message in filter(None, (self._inspect(queue, item, report) for item in sample)):
                    (report.delayed if _delay(message) else report.waiting)[queue] += 1
                    in_groups |= bool(message.headers.get("group"))
                    report.add(self._reviewer.review(message))
            self._source.rewind()
        report.problems += self._lacking(report)
        report.require(allow_missing=request.allow_missing)
        report.warnings += [*self._undecodable(report), *self._left_out()]
        if unread := unread - report.missing_queues:
            report.warnings.append(
                f"the messages in {names(unread)} were only counted, because RabbitMQ cannot show a message"
                " without delivering it: their tasks, formats and delays were not checked"
            )
        if large := {queue for queue, count in counts.items() if count > _SAMPLE} - unread:
            report.warnings.append(f"only the first {_SAMPLE:,} messages in {names(large)} were checked")
        report.warnings += self._reviewer.doubts()
        limited = {queue for queue in unread if self._source.effect(queue) is Effect.COUNTED}
        if limited:
            report.warnings.append(
                f"{names(limited)} may have a delivery limit, towards which a killed import counts:"
                " stop the import only with Ctrl-C"
            )
        self._survey_results(report, in_groups=in_groups or bool(limited))
        self._survey_state(report, has_workers=bool(obstacles))
        return report

    def _survey_state(self, report: Report, *, has_workers: bool) -> None:
        if has_workers and (revoked := old_state.revoked(self._request.broker)) is not None:
            old_state.save(self._revokes, revoked)
        if not self._revokes.exists():
            report.warnings.append(
                "no old worker has reported its revokes to this machine, so a task stays revoked only if its"
                " result says so: run --dry-run just before you stop the old workers"
            )
        for server in self._stores.values():
            for prefix in old_state.other_schedules(server):
                (report.warnings if self._request.allow_missing else report.problems).append(
                    f"{server} has RedBeat entries under the prefix {readable(prefix)}, which are not copied:"
                    " add this app's entries on the cluster, and pass --allow-missing"
                )

    def _survey_results(self, report: Report, *, in_groups: bool) -> None:
        copier = Copier(self._results, None, replicas=0) if self._results else None
        if copier:
            copier.copy(everything=True)
            report.results, report.chords = copier.results, copier.chords
            report.problems += copier.obstacles()
            report.warnings += copier.problems()
            report.require_memory(self._store, copier.size)
        is_named = self._request.results is not None and self._request.results is not self._request.broker
        place, chords = f" in {self._results}" if self._results else "", self._reviewer.chords
        advice = "pass the app's Redis result_backend, with its global_keyprefix, as --results"
        if self._file.app_backend:
            report.warnings += ["no results are copied: the app keeps its own backend"] if is_named else []
        elif not (self._request.skips_results or (copier and (copier.size or copier.unreadable))):
            (report.problems if in_groups or chords else report.warnings).append(
                f"found no results{place}, without which an open chord never finishes: {advice}, or pass"
                " --results none"
            )
        elif lost := chords - (copier.sized if copier else set()):
            # If others have one, the backend is right: a producer may still be sending the chord's header.
            is_certain = lost == chords and not self._request.allow_missing
            (report.problems if is_certain else report.warnings).append(
                f"found no counter{place} for {counted(len(lost), 'chord')} whose tasks are waiting, such as"
                f" {readable(min(lost))}, so they would never finish: {advice}, set `result_backend: app`"
                " in the inventory, or pass --allow-missing to give them up"
            )

    def run(self, progress: Progress, idle: float) -> Report:
        """Copy the results, then forward messages until none has arrived for ``idle`` seconds.

        Raises:
            PreflightError: another import reads the same broker, an old worker has started, or a new chord
                cannot be copied.
            ClusterkitError: a server failed, or Ctrl-C was pressed. Nothing is lost, and a rerun resumes.
        """
        report, cluster = Report(), self._cluster
        copier = (
            Copier(self._results, self._store, replicas=self._file.confirming_replicas)
            if self._results
            else None
        )
        # The cluster's lock would block releases for as long as the old producers run.
        with self._alone(), audited(cluster), connected(cluster) as connection:
            progress.start(RESULTS)
            if copier:
                copier.copy(progress.doing)
            # Nodes handle commands in order, so a reply confirms the revokes.
            if self._revoke(copier) and (silent := unresponsive_nodes(cluster)):
                progress.notify(f"these nodes did not confirm the revoked tasks: {', '.join(silent)}")
            report.schedule = self._copy_schedule()
            if report.schedule:
                progress.notify(f"copied RedBeat's entries {names(report.schedule)}")
            if copier:
                progress.done(
                    f"{counted(copier.results, 'result')}, {counted(copier.chords, 'chord')}",
                    changed=bool(copier.size),
                )
            progress.start(MESSAGES)
            self._forward(Publisher(connection, cluster), copier, report, progress, idle)
            if copier:
                copier.copy(progress.doing, everything=True)
                report.results, report.chords = copier.results, copier.chords
            self._revoke(copier)  # a revoke outlasts only the delayed tasks that exist at the time
            report.schedule += self._copy_schedule()  # the old producers may have added entries
            report.problems += [*self._lacking(report), *self._undecodable(report)]
            report.problems += copier.problems() if copier else ()
        report.warnings += self._left_out()
        report.require(allow_missing=self._request.allow_missing)
        return report

    def _forward(
        self, publisher: Publisher, copier: Copier | None, report: Report, progress: Progress, idle: float
    ) -> None:
        broker = self._request.broker
        quiet_since: float | None = None
        is_last = False
        with interruptible() as interrupted:
            while not interrupted():
                started = time.monotonic()
                with broker.errors():
                    counts = self._queues(everywhere=is_last)
                    self._refuse(
                        () if self._request.force else self._source.obstacles(), "stop the old workers"
                    )
                    for queue in list(filter(self._is_foreign, counts)):
                        if queue not in report.missing_queues:
                            progress.notify(f"the old queue {readable(queue)} stays: the cluster lacks it")
                        report.missing_queues.add(queue)
                        report.kept[queue] = counts.pop(queue)
                    batch = [
                        (queue, message) for queue in counts for message in self._source.read(queue, _BATCH)
                    ]
                    awaited = "" if batch else self._source.awaited()
                # After reading: Celery stores a chord's size just before it sends the last header task.
                if copier and batch:
                    copier.copy(groups_only=True)
                    self._refuse(copier.obstacles(), "deal with these chords")
                self._send(publisher, batch, report, progress, interrupted)
                # The last read must follow an earlier quiet round: a producer may just have sent and left.
                quiet_since = None if batch or awaited else quiet_since or time.monotonic()
                if quiet_since and is_last:
                    progress.done(f"{counted(report.total, 'task')} forwarded", changed=bool(report.total))
                    return
                is_last = quiet_since is not None and started - quiet_since >= idle
                if not (batch or is_last):
                    state = f"waiting for {awaited}" if awaited else f"finishing after {idle:g} s without one"
                    progress.doing(f"{counted(report.total, 'task')} forwarded; {state}")
                    time.sleep(_POLL_INTERVAL)
            raise InterruptedByUserError(
                f"interrupted after forwarding {counted(report.total, 'task')}",
                next_step="nothing is lost; run the same command to resume",
            )

    def _send(
        self,
        publisher: Publisher,
        batch: list[tuple[str, sources.Found]],
        report: Report,
        progress: Progress,
        interrupted: Callable[[], bool],
    ) -> None:
        for queue, item in batch:
            if interrupted():
                return
            message, target = self._inspect(queue, item, report), self._request.queues.get(queue, queue)
            lacks = self._reviewer.review(message) if message else Lacks()
            report.add(lacks)
            # The survey has not seen every message.
            refusal = "" if self._request.allow_missing else next((what for what, _ in lacks.lacks()), "")
            if message and not refusal and queue not in report.missing_queues:
                # A TTL would restart here, and cut a delay short. The worker enforces the `expires` header.
                properties = message.properties | {"expiration": None, "delivery_mode": 2}
                if self._file.priority_order != "redis":  # the app's numbers are RabbitMQ's
                    message.headers.pop(priority_order.HEADER, None)
                delay = _delay(message)
                remove = self._request.broker.errors()(item.remove)
                publisher.move(replace(message, properties=properties), target, remove, delay=delay)
                (report.delayed if delay else report.waiting)[queue] += 1
                progress.doing(f"{counted(report.total, 'task')} forwarded")
                continue
            report.kept[queue] += bool(message)
            if report.kept[queue] == 1:
                reason = (refusal or "the cluster lacks that queue") if message else "it cannot be forwarded"
                progress.notify(f"a message stays in the old queue {readable(queue)}: {reason}")

    def _queues(self, *, everywhere: bool = False) -> dict[str, int]:
        wanted, counts = self._request.queues, self._source.queues(everywhere=everywhere)
        self._unselected = {name: count for name, count in counts.items() if wanted and name not in wanted}
        return {name: count for name, count in counts.items() if name not in self._unselected}

    def _is_foreign(self, queue: str) -> bool:
        """Return whether ``queue`` must not be read: the cluster lacks it, so it may be another program's."""
        is_missing = self._request.queues.get(queue, queue) not in self._cluster.queues
        return is_missing and self._source.effect(queue) is not Effect.NONE

    def _left_out(self) -> Iterator[str]:
        for queue, count in sorted(self._unselected.items()):
            yield f"{count:,} messages stay in the old queue {readable(queue)}: no --queue option names it"

    def _inspect(self, queue: str, item: sources.Found, report: Report) -> Message | None:
        """Note whether the cluster lacks a message's queue, and return the message if AMQP can carry it."""
        message = item.message and item.message.without_deaths()
        if (
            not message
            or UNREADABLE in message.headers
            or len(message.body) > self._file.max_message_size
            or message.encoding_error()
        ):
            report.kept[queue] += 1
            return None
        if self._request.queues.get(queue, queue) not in self._cluster.queues:
            report.missing_queues.add(queue)
        return message

    def _lacking(self, report: Report) -> Iterator[str]:
        if report.missing_queues:
            yield (
                f"the cluster lacks queues: {names(report.missing_queues)}; add them and run"
                f" {self._cluster.command('up')}, or select and rename queues with --queue OLD=NEW"
            )

    def _undecodable(self, report: Report) -> Iterator[str]:
        for queue in sorted(report.kept.keys() - report.missing_queues):
            yield (
                f"{report.kept[queue]:,} messages stay in the old queue {readable(queue)}: they cannot be"
                " decoded, exceed RabbitMQ's limits, or need something that the cluster lacks"
            )

    def _refuse(self, obstacles: Sequence[str], advice: str) -> None:
        if obstacles:
            raise PreflightError(
                "the import has stopped, and nothing is lost:",
                list(obstacles),
                next_step=f"{advice}, then run the same command to resume; see {GUIDE}",
            )

    def _revoke(self, copier: Copier | None) -> bool:
        """Revoke the tasks that the old workers had revoked, and return whether there are any."""
        ids = [*old_state.saved(self._revokes), *(copier.revoked if copier else ())]
        if ids:
            session.operator_app(self._cluster).control.revoke(ids)
        return bool(ids)

    def _copy_schedule(self) -> list[str]:
        copied = old_state.state_file(self._cluster, self._request.broker, "schedule")
        return [
            name
            for server in self._stores.values()
            for name in old_state.copy_schedule(
                server, self._store, copied, replicas=self._file.confirming_replicas
            )
        ]

    @contextlib.contextmanager
    def _alone(self) -> Iterator[None]:
        """Keep out another import from the same broker on this machine, which would duplicate messages."""
        broker = self._request.broker
        with old_state.state_file(self._cluster, broker, "lock").open("w") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise PreflightError(
                    f"another command is importing from {broker}", next_step="wait for it, or stop it"
                ) from None
            yield


def unresponsive_nodes(cluster: Cluster) -> list[str]:
    """Return the worker nodes that miss a Celery ping, except solo nodes, which cannot reply while busy."""
    nodes = cluster.expected_nodes()
    ping = partial(session.operator_app(cluster).control.ping, timeout=_PING_TIMEOUT)
    replied = set(map(logical, from_all(cluster, lambda limit: [*chain(*ping(limit=limit) or ())], list)))
    nodes += cluster.absent(replied)
    return [name for name, node in nodes if name not in replied and node.pool != "solo"]


def _delay(message: Message) -> int:
    return shovel.seconds_left(message, 0, time.time())
