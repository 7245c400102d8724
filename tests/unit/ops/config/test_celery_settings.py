"""The app's value of a Celery setting is the default, unless it breaks a guarantee. Overrides are shown."""

from __future__ import annotations

import json
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pytest
from celery import Celery
from celery.app.defaults import DEFAULTS

from clusterkit.ops.compose import plan
from clusterkit.ops.config import app_report, app_settings, topology
from clusterkit.ops.config.roles import worker
from clusterkit.ops.state.sharing import snapshot
from clusterkit.runtime.configuration import configure, join
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.core.config import celery_settings as rules
from clusterkit.runtime.core.config.profiles import HOLD_VARIABLE
from clusterkit.runtime.release.checks.collect import settings
from clusterkit.runtime.release.checks.rules import of_settings
from tests.tools.settingstable import OTHER_BACKENDS, UNCHANGED

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory

FILE = ClusterFile("unit", "worker", "amqp://b//", "redis://:s@r:2/0", ("default",), "default", "shop")
KEPT = {*UNCHANGED.split(), *(name for name in DEFAULTS if name.startswith(OTHER_BACKENDS))}


def joined(**own: Any) -> Celery:
    """Return a worker's app whose settings come from an object with a namespace, like Django's."""
    app = Celery("unit", set_as_current=False)
    app.config_from_object(
        {f"CELERY_{name.upper()}": value for name, value in own.items()}, namespace="CELERY"
    )
    return join(configure(app), FILE)


def deploy(cluster: Cluster, app: Celery, **tasks: str | None) -> tuple[Cluster, list[str]]:
    """Return the cluster with the app's settings, and the lines of the deployment's warnings."""
    manifest = json.loads(json.dumps(settings.of(app, tasks)))
    cluster = app_settings.adopted(cluster, manifest)
    return cluster, [line for finding in of_settings(cluster, manifest) for line in finding.subjects]


def test_every_setting_of_celery_is_kept_mapped_or_overridden() -> None:
    classified = [*KEPT, *rules.MAPPED, *rules.OVERRIDES, *rules.REPLACED]
    assert sorted(name for name in classified if not name.startswith("redbeat_")) == sorted(DEFAULTS)


def test_a_worker_has_the_apps_value_of_every_kept_setting(inventory: Inventory) -> None:
    own = dict.fromkeys(KEPT - {"task_default_routing_key"}, "own")  # the router resolves that one to a queue
    app = joined(**own | {"task_annotations": {}, "task_routes": {}})
    assert {name for name in own if app.conf[name] != "own"} == {"task_annotations", "task_routes"}
    assert deploy(inventory.load(), app)[1] == []


def test_every_override_applies_and_is_shown_with_both_values_and_the_reason(inventory: Inventory) -> None:
    own = dict.fromkeys([*rules.OVERRIDES, *rules.REPLACED], 7)
    inventory.settings(result_backend="result_backend: cluster", beat_scheduler="beat_scheduler: cluster")
    app = joined(**own)
    _, lines = deploy(inventory.load(), app)
    shown = {line.partition(" = ")[0]: line for line in lines}
    assert shown.keys() == own.keys()
    for name, rule in rules.OVERRIDES.items():
        assert app.conf[name] != 7, name
        assert shown[name].startswith(f"{name} = 7; clusterkit: ")
        assert shown[name].endswith(f"({rule.reason})") or name == "beat_scheduler"  # has its own finding
    assert shown["task_always_eager"].startswith("task_always_eager = 7; clusterkit: False (")
    assert not rules.weakened(app)


def test_a_value_that_is_as_safe_is_kept(inventory: Inventory) -> None:
    app = joined(worker_proc_alive_timeout=90, beat_max_loop_interval=1, task_acks_late=True)
    assert (app.conf.worker_proc_alive_timeout, app.conf.beat_max_loop_interval) == (90, 1)
    assert deploy(inventory.load(), app)[1] == []


def test_an_override_is_shown_even_if_the_app_sets_celerys_default(inventory: Inventory) -> None:
    (line,) = deploy(inventory.load(), joined(task_acks_late=False))[1]
    assert line.startswith("task_acks_late = False; clusterkit: True (")


def test_warns_about_an_unsafe_value_that_is_assigned_after_configure(inventory: Inventory) -> None:
    app = joined()
    app.conf.finalize().update(task_acks_late=False, task_always_eager=True)
    assert deploy(inventory.load(), app)[1] == ["task_acks_late = False", "task_always_eager = True"]


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("task_time_limit", 43_200, 43_200),
        ("task_soft_time_limit", 29.5, 30),
        ("worker_max_tasks_per_child", 1, 1),
        ("worker_max_memory_per_child", 200_000, "200000K"),
        ("worker_prefetch_multiplier", 4, 4),
        ("worker_concurrency", "3", 3),
        ("worker_pool", "solo", "solo"),
        ("worker_send_task_events", False, False),
    ],
)
def test_a_mapped_setting_is_the_default_of_a_node(
    inventory: Inventory, name: str, value: Any, expected: Any
) -> None:
    inventory.nodes("name: all")
    cluster, lines = deploy(inventory.load(), joined(**{name: value}))
    assert (getattr(cluster.worker_nodes[0], rules.MAPPED[name][0]), lines) == (expected, [])
    cluster.state_dir.mkdir(parents=True)
    snapshot.save_app_settings(cluster)
    assert inventory.load() == cluster
    assert deploy(cluster, joined())[0].worker_nodes[0] == inventory_default(inventory)


def inventory_default(inventory: Inventory) -> Any:
    for file in inventory.load().state_dir.iterdir():
        file.unlink()
    return inventory.load().worker_nodes[0]


def test_the_inventory_has_precedence(inventory: Inventory) -> None:
    inventory.profiled(
        "name: a, queues: [default], max_tasks_per_child: 9, concurrency: {max: 4}",
        "name: b, queues: [cpu], pool: gevent",
        "name: c, queues: [io], pool: prefork",
    )
    app = joined(worker_max_tasks_per_child=1, worker_prefetch_multiplier=8, worker_pool="threads")
    _, lines = deploy(inventory.load(), app)
    assert [line.removesuffix(" (the inventory has precedence)") for line in lines] == [
        "worker_prefetch_multiplier = 8; clusterkit: 60 on node b, 1 on node c",
        "worker_max_tasks_per_child = 1; clusterkit: 9 on node a",
        "worker_pool = threads; clusterkit: prefork on node a, gevent on node b, prefork on node c",
    ]
    assert app.conf.worker_pool == "prefork"  # or Celery would prefer it to `--pool prefork`


@pytest.mark.parametrize(("own", "used", "shown"), [(timedelta(hours=1), 3_600, 0), (None, 86_400, 1)])
def test_results_expire_when_the_app_says(inventory: Inventory, own: Any, used: int, shown: int) -> None:
    cluster, lines = deploy(inventory.load(), joined(result_expires=own))
    assert (cluster.result_expires, len(lines)) == (used, shown)


@pytest.mark.parametrize("own", [None, 0])
def test_warns_until_the_inventory_limits_results_that_the_app_keeps_forever(
    inventory: Inventory, own: int | None
) -> None:
    manifest = json.loads(json.dumps(settings.of(joined(result_expires=own), {})))
    (finding,) = of_settings(app_settings.adopted(inventory.load(), manifest), manifest)
    assert (finding.id, finding.severity) == ("results-expire", "warning")
    assert list(finding.subjects) == [f"result_expires = {own}; clusterkit: 86400"]
    inventory.settings(result_expires="result_expires: 604800")
    assert not of_settings(app_settings.adopted(inventory.load(), manifest), manifest)


@pytest.mark.parametrize(
    ("node", "own", "longest"),
    [
        ("", {"task_time_limit": 43_200}, 43_200),
        (", time_limit: 60", {"task_time_limit": 43_200}, 43_200),  # Celery 5.7 copies it to every task
        ("", {"task_time_limit": 60}, 3_600),  # a task may have a longer limit of its own
        ("", {"task_soft_time_limit": 7_200}, 7_500),
    ],
)
def test_the_timeouts_cover_the_apps_limit_even_after_the_next_release(
    inventory: Inventory, node: str, own: dict[str, int], longest: int
) -> None:
    inventory.nodes(f"name: all{node}")
    cluster, _ = deploy(inventory.load(), joined(**own, worker_prefetch_multiplier=2))
    for model in (cluster, deploy(cluster, joined())[0]):
        hold = 3 * 2 * longest if node else 21 * 86_400  # without the key, a release may have no limit
        assert topology.consumer_timeout_ms(model, "cpu") == (hold + 300) * 1_000
        assert model.stop_timeout_of(model.worker_nodes[0]) == longest + 30


@pytest.mark.parametrize("own", [{}, {"task_soft_time_limit": 7_200}])
def test_no_task_is_killed_at_a_limit_that_nobody_has_set(inventory: Inventory, own: dict[str, int]) -> None:
    inventory.nodes("name: all")
    cluster, _ = deploy(inventory.load(), joined(**own))
    (node,) = cluster.worker_nodes
    exported = worker.node_file(cluster, node)
    assert "--time-limit" not in exported.options
    hold = int(exported.environment[HOLD_VARIABLE])
    assert 21 * 86_400 == hold < topology.consumer_timeout_ms(cluster, "cpu") / 1_000


def test_unlimited_prefetch_becomes_enough_to_fill_every_batch(inventory: Inventory) -> None:
    inventory.nodes(
        "name: a, queues: [default]",
        "name: b, queues: [cpu]",
        "name: c, queues: [io], prefetch_multiplier: 2",
    )
    app = joined(worker_prefetch_multiplier=0)
    for name in "xyz":
        app.task(name=name, flush_every=20, flush_interval=9, shared=False)(deploy)
    cluster, (override, too_few) = deploy(inventory.load(), app, x=None, y="default", z="io")
    assert [node.prefetch_multiplier for node in cluster.worker_nodes] == [40, 1, 2]
    assert override.startswith("worker_prefetch_multiplier = 0; clusterkit: 40 on node a, 1 on node b, 2 on")
    assert too_few == "c: set `prefetch_multiplier: 20`"


def test_a_compose_variant_keeps_its_pool_and_concurrency(inventory: Inventory) -> None:
    inventory.nodes("name: a")
    variables = {plan.POOL_VARIABLE: "gevent", plan.CONCURRENCY_VARIABLE: 50}
    varied = plan._with_variants(inventory.load(), {"worker-a": variables})
    app = joined(worker_pool="solo", worker_concurrency=3, worker_max_tasks_per_child=1, task_time_limit=9)
    (node,) = deploy(varied, app)[0].worker_nodes
    assert (node.pool, node.concurrency, node.max_tasks_per_child, node.time_limit) == ("gevent", 50, None, 9)


@pytest.mark.parametrize(
    ("keys", "own", "expected"),
    [
        ("soft_time_limit: 900", {"task_time_limit": 600}, ["a: soft_time_limit is 900, time_limit is 600"]),
        ("time_limit: 60", {"task_soft_time_limit": 60}, ["a: soft_time_limit is 60, time_limit is 60"]),
        ("soft_time_limit: 500", {"task_time_limit": 600}, []),
        (
            "max_memory_per_child: 512M, time_limit: 60",
            {"worker_pool": "threads"},
            ["a (threads): time_limit, max_memory_per_child"],
        ),
        ("max_wait: 0.5", {"worker_pool": "solo"}, ["a (solo): max_wait"]),
        ("pool: threads, time_limit: 60", {"worker_pool": "threads"}, []),  # the inventory's rules warn
    ],
)
def test_warns_about_a_key_that_the_apps_setting_makes_ineffective(
    inventory: Inventory, keys: str, own: dict[str, Any], expected: list[str]
) -> None:
    inventory.nodes(f"name: a, {keys}")
    assert deploy(inventory.load(), joined(**own))[1] == expected


def test_warns_if_the_hosts_compute_different_values_of_a_mapped_setting(inventory: Inventory) -> None:
    manifests = {
        host: settings.of(joined(worker_concurrency=cores, task_time_limit=60), {})
        for host, cores in {"small": 2, "large": 64}.items()
    }

    def found(node: str) -> list[tuple[str, ...]]:
        inventory.nodes(node)
        findings = app_report.of(inventory.load(), manifests).findings
        return [finding.subjects for finding in findings if finding.id == "host-dependent-settings"]

    assert found("name: a") == [("concurrency: 2 on small, 64 on large",)]
    assert found("name: a, concurrency: auto") == []
