"""The fields of JSON log lines."""

from __future__ import annotations

import json
import logging

import pytest
from celery import Celery

from clusterkit.runtime.core.config.json_log import JsonLines


@pytest.fixture
def lines(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> pytest.LogCaptureFixture:
    """Return a function that captures a log as JSON lines."""
    monkeypatch.setenv("CLUSTERKIT_SERVICE", "cpu.b")
    monkeypatch.setenv("CLUSTERKIT_RELEASE", "7f3a")
    caplog.handler.setFormatter(JsonLines("shop"))
    caplog.set_level(logging.INFO)
    return caplog


def test_record_from_a_task_has_its_ids(lines: pytest.LogCaptureFixture) -> None:
    app = Celery("unit", set_as_current=False)

    @app.task(shared=False)
    def pay() -> None:
        """Log and fail."""
        logging.getLogger("shop").info("paid %d €\nin full", 7)
        raise ValueError("no change")

    result = pay.apply(task_id="a7")
    assert result.failed()
    first, last = (json.loads(line) for line in lines.text.splitlines())
    assert first.pop("time").endswith("+00:00")
    assert first.pop("host")
    assert first == {
        "level": "INFO",
        "message": "paid 7 €\nin full",
        "task": pay.name,
        "task_id": "a7",
        "root_id": "a7",
        "logger": "shop",
        "process": "MainProcess",
        "service": "cpu",
        "app": "shop",
        "release": "7f3a",
    }
    assert (last["level"], last["task_id"]) == ("ERROR", "a7")
    assert last["traceback"].endswith("ValueError: no change")


def test_record_about_a_task_has_its_name_and_id(lines: pytest.LogCaptureFixture) -> None:
    logging.getLogger("celery").info("Task %(name)s[%(id)s] received", {"name": "pay", "id": "a7"})
    entry = json.loads(lines.text)
    assert (entry["task"], entry["task_id"], entry["message"]) == ("pay", "a7", "Task pay[a7] received")
    assert "root_id" not in entry


def test_record_outside_a_task_has_no_task_fields(lines: pytest.LogCaptureFixture) -> None:
    logging.getLogger("shop").info(
        "%(name)s has %(id)s", {"name": "Ann", "id": {(1, 2): "x"}}, stack_info=True
    )
    entry = json.loads(lines.text)
    assert entry["message"] == "Ann has {(1, 2): 'x'}"
    assert "in test_record_outside_a_task_has_no_task_fields" in entry["stack"]
    assert not {"task", "task_id"} & entry.keys()
