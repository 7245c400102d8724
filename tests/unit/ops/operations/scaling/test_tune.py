"""Concurrency and prefetch recommendations from task measurements."""

from __future__ import annotations

import io
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest
from celery import Celery
from rich.console import Console

from clusterkit.ops.health import discover
from clusterkit.ops.health.discover import Found, HostResources, NodeUse
from clusterkit.ops.inventory.model.app_settings import AppSettings
from clusterkit.ops.operations.scaling import tune
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.core.config.profiles import PROFILES
from clusterkit.runtime.errors import BadInputError, UnknownTaskError

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory

START, SECONDS = 1_000.0, 10.0


def host(*nodes: NodeUse, cores: int = 4, available: int = 8_000) -> HostResources:
    return HostResources("h1", cores, cores, 16_000, available, 0.0, 0.0, nodes, START, START + SECONDS)


def use(pool: Any = "prefork", slots: int = 2, cores: float = 2.0, memory: int = 150) -> NodeUse:
    return NodeUse("cpu", pool, slots, cores, memory, slots + 1 if pool == "prefork" else 1)


def ran(count: int, seconds: float) -> list[float]:
    return [seconds] * count


def proposed(
    durations: list[float],
    of: HostResources,
    pool: str = "prefork",
    max_cores: int | None = None,
    gpus: int = 0,
) -> tune.Proposal:
    node: Any = SimpleNamespace(
        name="cpu", pool=pool, concurrency="auto", prefetch_multiplier=1, max_cores=max_cores, gpus=gpus
    )
    return tune.propose(node, [(durations, of.nodes[0], of)], PROFILES["default"])


def test_cpu_bound_tasks_get_one_process_per_core() -> None:
    found = proposed(ran(200, 0.1), host(use(cores=2.0)))
    assert (found.share, found.better_concurrency, found.better_prefetch) == (1.0, 4, 1)


def test_half_idle_tasks_get_two_processes_per_core() -> None:
    assert proposed(ran(200, 0.1), host(use(cores=1.0))).better_concurrency == 8


def test_io_bound_tasks_get_the_maximum_per_core_and_a_pool_hint() -> None:
    found = proposed(ran(20, 1.0), host(use(cores=0.02)))
    assert found.better_concurrency == 4 * tune.MAX_PER_CORE
    assert "gevent or threads" in found.why


def test_tasks_that_wait_for_a_gpu_get_no_more_processes() -> None:
    assert proposed(ran(20, 1.0), host(use(cores=0.02)), gpus=2).better_concurrency == 2


def test_subtracts_the_cores_that_other_nodes_use() -> None:
    other = NodeUse("other", "prefork", 2, 2.1, 100, 3)
    assert proposed(ran(200, 0.1), host(use(cores=2.0), other)).better_concurrency == 2


def test_cpu_contention_is_not_mistaken_for_io_wait() -> None:
    found = proposed(ran(200, 0.4), host(use(slots=8, cores=3.9)))
    assert (found.share, found.better_concurrency) == (0.49, 8)
    assert "all busy" in found.why


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_gives_no_advice_while_other_programs_keep_the_host_busy(pool: str) -> None:
    quiet = host(use(pool, cores=0.04))
    assert proposed(ran(2_000, 0.01), replace(quiet, busy=3.0), pool).better
    found = proposed(ran(2_000, 0.01), replace(quiet, busy=3.94), pool)
    assert not found.better
    assert "other programs used 3.9 of the 4 cores of h1" in found.why


def test_advises_if_the_nodes_themselves_keep_the_host_busy() -> None:
    other = NodeUse("other", "prefork", 2, 1.9, 100, 3)
    assert "all busy" in proposed(ran(200, 0.1), replace(host(use(cores=1.9), other), busy=4.0)).why


def test_respects_the_nodes_core_limit() -> None:
    assert proposed(ran(200, 0.1), host(use(cores=2.0)), max_cores=2).better_concurrency == 2


def test_memory_limits_the_process_count() -> None:
    found = proposed(ran(20, 1.0), host(use(cores=0.1), available=125))
    assert found.better_concurrency == 4  # memory for two more at 50 MiB each
    assert "limited by memory" in found.why


def test_recommends_prefetch_for_greenlets_but_not_for_prefork() -> None:
    assert proposed(ran(200, 0.01), host(use())).better_prefetch == 1
    assert proposed(ran(200, 0.01), host(use("gevent")), "gevent").better_prefetch == 10


def test_keeps_the_prefetch_that_celery_batches_needs(inventory: Inventory) -> None:
    inventory.nodes("name: cpu")
    cluster = inventory.load().with_app_settings((AppSettings(batched={"": 20}),))
    (node,), on = cluster.worker_nodes, host(use())
    found = tune.propose(node, [(ran(200, 0.01), use(), on)], PROFILES["default"], cluster.batch_of(node))
    assert (found.prefetch, found.better_prefetch) == (20, 20)


@pytest.mark.parametrize(
    ("seconds", "multiplier"), [(0.0005, 64), (0.002, 50), (0.01, 10), (0.05, 2), (0.1, 1), (60.0, 1)]
)
def test_shorter_tasks_get_more_prefetch(seconds: float, multiplier: int) -> None:
    assert tune.prefetch_for(seconds) == multiplier


@pytest.mark.parametrize(("in_use", "cores", "slots"), [(95, 0.3, 200), (95, 0.95, 100), (30, 0.3, 100)])
def test_doubles_greenlets_if_slots_are_full_and_the_core_is_not(
    in_use: int, cores: float, slots: int
) -> None:
    greenlets = use("gevent", slots=100, cores=cores)
    assert proposed(ran(in_use * 10, 1.0), host(greenlets), "gevent").better_concurrency == slots


def test_counts_only_events_within_the_measurement(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    def listen(_: Any, watch: tune.Watch) -> None:  # two processes, also before and after the measurement
        for number in range(1, 1_001):
            when = START - 20 + number * 0.05
            watch.succeeded({"hostname": "cpu.b@h1", "timestamp": when, "runtime": 0.1, "uuid": "1"})

    monkeypatch.setattr(tune, "listen", listen)
    monkeypatch.setattr(discover, "discover", lambda *_: Found((host(use(cores=2.0)),), {}))
    obstacles = dict.fromkeys(("mail", "never ran"), "a rate limit")
    replies = {
        "cpu.b@h1": {"total": {"mail": 1}, "clusterkit_fast_path": {"obstacles": obstacles}},
        "io@h1": {},
    }
    control = SimpleNamespace(inspect=lambda **_: SimpleNamespace(stats=lambda: replies))
    tuned = tune.tune(inventory.load(), SimpleNamespace(control=control), seconds=SECONDS)
    assert tuned.slow_path == {"cpu": {"a rate limit": ["mail"]}}
    (found,) = tuned.proposals
    assert 199 <= found.tasks <= 201
    assert found.share > 0.98
    assert found.better_concurrency == 4
    assert (tuned.unknown, tuned.seconds) == ({"io": 0}, SECONDS)


def test_keeps_sample_tasks_in_flight_until_stopped() -> None:
    watch, sent = tune.Watch(), []

    def send(*_: Any, task_id: str, **__: Any) -> None:
        sent.append(task_id)
        assert len(watch.in_flight) <= 5
        if len(sent) % 5 == 0:  # four of every five succeed
            for event in sent[-4:]:
                watch.succeeded({"hostname": "cpu@h1", "timestamp": 1.0, "runtime": 0.1, "uuid": event})
        if len(watch.in_flight) == 5:
            watch.stopped.set()

    watch.listening.set()
    app: Any = SimpleNamespace(send_task=send)
    give_up = threading.Timer(120, watch.stopped.set)
    give_up.start()
    tune.feed(app, tune.Sample("work", "cpu", [], {}, 5), watch)
    give_up.cancel()
    assert len(sent) > 5
    assert len(watch.in_flight) == 5


def test_sample_needs_a_deployed_task_and_list_or_object_arguments() -> None:
    tasks: dict[str, str | None] = {"tasks.work": "cpu"}
    file = ClusterFile("c", "operator", "", "", ("cpu",), "cpu", "tasks:app", tasks=tasks)
    app: Any = SimpleNamespace(conf=SimpleNamespace(clusterkit_cluster_file=file))
    sample = tune.Sample.of(app, "tasks.work", '{"n": 3}', 7)
    assert sample == tune.Sample("tasks.work", "cpu", [], {"n": 3}, 7)
    with pytest.raises(UnknownTaskError) as refused:
        tune.Sample.of(app, "tasks.wrok", "[]", 7)
    assert "did you mean tasks.work" in str(refused.value.next_step)
    with pytest.raises(BadInputError, match="neither a list nor an object"):
        tune.Sample.of(app, "tasks.work", "30", 7)


def changed(node: str, pool: Any, *, slots: int = 2, prefetch: int = 1) -> tune.Proposal:
    return tune.Proposal(node, pool, 100, 0.1, 0.1, 1.0, 2, slots, 1, prefetch, "")


def test_describes_the_side_effects_of_proposals(inventory: Inventory) -> None:
    inventory.nodes(
        *(f"name: {name}, queues: [{name}], time_limit: 3600" for name in ("default", "cpu", "io"))
    )
    cluster = inventory.load()
    assert not list(tune.effects(cluster, [changed("cpu", "prefork", slots=4)]))
    (threads,) = tune.effects(cluster, [changed("io", "threads", slots=4)])
    assert threads.startswith("io will be replaced")
    node, brokers = tune.effects(cluster, [changed("cpu", "prefork", prefetch=64)])
    assert node.startswith("cpu will be replaced")
    assert "a stuck worker node could then hold a message for" in brokers
    assert "64 x 3600 s" in brokers
    short = cluster.model_copy(
        update={"worker_nodes": tuple(n.model_copy(update={"time_limit": 20}) for n in cluster.worker_nodes)}
    )
    assert len(list(tune.effects(short, [changed("cpu", "prefork", prefetch=64)]))) == 1


def test_explains_why_a_node_was_not_measured(inventory: Inventory) -> None:
    inventory.nodes("name: cpu, queues: [cpu], task_events: false", "name: long, queues: [io, default]")
    output = io.StringIO()
    tuning = tune.Tuning((), {"cpu": 0, "long": 3}, 30.0)
    tune.show(inventory.load(), tuning, Console(file=output, width=200))
    cpu, other = output.getvalue().splitlines()
    assert cpu == "cpu: cannot be measured because it has `task_events: false`"
    assert "3 tasks in 30 s are too few" in other


def test_stops_listening_although_events_keep_arriving() -> None:
    app, watch = Celery(broker="memory://", set_as_current=False), tune.Watch()
    app.conf.broker_transport_options = {"polling_interval": 0.01}
    with ThreadPoolExecutor(1) as pool, app.events.default_dispatcher() as events:
        listening, deadline = pool.submit(tune.listen, app, watch), time.monotonic() + 60
        watch.listening.wait(60)
        watch.stopped.set()
        while not listening.done():
            assert time.monotonic() < deadline
            events.send("worker-heartbeat")
            time.sleep(0.01)
        listening.result()
