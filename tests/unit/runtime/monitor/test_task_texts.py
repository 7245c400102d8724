"""The texts of the Task page and `clusterkit task show`."""

from __future__ import annotations

from datetime import date
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from kombu.utils.json import dumps

from clusterkit.runtime.monitor import workflow_steps
from clusterkit.runtime.monitor.history import results

CHORD_ERROR = "ChordError('Dependency 1 raised KeyError()')"
NOT_RESUMED = "Stopped before total: its chord failed, and a retry does not resume it. Send the chord again."


@pytest.mark.parametrize(
    ("states", "error", "sentence"),
    [
        (["PENDING", "PENDING", "FAILURE"], CHORD_ERROR, NOT_RESUMED),
        (["FAILURE"], CHORD_ERROR, NOT_RESUMED),
        (["FAILURE"], "KeyError()", "Stopped at total (FAILED)."),
        (["SUCCESS", "FAILURE"], CHORD_ERROR, "Stopped at charge (FAILED)."),
    ],
)
def test_names_the_step_where_a_workflow_stopped_after_a_chord(
    states: list[str], error: str, sentence: str
) -> None:
    body: list[Any] = [
        {
            "kind": "task",
            "name": name,
            "state": state,
            "error": error * (state == "FAILURE"),
            "is_skipped": False,
        }
        for name, state in zip(("total", "charge", "mail"), states, strict=False)
    ]
    body.insert(0, {"kind": "chord", "state": "SUCCESS"})
    assert workflow_steps.waiting(body) == sentence


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (Decimal("12.00"), "12.00"),
        ({"due": [date(2026, 1, 2)]}, '{"due": ["2026-01-02"]}'),
        (UUID(int=0), str(UUID(int=0))),
        ({"__type__": "money", "__value__": 2}, '{"__type__": "money", "__value__": 2}'),
    ],
)
def test_shows_a_value_without_kombus_envelope(value: Any, text: str) -> None:
    assert results.parse(dumps({"status": "SUCCESS", "result": value}).encode()).value == text
