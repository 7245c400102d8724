"""A release with tasks that nobody could submit is refused."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from clusterkit.ops.config.routes import ignored_priorities, refusal, remarks
from clusterkit.ops.inventory import loader

CLUSTER = loader.load("local", Path(__file__).resolve().parents[4])


@pytest.mark.parametrize(
    "manifest",
    [{"tasks": {"a": None, "b": "cpu"}}, {"tasks": {"a": "io"}, "schedule": {"nightly": "default"}}],
    ids=["of an older kit", "with a schedule"],
)
def test_a_release_whose_queues_are_there_is_fine(manifest: dict[str, Any]) -> None:
    assert refusal(CLUSTER, manifest) is None


def test_what_has_no_queue_is_named_with_the_queues_there_are() -> None:
    manifest = {
        "tasks": {"a": None, "b": "compute", "c": "cpu"},
        "schedule": {"nightly": "nights"},
        "named": {"task_routes b*": "compute", "task_routes other.*": "others", "task_default_queue": "cpu"},
    }
    refused = refusal(CLUSTER, manifest)
    assert refused
    assert str(refused).splitlines()[1:] == [
        "  b: queue compute",
        "  entry 'nightly' of the schedule: queue nights",
        "  task_routes other.*: queue others",
    ]
    assert "default, cpu, io: add compute, nights, others" in refused.next_step


def test_settings_that_count_otherwise_are_told_in_one_list() -> None:
    settings = {
        "task_default_queue": ["default", "that of the inventory"],
        "task_serializer": ["pickle", "json"],
    }
    assert remarks(CLUSTER, {"settings": settings}) == [
        "clusterkit overrides these settings of the app:\n  task_serializer = pickle; clusterkit: json"
    ]
    assert remarks(CLUSTER, {}) == remarks(CLUSTER, {"settings": {}}) == []


def test_tasks_with_a_priority_are_named_where_the_broker_has_none() -> None:
    (told,) = ignored_priorities(["a", "b"], "3.10.8")
    assert "RabbitMQ 3.10.8 ignores the priority of these tasks: a, b;" in told
    assert ignored_priorities(["a", "b"], "4.0.5") == []
