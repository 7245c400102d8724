"""Announcements never hold up their process.

integration/monitoring/test_task_states.py has those that arrive.
"""

from __future__ import annotations

import socket
import threading
from contextlib import closing
from typing import TYPE_CHECKING

from kombu import Connection

from clusterkit.runtime.compat.amqp.delays import delayed_key
from clusterkit.runtime.compat.monitoring import announcer
from clusterkit.runtime.contract import notices
from clusterkit.runtime.contract.headers import SENT
from clusterkit.runtime.core.builtin.probe import PROBE
from clusterkit.runtime.masking import masker
from clusterkit.runtime.monitor.history.writer import Writer
from tests.support.harness import WAIT_TIMEOUT
from tests.support.inputs import task_events

if TYPE_CHECKING:
    from pathlib import Path

    import pytest

OPTIONS = {notices.OPTION: notices.EXCHANGE}


def test_a_broker_that_never_answers_blocks_no_caller_and_fills_no_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(announcer, "_announcers", {})
    monkeypatch.setattr(announcer, "_FINISH_TIMEOUT", 0.01)
    monkeypatch.setattr(announcer, "_MAX_WAITING", 10)
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(WAIT_TIMEOUT)
        url = f"amqp://127.0.0.1:{server.getsockname()[1]}"
        connection = Connection(url, connect_timeout=WAIT_TIMEOUT, transport_options=OPTIONS)
        announcer.task_sent(connection, {"id": "first"}, "default", {})
        with server.accept()[0]:
            for number in range(50):
                announcer.task_sent(connection, {"id": number}, "default", {})
            announcer.finish()
            (sender,) = announcer._announcers.values()
            assert [event["uuid"] for event in sender._events] == list(range(40, 50))


def test_a_process_that_can_start_no_thread_still_sends(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_: object) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(announcer, "_announcers", {})
    monkeypatch.setattr(threading.Thread, "start", refuse)
    announcer.task_sent(Connection("amqp://127.0.0.1:1", transport_options=OPTIONS), {"id": "1"}, "io", {})
    assert [sender._thread for sender in announcer._announcers.values()] == [None]


def test_an_unexpected_error_is_only_logged(caplog: pytest.LogCaptureFixture) -> None:
    announcer.task_sent(Connection(transport="unknown", transport_options=OPTIONS), {"id": "1"}, "io", {})
    assert "cannot report task 1" in caplog.text


def test_the_history_lists_no_waiting_task_whose_node_may_never_report_it(tmp_path: Path) -> None:
    writer = Writer(tmp_path / "history", silent_queues=["io"])
    events = [task_events.event("sent", queue, queue=queue) for queue in ("io", "cpu")]
    with closing(writer.database), writer.database:
        writer.record(events, events)
    history = task_events.record(tmp_path / "history")
    assert (history.task("io"), bool(history.task("cpu"))) == (None, True)


def test_the_names_that_the_module_cannot_import_are_current(monkeypatch: pytest.MonkeyPatch) -> None:
    fields = masker.described({SENT: 1.5}, delayed_key(7, "io"))
    assert (fields["published"], fields["queue"]) == (1.5, "io")
    monkeypatch.setattr(announcer, "_announcers", {})
    connection = Connection("amqp://127.0.0.1:1", transport_options=OPTIONS)
    announcer.task_sent(connection, {"id": "1", "task": PROBE}, "io", {})
    assert not announcer._announcers
