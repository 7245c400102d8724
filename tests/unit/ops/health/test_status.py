"""The status that is built from the replies of brokers, worker nodes, the result store and hosts."""

from __future__ import annotations

import contextlib
import io
import json
import re
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest
from kombu import Connection
from redis.exceptions import OutOfMemoryError, RedisError
from rich.console import Console

from clusterkit.ops.cli import views
from clusterkit.ops.config import topology
from clusterkit.ops.config.problem_setup import setup_of
from clusterkit.ops.config.topology import DELAY_EXCHANGE
from clusterkit.ops.health import facts, status
from clusterkit.ops.health.certificates import Certificates, ServedCertificate
from clusterkit.ops.health.models import Hosts, NodeStatus, ServiceStatus
from clusterkit.ops.inventory import loader
from clusterkit.ops.inventory.model import WorkerNode
from clusterkit.ops.remote.management import Node, Queue
from clusterkit.ops.state import audit, lock
from clusterkit.ops.state.records import drain_marks, releases
from clusterkit.ops.state.records.release_entry import ReleaseEntry
from clusterkit.runtime.contract import pauses
from clusterkit.runtime.core.config.capabilities import fitted
from clusterkit.runtime.errors import ClusterUnreachableError
from clusterkit.runtime.monitor import quorum_members, timetable
from clusterkit.runtime.monitor.catalogue import Facts, Finding, diagnose
from clusterkit.runtime.monitor.catalogue.brokers import MembersDown
from clusterkit.runtime.monitor.durations import duration
from clusterkit.runtime.monitor.queues.health import missing_replicas
from clusterkit.runtime.monitor.queues.statistics import Samples

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory

ROOT = Path(__file__).resolve().parents[4]
CLUSTER = loader.load("local", ROOT)
NODE = Node("rabbit@localhost", running=True, memory_alarm=False, disk_alarm=False, partitioned_from=())
VERSION = "4.0.5"
DECLARED = fitted(topology.declared(CLUSTER), VERSION)
QUEUES = {queue["name"]: Queue(queue["name"], "quorum", 0, 0, 1) for queue in DECLARED["queues"]}


Declared = dict[str, list[dict[str, Any]]]


class Control:
    """The replies of a healthy cluster to control commands."""

    pools: dict[str, str] = {}  # noqa: RUF012 - replaced by each test that needs to

    def inspect(self, *_: Any, **__: Any) -> Control:
        return self

    def stats(self) -> dict[str, Any]:
        return {
            name: {
                "pool": {
                    "implementation": self.pools.get(name, "celery.concurrency.prefork:TaskPool"),
                    "max-concurrency": 2,
                    "processes": [1, 2],
                },
                "total": {"tasks.probes.echo": 5},
                "uptime": 61,
            }
            for name, _ in CLUSTER.expected_nodes()
        }

    def active_queues(self) -> dict[str, Any]:
        return {name: [{"name": queue} for queue in node.queues] for name, node in CLUSTER.expected_nodes()}

    def active(self) -> dict[str, Any]:
        return {name: [] for name, _ in CLUSTER.expected_nodes()}


class App:
    """A fake Celery app; ``broker`` is its broker URL."""

    conf = SimpleNamespace(clusterkit_cluster_file=SimpleNamespace(role="operator", cluster="local"))

    def __init__(self, control: Control, broker: str = "memory://") -> None:
        self.control = control
        self.broker = broker

    def connection_for_write(self, **options: Any) -> Connection:
        return Connection(self.broker, **options)


class Pipeline(contextlib.AbstractContextManager["Pipeline"], list[object]):
    """The replies of a store with clusterkit's settings. test_preflight.py checks real ones."""

    def __exit__(self, *_: object) -> None:
        pass

    def execute_command(self, *_: object) -> None:
        self.append({"maxmemory_policy": "noeviction", "aof_enabled": 1, "appendfsync": "always"})

    def execute(self, **_: object) -> list[object]:
        return self


class Store(dict[str, str | None]):
    """An empty result store."""

    def ping(self) -> None:
        pass

    def set(self, *_: Any, **__: Any) -> None:
        pass

    def exists(self, *_: str) -> bool:
        return True

    def mget(self, keys: list[str]) -> list[str | None]:
        return [self.get(key) for key in keys]

    def pipeline(self, **_: Any) -> Pipeline:
        return Pipeline()

    def zrange(self, *_: Any, **__: Any) -> list[Any]:
        return []

    def zrangebyscore(self, *_: Any, **__: Any) -> list[Any]:
        return []


class FullStore(Store):
    """A result store that is out of memory."""

    def set(self, *_: Any, **__: Any) -> None:
        raise OutOfMemoryError("command not allowed when used memory > 'maxmemory'.")


class UnreachableStore(Store):
    """A result store that refuses connections."""

    def ping(self) -> None:
        raise RedisError("Connection refused")


class FakeBroker:
    """Canned replies of the HTTP API; the integration tests use a real broker."""

    vhost = "/"

    def __init__(self, queues: dict[str, Queue], nodes: tuple[Node, ...], declared: Declared) -> None:
        self._queues, self._nodes, self._declared = queues, nodes, declared

    def queues(self) -> dict[str, Queue]:
        return self._queues

    def nodes(self) -> tuple[Node, ...]:
        return self._nodes

    def members_down(self) -> dict[str, list[str]]:
        return {}

    def version(self) -> str:
        return VERSION

    def declared(self) -> Declared:
        return self._declared

    def scoped(self, kind: str) -> str:
        return kind

    def listing(self, path: str) -> list[dict[str, Any]]:
        return self._declared.get(path, [])

    def within(self, _: float) -> contextlib.nullcontext[None]:
        return contextlib.nullcontext()


class UnreachableBroker(FakeBroker):
    """A broker whose HTTP API is unreachable."""

    def __init__(self) -> None:
        super().__init__({}, (), {})

    def nodes(self) -> tuple[Node, ...]:
        raise ClusterUnreachableError("RabbitMQ's HTTP API does not answer")


def status_of(*arguments: Any) -> status.Status:
    return status.judge(facts.collect(*arguments))


def collect(  # noqa: PLR0913, PLR0917
    control: Control | None = None,
    queues: dict[str, Queue] = QUEUES,
    nodes: tuple[Node, ...] = (NODE,),
    services: Any = (),
    declared: Declared = DECLARED,
    cluster: Any = CLUSTER,
) -> status.Status:
    app: Any = App(control or Control())
    broker: Any = FakeBroker(queues, nodes, declared)
    store: Any = Store()
    return status_of(cluster, app, broker, store, lambda: Hosts(tuple(services)))


def all_unreachable() -> status.Status:
    app: Any = App(Control(), "amqp://127.0.0.1:1")
    broker: Any = UnreachableBroker()
    store: Any = UnreachableStore()
    return status_of(CLUSTER, app, broker, store, lambda: Hosts(()))


def test_healthy_cluster_has_no_problems() -> None:
    found = collect()
    assert found.problems == ()
    cpu = found.nodes[0]
    assert (cpu.name, cpu.pool, cpu.done) == ("cpu@localhost", "prefork", 5)


@pytest.mark.parametrize(
    ("state", "problem"),
    [({"known": True}, ""), ({"known": False}, "consumes nothing until"), ({}, "cannot pause a queue")],
)
def test_a_paused_queue_is_healthy_if_its_nodes_know_of_it(state: dict[str, bool], problem: str) -> None:
    control, record = Control(), pauses.Pause("cpu", "ann", "2026-12-29T15:00:00+00:00", "a [bad] day")
    stats = control.stats()
    stats["cpu@localhost"]["clusterkit_pauses"] = state
    control.stats = lambda: stats  # type: ignore[method-assign]
    app: Any = App(control)
    broker: Any = FakeBroker({**QUEUES, "cpu": Queue("cpu", "quorum", 7, 0, 0)}, (NODE,), DECLARED)
    store: Any = Store()
    store[f"{pauses.PREFIX}cpu"] = json.dumps(record.to_json())
    found = status_of(CLUSTER, app, broker, store, lambda: Hosts(()))
    assert [problem in actual for actual in found.problems] == ([True] if problem else [])
    views.show(found, Console(file=(output := io.StringIO()), width=200))
    assert "queue cpu was paused by ann at 2026-12-29T15:00:00+00:00: a [bad] day" in output.getvalue()


def test_reports_a_node_that_an_interrupted_deployment_left_running_twice() -> None:
    old, new = (ServiceStatus("localhost", name, "running", 7, 60) for name in ("worker-cpu", "worker-cpu.b"))
    assert collect(services=(replace(old, state="retiring"), new)).problems == ()
    (problem,) = collect(services=(old, new)).problems
    assert "side by side: cpu@localhost" in problem


class WithStray(Control):
    """A cluster in which a worker that is not in the inventory replies first, and the limit applies."""

    def inspect(self, *_: Any, **options: Any) -> Control:
        self.limit = options["limit"]
        return self

    def _first(self, replies: dict[str, Any]) -> dict[str, Any]:
        return dict([("cpu@gone", replies["cpu@localhost"]), *replies.items()][: self.limit])

    def stats(self) -> dict[str, Any]:
        return self._first(super().stats())

    def active_queues(self) -> dict[str, Any]:
        return self._first(super().active_queues())

    def active(self) -> dict[str, Any]:
        return self._first(super().active())


def test_reports_a_stray_worker_and_no_healthy_node_in_its_place() -> None:
    (problem,) = collect(WithStray()).problems
    assert problem.startswith("worker node cpu@gone: is not in the inventory")
    app: Any = App(WithStray())
    assert [node.problem for node in status.nodes(CLUSTER, app)] == [""] * len(CLUSTER.expected_nodes())


def test_reports_broker_node_down_or_missing() -> None:
    (problem,) = collect(nodes=(replace(NODE, running=False),)).problems
    assert (
        problem == "broker node rabbit@localhost is down, or cut off from the others:"
        " start it with `clusterkit up`"
    )
    (problem,) = collect(nodes=()).problems
    assert problem == (
        "the broker has 0 nodes (), but the inventory has 1: run `clusterkit up` to join the missing nodes"
    )


@pytest.mark.parametrize("name", ["cpu", "celery_delayed_3", "celery.dead"])
@pytest.mark.parametrize(("replicas", "brokers"), [(1, 3), (2, 3), (3, 3), (3, 5), (1, 1)])
def test_a_queue_needs_a_replica_on_every_broker(name: str, replicas: int, brokers: int) -> None:
    names = tuple(f"rabbit@h{number}" for number in range(brokers))
    cluster = CLUSTER.model_copy(update={"members": {**CLUSTER.members, "brokers": ("localhost",) * brokers}})
    queues = QUEUES | {name: replace(QUEUES[name], members=names[:replicas])}
    nodes = tuple(replace(NODE, name=node) for node in names)
    blockers = collect(queues=queues, nodes=nodes, cluster=cluster).blockers
    assert [blocker.partition(":")[0] for blocker in blockers] == [
        f"broker node {node} has no replica of queue {name}" for node in names[replicas:]
    ]


def test_three_replicas_are_enough_on_a_larger_existing_broker() -> None:
    queue = replace(QUEUES["cpu"], members=("a", "b", "c"))
    assert not missing_replicas([queue], ["cpu"], ["a", "b", "c", "d", "e"])


def of_members(node: str, queues: list[str]) -> Finding:
    (finding,) = diagnose(Facts(setup_of(CLUSTER), MembersDown({node: queues})))
    return finding


def test_warns_before_restarting_the_only_broker() -> None:
    step = of_members(NODE.name, ["cpu"]).fix
    assert step.endswith("but save the messages first: docs/howto/brokers.md#a-single-broker")


def test_reports_critical_queue_without_the_raft_status_api() -> None:
    members = ["rabbit@h1", "rabbit@h2", "rabbit@h3"]
    queues = [{"name": name, "members": members, "online": members} for name in ("cpu", "io")]
    answers = {"health/checks/node-is-quorum-critical": {"queues": [{"name": "io"}]}}
    ((node, down),) = quorum_members.members_down(queues, members, answers.get, "/").items()
    problem = str(of_members(node, down))
    assert problem.startswith("all broker nodes run, but a replica of queue io is down")
    assert "run `clusterkit broker restart`, which repairs" in problem


def test_asks_for_no_more_raft_states_if_the_first_three_requests_fail() -> None:
    queues = [{"name": name, "members": "abc", "online": "abc"} for name in "vwxyz"]
    asked: list[str] = []

    def query(path: str) -> object:
        asked.append(path)
        return {"queues": queues} if path.startswith("health") else None

    down = quorum_members.members_down(queues, "abc", query, "/")
    assert (down, len(asked[1:])) == ({quorum_members.UNKNOWN: [*"vwxyz"]}, 3)


def test_reports_unresponsive_worker_node() -> None:
    control = Control()
    control.stats = dict  # type: ignore[method-assign]
    assert collect(control).problems[0] == (
        "worker node cpu@localhost: does not answer: cause unknown; if this lasts more than a minute,"
        " check the log with `clusterkit logs --service worker-cpu`,"
        " then restart with `clusterkit cluster restart worker-cpu`"
    )


def test_reports_worker_node_with_the_wrong_pool() -> None:
    control = Control()
    control.pools = {"io@localhost": "celery.concurrency.gevent:TaskPool"}
    (problem,) = collect(control).problems
    assert "io@localhost: runs the gevent pool, but the inventory specifies prefork" in problem


@pytest.mark.parametrize(
    ("queue", "expected"),
    [
        (replace(QUEUES["cpu"], type="classic"), "queue cpu is a classic queue"),
        (None, "queue cpu is not declared"),
    ],
)
def test_reports_missing_or_classic_queue(queue: Queue | None, expected: str) -> None:
    queues = {name: found for name, found in {**QUEUES, "cpu": queue}.items() if found}
    assert expected in str(collect(queues=queues).problems)


def test_reports_no_consumer_only_if_workers_confirm_it() -> None:
    queues = {**QUEUES, "cpu": replace(QUEUES["cpu"], consumers=0)}
    assert collect(queues=queues).problems == (), "a worker consumes it; the broker's count is stale"
    control = Control()
    control.active_queues = dict  # type: ignore[method-assign]
    assert "queue cpu has no consumer" in str(collect(control, queues=queues).problems)


class HandedOver(Control):
    """The node cpu runs in its second slot while the first finishes its tasks."""

    def _moved(self, answers: dict[str, Any], old: Any) -> dict[str, Any]:
        return {**answers, "cpu.b@localhost": answers["cpu@localhost"], "cpu@localhost": old}

    def stats(self) -> dict[str, Any]:
        answers = super().stats()
        return self._moved(answers, answers["cpu@localhost"])

    def active_queues(self) -> dict[str, Any]:
        return self._moved(super().active_queues(), [])

    def active(self) -> dict[str, Any]:
        return self._moved(super().active(), [{"id": "1"}, {"id": "2"}])


def test_picks_the_consuming_slot_and_accepts_a_retiring_node() -> None:
    services = (ServiceStatus("localhost", "worker-cpu", "retiring", 1, 9),)
    found = collect(HandedOver(), services=services)
    assert found.problems == ()
    assert (found.nodes[0].name, found.nodes[0].celery_name) == ("cpu@localhost", "cpu.b@localhost")
    last = found.nodes[-1]
    assert (last.name, last.celery_name, last.retiring, last.running) == (
        "cpu@localhost",
        "cpu@localhost",
        True,
        2,
    )
    output = io.StringIO()
    views.show(found, Console(file=output, width=140))
    assert "retiring as cpu@localhost, 2 tasks running" in output.getvalue()


def test_picks_the_new_pool_while_the_old_worker_still_lists_its_queues() -> None:
    old = NodeStatus("io@h1", "gevent", 4, ("io",), 1, 0, 0, 9, "")
    new = replace(old, pool="threads")
    wanted = WorkerNode(name="io", pool="threads", queues=("io",))
    assert status._serving("io@h1", wanted, [old, new]) == new
    assert "runs the gevent pool" in status._serving("io@h1", wanted, [old]).problem


def test_obsolete_queue_is_a_problem_only_if_it_has_messages() -> None:
    old = Queue("invoices", "quorum", 3, 0, 0)
    (problem,) = collect(queues={**QUEUES, "invoices": old}).problems
    assert "queue invoices is not in the inventory any more and holds 3 messages" in problem
    assert "clusterkit queue remove invoices --to default" in problem
    found = collect(queues={**QUEUES, "invoices": replace(old, ready=0)})
    assert (found.problems, found.to_json()["healthy"]) == ((), True)
    assert "clusterkit queue remove invoices" in str(found.remarks)


def test_the_apps_own_queue_is_no_problem() -> None:
    own, cluster = Queue("indexer", "classic", 3, 0, 0), CLUSTER.model_copy(update={"app_queues": ("*",)})
    (problem,) = collect(queues={**QUEUES, "indexer": own}).problems
    assert "add it to `app_queues`" in problem
    found = collect(queues={**QUEUES, "indexer": own}, cluster=cluster)
    assert (found.problems, "indexer" in str(found.remarks)) == ((), False)
    old = replace(own, name="invoices", type="quorum", settings={"dead-letter-exchange": "celery.dead"})
    (problem,) = collect(queues={**QUEUES, "invoices": old}, cluster=cluster).problems
    assert "queue invoices is not in the inventory any more" in problem


@pytest.mark.parametrize(("counted", "delayed"), [(True, 2), (False, None)])
def test_delayed_tasks_are_unknown_while_a_delay_queue_has_no_statistics(
    counted: bool, delayed: int | None
) -> None:
    first = replace(QUEUES["celery_delayed_0"], ready=2)
    second = replace(QUEUES["celery_delayed_1"], counted=counted)
    assert collect(queues={**QUEUES, first.name: first, second.name: second}).delayed == delayed


def test_reports_deleted_queue_that_delayed_tasks_target() -> None:
    way = {"source": DELAY_EXCHANGE, "destination": "celery", "destination_type": "exchange"}
    declared = {**DECLARED, "bindings": [*DECLARED["bindings"], {**way, "routing_key": "#.gone"}]}
    assert "queue gone was deleted" in str(collect(declared=declared).remarks)
    queues = {**QUEUES, "celery_delayed_0": replace(QUEUES["celery_delayed_0"], held=32)}
    assert "clusterkit queue remove gone" in str(collect(queues=queues, declared=declared).problems)


@pytest.mark.parametrize(("ready", "remarks"), [(80, 0), (81, 1)])
def test_due_tasks_wait_only_for_a_queue_that_may_refuse_them(ready: int, remarks: int) -> None:
    due = replace(QUEUES["celery_delayed_due.cpu"], held=3)
    cpu = replace(QUEUES["cpu"], ready=ready, settings={"max-length": 100})
    found = collect(queues={**QUEUES, due.name: due, cpu.name: cpu})
    assert not found.problems
    assert [remark.partition(":")[0] for remark in found.remarks] == remarks * [
        "queue cpu is nearly full, and 3 due tasks wait for room"
    ]


def test_advises_to_resume_a_full_queue_that_is_paused() -> None:
    full = replace(QUEUES["cpu"], ready=101, settings={"max-length": 100})
    app: Any = App(Control())
    broker: Any = FakeBroker({**QUEUES, "cpu": full}, (NODE,), DECLARED)
    store: Any = Store()
    pause = pauses.Pause("cpu", "ann", "2026-12-29T15:00:00+00:00", "")
    store[f"{pauses.PREFIX}cpu"] = json.dumps(pause.to_json())
    status = status_of(CLUSTER, app, broker, store, lambda: Hosts(()))
    (problem,) = (problem for problem in status.problems if "is full" in problem)
    assert "clusterkit queue resume cpu" in problem


def without(section: str, name: str) -> Declared:
    """Return the declared topology without one object."""
    return {**DECLARED, section: [item for item in DECLARED[section] if item.get("name") != name]}


@pytest.mark.parametrize(("timeout", "problems"), [(1, 1), (10**10, 0)])
def test_reports_only_a_consumer_timeout_that_is_too_short(timeout: int, problems: int) -> None:
    declared = fitted(topology.declared(CLUSTER), VERSION)
    (policy,) = (policy for policy in declared["policies"] if policy["name"] == "cpu")
    policy["definition"]["consumer-timeout"] = timeout
    assert len(collect(declared=declared).problems) == problems


def test_reports_a_missing_route_to_the_delay_queues() -> None:
    others = [binding for binding in DECLARED["bindings"] if not binding["routing_key"].startswith("0.")]
    (problem,) = collect(declared={**DECLARED, "bindings": others}).problems
    assert "binding celery_delayed_27 -> celery_delayed_26" in problem


def test_reports_missing_queues_exchanges_bindings_and_policies() -> None:
    queues = {name: queue for name, queue in QUEUES.items() if name != "celery.dead"}
    assert collect(queues=queues).problems == ("queue celery.dead is not declared: clusterkit up",)
    for declared, expected in (
        (without("exchanges", "celery.dead"), "exchange celery.dead is not declared"),
        ({**DECLARED, "bindings": DECLARED["bindings"][1:]}, "binding celery.dead -> celery.dead is not"),
        (without("policies", "cpu"), "policy cpu is different from the inventory"),
        (
            {**DECLARED, "policies": [policy | {"apply-to": "exchanges"} for policy in DECLARED["policies"]]},
            "different from the inventory",
        ),
        ({**DECLARED, "exchanges": []}, "exchange celery.failed and 32 more are not declared"),
    ):
        (problem,) = collect(declared=declared).problems
        assert expected in problem


@pytest.mark.parametrize(
    ("entry", "command"),
    [
        (releases.new_entry("old", "rollback", ".", {}, pinned=True), "clusterkit rollback old --code-only"),
        (
            releases.new_entry("fix", "release", "fix", {}, pinned=True),
            "clusterkit release --app-source fix",
        ),
        (releases.new_entry("one", "release", ".", {}), "clusterkit release"),
    ],
    ids=["a rollback", "another source", "the same release again"],
)
def test_unfinished_release_is_resumed_with_its_original_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, entry: ReleaseEntry, command: str
) -> None:
    record = releases.Record(tmp_path / "releases.json", [])
    monkeypatch.setattr(releases.Record, "load", lambda _: record)
    record.deployed("one", "up", ".", {})
    record.start(entry)
    (problem,) = collect().problems
    assert f": run `{command}` to finish it" in problem
    assert ("to roll back" in problem) == (entry.id == "fix")


def test_advises_undraining_a_host_that_consumes_the_queue(inventory: Inventory) -> None:
    inventory.nodes("name: cpu, queues: [cpu, default], hosts: [h1]", "name: io, queues: [io], hosts: [h2]")
    cluster = inventory.load()
    cluster.state_dir.mkdir(parents=True)
    for host in ("h1", "h2"):
        drain_marks.mark(cluster, host, "")
    queues = {"io": replace(QUEUES["io"], consumers=0)}
    known = facts.ClusterState(drain_marks.without(cluster), 0, Hosts(()), queues=queues)
    found = status.judge(known).findings
    (command,) = (problem.fix for problem in found if problem.what == "queue io has no consumer")
    assert command == "clusterkit host undrain h2 --cluster test"


def test_reports_full_queue() -> None:
    limit = topology.DEAD_LETTERS_MAX_LENGTH
    full = replace(QUEUES["celery.dead"], ready=limit, settings={"max-length": limit})
    (problem,) = collect(queues={**QUEUES, "celery.dead": full}).problems
    assert "celery.dead is full" in problem
    assert "clusterkit failed list --dead" in problem


@pytest.mark.parametrize(
    ("ready", "each", "kind", "setting"),
    [
        (104_856, 100, "", ""),
        (104_857, 100, "remarks", "failed_max_length"),
        (131_071, 100, "problems", "failed_max_length"),
        (820, 2**20, "remarks", "failed_max_mib"),
        (101, 10 * 2**20, "problems", "failed_max_mib"),
    ],
)
def test_reports_a_full_or_nearly_full_queue_of_failed_tasks(
    ready: int, each: int, kind: str, setting: str
) -> None:
    (policy,) = (policy["definition"] for policy in DECLARED["policies"] if policy["name"] == "celery.failed")
    queue = Queue("celery.failed", "quorum", ready, 1, 1, settings=policy, size=(ready + 1) * each)
    found = collect(queues={**QUEUES, queue.name: queue})
    assert len(found.findings) == bool(kind)
    assert not kind or setting in getattr(found, kind)[0]
    assert not found.blockers


@pytest.mark.parametrize(
    ("change", "is_outdated"),
    [
        ({"max-length": 1_000_000, "max-length-bytes": 2**34}, False),
        ({"max-length": 10_000}, True),
        ({"overflow": "drop-head"}, True),
    ],
)
def test_accepts_the_limits_of_a_larger_disk_for_failed_tasks(
    change: dict[str, Any], is_outdated: bool
) -> None:
    policies = [
        policy | {"definition": policy["definition"] | change}
        if policy["name"] == "celery.failed"
        else policy
        for policy in DECLARED["policies"]
    ]
    problems = collect(declared={**DECLARED, "policies": policies}).problems
    assert ["policy celery.failed is different" in problem for problem in problems] == [True] * is_outdated


def test_a_missed_periodic_task_does_not_block_maintenance(monkeypatch: pytest.MonkeyPatch) -> None:
    entry = {"name": "report", "due": "2020-01-01T00:00:00+00:00", "missed": True}
    monkeypatch.setattr(timetable, "entries", lambda _: [entry])
    found = collect(nodes=(replace(NODE, memory_alarm=True),))
    (failing,) = set(found.problems) - set(found.blockers)
    assert failing.startswith("periodic task 'report' was due")
    assert found.blockers


def test_counts_the_kept_failures_of_a_healthy_cluster() -> None:
    found = collect(queues={**QUEUES, "celery.failed": replace(QUEUES["celery.failed"], ready=3)})
    assert (found.to_json()["failed"], found.findings) == (3, ())
    assert dict(views._facts(found))["kept"].startswith("3 failed tasks")


def test_reports_dead_letters_blocked_in_their_queue() -> None:
    (problem,) = collect(
        queues={**QUEUES, "cpu": replace(QUEUES["cpu"], held=2, samples=Samples(held=(2, 2)))}
    ).problems
    assert "2 dead letters cannot leave queue cpu: cause unknown; run `clusterkit up`" in problem


def test_reports_unfinished_release_unless_it_is_in_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    record = releases.Record(tmp_path / "releases.json", [])
    monkeypatch.setattr(releases.Record, "load", lambda _: record)
    record.deployed("one", "up", ".", {})
    record.start(releases.new_entry("two", "release", ".", {}))
    (problem,) = collect().problems
    assert problem == (
        "release two did not reach all worker hosts: run `clusterkit release` to finish it,"
        " or `clusterkit rollback one` to roll back"
    )
    monkeypatch.setattr(
        lock, "holder", lambda _: audit.AuditEntry("now", "alice@control", 1, "cluster release")
    )
    assert collect().problems == ()


def test_worker_nodes_are_unknown_during_a_broker_alarm() -> None:
    found = collect(nodes=(replace(NODE, memory_alarm=True),))
    (problem,) = found.problems
    assert problem.startswith("the broker is blocking publishers: rabbit@localhost: memory alarm: ")
    assert (found.nodes, found.unknown) == ((), ("worker nodes",))


def test_reports_unreachable_components_and_marks_their_data_unknown() -> None:
    found = all_unreachable()
    assert [problem.partition(":")[0].partition(" at ")[0] for problem in found.problems] == [
        "the broker of cluster 'local'",
        "the result store did not answer",
    ]
    assert found.unknown == ("brokers", "worker nodes", "queues")
    output = io.StringIO()
    views.show(found, Console(file=output, width=140))
    assert "unknown   brokers, worker nodes, queues\n" in output.getvalue()


def test_replicas_that_could_not_be_checked_are_a_problem(monkeypatch: pytest.MonkeyPatch) -> None:
    def time_out(_: FakeBroker) -> None:
        raise ClusterUnreachableError("timed out")

    monkeypatch.setattr(FakeBroker, "members_down", time_out)
    (problem,) = collect().problems
    assert problem.startswith("the queues' replicas could not be checked: timed out")


def test_reports_full_result_store() -> None:
    app: Any = App(Control())
    broker: Any = FakeBroker(QUEUES, (NODE,), DECLARED)
    full: Any = FullStore()
    (problem,) = status_of(CLUSTER, app, broker, full, lambda: Hosts(())).problems
    assert problem.startswith("the result store rejects writes, so tasks cannot finish: command not")


def test_advice_under_make_dev_names_it_instead_of_commands_that_it_blocks() -> None:
    class Silent(Control):
        def stats(self) -> dict[str, Any]:
            return {}

    app: Any = App(Silent())
    broker: Any = FakeBroker({**QUEUES, "cpu": Queue("cpu", "quorum", 0, 0, 0)}, (NODE,), DECLARED)
    store: Any = Store()
    down = (ServiceStatus("localhost", name, "exited", 0, 0) for name in ("scheduler", "flower"))
    hosts = Hosts(tuple(down), dev_source="/project")
    found = status_of(CLUSTER, app, broker, store, lambda: hosts).problems
    save = ": fix the error that `clusterkit dev` shows in its terminal, and save the file"
    app_problem, flower = found
    assert app_problem.splitlines()[0].endswith(save)
    for what in ("worker node cpu@", "service scheduler ", "queue cpu has no consumer"):
        assert f"\n  - {what}" in app_problem
    assert flower.startswith(
        "service flower on localhost: exited: first stop `clusterkit dev` with Ctrl-C; check"
    )


def test_missing_metrics_are_unknown_rather_than_zero() -> None:
    """Just after a broker node stops, RabbitMQ reports no consumers although the workers still consume."""
    control = Control()
    answers = control.stats()
    del answers["io@localhost"]
    control.stats = lambda: answers  # type: ignore[method-assign]
    queues = {**QUEUES, "cpu": replace(QUEUES["cpu"], consumers=0)}
    found = collect(control, queues)
    reported = found.to_json()
    assert [queue["name"] for queue in reported["queues"] if queue["consumers"] is None] == ["cpu"]
    assert [node["name"] for node in reported["nodes"] if node["running"] is None] == ["io@localhost"]
    output = io.StringIO()
    views.show(found, Console(file=output, width=140))
    assert re.search(r"cpu +quorum +unknown +unknown +unknown", output.getvalue())


def test_reports_stopped_service() -> None:
    services = (ServiceStatus("localhost", "flower", "fatal", 0, 0),)
    (problem,) = collect(services=services).problems
    assert problem == (
        "service flower on localhost: fatal: check the log with `clusterkit logs --service flower`,"
        " then start the service with `clusterkit cluster restart flower`"
    )


@pytest.mark.parametrize(
    ("seconds", "expected"), [(5, "5s"), (61, "1m"), (3700, "1h 1m"), (200_000, "2d 7h")]
)
def test_formats_durations(seconds: int, expected: str) -> None:
    assert duration(seconds) == expected


def test_every_problem_names_a_command() -> None:
    control = Control()
    control.stats = dict  # type: ignore[method-assign]
    states = ("stopped", "fatal", "unreachable")
    found = collect(
        control,
        queues={
            "cpu": replace(QUEUES["cpu"], type="classic"),
            "io": replace(QUEUES["io"], consumers=0, ready=10**9),
            "celery.dead.notices": Queue("celery.dead.notices", "quorum", 1, 0, 0),
            "invoices": Queue("invoices", "quorum", 3, 0, 0),
        },
        nodes=(replace(NODE, running=False), replace(NODE, name="rabbit@h2")),
        services=[ServiceStatus("localhost", f"s{state}", state, 0, 0) for state in states],
        declared={**DECLARED, "policies": DECLARED["policies"][1:]},
    )
    problems = (*found.problems, *all_unreachable().problems)
    assert len(problems) > 8
    assert [problem for problem in problems if "clusterkit " not in problem] == []


def test_lists_expired_certificate_first_and_shows_the_expiry(monkeypatch: pytest.MonkeyPatch) -> None:
    now = datetime(2026, 5, 1, tzinfo=UTC)
    shown = (
        ServedCertificate("h1", "amqp", now - timedelta(days=3)),
        ServedCertificate("h2", "flower", now + timedelta(days=300)),
    )
    certificates = Certificates(now + timedelta(days=3000), shown, now)
    monkeypatch.setattr("clusterkit.ops.health.certificates.check", lambda _: certificates)
    found = collect(nodes=())
    assert "the certificate of h1 expired on 2026-04-28 00:00 UTC" in found.problems[0]
    assert len(found.problems) == 2
    assert found.to_json()["certificates"]["hosts"][1]["days_left"] == 300
    json.dumps(found.to_json())
    output = io.StringIO()
    views.show(found, Console(file=output, width=140))
    assert "certs     valid until 2026-04-28 00:00 UTC (first to expire: h1)" in output.getvalue()


def test_shows_last_successful_backup(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(audit, "path", lambda _: tmp_path / "audit.jsonl")
    start = datetime.now(UTC) - timedelta(days=2, hours=4, minutes=1)
    for days, command, error in ((0, "backup", None), (1, "backup", OSError()), (1, "up", None)):
        since = (start + timedelta(days=days)).isoformat()
        entry = audit.AuditEntry(since, "alice@control", 1, f"cluster {command} --cluster local")
        entry.end(error, 1)
        audit.write(CLUSTER, entry)
    output = io.StringIO()
    views.show(collect(), Console(file=output, width=140))
    assert "backup    2d 4h ago\n" in output.getvalue()


def test_private_cluster_shows_no_certificates() -> None:
    found = collect()
    assert (found.problems, found.to_json()["certificates"]) == ((), None)
    output = io.StringIO()
    views.show(found, Console(file=output, width=140))
    assert "certs" not in output.getvalue()


def test_the_tables_show_nodes_queues_and_problems() -> None:
    output = io.StringIO()
    views.show(collect(nodes=(replace(NODE, disk_alarm=True),)), Console(file=output, width=120))
    for words in ("Queues", "celery.dead", "problem", "disk alarm", "http://127.0.0.1:24555/"):
        assert words in output.getvalue()


class Deferring(Control):
    """A node that defers a task that it does not have."""

    def stats(self) -> dict[str, Any]:
        found = super().stats()
        found["cpu@localhost"]["clusterkit_incompatible"] = {"shop.new": "no such task"}
        return found


def test_remarks_on_tasks_that_wait_for_another_release() -> None:
    found = collect(Deferring())
    assert not found.problems
    assert found.remarks == (
        (
            "worker node cpu@localhost defers calls of 'shop.new' ('no such task'):"
            " deploy a release that can run them, or they fail after 600 s"
        ),
    )


class Stuck(Control):
    """A node that has recovered leaked messages and pool slots."""

    def stats(self) -> dict[str, Any]:
        found = super().stats()
        last = [{"task": "shop.ping", "id": "1", "when": 0.0}]
        found["cpu@localhost"]["clusterkit_stuck"] = {"messages": 2, "slots": 1, "last": last}
        return found


def test_shows_recovered_message_and_slot_leaks() -> None:
    found = collect(Stuck())
    assert not found.problems, "the leak was recovered"
    out = io.StringIO()
    views.show(found, Console(file=out, width=200))
    assert (
        "cpu@localhost recovered 2 leaked messages and 1 leaked slot, most recently shop.ping[1]"
        in out.getvalue()
    )
    node = next(node for node in found.to_json()["nodes"] if node["name"] == "cpu@localhost")
    assert node["stuck"]["last"][0]["id"] == "1"


@pytest.mark.parametrize("state", ["unreachable", "no answer in time"])
def test_does_not_advise_restarting_the_workers_of_a_dead_host(state: str) -> None:
    control = Control()
    control.stats = dict  # type: ignore[method-assign]
    dead = collect(control, services=[ServiceStatus("localhost", "host", state, 0, 0)])
    (problem,) = dead.problems
    assert problem.startswith("host localhost ")
    assert "\n  - worker node cpu@localhost: does not answer" in problem
    assert "cluster restart" not in problem
    other = collect(control, services=[ServiceStatus("h2", "host", state, 0, 0)])
    assert any("cluster restart" in problem for problem in other.problems)


def test_shows_a_pinned_release_as_a_remark(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    entry = replace(releases.new_entry("fix", "release", "elsewhere", {}, pinned=True), complete=True)
    monkeypatch.setattr(
        releases.Record, "load", lambda _: releases.Record(tmp_path / "releases.json", [entry])
    )
    found = collect().to_json()
    assert (found["healthy"], found["pinned"]) == (True, "fix")
    assert [finding["id"] for finding in found["findings"]] == ["release-pinned"]
