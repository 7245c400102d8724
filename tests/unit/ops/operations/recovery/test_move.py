"""Moving to another cluster: results and the schedule (in a real result store), checks and errors."""

from __future__ import annotations

import json
from collections.abc import Iterator
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from redbeat.decoder import RedBeatJSONEncoder

from clusterkit.extras.imports import import_cluster
from clusterkit.ops.common.errors import DeployError
from clusterkit.ops.config import cluster_files
from clusterkit.ops.operations import schedule
from clusterkit.ops.operations.recovery import restoration
from clusterkit.ops.operations.recovery.store_migration import Copier
from clusterkit.ops.operations.schedule import ScheduleEntry
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.remote.management import Queue
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.contract import counters, job_records, store_keys
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.schedule_keys import LOCK, STATICS
from clusterkit.runtime.core.store import named_jobs, revokes
from clusterkit.runtime.core.store.confirmation import NotConfirmedError
from clusterkit.runtime.errors import ClusterkitError, InterruptedByUserError
from tests.support.servers.resultstore import Store, running
from tests.unit.ops.conftest import Inventory
from tests.unit.ops.operations.test_playbook_variables import QUIET

RESULT, CHORD = "celery-task-meta-1", "celery-taskset-meta-1"
DAY = 86_400
RESUME = "run the same command to resume"
STATUS = "check both clusters with {0} and {0}".format("clusterkit status --cluster test")


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running(tmp_path_factory.mktemp("store"), replicated=False) as store:
        yield store


def two_stores(server: Store, *, decode: bool = False) -> tuple[Any, Any]:
    old, new = (server.admin(server.addresses[0], db=db, decode_responses=decode) for db in (0, 1))
    old.flushall()
    return old, new


def move_keys(old: Any, new: Any, *, replicas: int) -> int:
    (copier := Copier(old, new, replicas=replicas)).copy()
    return copier.results


def test_moves_task_keys_with_their_ttl_and_leaves_cluster_keys(server: Store) -> None:
    old, new = two_stores(server)
    for number in range(450):
        old.set(f"celery-task-meta-{number}", b"\xff", ex=DAY)
    old.rpush(f"{CHORD}.j", "b", "a")
    old.expire(f"{CHORD}.j", DAY)
    old.sadd(f"{CHORD}.d", "a", "b")
    old.mset({LOCK: 1, counters.EXPECTED: 1})
    assert (move_keys(old, None, replicas=0), old.dbsize()) == (450, 454), "counting deletes nothing"
    assert move_keys(old, new, replicas=0) == 450
    assert set(old.keys()) == {LOCK.encode(), counters.EXPECTED.encode()}
    assert (new.dbsize(), new.get(RESULT)) == (452, b"\xff")
    assert (new.lrange(f"{CHORD}.j", 0, -1), new.smembers(f"{CHORD}.d")) == ([b"b", b"a"], {b"a", b"b"})
    assert all(0 < new.ttl(key) <= DAY for key in (RESULT, f"{CHORD}.j"))
    assert new.ttl(f"{CHORD}.d") == -1


def test_moves_the_keys_that_are_declared_to_move(server: Store) -> None:
    old, new = two_stores(server)
    fates = {name: fate for name, fate in store_keys.FATES.items() if name != store_keys.SCHEDULE}
    old.mset(dict.fromkeys(fates, 1))
    move_keys(old, new, replicas=0)
    assert {key.decode() for key in new.scan_iter()} == {name for name, fate in fates.items() if fate.moves}


def test_moves_a_job_with_its_progress(server: Store) -> None:
    old, new = two_stores(server)
    job = job_records.Job("prices", "price", "451f6312-91f4-4c1e-8a55-", 3, "digest", 1.0)
    old.mset({job_records.key(job.name): job.encode(), job_records.unconfirmed_key(job): "[[2, 3]]"})
    old.zadd(job_records.INDEX, {job.name: 2.0})
    move_keys(old, new, replicas=0)
    assert (named_jobs.latest(new), named_jobs.unconfirmed(new, job)) == ([job], [range(2, 3)])


def test_a_restore_writes_the_keys_that_are_declared_to_be_backed_up(server: Store) -> None:
    store, _ = two_stores(server, decode=True)
    paused = SimpleNamespace(queue="default", to_json=dict)
    saved: Any = SimpleNamespace(paused=[paused], revoked={"id": 1}, statics=["report"], schedule=[])
    restoration.restore_store(saved, store, replace_entries=False)
    written = {max(filter(key.startswith, store_keys.FATES), key=len) for key in store.scan_iter()}
    assert written == {name for name, fate in store_keys.FATES.items() if fate.is_backed_up}


def test_keeps_existing_keys_in_the_new_store(server: Store) -> None:
    old, new = two_stores(server)
    old.set(RESULT, "old")
    new.set(RESULT, "new")
    old.zadd(revokes.KEY, {"old": 1, "both": 2})
    new.zadd(revokes.KEY, {"new": 3, "both": 4})
    move_keys(old, new, replicas=0)
    assert new.get(RESULT) == b"new"
    assert dict(new.zrange(revokes.KEY, 0, -1, withscores=True)) == {b"old": 1, b"new": 3, b"both": 4}


def test_deletes_nothing_before_replication_and_retries_idempotently(
    server: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("clusterkit.runtime.core.store.replication._REPLICA_TIMEOUT_MS", 1)
    old, new = two_stores(server)
    old.rpush(f"{CHORD}.j", "part")
    with pytest.raises(NotConfirmedError):
        move_keys(old, new, replicas=1)
    assert old.llen(f"{CHORD}.j") == 1
    move_keys(old, new, replicas=0)
    assert (old.dbsize(), new.llen(f"{CHORD}.j")) == (0, 1)


def weekly(definition: str, day: int, runs: int) -> ScheduleEntry:
    """Return an entry that last ran, or was created, on ``day`` of January."""
    last = datetime(2027, 1, day, tzinfo=UTC)
    meta = json.dumps({"last_run_at": last, "total_run_count": runs}, cls=RedBeatJSONEncoder)
    return ScheduleEntry("weekly", {"definition": definition, "meta": meta}, last.timestamp() + 7 * DAY)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param([weekly("new", 5, 0)], [weekly("new", 1, 9)], id="has not run there"),
        pytest.param([weekly("new", 5, 1)], [weekly("new", 5, 1)], id="has run there since"),
        pytest.param([], [], id="removed from the new app"),
    ],
)
def test_static_entry_keeps_its_last_run(
    server: Store, before: list[ScheduleEntry], after: list[ScheduleEntry]
) -> None:
    old, new = two_stores(server, decode=True)
    schedule.write(old, [weekly("old", 1, 9)])
    old.sadd(STATICS, "weekly")
    schedule.write(new, before)
    assert schedule.hand_over(old, new, replicas=0) == ([], [])
    assert (schedule.read(old), schedule.read(new)) == ([], after)


@pytest.mark.parametrize(
    ("before", "replace", "after"),
    [
        pytest.param([], False, ("saved", 1, 9), id="a blank store"),
        pytest.param([weekly("new", 5, 0)], False, ("new", 1, 9), id="the scheduler has started first"),
        pytest.param([weekly("new", 5, 10)], True, ("saved", 5, 10), id="has run since the backup"),
    ],
)
def test_restored_entry_neither_skips_nor_repeats_a_run(
    server: Store, before: list[ScheduleEntry], replace: bool, after: tuple[str, int, int]
) -> None:
    _, store = two_stores(server, decode=True)
    schedule.write(store, before)
    schedule.restore(store, [weekly("saved", 1, 9)], replace=replace)
    assert [entry.fields for entry in schedule.read(store)] == [weekly(*after).fields]


def test_dynamic_entry_moves_once(server: Store) -> None:
    old, new = two_stores(server, decode=True)
    schedule.write(old, [weekly("old", 1, 9)])
    assert schedule.hand_over(old, new, replicas=0) == (["weekly"], [])
    assert (old.dbsize(), schedule.read(new)) == (0, [weekly("old", 1, 9)])
    schedule.write(old, [weekly("changed", 2, 0)])
    assert schedule.hand_over(old, new, replicas=0) == ([], ["weekly"])


def test_new_cluster_needs_the_apps_tasks_but_not_builtin_ones(inventory: Inventory) -> None:
    old = inventory.load()
    new = old.model_copy(update={"name": "green"})
    for cluster, names in ((old, ["app.kept", "app.gone", "clusterkit.drill"]), (new, ["app.kept"])):
        file = cluster_files.cluster_file(cluster, secrets.of(cluster), "producer", dict.fromkeys(names))
        cluster_files.write(file, cluster.state_dir / "client.json")
    assert import_cluster._missing_tasks(old, new) == {"app.gone"}


@pytest.mark.parametrize(
    ("source", "target", "problem"),
    [(0, None, ""), (1, None, "lacks the queue"), (9_999, 1, ""), (9_999, 2, "have 10,001 failed tasks")],
)
def test_new_cluster_needs_room_for_the_failed_tasks(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch, source: int, target: int | None, problem: str
) -> None:
    def broker(count: int | None) -> Any:
        policy = {"max-length": 10_000}
        queues = {} if count is None else {FAILED: Queue(FAILED, "quorum", count, 0, 0, settings=policy)}
        return SimpleNamespace(queues=lambda: queues)

    monkeypatch.setattr(session, "monitor", lambda _: broker(target))
    cluster = inventory.load()
    found = "".join(import_cluster._no_room_for_failed_tasks(cluster, cluster, broker(source)))
    assert problem in found if problem else not found


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        (DeployError("failed", next_step="check the host key"), f"check the host key; {STATUS}; {RESUME}"),
        (DeployError("failed", next_step=f"wait, then {RESUME}"), f"wait, then {RESUME}; {STATUS}"),
        (DeployError("failed", next_step=STATUS), f"{STATUS}; {RESUME}"),
        (DeployError("failed"), f"{STATUS}; {RESUME}"),
        (InterruptedByUserError("interrupted", next_step="run the command again to resume"), RESUME),
        (KeyboardInterrupt(), RESUME),
    ],
)
def test_failed_move_keeps_the_next_step_and_says_how_to_resume(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch, error: BaseException, advice: str
) -> None:
    monkeypatch.setattr(playbook, "run", Mock(side_effect=error))
    cluster = inventory.load()
    with pytest.raises(ClusterkitError) as raised:
        import_cluster.ClusterImport(cluster, cluster).run(QUIET)
    assert raised.value.next_step == f"nothing is lost; {advice}"


def test_failed_stop_keeps_the_next_step_and_says_that_the_move_is_complete(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(playbook, "run", Mock(side_effect=DeployError("failed", next_step="check the key")))
    with pytest.raises(DeployError) as raised:
        import_cluster.stop(inventory.load(), QUIET)
    assert raised.value.next_step.startswith("the move is complete; run clusterkit cluster down")
    assert raised.value.next_step.endswith("If that command fails too: check the key")
