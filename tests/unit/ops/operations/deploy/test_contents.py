"""`cluster destroy` names and counts what it deletes."""

from __future__ import annotations

from pathlib import Path

import amqp
import pytest

from clusterkit.ops.cli.cluster import lifecycle
from clusterkit.ops.inventory.model import Cluster
from clusterkit.ops.operations.deploy import contents
from clusterkit.ops.queues.transport import connected
from clusterkit.ops.remote import session
from clusterkit.ops.state.sharing import host_ssh
from clusterkit.runtime.contract import schedule_keys
from clusterkit.runtime.errors import BadInputError
from tests.support.clusters.livecluster import LiveCluster
from tests.unit.ops.conftest import Inventory


def create(home: Path, *names: str) -> None:
    for name in names:
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).touch()


def test_counts_messages_records_and_files(
    live: LiveCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    model = live.model
    with connected(model) as connection:
        for queue in ("cpu", "cpu", "celery.failed", "celery_delayed_20", *["celery.dead"] * 3):
            connection.default_channel.basic_publish_confirm(amqp.Message("[]"), "", queue)
    with session.store(model) as store:
        store.mset({"celery-task-meta-a": 1, "celery-task-meta-b": 1, "celery-taskset-meta-c": 1})
        store.zadd(schedule_keys.DUE, {"report": 1})
    create(model.home, "worker/state/model.bin", "worker/state/cache/a", "flower/state/dropped/1.jsonl")
    create(model.state_dir, "dropped/1.jsonl", "dropped/1.jsonl.loaded")
    monkeypatch.setattr(lifecycle, "load", lambda _: model)
    with pytest.raises(BadInputError, match="destroying cluster"):
        lifecycle.destroy.__wrapped__()
    assert {line.strip() for line in capsys.readouterr().err.splitlines()} >= {
        "tasks in queue cpu: 2",
        "tasks in queue default: 0",
        "delayed tasks: 1",
        "failed tasks: 1",
        "dead letters: 3",
        "results: 2",
        "records of groups and chords: 1",
        "schedule entries: 1",
        "tasks in the history: unknown",
        "files in the tasks' state folder on localhost: 2",
        "files that undo a drop on a page on localhost: 1",
        f"files that undo `failed drop`, in {model.state_dir}/dropped: 1",
    }


def test_says_unknown_for_servers_that_do_not_answer(
    stopped_cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(contents, "_history", lambda _: {})  # Flower's port is not the test's own
    lines = contents.describe(stopped_cluster, keep_servers=False)
    assert lines[:2] == [
        "waiting, delayed and failed tasks, and dead letters: unknown",
        "results, chords, schedule entries, revokes and pauses: unknown",
    ]
    assert "files in the tasks' state folder on localhost: 0" in lines


def test_counts_the_files_of_a_host(inventory: Inventory, tmp_path: Path) -> None:
    cluster = inventory.load().model_copy(update={"home": tmp_path / "home"})
    create(cluster.home, "worker/state/a", "worker/state/b/c", "flower/state/dropped/1.jsonl")
    assert contents._files(cluster, "h1", host_ssh.commands(cluster, ["h1"])) == {
        "files in the tasks' state folder on h1": "2",
        "files in the scheduler's state folder on h1": "0",
        "files that undo a drop on a page on h1": "1",
    }


def test_lists_nothing_for_a_cluster_that_was_never_deployed(inventory: Inventory) -> None:
    assert contents.describe(inventory.load(), keep_servers=False) == []
