"""An app with its own exchanges runs from an inventory that has neither `queues` nor `worker_nodes`."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from celery import Celery

from tests.support.harness import PORT_BASE, WAIT_TIMEOUT, LocalCluster, eventually, new_cluster

pytestmark = pytest.mark.alone


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """A new cluster, because the shared one would keep its queues."""
    cluster = new_cluster("routing", tmp_path_factory.mktemp("clusters"))
    settings = {"celery_app": "media", "app_source": "tests/apps/media", "service_backend": "supervisor"}
    cluster.variables.write_text(yaml.safe_dump({**settings, "port_base": PORT_BASE + 1_000}))
    cluster.remove_leftovers()
    try:
        printed = cluster.make("cluster-up").stderr
        assert "queues derived from the app: Media.videos, celery, mail; default queue: celery" in printed
        assert "docs/reference/differences.md" in printed
        yield cluster
    finally:
        cluster.make("cluster-destroy", "YES=1")


def test_later_commands_see_the_derived_queues(cluster: LocalCluster) -> None:
    [node] = cluster.healthy()["nodes"]
    assert (node["pool"], sorted(node["queues"])) == ("prefork", ["Media.videos", "celery", "mail"])
    assert json.loads(cluster.make("cluster-up", "JSON=1").stdout)["changes"] == 0


@pytest.mark.parametrize(
    ("exchange", "key", "queue"), [("media", "video.hd.new", "Media.videos"), ("post", "letter", "mail")]
)
def test_task_from_a_second_app_keeps_its_queue_through_a_delay_and_a_retry(
    app: Celery, exchange: str, key: str, queue: str
) -> None:
    sent, other_broker = app.send_task("media.forward", [exchange, key]).get(timeout=WAIT_TIMEOUT)
    result = app.AsyncResult(sent)
    assert result.get(timeout=WAIT_TIMEOUT) == 1
    assert result.queue == queue
    assert other_broker == "memory://"


def test_dead_letter_is_replayed_to_the_bound_queue(
    cluster: LocalCluster, app: Celery, tmp_path: Path
) -> None:
    letter = tmp_path / "letter"
    sent = app.send_task("media.deliver", [str(letter)])
    eventually(sent.failed, what="the dead letter is reported", cluster=cluster)
    letter.write_text("hello")
    cluster.make("failed-retry", "DEAD=1", f"ID={sent.id}")
    eventually(lambda: app.AsyncResult(sent.id).successful(), what="the replay succeeds", cluster=cluster)
    assert app.AsyncResult(sent.id).queue == "mail"
