"""The findings about priorities and acknowledgements."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery, Task

from clusterkit.runtime.configuration import configure, protect
from clusterkit.runtime.release.checks.collect import facts
from clusterkit.runtime.release.checks.findings import RULES
from clusterkit.runtime.release.checks.rules import delivery

TEN_STEPS = {"priority_steps": list(range(10)), "queue_order_strategy": "priority"}


class Early(Task):
    """Acknowledges its message before it runs."""

    acks_late = False


def work() -> None:
    """Do nothing."""


def manifest_of(tasks: dict[str, dict[str, Any]] | None = None, **settings: Any) -> Any:
    app = Celery("unit", set_as_current=False)
    app.conf.update(settings)
    protect(configure(app))
    for name, options in (tasks or {}).items():
        app.task(work, name=name, shared=False, **options)
    return json.loads(json.dumps(facts.of(app, tasks or {})))


def found(manifest: Any, **keys: Any) -> dict[str, tuple[str, ...]]:
    cluster = SimpleNamespace(
        worker_nodes=[],
        **{"priority_order": "amqp", "force_acks_late": False, "stock": False, "omitted": {}} | keys,
    )
    own = (rule for rule in RULES.values() if rule.check.__module__ == delivery.__name__)
    return {finding.id: finding.subjects for rule in own if (finding := rule.apply(cluster, manifest))}


def test_asks_an_app_from_redis_for_the_key_only_if_it_uses_priorities() -> None:
    manifest = manifest_of({"plain": {}}, broker_url="redis://old")
    assert found(manifest) == {}
    manifest["source"] = {"calls": {"priority": ["views.py:3"]}}
    assert found(manifest | {"broker": "amqp", "has_cluster_url": True}) == {
        "priority-order": ("views.py:3",)
    }
    assert found(manifest).keys() == {"priority-order"}
    assert found(manifest, priority_order="redis").keys() == {"priority-levels"}
    assert found(manifest_of({"plain": {}}, broker_url="amqp://old")) == {}
    assert found(manifest_of(broker_transport_options=TEN_STEPS)).keys() == {"priority-order", "queue-order"}
    degraded = manifest | {"degraded": {"celery": "5.4.0"}}
    assert found(degraded, priority_order="redis")["priority-order-unsupported"] == ("Celery 5.4.0",)


def test_says_which_levels_merge_before_the_key_is_set() -> None:
    manifest = manifest_of(broker_url="redis://old", task_default_priority=5)
    finding = RULES["priority-order"].apply(SimpleNamespace(priority_order="amqp", omitted={}), manifest)
    assert finding
    assert "no task overtakes the default, 5" in finding.fix


def test_an_app_that_chooses_priorities_for_rabbitmq_needs_no_reversal() -> None:
    manifest = manifest_of(broker_url="amqp://new", task_default_priority=2, task_queue_max_priority=3)
    manifest["has_cluster_url"] = True
    assert found(manifest) == {"priority-levels": ("RabbitMQ 4.0 to 4.2: priorities 0 to 3 are equal",)}
    assert "priority-order" in found(manifest, priority_order="redis")


@pytest.mark.parametrize(
    ("options", "version", "start", "end"),
    [
        ({}, "4.2.5", "priorities 0 to 5 are equal", "no task overtakes the default, 5"),
        (TEN_STEPS, "4.0.5", "priorities 0 to 4 are equal", "share the third"),
        ({"priority_steps": [0, 1, 2]}, "4.2.5", "all priorities are equal", ""),
        ({}, "4.3.6", "a lower number always runs first", ""),
        ({}, "3.10.8", "priorities have no effect", ""),
    ],
)
def test_describes_the_order_on_each_broker(options: Any, version: str, start: str, end: str) -> None:
    text = delivery.order_on(version, manifest_of(broker_transport_options=options, task_default_priority=5))
    assert (text.startswith(start), text.endswith(end)) == (True, True), text


def test_lists_the_tasks_whose_options_weaken_a_guarantee() -> None:
    tasks: dict[str, dict[str, Any]] = {
        "plain": {},
        "decorated": {"acks_late": False, "reject_on_worker_lost": False, "acks_on_timeout": False},
        "inherited": {"base": Early},
        "annotated": {},
        "fragile": {"reject_on_worker_lost": False},
        "repeated": {"acks_on_failure_or_timeout": False},
    }
    manifest = manifest_of(tasks, task_annotations={"annotated": {"acks_late": False}})
    assert found(manifest) == {
        "early-ack": ("decorated", "inherited", "annotated"),
        "no-rerun-after-crash": ("fragile",),
        "rerun-after-timeout": ("repeated",),
    }
    assert found(manifest, force_acks_late=True) == {"rerun-after-timeout": ("decorated", "repeated")}
