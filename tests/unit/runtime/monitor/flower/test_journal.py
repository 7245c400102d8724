"""The journal of Flower's actions loses none, and reads the entries of 1.0.0rc3."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from redis.exceptions import RedisError

from clusterkit.ops.state import audit
from clusterkit.runtime.contract import actions
from clusterkit.runtime.contract.actions import Outcome, Result
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError
from clusterkit.runtime.monitor.flower.journal import Journal


class Store:
    """A list that can stop answering."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.is_up = True

    def rpush(self, _: str, *lines: str) -> None:
        if not self.is_up:
            raise RedisError
        self.lines += lines


def test_a_restart_during_an_outage_loses_no_action(tmp_path: Path) -> None:
    store: Any = Store()
    store.is_up = False
    first = Journal(store, tmp_path / "actions")
    first.run(first.begin("ann", ["failed", "retry"]), lambda: Result(Outcome.DONE, "Retried.", ("count=2",)))
    first.begin("bob", ["failed", "drop"])

    second = Journal(store, tmp_path / "actions")
    store.is_up = True
    second.open()
    second.send()
    assert [(entry.who, entry.outcome, entry.words) for entry in actions.latest(store.lines)] == [
        ("bob", "interrupted", ("failed", "drop")),
        ("ann", "done", ("failed", "retry", "count=2")),
    ]
    assert all(map(audit.validated, store.lines))
    assert (tmp_path / "actions").read_text() == ""


def test_a_disk_that_cannot_be_written_prevents_no_action(tmp_path: Path) -> None:
    store: Any = Store()
    journal = Journal(store, tmp_path / "missing" / "actions")
    journal.run(journal.begin("ann", ["queue", "pause", "a\tb"]), lambda: Result(Outcome.PARTLY, "Paused."))
    assert [json.loads(line)["outcome"] for line in store.lines] == ["started", "failed"]
    assert all(json.loads(line)["command"].startswith("page: ") for line in store.lines)


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (BadInputError("no reason"), Outcome.REFUSED),
        (ClusterUnreachableError("connection lost"), Outcome.INTERRUPTED),
        (KeyboardInterrupt(), Outcome.INTERRUPTED),
    ],
)
def test_an_error_is_a_refusal_only_if_nothing_can_have_changed(
    error: BaseException, outcome: Outcome
) -> None:
    assert Result.of_error(error).outcome is outcome


@pytest.mark.parametrize(
    ("parts", "whole"),
    [
        ([], "already so"),
        (["done", "already so"], "done"),
        (["done", "too late"], "partly done"),
        (["too late", "already so"], "too late"),
        (["too late", "refused"], "refused"),
    ],
)
def test_the_outcome_of_several_parts(parts: list[str], whole: str) -> None:
    assert Outcome.of_parts(map(Outcome, parts)) == whole


def test_reads_an_entry_of_rc3_and_skips_a_damaged_one() -> None:
    old = {"since": "2027-01-05T03:57:19+00:00", "who": "ann", "command": "page: queue resume io", "pid": 1}
    old |= {"outcome": "failed", "code": 7, "error": "not confirmed", "seconds": 0.1, "id": "1"}
    (entry,) = actions.latest([json.dumps(old), "[]", '{"since": 1}', "{"])
    assert (entry.words, entry.label, entry.message) == (("queue", "resume", "io"), "failed", "not confirmed")
