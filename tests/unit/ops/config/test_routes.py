"""Checks of a release's queues and settings against the cluster."""

from __future__ import annotations

from pathlib import Path

import pytest

from clusterkit.ops.config.routes import ignored_priorities, refusal
from clusterkit.ops.inventory import loader
from clusterkit.runtime._deploy.review import remarks
from clusterkit.runtime.contract.manifest import Manifest

CLUSTER = loader.load("local", Path(__file__).resolve().parents[4])


@pytest.mark.parametrize(
    "manifest",
    [{"tasks": {"a": None, "b": "cpu"}}, {"tasks": {"a": "io"}, "schedule": {"nightly": "default"}}],
    ids=["of an older kit", "with a schedule"],
)
def test_accepts_release_whose_queues_exist(manifest: Manifest) -> None:
    assert refusal(CLUSTER, manifest) is None


def test_error_lists_unknown_and_available_queues() -> None:
    manifest: Manifest = {
        "tasks": {"a": None, "b": "compute", "c": "cpu"},
        "schedule": {"nightly": "nights"},
        "named": {"task_routes b*": "compute", "task_routes other.*": "others", "task_default_queue": "cpu"},
    }
    refused = refusal(CLUSTER, manifest)
    assert refused
    assert str(refused).splitlines()[1:] == [
        "  b: queue compute",
        "  schedule entry 'nightly': queue nights",
        "  task_routes other.*: queue others",
    ]
    assert "add compute, nights, others to the inventory's queues (default, cpu, io)" in refused.next_step


@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
def test_refuses_async_tasks_for_the_queues_of_a_greenlet_pool(pool: str) -> None:
    green = CLUSTER.worker_nodes[0].model_copy(
        update={"name": "n", "pool": pool, "queues": ("default", "io")}
    )
    cluster = CLUSTER.model_copy(update={"worker_nodes": (*CLUSTER.worker_nodes, green)})
    tasks = {"a": None, "b": "cpu", "c": "io"}
    assert refusal(CLUSTER, {"tasks": tasks, "async": tasks}) is None
    assert str(refusal(cluster, {"tasks": tasks, "async": tasks})).splitlines()[1:] == [
        f"  a: queue default, worker node n ({pool})",
        f"  c: queue io, worker node n ({pool})",
    ]
    refused = refusal(cluster, {"tasks": tasks, "async": tasks})
    assert refused
    assert 'clusterkit_run_returns = "coroutine"' in refused.next_step


def test_lists_overridden_settings_in_one_message() -> None:
    settings = {"task_default_queue": "default", "accept_content": "pickle", "task_acks_late": "False"}
    (warning,) = remarks(CLUSTER, {"own_settings": settings})
    assert [line.partition(" (")[0] for line in warning.splitlines()] == [
        "clusterkit overrides these settings of the app",
        "  accept_content = pickle; clusterkit: json",
        "  task_acks_late = False; clusterkit: True",
    ]
    assert remarks(CLUSTER, {}) == remarks(CLUSTER, {"own_settings": {}}) == []


def test_warns_about_task_options_without_their_prefix() -> None:
    (warning,) = remarks(CLUSTER, {"unprefixed": {"digest": ["unique_key", "debounce"]}})
    assert "clusterkit_unique_key" in warning
    assert warning.endswith("\n  digest: unique_key, debounce")


def test_warns_about_priorities_that_the_broker_ignores() -> None:
    (warning,) = ignored_priorities(["a", "b"], "3.10.8")
    assert "RabbitMQ 3.10.8 ignores the priority of these tasks: a, b;" in warning
    assert ignored_priorities(["a", "b"], "4.0.5") == []
