"""The texts of `clusterkit failed` and the Failures page."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from clusterkit.ops.cli import console
from clusterkit.ops.cli.tasks import failed
from clusterkit.runtime.monitor.flower.failures import FailuresPage
from clusterkit.runtime.monitor.queues.dead_message import FAILURES, DeadLetter
from tests.unit.ops.queues.test_dead_letters import dead_letter


def test_a_piped_table_keeps_a_row_on_one_line(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("COLUMNS", raising=False)
    monkeypatch.setattr(failed, "stdout", console._standard_output())
    row = {
        "task": "billing.subscriptions.tasks.send_renewal_reminder",
        "queue": "billing-notifications",
        "error": "UnknownQueueError",
    }
    failed._print_table(list(row), [row], FAILURES)
    assert "  ".join(row.values()) in capsys.readouterr().out


@pytest.mark.parametrize("action", ["retry", "drop"])
def test_the_confirmation_of_a_retry_says_that_a_failed_chord_is_not_resumed(action: str) -> None:
    page: Any = SimpleNamespace(
        source=FAILURES,
        filters={},
        get_body_argument={"do": action}.get,
        _selected=lambda: ({"key": DeadLetter.of(dead_letter(1))}, ""),
    )
    assert ("is not resumed" in str(asyncio.run(FailuresPage.action(page)))) == (action == "retry")
