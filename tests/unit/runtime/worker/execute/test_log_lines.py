"""A task's log lines are collected without changing what the app's handlers write."""

from __future__ import annotations

import io
import logging
import weakref
from collections.abc import Iterator
from logging.handlers import QueueHandler
from queue import Queue

import pytest
from celery.utils.log import LoggingProxy

from clusterkit.runtime.contract.attempts import LONGEST_LOG
from clusterkit.runtime.masking import masker
from clusterkit.runtime.monitor import tracebacks
from clusterkit.runtime.worker.execute import log_lines


class Argument:
    """Counts how often it is formatted."""

    formatted = 0

    def __str__(self) -> str:
        self.formatted += 1
        return "argument"


@pytest.fixture
def logger(monkeypatch: pytest.MonkeyPatch) -> Iterator[logging.Logger]:
    logger = logging.Logger(__name__)  # noqa: LOG001 - without pytest's handlers, which keep records
    logger.handlers = [logging.StreamHandler(io.StringIO()) for _ in range(2)]
    monkeypatch.setitem(logging.root.manager.loggerDict, __name__, logger)
    monkeypatch.setattr(log_lines, "_attached_in", set())
    yield logger
    log_lines.current.set(None)


def test_keeps_once_what_the_apps_filters_let_pass(logger: logging.Logger) -> None:
    for handler in logger.handlers:
        handler.addFilter(lambda record: record.msg != "private")
    lines, argument = log_lines.begin(), Argument()
    logger.error("an %s", argument)
    logger.error("private")
    logger.error("failed", exc_info=KeyError(1))
    assert argument.formatted == len(logger.handlers)
    reference, argument = weakref.ref(argument), Argument()
    assert reference() is None
    first, second, error = log_lines.text(lines).splitlines()
    assert (first[9:], second[9:], error) == ("ERROR an argument", "ERROR failed", "KeyError: 1")


def test_joins_the_pieces_of_a_printed_line(logger: logging.Logger, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdout", LoggingProxy(logger, logging.WARNING))
    lines = log_lines.begin()
    print("a", 3)  # noqa: T201
    print("b", end="")  # noqa: T201
    logger.error("logged")
    print("c", 4, sep="=")  # noqa: T201
    shown = [line[9:] for line in log_lines.text(lines).splitlines()]
    assert shown == ["WARNING a 3", "WARNING b", "ERROR logged", "WARNING c=4"]


@pytest.mark.parametrize("padding", [0, 100_000])
def test_keeps_only_the_end(logger: logging.Logger, padding: int) -> None:
    lines = log_lines.begin()
    for number in range(300):
        logger.error("%s%d", "x" * padding, number)
    text = log_lines.text(lines)
    assert text.endswith("299")
    assert len(text) == LONGEST_LOG


@pytest.mark.parametrize("length", [5_000, 50_000])
def test_a_cut_leaves_no_part_of_a_long_secret(logger: logging.Logger, length: int) -> None:
    known = masker.Secrets(["a" * length + "s3cret"])
    previous = masker.running.set(known)
    try:
        lines = log_lines.begin()
        for _ in range(3):
            logger.error("using %s", *known)
        text = log_lines.text(lines)
    finally:
        masker.running.reset(previous)
    assert text[9:] == "ERROR ***"


class Redacting(logging.Formatter):
    """Hides an address in the finished line."""

    def format(self, record: logging.LogRecord) -> str:
        return super().format(record).replace("ann@example.org", "[email]")


@pytest.mark.parametrize("position", [0, 1])
def test_keeps_a_line_as_the_apps_formatter_wrote_it(logger: logging.Logger, position: int) -> None:
    logger.handlers[position].setFormatter(Redacting("%(levelname)s: %(message)s"))
    lines = log_lines.begin()
    logger.error("mailing %s", "ann@example.org")
    assert log_lines.text(lines) == "ERROR: mailing [email]"


def test_keeps_nothing_from_a_handler_that_may_redact_later(logger: logging.Logger) -> None:
    class Own(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            self.format(record)

    logger.handlers = [Own(), QueueHandler(Queue())]
    lines = log_lines.begin()
    logger.error("mailing ann@example.org")
    assert log_lines.text(lines) == ""


def test_a_traceback_opens_at_the_apps_frames() -> None:
    packages = "/opt/clusterkit/shop/releases/1a/venv/lib/python3.11/site-packages"
    whole = f"""Traceback (most recent call last):
  File "{packages}/celery/app/trace.py", line 1, in trace_task
    R = fun()
        ^^^^^
  File "{packages}/clusterkit/runtime/worker/wrappers.py", line 2, in call
  File "{packages}/shop/celery/tasks.py", line 3, in charge
    json.loads(text)
  File "/usr/lib/python3.11/json/__init__.py", line 4, in loads
ValueError: 1
"""
    assert tracebacks.folded(whole).splitlines() == [
        "Traceback (most recent call last):",
        "  ... 2 frames of Celery and clusterkit",
        '  File "shop/celery/tasks.py", line 3, in charge',
        "    json.loads(text)",
        '  File "json/__init__.py", line 4, in loads',
        "ValueError: 1",
    ]
