"""No limit, retry or drop discards a failed task, on a real RabbitMQ and Valkey."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import amqp
import pytest

from clusterkit.ops.config import topology
from clusterkit.ops.queues import dead_letters, dump
from clusterkit.ops.remote import session
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.core import backoff
from clusterkit.runtime.core.config.capabilities import fitted
from clusterkit.runtime.core.store import revokes
from clusterkit.runtime.errors import PublishTimeoutError, UnknownTaskError
from clusterkit.runtime.monitor.queues import messages
from clusterkit.runtime.monitor.queues.dead_message import DEAD, FAILURES, Selection, Source
from clusterkit.runtime.worker.settle import failed_tasks
from tests.support.checks.message_moves import DEATH, QUEUE, Commands, Worker
from tests.support.clusters.faults import Faults, of
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import eventually

LIVE = {"has_delays": False, "failed_max_length": 3}


@pytest.fixture(scope="module")
def servers(live: LiveCluster) -> Iterator[Faults]:
    with of(live) as faults:
        yield faults


@pytest.fixture
def commands(servers: Faults) -> Commands:
    for queue in (QUEUE, FAILED, DEAD_LETTERS):
        eventually(
            lambda: not servers.channel.queue_declare(queue, passive=True).consumer_count,  # noqa: B023
            what="the last reader has left",
        )
        servers.channel.queue_purge(queue)
    return Commands(servers)


def kept(commands: Commands, source: Source = DEAD) -> list[str]:
    return [letter.id for _, letter in dead_letters.read(commands.model, Selection(source=source), print)]


def test_a_failure_that_does_not_fit_becomes_a_dead_letter_also_on_an_upgraded_broker(
    live: LiveCluster, commands: Commands, monkeypatch: pytest.MonkeyPatch
) -> None:
    def apply(policy: dict[str, Any]) -> None:
        live.shared.api.request("POST", "definitions", {"policies": [policy]})
        eventually(
            lambda: (
                live.shared.api.request("GET", f"queues/{live.name}/{FAILED}").get(
                    "effective_policy_definition"
                )
                == policy["definition"]
            ),
            what="the policy applies",
            every=0.5,
        )

    policies = fitted(topology.declared(live.model, live.name), live.shared.version)["policies"]
    (wanted,) = (policy for policy in policies if policy["name"] == FAILED)
    monkeypatch.setattr(backoff, "_FIRST", 0)
    monkeypatch.setattr(failed_tasks, "_RETRY_INTERVAL", float("inf"))  # one attempt for each copy
    ids = []
    with Worker(commands.faults).running() as worker:
        for policy, number in ((wanted | {"definition": {"max-length": 3}}, 2), (wanted, 8)):
            apply(policy)
            for _ in range(number):
                worker.fail()
                ids.append(worker.id)
        eventually(lambda: live.waiting(FAILED) + live.waiting(DEAD_LETTERS) == 10, what="all are kept")
    failed, dead = kept(commands, FAILURES), kept(commands)
    assert (failed[:3], sorted(failed + dead)) == (ids[:3], sorted(ids))
    assert dead


@pytest.mark.parametrize("number", [1_100, pytest.param(70_000, marks=pytest.mark.long)])
def test_commands_and_pages_reach_the_end_of_a_long_queue_and_keep_its_order(
    live: LiveCluster, commands: Commands, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    if number < 65_535:  # read it like a queue of large messages, with several consumers
        monkeypatch.setattr(messages, "_SMALL_QUEUE", -1)
    ids = [f"task-{index:06}" for index in range(number)]
    for task_id in ids:
        headers = {"task": "succeed", "id": task_id, **DEATH}
        commands.faults.channel.basic_publish(amqp.Message("[]", application_headers=headers), "", DEAD.queue)
    eventually(lambda: live.waiting(DEAD.queue) == number, what="all are queued")
    assert kept(commands) == ids
    assert commands.job(ids.pop(), is_retry=True).done.number == 1
    selection = Selection((*ids[:100], *ids[600:700]))
    found = dead_letters.survey(commands.model, selection, str)
    assert dead_letters.drop(commands.model, selection, found, tmp_path / "saved", str) == 200
    assert kept(commands) == ids[100:600] + ids[700:]
    assert dump.dump(commands.model, DEAD.queue, tmp_path / "rest", str) == number - 201
    assert not kept(commands)


def test_a_drop_on_the_page_can_be_undone(commands: Commands) -> None:
    ids = [commands.put(DEAD_LETTERS, **DEATH) for _ in range(3)]
    job = commands.job(*ids[1:], is_retry=False)
    assert kept(commands) == ids[:1]
    (path,) = (commands.model.state_dir / "dropped").iterdir()
    assert f"Saved in {path}" in job.result().message
    assert path.stat().st_mode & 0o777 == 0o600
    dump.load(commands.model, path, "", str)
    assert kept(commands) == ids
    assert dead_letters.replay(commands.model, Selection(), report=str).queues == {QUEUE: 3}


@pytest.mark.parametrize("by", ["id", "stamp"])
def test_a_retry_keeps_a_revoked_task_and_says_why(live: LiveCluster, commands: Commands, by: str) -> None:
    task_id = commands.put(DEAD_LETTERS, stamps={"batch": [by]}, **DEATH)
    with session.store(commands.model) as store:
        revokes.add(revokes.entries([task_id if by == "id" else "batch=stamp"]), store)
    assert (
        "1 kept and not retried: the task is revoked" in commands.job(task_id, is_retry=True).result().message
    )
    with pytest.raises(UnknownTaskError, match="1 x the task is revoked"):
        dead_letters.replay(commands.model, Selection(), force=True, report=str)
    assert (kept(commands), live.waiting(QUEUE)) == ([task_id], 0)


def test_a_retry_on_the_page_keeps_a_task_that_the_release_lacks(
    live: LiveCluster, commands: Commands
) -> None:
    live.write_files({"succeed": None})
    session.note_tasks(commands.model)
    ids = [commands.put(DEAD_LETTERS, task, **DEATH) for task in ("removed", "succeed")]
    text = commands.job(*ids, is_retry=True).result().message
    assert "1 kept and not retried: the deployed release has no task 'removed'" in text
    assert (kept(commands), live.waiting(QUEUE)) == (ids[:1], 1)


def test_a_retry_that_fills_its_queue_leaves_each_task_in_one_place(commands: Commands) -> None:
    ids, channel = [commands.put(DEAD_LETTERS, **DEATH) for _ in range(450)], commands.faults.channel
    arguments = {"x-max-length": 250, "x-overflow": "reject-publish"}
    channel.queue_declare("small", durable=True, auto_delete=False, arguments=arguments)
    with pytest.raises(PublishTimeoutError, match="queue small is full"):
        dead_letters.replay(commands.model, Selection(), to="small", report=str)
    moved = [copy.headers["id"] for copy in iter(lambda: channel.basic_get("small", no_ack=True), None)]
    channel.queue_delete("small")
    assert (moved, kept(commands)) == (ids[:250], ids[250:])
