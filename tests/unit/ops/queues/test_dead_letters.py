"""Dropping and replaying dead letters loses no message, and reports skipped ones."""

from __future__ import annotations

import contextlib
import json
import re
import signal
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Self
from unittest.mock import Mock

import pytest

from clusterkit.ops.cli.tasks import failed
from clusterkit.ops.inventory.model import Cluster
from clusterkit.ops.queues import dead_letters, files
from clusterkit.ops.queues.dead_letters import Survey
from clusterkit.ops.queues.transport import Message
from clusterkit.ops.state.records.releases import Record
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.failure_record import Failure
from clusterkit.runtime.contract.headers import DEATHS, DELIVERIES, FAILURE, ORIGIN, SENT, SINCE
from clusterkit.runtime.errors import (
    BadInputError,
    ClusterUnreachableError,
    InterruptedByUserError,
    UnknownTaskError,
)
from clusterkit.runtime.monitor.queues.dead_message import FAILURES, Reason, Selection
from clusterkit.runtime.monitor.queues.replay import Replayed
from tests.unit.ops.conftest import Inventory


def dead_letter(number: int, queue: str = "cpu", task: str = "shop.ping", **headers: Any) -> Message:
    death = {"queue": queue, "reason": "rejected", "count": 1}
    return Message(
        b"[[], {}, {}]", {}, {"task": task, "id": f"id-{number}", "x-death": [death], **headers}, tag=number
    )


#: The operator's cluster file, with the deployed tasks and an unreachable result store.
FILE = ClusterFile(
    "test", "operator", "", "redis://operator@127.0.0.1:1/0", (), "", "", tasks={"shop.ping": None}
)


class DeadLetters:
    """A fake dead-letter queue, reader and publisher. ``before`` is called before each delivery."""

    def __init__(self) -> None:
        self.queued: list[Message] = []
        self.before: Callable[[int], None] = lambda _: None
        self.replayed: list[tuple[str, Message]] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    @property
    def ready(self) -> int:
        return len(self.queued)

    def messages(self, number: int) -> Iterator[Message]:
        for message in self.queued[:number]:
            self.before(message.tag)
            yield message

    def move_all(self, moves: list[tuple[Message, Callable[[], None]]], queue: str) -> None:
        for message, remove in moves:
            self.replayed.append((queue, message))
            remove()

    def remove(self, message: Message) -> None:
        self.queued.remove(message)


@pytest.fixture
def cluster(inventory: Inventory) -> Cluster:
    return inventory.load()


@pytest.fixture
def dead(monkeypatch: pytest.MonkeyPatch) -> DeadLetters:
    found = DeadLetters()
    monkeypatch.setattr(dead_letters, "connected", lambda _: contextlib.nullcontext())
    monkeypatch.setattr(dead_letters, "check_queue", lambda *_: None)
    monkeypatch.setattr(dead_letters, "_check_delivery_limit", lambda *_: None)
    monkeypatch.setattr(dead_letters, "SoleReader", lambda *_: found)
    monkeypatch.setattr(dead_letters, "Publisher", lambda *_: found)
    monkeypatch.setattr(ClusterFile, "load", lambda _: FILE)
    return found


def drop(cluster: Cluster, dead: DeadLetters, path: Path) -> int:
    return dead_letters.drop(
        cluster, Selection(), Survey(dead.ready, matched=dead.ready), path, lambda _: None
    )


def replay(cluster: Cluster, to: str = "", *, force: bool = False) -> Replayed:
    return dead_letters.replay(cluster, Selection(), to=to, force=force, report=lambda _: None)


def tags(messages: list[Message]) -> list[int]:
    return [message.tag for message in messages]


def test_ctrl_c_stops_a_drop_between_messages_with_a_valid_file(
    cluster: Cluster, dead: DeadLetters, tmp_path: Path
) -> None:
    path = tmp_path / "dropped"
    dead.queued = [dead_letter(number) for number in range(1, 6)]
    dead.before = lambda number: signal.raise_signal(signal.SIGINT) if number == 3 else None
    with pytest.raises(InterruptedByUserError, match=rf"dropped 2 of 5 dead letters \(saved in {path}\);"):
        drop(cluster, dead, path)
    assert tags(dead.queued) == [3, 4, 5]
    assert files.check(path) == files.Summary("test", "celery.dead", 2, complete=True)


def test_drop_names_its_file_after_losing_the_connection(
    cluster: Cluster, dead: DeadLetters, tmp_path: Path
) -> None:
    def lose(number: int) -> None:
        if number == 3:
            raise ClusterUnreachableError("the broker is down", next_step="check it")

    path = tmp_path / "dropped"
    dead.queued = [dead_letter(number) for number in range(1, 6)]
    dead.before = lose
    expected = f"is down; the command stopped after dropping at most 2 messages.* saved in {path};"
    with pytest.raises(ClusterUnreachableError, match=expected) as error:
        drop(cluster, dead, path)
    assert error.value.next_step == "check it"
    assert tags(dead.queued) == [1, 2, 3, 4, 5], "unsynced messages stay in the queue"
    assert files.check(path) == files.Summary("test", "celery.dead", 2, complete=False)


def test_drop_reads_nothing_if_its_file_exists(cluster: Cluster, dead: DeadLetters, tmp_path: Path) -> None:
    dead.queued = [dead_letter(1)]
    dead.before = lambda _: pytest.fail("a message was read")
    path = tmp_path / "dropped"
    path.touch()
    with pytest.raises(BadInputError, match=f"{path} already exists"):
        drop(cluster, dead, path)


def test_replay_skips_messages_from_unknown_queues(cluster: Cluster, dead: DeadLetters) -> None:
    dead.queued = [
        dead_letter(1, "renamed"),
        dead_letter(2),
        dead_letter(3, ""),
        dead_letter(4, "celery.dead"),
    ]
    done = replay(cluster, force=True)
    assert (done.queues, tags(dead.queued)) == ({"cpu": 1}, [1, 3, 4])
    assert done.left == {
        "queue renamed is not in the inventory; pass --to QUEUE": 1,
        "queue celery.dead is not in the inventory; pass --to QUEUE": 1,
        "the original queue is unknown; pass --to QUEUE": 1,
    }
    assert replay(cluster, to="io").queues == {"io": 3}


@pytest.mark.parametrize(
    "only", [dead_letter(1, "renamed"), dead_letter(1, ""), dead_letter(1, task="nobody.knows")]
)
def test_replay_fails_if_it_skips_every_message(only: Message, cluster: Cluster, dead: DeadLetters) -> None:
    dead.queued = [only]
    with pytest.raises(UnknownTaskError, match="1 dead letter not retried: 1 x "):
        replay(cluster)
    dead.queued = []
    assert replay(cluster).number == 0, "an empty selection is not an error"


def test_replay_restores_the_original_headers_and_counts_deaths(cluster: Cluster, dead: DeadLetters) -> None:
    before: dict[str, Any] = {"expires": "2020-01-01T00:00:00+00:00", DEATHS: 3}
    sent: dict[str, Any] = {SENT: 1.0, SINCE: 1.0, DELIVERIES: 21}
    dead.queued = [dead_letter(1, mine=1), dead_letter(2, **before), dead_letter(3, **sent)]
    replay(cluster, force=True)
    *_, (_, last) = dead.replayed
    assert last.headers.pop(SENT) > 1, "the wait time restarts"
    assert [message.headers for _, message in dead.replayed] == [
        {"task": "shop.ping", "id": "id-1", "mine": 1, DEATHS: 1, ORIGIN: 0},
        {"task": "shop.ping", "id": "id-2", "expires": None, DEATHS: 4, ORIGIN: 0},
        {"task": "shop.ping", "id": "id-3", DEATHS: 1, ORIGIN: 1.0},
    ]


def test_an_interrupted_retry_advises_a_filter_that_excludes_new_failures(
    cluster: Cluster, dead: DeadLetters
) -> None:
    def interrupt(number: int) -> None:
        if dead.replayed:
            raise ClusterUnreachableError(f"lost at {number}", next_step="run the same command to resume")

    dead.queued, dead.before = [*map(dead_letter, range(500))], interrupt
    start = datetime.now(UTC).replace(microsecond=0)
    with pytest.raises(ClusterUnreachableError) as error:
        dead_letters.replay(cluster, Selection(source=FAILURES), report=lambda _: None)
    (until,) = re.findall(r"to resume; add --until (\S+)", error.value.next_step)
    assert start <= datetime.fromisoformat(f"{until}Z") <= datetime.now(UTC)


def test_ctrl_c_stops_a_retry_with_every_message_in_one_place(cluster: Cluster, dead: DeadLetters) -> None:
    dead.queued = [*map(dead_letter, range(500))]
    dead.before = lambda number: dead.replayed and number == 250 and signal.raise_signal(signal.SIGINT)
    with pytest.raises(InterruptedByUserError, match="retried 250 of 500"):
        replay(cluster)
    assert (len(dead.replayed), tags(dead.queued)) == (250, [*range(250, 500)])


def test_search_and_kind_select_by_what_is_shown(
    cluster: Cluster, dead: DeadLetters, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def failure(number: int, kind: str, shown: str) -> Message:
        record = Failure(kind, "no stock", "in reserve_items", "cpu@h1", "cpu", "2026-01-02T03:04:05")
        headers: dict[str, Any] = {"task": "shop.ping", "id": f"id-{number}", "argsrepr": shown}
        headers[FAILURE] = record.to_header() | {"parameters": "(tenant)"}
        return Message(json.dumps([[f"tenant-{number}"], {}, {}]).encode(), {}, headers, tag=number)

    def listed(**options: Any) -> list[str]:
        failed.list_failed(as_json=True, **options)
        return [failure["id"] for failure in json.loads(capsys.readouterr().out)["failed"]]

    monkeypatch.setattr(failed, "load_deployed", Mock(return_value=cluster))
    dead.queued = [failure(1, "KeyError", "('tenant-1',)"), failure(2, "MyKeyError", "(***)")]
    assert listed(search="STOCK reserve_items") == ["id-2", "id-1"]
    assert listed(search="stock tenant") == listed(kind="KeyError") == ["id-1"]
    assert listed(search="tenant-2") == [], "hidden arguments do not match"
    dead_letters.replay(cluster, Selection(source=FAILURES, search="***"), report=lambda _: None)
    assert tags(dead.queued) == [1]


@pytest.mark.parametrize("selection", [Selection(search="NotRegistered"), Selection(error="NotRegistered")])
def test_refuses_to_search_dead_letters_without_the_workers_reasons(
    selection: Selection, cluster: Cluster, dead: DeadLetters
) -> None:
    dead.queued = [dead_letter(1)]
    with pytest.raises(ClusterUnreachableError, match="result store is not responding"):
        dead_letters.replay(cluster, selection, report=lambda _: None)


@pytest.mark.parametrize("to", ["celery.dead", "celery.failed", "celery.dead.notices", "celery_delayed_3"])
def test_replay_refuses_an_internal_destination(to: str, cluster: Cluster, dead: DeadLetters) -> None:
    dead.queued = [dead_letter(1)]
    with pytest.raises(BadInputError, match="it is internal"):
        replay(cluster, to=to)


def test_json_list_reports_the_total_when_nothing_matches(
    cluster: Cluster, dead: DeadLetters, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(failed, "load_deployed", Mock(return_value=cluster))
    dead.queued = [dead_letter(1), dead_letter(2)]
    failed.list_failed(dead=True, task="shop.other", as_json=True)
    found = json.loads(capsys.readouterr().out)
    assert found == {"groups": [], "failed": [], "shown": 0, "matched": 0, "total": 2}


def test_reason_lists_dead_letters_and_redact_hides_their_arguments(
    cluster: Cluster, dead: DeadLetters, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(failed, "load_deployed", Mock(return_value=cluster))
    dead.queued = [dead_letter(number, argsrepr="('Ann',)") for number in range(3)]
    failed.list_failed(reason=Reason.REJECTED, limit=2, redact=True)
    table = capsys.readouterr().out
    assert re.search(r"id-2\s+cpu", table)
    assert "The newest 2 of 3 dead letters. Next: clusterkit failed show ID --dead" in table
    failed.list_failed(dead=True, limit=2, redact=True, as_json=True)
    printed = capsys.readouterr().out
    found = json.loads(printed)
    assert (len(found["failed"]), found["shown"], found["total"]) == (2, 2, 3)
    assert "Ann" not in table + printed


def test_show_names_arguments_by_the_recorded_release_and_only_raw_has_secrets(
    cluster: Cluster, dead: DeadLetters, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def shown(**options: Any) -> dict[str, Any]:
        failed.show("id-1", dead=True, as_json=True, **options)
        return dict(json.loads(capsys.readouterr().out)["failed"][0])

    monkeypatch.setattr(failed, "load_deployed", Mock(return_value=cluster))
    body = '[["ann", "hunter2"], {}, {}]'
    dead.queued = [Message(body.encode(), {}, dead_letter(1, argsrepr="('ann', 'hunter2')").headers)]
    assert (shown()["arguments"], shown()["body"]) == ("(***)", '[["***", "***"], {}, {}]')
    signatures: Any = {"parameters": {"shop.ping": "(user, password)"}}
    entries = [Mock(signatures=signatures, withdrawn=False), Mock(signatures=None, withdrawn=False)]
    monkeypatch.setattr(Record, "load", lambda _: Record(Path(), list(entries)))
    assert (shown()["arguments"], shown()["body"]) == ("('ann', '***')", '[["ann", "***"], {}, {}]')
    assert "hunter2" not in str(shown())
    assert shown(raw=True)["body"] == body


def test_json_list_prints_nothing_when_the_broker_is_unreachable(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(failed, "load_deployed", Mock(return_value=cluster))
    monkeypatch.setattr(dead_letters, "connected", Mock(side_effect=ClusterUnreachableError("down")))
    with pytest.raises(ClusterUnreachableError):
        failed.list_failed(dead=True, as_json=True)
    assert capsys.readouterr().out == ""


def test_a_release_does_not_report_zero_failures_if_it_cannot_count_them(stopped_cluster: Cluster) -> None:
    warnings = dead_letters.describe_since(stopped_cluster, datetime.now(UTC), as_warnings=True)
    assert ["meanwhile: not counted" in warning for warning in warnings] == [True, True]
