"""What the log says of each task, and that a cheap line is the one that logging would have written."""

from __future__ import annotations

import io
import logging
import re
import time
from collections.abc import Iterator
from typing import Any

import pytest
from celery import Celery
from celery.app import trace
from celery.utils.log import ColorFormatter
from celery.worker import strategy
from kombu import Message

from clusterkit.runtime._compat import task_log
from clusterkit.runtime._config.counters import SENT

#: Celery's default format, and one that tells where a line comes from.
FORMATS = (
    "[%(asctime)s: %(levelname)s/%(processName)s] %(message)s",
    "%(asctime)s %(name)s %(funcName)s %(message)s",
)


@pytest.fixture(autouse=True)
def _loggers() -> Iterator[None]:
    """Give Celery's loggers back as they were."""
    yield
    for logger in (trace.logger, strategy.logger):
        logger.__dict__.pop("_log", None)
    task_log.received.message = None


@pytest.mark.parametrize(("letters", "logged"), [(5, "'xxxxx'"), (2_000, f"'{'x' * 199}...")])
def test_a_long_result_is_shortened_in_the_log(
    letters: int, logged: str, caplog: pytest.LogCaptureFixture
) -> None:
    app = Celery("unit", set_as_current=False)
    caplog.set_level(logging.INFO, "celery.app.trace")

    @app.task(shared=False)
    def many() -> str:
        """Return so many letters."""
        return "x" * letters

    task_log.patch_task_log()
    assert many.apply().get() == "x" * letters
    assert caplog.messages[-1].endswith(f"s: {logged}")


@pytest.mark.parametrize(
    ("redelivered", "told"), [(False, "received, 0.000 s"), (True, "received again, 0.000 s")]
)
def test_the_line_of_a_task_that_arrives_tells_who_sent_it(
    redelivered: bool, told: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "celery.worker.strategy")
    task_log.patch_task_log()
    task_log.received.message = Message(
        headers={"origin": "gen812@100%", SENT: time.time() + 60},
        delivery_info={"routing_key": "cpu", "redelivered": redelivered},
    )
    strategy.logger.info(trace.LOG_RECEIVED, {"name": "pay", "id": "a7"})
    assert caplog.messages == [f"Task pay[a7] {told} after gen812@100% sent it to cpu"]


class Log:
    """A worker's log of tasks that succeeded, which counts the lines that logging has made."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, form: str) -> None:
        self.handler = logging.StreamHandler(io.StringIO())
        self.handler.setFormatter(ColorFormatter(form, use_color=False))
        self.made = 0
        make = self.handler.format

        def format_(record: logging.LogRecord) -> str:
            self.made += 1
            return make(record)

        monkeypatch.setattr(self.handler, "format", format_)
        monkeypatch.setattr(
            trace.logger, "handlers", [logging.NullHandler(), self.handler]
        )  # as Celery has it
        monkeypatch.setattr(trace.logger, "propagate", False)
        monkeypatch.setattr(trace.logger, "level", logging.INFO)

    def lines(self, number: int) -> list[str]:
        """Have so many tasks succeed; return what is written."""
        self.handler.stream = io.StringIO()
        for each in range(number):
            about: dict[str, Any] = {"id": each, "name": "100%", "return_value": "None", "runtime": 0.5}
            trace.info(trace.LOG_SUCCESS, about)
        return str(self.handler.stream.getvalue()).splitlines()


def without_time(lines: list[str]) -> list[str]:
    return [re.sub(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d{3}", "now", line) for line in lines]


@pytest.mark.parametrize("form", FORMATS)
def test_each_line_is_the_one_that_logging_makes(form: str, monkeypatch: pytest.MonkeyPatch) -> None:
    log = Log(monkeypatch, form)
    usual = without_time(log.lines(5))
    assert usual[4].endswith("Task 100%[4] succeeded in 0.5s: None")
    assert "now" in usual[4]
    task_log.patch_task_log()
    assert without_time(log.lines(5)) == usual


def test_logging_makes_one_line_a_second(monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_who_else_listens_gets_each_record(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    log = Log(monkeypatch, FORMATS[0])
    task_log.patch_task_log()
    trace.logger.addHandler(caplog.handler)
    assert len(log.lines(3)) == len(caplog.records) == 3
    assert {record.funcName for record in caplog.records} == {"info"}


def test_who_has_put_itself_into_logging_sees_each_record(monkeypatch: pytest.MonkeyPatch) -> None:
    log = Log(monkeypatch, FORMATS[0])
    seen: list[logging.LogRecord] = []
    task_log.patch_task_log()
    usual = logging.Logger.callHandlers

    def watch(logger: logging.Logger, record: logging.LogRecord) -> None:
        seen.append(record)
        usual(logger, record)

    monkeypatch.setattr(logging.Logger, "callHandlers", watch)
    assert len(log.lines(3)) == len(seen) == 3
