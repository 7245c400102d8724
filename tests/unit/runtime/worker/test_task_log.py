"""The per-task log lines, and that their fast path matches the logging module's output."""

from __future__ import annotations

import io
import logging
import re
import time
from functools import partial
from typing import Any

import pytest
from celery import Celery
from celery.app import trace
from celery.utils.log import ColorFormatter
from celery.worker import strategy
from kombu import Message

from clusterkit.runtime.compat.worker import task_log
from clusterkit.runtime.contract.headers import SENT
from clusterkit.runtime.worker.execute import log_lines

#: Celery's default format, and one with the source location.
FORMATS = (
    "[%(asctime)s: %(levelname)s/%(processName)s] %(message)s",
    "%(asctime)s %(name)s %(funcName)s %(message)s",
)


@pytest.mark.parametrize(("length", "logged"), [(5, "'xxxxx'"), (2_000, f"'{'x' * 199}...")])
def test_a_long_result_is_shortened_in_the_log(
    length: int, logged: str, caplog: pytest.LogCaptureFixture
) -> None:
    app = Celery("unit", set_as_current=False)
    caplog.set_level(logging.INFO, "celery.app.trace")

    @app.task(shared=False)
    def many() -> str:
        """Return a string of ``length`` characters."""
        return "x" * length

    task_log.patch_task_log()
    assert many.apply().get() == "x" * length
    assert caplog.messages[-1].endswith(f"s: {logged}")


@pytest.mark.parametrize(
    ("redelivered", "expected"), [(False, "received, 0.000 s"), (True, "received again, 0.000 s")]
)
def test_the_received_line_names_the_sender_and_queue(
    redelivered: bool, expected: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "celery.worker.strategy")
    task_log.patch_task_log()
    task_log.received.message = Message(
        headers={"origin": "gen812@100%", SENT: time.time() + 60},
        delivery_info={"routing_key": "cpu", "redelivered": redelivered},
    )
    strategy.logger.info(trace.LOG_RECEIVED, {"name": "pay", "id": "a7"})
    assert caplog.messages == [f"Task pay[a7] {expected} after gen812@100% sent it to cpu"]


class Log:
    """A worker's log of task successes, which counts the calls of its formatter."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, form: str) -> None:
        self.handler = logging.StreamHandler(io.StringIO())
        self.handler.setFormatter(ColorFormatter(form, use_color=False))
        # As a worker wraps it when its first task starts.
        monkeypatch.setattr(
            self.handler, "format", partial(log_lines._format, self.handler, self.handler.format)
        )
        self.made = 0

        def convert(seconds: float) -> time.struct_time:
            self.made += 1
            return time.localtime(seconds)

        monkeypatch.setattr(self.handler.formatter, "converter", convert)
        monkeypatch.setattr(
            trace.logger, "handlers", [logging.NullHandler(), self.handler]
        )  # as Celery configures it
        monkeypatch.setattr(trace.logger, "propagate", False)
        monkeypatch.setattr(trace.logger, "level", logging.INFO)
        # An earlier test in the same second may have cached its own handler.
        monkeypatch.setattr(task_log.succeeded, "_second_and_pid", (0, 0))

    def lines(self, number: int) -> list[str]:
        """Log ``number`` task successes, and return the lines."""
        self.handler.stream = io.StringIO()
        for each in range(number):
            fields: dict[str, Any] = {"id": each, "name": "100%", "return_value": "None", "runtime": 0.5}
            trace.info(trace.LOG_SUCCESS, fields)
        return str(self.handler.stream.getvalue()).splitlines()


def without_time(lines: list[str]) -> list[str]:
    return [re.sub(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d{3}", "now", line) for line in lines]


@pytest.mark.parametrize("form", FORMATS)
def test_fast_log_lines_equal_those_of_the_logging_module(form: str, monkeypatch: pytest.MonkeyPatch) -> None:
    log = Log(monkeypatch, form)
    usual = without_time(log.lines(5))
    assert usual[4].endswith("Task 100%[4] succeeded in 0.5s: None")
    assert "now" in usual[4]
    task_log.patch_task_log()
    assert without_time(log.lines(5)) == usual


def test_calls_the_log_formatter_only_once_per_second(monkeypatch: pytest.MonkeyPatch) -> None:
    log = Log(monkeypatch, FORMATS[0])
    task_log.patch_task_log()
    monkeypatch.setattr(time, "time", lambda: 1_800_000_000.0625)
    first = log.lines(100)
    assert log.made == 1
    monkeypatch.setattr(time, "time", lambda: 1_800_000_001.5)
    then = log.lines(100)
    assert log.made == 2
    assert ":00,062: " in first[-1]
    assert ":01,500: " in then[-1]


def test_additional_log_handlers_receive_every_record(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    log = Log(monkeypatch, FORMATS[0])
    task_log.patch_task_log()
    trace.logger.addHandler(caplog.handler)
    assert len(log.lines(3)) == len(caplog.records) == 3
    assert {record.funcName for record in caplog.records} == {"info"}


@pytest.mark.parametrize(
    ("owner", "name"),
    [(logging.Logger, "callHandlers"), (logging.StreamHandler, "emit"), (logging.Formatter, "format")],
)
def test_logging_instrumentation_sees_every_record(
    monkeypatch: pytest.MonkeyPatch, owner: type, name: str
) -> None:
    log = Log(monkeypatch, FORMATS[0])
    seen: list[logging.LogRecord] = []
    task_log.patch_task_log()
    usual = getattr(owner, name)

    def watch(self: Any, record: logging.LogRecord) -> Any:
        seen.append(record)
        return usual(self, record)

    monkeypatch.setattr(owner, name, watch)
    assert len(log.lines(3)) == len(seen) == 3
