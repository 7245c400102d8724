"""The state of a cluster: what the inventory wants beside what Celery, RabbitMQ and the hosts say."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final, TypeVar

from kombu.exceptions import OperationalError
from redis.exceptions import RedisError

from clusterkit.ops.config import urls
from clusterkit.ops.remote import certificates, problems, queue_problems, schedule_problems
from clusterkit.ops.remote.problems import RETIRING, SILENT
from clusterkit.ops.state import audit, drain_marks
from clusterkit.runtime import client
from clusterkit.runtime._config.node_name import logical, pool_of
from clusterkit.runtime._config.x_death import DEAD_LETTERS
from clusterkit.runtime._publish import connecting
from clusterkit.runtime._worker import recycling, resize
from clusterkit.runtime._worker.leaks import STATS
from clusterkit.runtime.errors import ClusterUnreachableError
from clusterkit.runtime.outbox import backlog

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from concurrent.futures import Future

    from celery import Celery
    from redis import Redis

    from clusterkit.ops.inventory.model import Cluster, Group, WorkerNode
    from clusterkit.ops.remote.certificates import Certificates
    from clusterkit.ops.remote.management import Broker, Holdings, Node, Queue
    from clusterkit.ops.remote.services import Hosts
    from clusterkit.ops.state.drain_marks import DrainMark
    from clusterkit.runtime.outbox.backlog import Backlog

T = TypeVar("T")

#: Seconds that a status waits for who is silent.
DEADLINE: Final = 3.5
#: Seconds more for what is asked of worker nodes that have just answered: they are there, and may be busy.
_MORE: Final = 3.0
#: Seconds that worker nodes have to answer each question of a command that has to know.
_PATIENCE: Final = 5.0
#: A key of the result store that is written to see whether it can be.
_TRIAL: Final = "clusterkit:trial"
#: What a worker node says of itself in numbers.
_FIGURES: Final = ("concurrency", "processes", "running", "done", "uptime")


@dataclass(frozen=True)
class NodeStatus:
    """One worker node; ``problem`` is empty when it is as the inventory says. Times in seconds.

    ``name`` is the inventory's, ``celery_name`` that of the slot it runs in. One that is ``retiring`` was
    replaced, and only finishes the tasks it has. ``stuck`` is what the node held for nothing and has given
    back since it started: numbers of messages and slots, the last messages (``runtime._worker.leaks``).
    ``replaced`` counts its pool processes that were, by reason (``runtime._worker.recycling``). ``sizing``
    is what one goes by that sizes itself: its bounds, the slots that it needs, why it has its size, and since
    when, in seconds since 1970 (``runtime._worker.resize``).
    """

    name: str
    pool: str
    concurrency: int
    queues: tuple[str, ...]
    processes: int
    running: int
    done: int
    uptime: int
    problem: str
    celery_name: str = ""
    retiring: bool = False
    stuck: dict[str, Any] = field(default_factory=dict)
    replaced: dict[str, int] = field(default_factory=dict)
    sizing: dict[str, Any] = field(default_factory=dict)

    @property
    def answers(self) -> bool:
        """Whether it says anything of itself; if not, its figures are unknown."""
        return self.problem != SILENT

    def to_json(self) -> dict[str, Any]:
        """Return it as JSON-safe values; figures of one that does not answer are null."""
        return {**asdict(self), **({} if self.answers else dict.fromkeys(_FIGURES))}


@dataclass(frozen=True)
class ServiceStatus:
    """One service as its host's service manager sees it; ``uptime`` in seconds."""

    host: str
    name: str
    state: str
    pid: int
    uptime: int


@dataclass(frozen=True)
class Status:
    """All of it; healthy when there is no problem. Without an answer of the broker there is no version."""

    cluster: str
    broker_version: str
    brokers: tuple[Node, ...]
    nodes: tuple[NodeStatus, ...]
    queues: tuple[Queue, ...]
    services: tuple[ServiceStatus, ...]
    urls: dict[str, str]
    problems: tuple[str, ...]
    """What is wrong, each with what helps."""
    remarks: tuple[str, ...] = ()
    """What is worth a look although nothing is wrong, likewise."""
    drained: tuple[DrainMark, ...] = ()
    certificates: Certificates | None = None
    outbox: Backlog | None = None
    """What waits in the app's outbox; None without one, and when no relay has told."""
    unknown: tuple[str, ...] = ()
    """Parts of which nobody could be asked."""
    clocks: dict[str, int] = field(default_factory=dict)
    """How many seconds each host's clock is ahead of the control machine's; behind when negative."""
    backup: str = ""
    """When the last backup was made from here, in ISO 8601; empty for never."""
    store_master: str = ""
    """Host or address of the result store's master; empty without replicas, and when none answers."""

    @property
    def dead_letters(self) -> int:
        """Messages that no worker could run, and that wait for a person."""
        return sum(queue.ready for queue in self.queues if queue.name == DEAD_LETTERS)

    @property
    def next_step(self) -> str:
        """What to do about the problems."""
        return "what the problem says" if len(self.problems) == 1 else "what each problem says"

    def to_json(self) -> dict[str, Any]:
        """Return it as JSON-safe values."""
        return {
            **asdict(self),
            "nodes": [node.to_json() for node in self.nodes],
            "queues": [queue.to_json() for queue in self.queues],
            "certificates": self.certificates and self.certificates.to_json(),
            "dead_letters": self.dead_letters,
            "healthy": not self.problems,
        }

    def with_certificates(self, found: Certificates | None) -> Status:
        """Return it with what the servers show; first of all problems, for they may be why nobody answers."""
        ending = tuple(found.problems()) if found else ()
        return replace(self, certificates=found, problems=(*ending, *self.problems))


@dataclass(frozen=True)
class _Store:
    """What a result store says that answers: what waits in the outbox, its master, why it takes nothing."""

    outbox: Backlog | None
    master: str
    refusal: str = ""
    schedule: tuple[problems.Problem, ...] = ()


@dataclass(frozen=True)
class _Answers:
    """What everybody said; None is for who did not answer, and ``errors`` say why, by group of hosts."""

    hosts: Hosts
    brokers: tuple[Node, ...] | None
    holdings: Holdings | None
    nodes: tuple[NodeStatus, ...] | None
    store: _Store | None
    certificates: Certificates | None
    errors: dict[Group, ClusterUnreachableError]


def collect(
    cluster: Cluster, app: Celery, broker: Broker, store: Redis, ask_hosts: Callable[[], Hosts]
) -> Status:
    """Ask everybody at the same time, and compare with the inventory; who is silent holds nobody up."""
    said = _ask(cluster, app, broker, store, ask_hosts)
    services, held = said.hosts.services, said.holdings
    found = said.nodes or ()
    consumed = {queue for node in found if not node.problem and not node.retiring for queue in node.queues}
    queues = held.queues if held else {}
    seen = queue_problems.look(cluster, broker, held, consumed) if held else queue_problems.Found([], [])
    wrong = [
        *problems.of_silence(cluster, services, said.errors),
        *(problems.of_brokers(cluster, said.brokers, services) if said.brokers is not None else ()),
        *(problems.of_node(cluster, node) for node in found if node.problem),
        *problems.of_services(cluster, services),
        *problems.of_disks(said.hosts.full_disks),
        *problems.of_clocks(said.hosts.clocks),
        *seen.problems,
        *problems.of_release(cluster),
        *(problems.of_store(said.store.refusal) if said.store else ()),
        *(problems.of_outbox(cluster, said.store.outbox) if said.store else ()),
        *(said.store.schedule if said.store else ()),
    ]
    parts = {"brokers": said.brokers, "worker nodes": said.nodes, "queues": held}
    remarks = [*seen.remarks, *problems.of_logs(cluster, said.hosts.unsent)]
    remarks += problems.of_dev(said.hosts.dev_source)
    backup = audit.last(cluster, "cluster backup")
    return Status(
        cluster.name,
        held.version if held else "",
        said.brokers or (),
        found,
        tuple(
            # A figure of before the queue went to another broker node: who consumes knows better.
            replace(queues[name], counted=False)
            if name in consumed and not queues[name].consumers
            else queues[name]
            for name in sorted(queues)
            if not queue_problems.CELERYS_OWN.match(name)
        ),
        services,
        urls.pages(cluster),
        tuple(map(str, wrong)),
        tuple(map(str, remarks)),
        drain_marks.marks(cluster),
        outbox=said.store.outbox if said.store else None,
        unknown=tuple(name for name, answer in parts.items() if answer is None),
        clocks=said.hosts.clocks,
        backup=backup.since if backup else "",
        store_master=said.store.master if said.store else "",
    ).with_certificates(said.certificates)


def _ask(
    cluster: Cluster, app: Celery, broker: Broker, store: Redis, ask_hosts: Callable[[], Hosts]
) -> _Answers:
    with ThreadPoolExecutor() as pool, broker.within(DEADLINE):
        brokers = pool.submit(broker.nodes)
        holdings = pool.submit(_holdings, broker, brokers)
        workers = pool.submit(nodes, cluster, app, seconds=DEADLINE)
        kept = pool.submit(_ask_store, cluster, store)
        shown = pool.submit(certificates.look, cluster)
        hosts = ask_hosts()  # not in the pool: only the main thread hears of Ctrl-C
        if retiring := sum(service.state == RETIRING for service in hosts.services):
            workers = pool.submit(nodes, cluster, app, retiring=retiring, seconds=DEADLINE)
    members = _said(brokers)
    # In an alarm a control command is held back like any publish, so nobody could answer.
    alarmed = any(node.memory_alarm or node.disk_alarm for node in members or ())
    errors: dict[Group, ClusterUnreachableError] = {}
    for asked in (holdings, brokers, *(() if alarmed else (workers,))):
        if error := _silence(asked):
            errors["brokers"] = error  # once is enough; the last says most
    if error := _silence(kept):
        errors["results"] = error
    return _Answers(
        hosts,
        members,
        _said(holdings),
        None if alarmed else _said(workers),
        _said(kept),
        shown.result(),
        errors,
    )


def _silence(asked: Future[Any]) -> ClusterUnreachableError | None:
    """Return why there was no answer, if there was none."""
    error = asked.exception()
    return error if isinstance(error, ClusterUnreachableError) else None


def _said(asked: Future[T]) -> T | None:
    return None if _silence(asked) else asked.result()


def _holdings(broker: Broker, brokers: Future[Any]) -> Holdings:
    brokers.result()  # what is asked next is asked at the node whose answer this is
    return broker.holdings()


def _ask_store(cluster: Cluster, store: Redis) -> _Store:
    """Ask the result store, also whether it takes results: one that is full answers, and no task can end.

    Raises:
        ClusterUnreachableError: the result store does not answer.
    """
    try:
        store.ping()
        waiting = backlog.read(store) if cluster.outbox else None
        master = master_of(cluster, store) if cluster.sentinel else ""
        schedule = tuple(schedule_problems.look(cluster, store))
    except RedisError as error:
        why = str(error).partition(" : <")[0]  # redis-py adds its connections
        raise ClusterUnreachableError(f"the result store did not answer: {why}") from error
    try:
        store.set(_TRIAL, "", px=1)
    except RedisError as error:
        return _Store(waiting, master, str(error))
    return _Store(waiting, master, schedule=schedule)


def master_of(cluster: Cluster, store: Redis) -> str:
    """Return the host of a replicated ``store``'s master, or its address if no host is known by that.

    Raises:
        redis.exceptions.RedisError: no Sentinel answers, or none knows a master.
    """
    pool: Any = store.connection_pool
    address, _ = pool.get_master_address()
    return next(
        (host for host in cluster.group("results") if cluster.listen_address(host) == address), address
    )


def nodes(
    cluster: Cluster, app: Celery, *, retiring: int = 0, seconds: float | None = None
) -> tuple[NodeStatus, ...]:
    """Return every worker node of the inventory with what it says of itself, then those that are retiring.

    ``retiring`` is how many of these there are, as far as that is known. Who says nothing for ``seconds`` is
    silent.

    Raises:
        ClusterUnreachableError: the broker does not answer.
    """
    expected = cluster.expected_nodes()
    give_up_at = time.monotonic() + seconds if seconds else None
    # A connection of its own: one of the pool may be from before a broker went away.
    connection = client.connect_broker(app, app.conf.clusterkit_cluster_file, seconds or _PATIENCE)
    try:
        options = {"timeout": seconds or _PATIENCE, "connection": connection}
        with connecting.until(connection, give_up_at):
            # Waiting ends when all have answered, so the limit only costs when one is missing.
            stats = app.control.inspect(limit=len(expected) + retiring, **options).stats() or {}
        with connecting.until(connection, give_up_at and give_up_at + _MORE):
            alive = app.control.inspect([*stats], limit=len(stats), **options)
            queues = (alive.active_queues() or {}) if stats else {}
            active = (alive.active() or {}) if stats else {}
            connection.release()
    except (OperationalError, *connection.connection_errors, *connection.channel_errors) as error:
        raise ClusterUnreachableError(f"worker nodes could not be asked: {error}") from error
    finally:
        connection.collect()  # whatever state it is in, without waiting
    answers = [
        _Answer(name, stats[name], _names(queues[name]), len(active[name]))
        for name in stats
        if name in queues and name in active
    ]
    serving = {name: _serving(name, node, answers) for name, node in expected}
    chosen = [answer for answer in serving.values() if answer]
    others = [answer for answer in answers if answer not in chosen and logical(answer.name) in serving]
    return (
        *(_node(name, node, serving[name]) for name, node in expected),
        *(_retired(answer) for answer in others),
    )


@dataclass(frozen=True)
class _Answer:
    """What a worker node says of itself: its statistics, the queues it consumes, how many tasks it runs."""

    name: str
    stats: dict[str, Any]
    queues: tuple[str, ...]
    running: int


def _names(queues: Iterable[dict[str, Any]]) -> tuple[str, ...]:
    return tuple(sorted(queue["name"] for queue in queues))


def _serving(name: str, wanted: WorkerNode, answers: list[_Answer]) -> _Answer | None:
    """Return the answer of the slot that is the node ``name``: the one that consumes, of several."""
    own = [answer for answer in answers if logical(answer.name) == name]
    own.sort(key=lambda answer: (answer.queues != _sorted(wanted.queues), not answer.queues))
    return own[0] if own else None


def _sorted(names: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted(names))


def _node(name: str, wanted: WorkerNode, answer: _Answer | None) -> NodeStatus:
    if answer is None:
        return NodeStatus(name, wanted.pool, 0, wanted.queues, 0, 0, 0, 0, SILENT)
    kind = pool_of(answer.stats["pool"].get("implementation", ""))
    problem = ""
    if kind != wanted.pool:
        problem = f"runs the pool {kind}, the inventory says {wanted.pool}"
    elif answer.queues != _sorted(wanted.queues):
        consumed = ", ".join(answer.queues) or "nothing"
        problem = f"consumes {consumed}, the inventory says {', '.join(wanted.queues)}"
    return _described(name, answer, problem)


def _retired(answer: _Answer) -> NodeStatus:
    return replace(_described(logical(answer.name), answer, ""), retiring=True)


def _described(name: str, answer: _Answer, problem: str) -> NodeStatus:
    pool = answer.stats["pool"]
    return NodeStatus(
        name=name,
        pool=pool_of(pool.get("implementation", "")),
        concurrency=pool.get("max-concurrency") or 1,
        queues=answer.queues,
        processes=len(pool.get("processes", ())) or 1,
        running=answer.running,
        done=sum(answer.stats.get("total", {}).values()),
        uptime=answer.stats.get("uptime", 0),
        problem=problem,
        celery_name=answer.name,
        stuck=answer.stats.get(STATS, {}),
        replaced=answer.stats.get(recycling.STATS, {}),
        sizing=answer.stats.get(resize.STATS, {}),
    )
