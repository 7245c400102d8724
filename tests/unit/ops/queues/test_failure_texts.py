"""The texts of `clusterkit failed`."""

from __future__ import annotations

import pytest

from clusterkit.ops.cli import console
from clusterkit.ops.cli.tasks import failed
from clusterkit.runtime.monitor.queues.dead_message import FAILURES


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
