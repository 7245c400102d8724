"""Checks of a release's queues and settings against the cluster."""

from __future__ import annotations

from pathlib import Path

import pytest

from clusterkit.ops.config.routes import ignored_priorities
from clusterkit.ops.inventory import loader
from clusterkit.runtime.contract.manifest import Manifest
from tests.support.checks.app_findings import fix, subjects

CLUSTER = loader.load("local", Path(__file__).resolve().parents[4])


@pytest.mark.parametrize(
    "manifest",
    [{"tasks": {"a": None, "b": "cpu"}}, {"tasks": {"a": "io"}, "schedule": {"nightly": "default"}}],
    ids=["without a schedule", "with a schedule"],
)
def test_accepts_release_whose_queues_exist(manifest: Manifest) -> None:
    assert subjects("missing-queue", CLUSTER, manifest) == []


def test_error_lists_unknown_and_available_queues() -> None:
    manifest: Manifest = {
        "tasks": {"a": None, "b": "compute", "c": "cpu"},
        "schedule": {"nightly": "nights"},
        "named": {"task_routes b*": "compute", "task_routes other.*": "others", "task_default_queue": "cpu"},
    }
    assert subjects("missing-queue", CLUSTER, manifest) == [
        "b: queue compute",
        "schedule entry 'nightly': queue nights",
        "task_routes other.*: queue others",
    ]
    advice = fix("missing-queue", CLUSTER, manifest)
    assert "add compute, nights, others to the inventory's queues (default, cpu, io)" in advice


@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
def test_refuses_async_tasks_for_the_queues_of_a_greenlet_pool(pool: str) -> None:
    green = CLUSTER.worker_nodes[0].model_copy(
        update={"name": "n", "pool": pool, "queues": ("default", "io")}
    )
    cluster = CLUSTER.model_copy(update={"worker_nodes": (*CLUSTER.worker_nodes, green)})
    tasks = {"a": None, "b": "cpu", "c": "io"}
    assert subjects("async-on-greenlets", CLUSTER, {"tasks": tasks, "async": tasks}) == []
    assert subjects("async-on-greenlets", cluster, {"tasks": tasks, "async": tasks}) == [
        f"a: queue default, worker node n ({pool})",
        f"c: queue io, worker node n ({pool})",
    ]


def test_lists_overridden_settings_with_the_connection_last() -> None:
    own = {"broker_url": "redis://...", "task_default_queue": "default", "accept_content": "pickle"}
    assert [
        line.partition(" (")[0] for line in subjects("overridden-settings", CLUSTER, {"own_settings": own})
    ] == [
        "accept_content = pickle; clusterkit: json",
        "broker_url = redis://...; clusterkit: the cluster's brokers",
    ]
    assert subjects("overridden-settings", CLUSTER, {}) == []


def test_warns_about_task_options_without_their_prefix() -> None:
    manifest = {"unprefixed": {"digest": ["unique_key", "debounce"]}}
    assert subjects("unprefixed-option", CLUSTER, manifest) == ["digest: unique_key, debounce"]


def test_warns_about_priorities_that_the_broker_ignores() -> None:
    (warning,) = ignored_priorities(["a", "b"], "3.10.8")
    assert "RabbitMQ 3.10.8 ignores the priority of these tasks: a, b;" in warning
    assert ignored_priorities(["a", "b"], "4.0.5") == []
