"""The recorder on a real broker: each event counts once, and lost events leave a gap."""

from __future__ import annotations

import contextlib
import re
import sqlite3
import time
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import amqp
import kombu
import pytest
from redis import Redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from clusterkit.ops.queues import transport
from clusterkit.runtime.contract import notices
from clusterkit.runtime.contract.actions import Act
from clusterkit.runtime.monitor.history import acts, inbox, recorder
from clusterkit.runtime.monitor.history.queries import Filter, History, HistoryError
from clusterkit.runtime.monitor.history.writer import Writer
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import eventually
from tests.support.inputs.task_events import event, run
from tests.support.servers import provider

LIVE = {"has_delays": False}
ACT = Act("one", "drop", "operator", time.time())


@dataclass
class Monitor:
    """The recorder's broker and file, and an administrator's channel."""

    broker: kombu.Connection
    channel: Any
    history: History

    @property
    def queue(self) -> str:
        return self.history.path.with_suffix(".queue").read_text().split()[0]

    def publish(self, body: object, exchange: str = inbox.EVENTS) -> None:
        kombu.Producer(self.channel).publish(body, exchange=exchange, routing_key="task.multi")

    def run_tasks(self, count: int) -> None:
        for _ in range(count):
            self.publish(run(str(uuid.uuid4()), time.time()))
        self.channel.queue_declare(self.queue, passive=True)  # waits for the queue

    def catch_up(self) -> None:
        now = time.time()

        def is_current() -> bool:
            with contextlib.suppress(HistoryError):
                coverage = self.history.coverage()
                return coverage.until > max(now, coverage.since)
            return False

        eventually(is_current, what="the recorder has caught up")

    @contextlib.contextmanager
    def recording(self, cluster: Any = None) -> Iterator[None]:
        thread = recorder.Recorder(
            self.broker, self.history.path, days=7, max_mib=32, reserve_mib=0, arguments=True
        )
        thread.cluster = cluster
        thread.start()
        try:
            self.catch_up()
            yield
            self.catch_up()
        finally:
            thread.stopping.set()
            thread.join()
        eventually(
            lambda: not self.channel.queue_declare(self.queue, passive=True).consumer_count, what="it is gone"
        )


@pytest.fixture
def monitor(live: LiveCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Monitor]:
    """A stopped recorder that has seen five tasks. Its queue holds about 400."""
    for name in ("_INTERVAL", "_RETRY_DELAY", "_PROGRESS_INTERVAL"):
        monkeypatch.setattr(recorder, name, 0.05)
    monkeypatch.setattr(inbox, "MAX_BYTES", 240_000)
    with transport.connected(live.model) as connection, connection.channel() as channel:
        broker = kombu.Connection(live.file("flower").broker_url)
        monitor = Monitor(broker, channel, History(tmp_path / "history.db"))
        with monitor.recording():
            monitor.run_tasks(5)
        yield monitor
        channel.queue_delete(monitor.queue)


def test_counts_each_event_once_across_a_restart(monitor: Monitor) -> None:
    monitor.run_tasks(250)
    with monitor.recording():
        assert monitor.history.by_name(0, time.time() + 60)["shop.pay"].succeeded == 255
        assert not monitor.history.gaps()


def test_a_stopped_recorder_fills_no_broker_and_leaves_a_gap(monitor: Monitor) -> None:
    stopped = time.time()
    monitor.run_tasks(600)
    with monitor.recording():
        assert 300 < monitor.history.count(Filter()) < 500
        (gap,) = monitor.history.gaps()
        assert gap.since < stopped < gap.until


def test_a_slow_recorder_leaves_a_gap(monitor: Monitor, monkeypatch: pytest.MonkeyPatch) -> None:
    # As in production, one acknowledgement must free only a small part of the queue before the next poll.
    monkeypatch.setattr(inbox, "PREFETCH", 10)
    record = Writer.record

    def stall(*arguments: Any) -> None:
        eventually(lambda: Writer.record is record, what="the test lets the recorder continue")
        record(*arguments)

    with monitor.recording(), monkeypatch.context() as patch:
        patch.setattr(Writer, "record", stall)
        monitor.run_tasks(900)
    assert [gap.reason for gap in monitor.history.gaps()] == ["the recorder's queue was full"]


def test_keeps_the_events_that_a_full_disk_refused(monitor: Monitor, monkeypatch: pytest.MonkeyPatch) -> None:
    record = Writer.record
    errors: list[str] = []

    def record_until_full(writer: Writer, *arguments: Any) -> None:
        if not errors:
            writer.database.execute("PRAGMA max_page_count = 1")  # this connection cannot enlarge the file
        try:
            record(writer, *arguments)
        except sqlite3.Error as error:
            errors.append(str(error))
            raise

    monkeypatch.setattr(Writer, "record", record_until_full)
    monitor.run_tasks(250)
    with monitor.recording():
        assert errors == ["database or disk is full"]
        assert (monitor.history.count(Filter()), len(monitor.history.gaps())) == (255, 0)


def test_records_while_the_result_store_does_not_answer(
    monitor: Monitor, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    store = Redis(unix_socket_path=str(tmp_path / "absent"), retry=Retry(NoBackoff(), 0))
    with monitor.recording(SimpleNamespace(store=store)):
        monitor.run_tasks(5)
    assert (monitor.history.count(Filter(state="SUCCESS")), monitor.history.gaps()) == (10, [])
    assert {line.partition(";")[0] for line in caplog.messages} == {"cannot review the task history"}


def test_a_history_that_is_far_behind_is_a_problem(tmp_path: Path) -> None:
    thread = recorder.Recorder(
        kombu.Connection(), tmp_path / "history.db", days=7, max_mib=32, reserve_mib=0, arguments=True
    )
    assert thread.problem() == ""
    thread._created -= 7_200
    assert re.fullmatch(r"the task history is 12\d minutes behind", thread.problem())


def test_a_lost_queue_is_declared_again_and_leaves_a_gap(monitor: Monitor) -> None:
    with monitor.recording():
        monitor.channel.queue_delete(monitor.queue)
        monitor.catch_up()
        monitor.run_tasks(1)
    assert (monitor.history.count(Filter()), len(monitor.history.gaps())) == (6, 1)


def test_leaves_a_queue_about_which_the_broker_is_silent(monitor: Monitor, monkeypatch) -> None:
    """RabbitMQ treats the queue of a crashed node like that."""
    silent, declare = monitor.queue, amqp.Channel.queue_declare

    def hang(channel: Any, queue: str, *args: Any, **options: Any) -> Any:
        if queue == silent:
            raise TimeoutError
        return declare(channel, queue, *args, **options)

    with monkeypatch.context() as patch:
        patch.setattr(amqp.Channel, "queue_declare", hang)
        with monitor.recording():
            monitor.run_tasks(1)
    assert (monitor.history.count(Filter()), len(monitor.history.gaps())) == (6, 1)
    with monitor.recording():
        assert silent not in monitor.history.path.with_suffix(".queue").read_text()


def test_a_report_that_one_queue_refuses_reaches_the_others(monitor: Monitor, live: LiveCluster) -> None:
    """The queue of a broker node that is down refuses it too."""
    arguments = {"x-max-length": 0, "x-overflow": "reject-publish"}
    full = monitor.channel.queue_declare(f"full-{uuid.uuid4()}", exclusive=True, arguments=arguments).queue
    monitor.channel.queue_bind(full, notices.TRUSTED_EXCHANGE, "#")
    with monitor.recording(), acts.Reporter(lambda: transport.connected(live.model), ACT) as reporter:
        for task_id in ("first", "second"):
            reporter.add(task_id)
            reporter.flush()
    assert "may not show" in reporter.warning
    assert monitor.history.acts("second")


@pytest.mark.parametrize("intact", [0, 8_192])
def test_replaces_a_damaged_file(monitor: Monitor, intact: int) -> None:
    path = monitor.history.path
    damaged = path.read_bytes()[:intact].ljust(path.stat().st_size, b"x")
    path.write_bytes(damaged)
    with monitor.recording():
        monitor.publish(run("new", time.time()))
        monitor.run_tasks(0)
    assert monitor.history.task("new")
    assert [gap.reason for gap in monitor.history.gaps()] == ["the history's file was damaged"]
    assert path.with_name("history.old.db").read_bytes().endswith(damaged[-100:])


def test_records_again_if_the_file_has_no_conversion(monitor: Monitor) -> None:
    with contextlib.closing(sqlite3.connect(monitor.history.path)) as database:
        database.executescript("ALTER TABLE tasks ADD COLUMN other; PRAGMA user_version = 1")
    with monitor.recording():
        monitor.publish(run("new", time.time()))
        monitor.run_tasks(0)
    assert monitor.history.task("new")
    assert ["schema version 1" in gap.reason for gap in monitor.history.gaps()] == [True]


def test_takes_only_announcements_from_the_producers_exchange(monitor: Monitor) -> None:
    for body in ("no JSON", "", [1, None], [event("sent", "a"), *run("a", time.time())]):
        monitor.publish(body, notices.EXCHANGE)
    monitor.run_tasks(0)
    with monitor.recording():
        assert [task.state for task in monitor.history.search(Filter("a"))] == ["PENDING"]


@pytest.mark.long
@pytest.mark.parametrize("killed", [False, True], ids=["stopped", "killed"])
def test_moves_to_another_node_while_that_of_its_queue_is_down(tmp_path: Path, killed: bool) -> None:
    with provider.broker(tmp_path / "broker", 3) as servers:
        broker = kombu.Connection(
            servers.settings("shop")["broker_url"], ssl={"ca_certs": str(servers.ca_file)}
        )
        monitor = Monitor(broker, None, History(tmp_path / "history.db"))

        def run_task() -> None:
            monitor.catch_up()
            broker.collect()
            monitor.channel = broker.ensure_connection().channel()
            monitor.run_tasks(1)
            monitor.catch_up()

        with broker, monitor.recording():
            run_task()
            (queue,) = servers.api.query("queues/shop")
            with servers.without(int(queue["node"].removeprefix("node")[0]), killed=killed):
                run_task()
                with acts.Reporter(broker.clone, ACT) as reporter:  # the old queue refuses its copy
                    reporter.add("dropped")
                monitor.catch_up()
                assert monitor.history.acts("dropped")
            eventually(
                lambda: len(servers.api.query("queues/shop")) == 1, what="the old queue is gone", within=300
            )
            run_task()
            assert (monitor.history.count(Filter()), len(monitor.history.gaps())) == (3, 1)
