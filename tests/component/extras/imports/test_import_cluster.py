"""`cluster import` between two virtual hosts with real stores. tests/cluster/test_move.py adds services."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from clusterkit.extras.cli.importing import import_tasks
from clusterkit.extras.imports import import_cluster
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.operations.deploy import down
from clusterkit.ops.queues import transport
from clusterkit.ops.remote import playbook, session
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.schedule_keys import LOCK
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.monitor.queues import pausing
from tests.support.clusters import livecluster
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import WAIT_TIMEOUT, eventually

RESULT = "celery-task-meta-1"
WAITING = {"cpu": 1, DEAD_LETTERS: 1, FAILED: 1}
DEATHS = [{"queue": "cpu", "reason": "rejected", "count": 1}]


@pytest.fixture
def old(tmp_path: Path) -> Iterator[LiveCluster]:
    """A cluster with the messages in `WAITING`, a delayed task, a result and a paused queue."""
    with livecluster.running(tmp_path) as cluster:
        cluster.write_files({"app.gone": None})
        with transport.connected(cluster.model) as connection, session.store(cluster.model) as store:
            publisher = transport.Publisher(connection, cluster.model)
            for queue in WAITING:
                publisher.publish(transport.Message(b"{}", {}, {"x-death": DEATHS}), queue)
            publisher.publish(transport.Message(b"{}", {}, {}), "io", delay=2**17)
            store.set(RESULT, "done")
            pausing.save(store, "cpu", "ann", "an outage")
        broker = session.monitor(cluster.model)
        eventually(
            lambda: sum(queue.messages for queue in broker.queues().values()) == len(WAITING) + 1,
            what="the broker has counted the messages",
            every=1,
        )
        yield cluster


def test_a_dry_run_lists_the_obstacles_and_the_import_then_moves_everything(
    old: LiveCluster, live: LiveCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    # Neither cluster has services to stop or to ping.
    monkeypatch.setattr(playbook, "run", stops := Mock())
    monkeypatch.setattr(down, "down", lambda cluster, _: stops(cluster, "down"))
    monkeypatch.setattr(import_cluster, "unresponsive_nodes", lambda _: [])
    live.write_files({"app.new": None})
    with pytest.raises(PreflightError, match=r"(?s)app\.gone.*no active scheduler.*paused queue cpu"):
        import_tasks(str(old.directory), str(live.directory), dry_run=True, as_json=True)
    found = json.loads(capsys.readouterr().out)
    other = old.model.model_copy(update={"serializers": ("msgpack",), "result_backend": "app"})
    problems = " ".join(import_cluster.ClusterImport(other, live.model).survey().problems)
    assert "does not accept serializers: msgpack" in problems
    assert "cannot finish the open chords" in problems
    assert WAITING.items() <= found["waiting"].items()
    assert (found["delayed"], found["results"]) == ({"(all)": 1}, 1)

    with session.store(live.model) as store:
        store.set(LOCK, "a scheduler")
        pausing.save(store, "cpu", "ann", "moved")
        import_tasks(str(old.directory), str(live.directory), allow_missing=True, dry_run=True)
        assert "1 result and" in capsys.readouterr().out
        assert (stops.called, store.exists(RESULT)) == (False, 0)
        import_tasks(str(old.directory), str(live.directory), allow_missing=True, yes=True, as_json=True)
        assert store.exists(RESULT)
    moved = json.loads(capsys.readouterr().out)
    assert (moved["waiting"], moved["delayed"], moved["results"]) == (WAITING, {"io": 1}, 1)
    stopped = [(call.args[0].name, call.args[1]) for call in stops.call_args_list]
    assert stopped == [(old.name, step) for step in ("stop_schedulers", "stop_workers", "down")]
    for queue in (*WAITING, "celery_delayed_17"):
        assert (old.waiting(queue), live.waiting(queue)) == (0, 1), queue
    with transport.connected(live.model) as connection, transport.Reader(connection, DEAD_LETTERS) as reader:
        assert (dead := reader.next(WAIT_TIMEOUT))
        assert dead.headers["x-death"] == DEATHS
    users = {user["name"] for user in live.shared.api.request("GET", "users")}
    assert [f"{cluster.name}.producer" in users for cluster in (old, live)] == [False, True]
