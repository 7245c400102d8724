"""An inventory may leave out `queues` and `worker_nodes`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.config import cluster_files, routes
from clusterkit.ops.inventory.model import Cluster
from clusterkit.ops.state.credentials import secrets
from tests.support.checks.app_findings import fix, subjects

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory

APP = "celery_app: shop\n"


def deploy(inventory: Inventory, **keys: Any) -> tuple[Cluster, list[str]]:
    """Derive the queues and record them as a deployment does. Return the cluster and the printed notes."""
    notes: list[str] = []
    manifest: Any = {"tasks": {"a": None}, "default_queue": "celery", **keys}
    cluster = routes.derived(inventory.load(), manifest, notes.append)
    cluster_files.write_here(cluster, secrets.of(cluster), {})
    skipped = {"warnings"}
    later = inventory.load().model_dump(exclude=skipped)
    assert later == cluster.model_dump(exclude=skipped), "later commands see the same cluster"
    return cluster, notes


def consumed(cluster: Cluster) -> dict[str, str]:
    return {node.name: " ".join(node.queues) for node in cluster.worker_nodes}


def test_one_node_consumes_every_queue_of_the_app(inventory: Inventory) -> None:
    inventory.write(APP)
    cluster, notes = deploy(
        inventory,
        tasks={"a": None, "b": "mail"},
        schedule={"nightly": "backup"},
        named={"task_routes x.*": "feeds"},
        declared=["video"],
        default_queue="main",
    )
    assert consumed(cluster) == {"default": "backup feeds mail main video"}
    assert notes == ["queues derived from the app: backup, feeds, mail, main, video; default queue: main"]


def test_keeps_a_queue_that_the_app_no_longer_names(inventory: Inventory) -> None:
    deploy(inventory)
    inventory.write(APP)
    cluster, notes = deploy(inventory)
    assert consumed(cluster) == {"default": "celery cpu default io"}
    assert [note.split(",")[0] for note in notes[1:]] == [
        f"queue {name} is kept" for name in ("cpu", "default", "io")
    ]


def test_inventory_can_add_queues_and_set_the_default(inventory: Inventory) -> None:
    inventory.write(APP + "default_queue: main\nworker_nodes: [{name: all}, {name: gpu, queues: [gpu]}]")
    cluster, _ = deploy(inventory, declared=["mail"])
    assert (consumed(cluster), cluster.default_queue) == ({"all": "gpu mail main", "gpu": "gpu"}, "main")


def test_no_queue_is_left_without_a_consumer_silently(inventory: Inventory) -> None:
    deploy(inventory)
    inventory.write(APP + "worker_nodes: [{name: some, queues: [default, io]}]")
    manifest: Any = {"tasks": {"a": None}, "default_queue": "celery"}
    cluster = routes.derived(inventory.load(), manifest, pytest.fail)
    assert subjects("missing-queue", cluster, manifest) == ["task_default_queue: queue celery"]
    assert "add celery to a worker node's queues" in fix("missing-queue", cluster, manifest)
    _, notes = deploy(inventory, default_queue="default")
    assert "queue remove cpu --to default --cluster test" in notes[1]


def test_release_with_a_new_queue_needs_cluster_up(inventory: Inventory) -> None:
    inventory.write(APP)
    deploy(inventory)
    advice = fix("missing-queue", inventory.load(), {"tasks": {}, "declared": ["mail"]})
    assert "clusterkit up --cluster test, which adds mail" in advice


def test_refuses_an_invalid_queue_name(inventory: Inventory) -> None:
    inventory.write(APP)
    with pytest.raises(ReleaseError, match="the queue of send: invalid name 'a b'"):
        deploy(inventory, tasks={"send": "a b"})


def test_each_profile_gets_a_node(inventory: Inventory) -> None:
    inventory.write(APP + "queues: {default: , mail: , video: {profile: long-tasks}}")
    cluster = inventory.load()
    assert consumed(cluster) == {"default": "default mail", "long-tasks": "video"}
    assert [node.time_limit for node in cluster.worker_nodes] == [None, 86_400]
