"""The history without a version is converted, also if a later release has recorded beside it."""

from __future__ import annotations

import contextlib
import logging
import sqlite3
import time

import kombu
import pytest

from clusterkit.runtime.monitor.history import migrations, schema
from clusterkit.runtime.monitor.history.pruning import Pruner
from clusterkit.runtime.monitor.history.queries import Filter, History
from clusterkit.runtime.monitor.history.recorder import Recorder
from clusterkit.runtime.monitor.history.writer import Writer
from tests.support.harness import eventually
from tests.support.inputs.task_events import event, record, run
from tests.tools.samples import START

LIVE = {"has_delays": False}
NEWEST_FIRST = ["running", "delayed", "dead", "failed", "paid"]


@pytest.fixture
def old(sample, monkeypatch):
    monkeypatch.setattr(migrations, "_TASKS_PER_STEP", 2)
    return sample("history-0") / migrations.FILE


def convert(old, steps=99, *, arguments=True):
    """Take ``steps`` steps, as a recorder that has just started."""
    path = old.with_name(schema.FILE)
    with contextlib.closing(Writer(path).database) as database:
        conversion = migrations.Conversion(old, database, arguments=arguments)
        for _ in range(steps):
            conversion.step()
    return History(path)


def totals(history):
    with contextlib.closing(sqlite3.connect(history.path)) as database:
        query = "SELECT sum(succeeded), sum(failed), sum(retried) FROM totals WHERE step = ?"
        return database.execute(query, (schema.HOUR,)).fetchone()


def found(history, text):
    return [task.id for task in history.search(Filter(text=text))]


def test_converts_tasks_totals_releases_and_gaps(old):
    history = convert(old)
    assert found(history, "shop.pay") == NEWEST_FIRST
    running, delayed, dead, failed, paid = map(history.task, NEWEST_FIRST)
    assert (paid.state, paid.args, paid.result, paid.queue) == ("SUCCESS", "('paid',)", "'done'", "default")
    assert "sample" not in paid.kwargs
    assert (failed.error, failed.traceback, failed.parent_id) == (
        "KeyError('card')",
        "Traceback: card",
        "paid",
    )
    assert [
        (attempt.state, attempt.retries, attempt.error, attempt.ended - START, attempt.release)
        for attempt in failed.attempts
    ] == [
        ("RETRY", 0, "OSError('busy')", 22, "0123456789ab"),
        ("FAILURE", 1, "KeyError('card')", 33, "0123456789ab"),
    ]
    assert (dead.state, dead.attempts[0].dead) == ("FAILURE", True)
    assert (delayed.state, delayed.is_delayed, running.reported) == ("PENDING", True, "STARTED")
    assert history.children(["paid"]) == {"paid": ["failed"]}
    assert totals(history) == (1, 1, 1)
    assert history.releases() == [(START, "0123456789ab", "release")]
    assert history.coverage().since == START
    assert [(gap.since - START, gap.reason) for gap in history.gaps()] == [
        (2, "the recorder's queue was full"),
        (70, "clusterkit was upgraded"),
    ]


def test_merges_with_the_history_that_rc3_began_instead(old):
    later = [
        event("succeeded", "running", START + 90, hostname="default@h1", result="7"),
        *run("failed", START + 100, args="('failed',)"),
        *run("new", START + 110),
    ]
    gap = (START - 604_800, START + 80, "the history of 1.0.0rc2 has another format, and was not converted")
    record(old.with_name(schema.FILE), later, gaps=[gap])
    history = convert(old)
    running, failed = history.task("running"), history.task("failed")
    assert (running.state, running.name, running.args, running.result) == (
        "SUCCESS",
        "shop.pay",
        "('running',)",
        "7",
    )
    assert [(attempt.started, attempt.ended) for attempt in running.attempts] == [(START + 61, START + 90)]
    assert [attempt.state for attempt in failed.attempts] == ["RETRY", "FAILURE", "SUCCESS"]
    assert found(history, "shop.pay") == ["new", "failed", "running", "delayed", "dead", "paid"]
    assert totals(history) == (4, 1, 1)
    assert [(gap.since - START, gap.until - START) for gap in history.gaps()] == [(2, 5), (70, 90)]
    with contextlib.closing(Writer(history.path).database) as database:
        Pruner(database).by_age(-(10**10), 2**30)
        left = database.execute("SELECT rowid FROM words WHERE words MATCH 'pay OR card OR running'")
        assert left.fetchall() == [], "a deletion needs the words with which the task was indexed"


@pytest.mark.parametrize("steps", range(1, 6))
def test_counts_everything_once_after_a_restart(old, steps):
    record(convert(old, steps).path, run("new", time.time()))
    history = convert(old)
    assert found(history, "shop.pay") == ["new", *NEWEST_FIRST]
    assert len(history.task("failed").attempts) == 2
    assert totals(history) == (2, 1, 1)


def test_keeps_no_arguments_if_the_inventory_forbids_it(old):
    paid = convert(old, arguments=False).task("paid")
    assert (paid.name, paid.args, paid.kwargs, paid.result) == ("shop.pay", "", "", "")


def test_a_damaged_old_file_does_not_harm_the_history(old, caplog):
    record(old.with_name(schema.FILE), run("new", time.time()))
    old.write_bytes(b"damaged" * 1_000)
    with caplog.at_level(logging.WARNING):
        assert found(convert(old), "shop.pay") == ["new"]
    assert caplog.text.count("cannot convert") == 1


@pytest.mark.parametrize("name", ["history.sqlite3", "history.old.db", "history.db"])
def test_the_recorder_converts_the_file_and_then_deletes_it(old, live, name):
    old.rename(old.with_name(name))
    path, broker = old.with_name(schema.FILE), kombu.Connection(live.file("flower").broker_url)
    recorder = Recorder(broker, path, days=36_500, max_mib=32, reserve_mib=0, arguments=True)
    recorder.start()
    try:
        eventually(
            lambda: path.with_suffix(".queue").exists() and not any(map(type(old).exists, recorder._former)),
            what="the old file is gone",
        )
    finally:
        recorder.stopping.set()
        recorder.join()
    assert found(History(path), "shop.pay") == NEWEST_FIRST
