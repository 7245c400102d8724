"""Which next steps only a task's own run may send."""

from typing import Any

import pytest
from celery import Celery, signals

from clusterkit.runtime.core.store import task_context


def add_keyword(body: Any, **_: Any) -> None: ...


def add_header(headers: Any, **_: Any) -> None: ...


@pytest.mark.parametrize(
    ("receiver", "sender", "is_needed"),
    [
        (add_keyword, None, True),
        (add_keyword, "report", True),
        (add_keyword, "mail", False),
        (add_header, None, False),
    ],
)
def test_a_step_needs_its_senders_run_if_a_receiver_takes_its_body(
    monkeypatch: pytest.MonkeyPatch, receiver: Any, sender: str | None, is_needed: bool
) -> None:
    app = Celery("unit", broker="memory://", set_as_current=False)
    monkeypatch.setattr(signals.before_task_publish, "receivers", [])
    signals.before_task_publish.connect(receiver, sender=sender, weak=False)
    assert task_context.needs_own_run(app, {"chord": app.signature("report")}) is is_needed
