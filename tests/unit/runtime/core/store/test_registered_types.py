"""A program without the app's code reads results of the types that the app has registered with kombu."""

from __future__ import annotations

import json
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from celery import Celery

from clusterkit.runtime import client, script
from clusterkit.runtime.errors import TaskFailedError
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import WAIT_TIMEOUT

LIVE = {"has_delays": False}
PRICE = {"__type__": "money", "__value__": "12 EUR"}


@pytest.fixture
def tool(live: LiveCluster, monkeypatch: pytest.MonkeyPatch) -> Celery:
    app = client.connect(path=Path(live.model.operator_file))
    monkeypatch.setattr(client, "connect", lambda **_: app)
    return app


def submit(app: Celery, monkeypatch: pytest.MonkeyPatch, outcome: Any, state: str) -> str:
    """Run `submit --wait`, and store the task's ``outcome`` as a worker would."""
    wait = client.wait

    def finish_and_wait(result: Any, **options: Any) -> Any:
        app.backend.store_result(result.id, outcome, state)
        return wait(result, **options)

    monkeypatch.setattr(client, "wait", finish_and_wait)
    return script.submit("any", "clusterkit.probe", wait=True, timeout=WAIT_TIMEOUT)


def test_submit_prints_a_registered_type(tool: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    assert json.loads(submit(tool, monkeypatch, [PRICE, Decimal("1.50")], "SUCCESS")) == [PRICE, "1.50"]


def test_submit_reports_an_error_with_a_registered_type(
    tool: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(TaskFailedError, match=r"LookupError.*12 EUR"):
        submit(tool, monkeypatch, LookupError(PRICE), "FAILURE")
