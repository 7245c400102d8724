"""The outbox backlog that a relay reports."""

from __future__ import annotations

import time

from sqlalchemy import Engine

from clusterkit.runtime.outbox import backlog
from clusterkit.runtime.outbox.backlog import Backlog
from clusterkit.runtime.outbox.database import ADD, run


def test_counts_the_tasks_and_the_age_of_the_oldest(engine: Engine) -> None:
    assert backlog.count(engine) == Backlog(0, 0)
    for age in (5, 90, 30):
        message = dict.fromkeys(("task_id", "task", "ordering_key", "exchange", "routing_key"), "")
        run(engine, ADD, **message, priority=0, head=b"", body=b"", added_at=time.time() - age)
    found = backlog.count(engine)
    assert found.tasks == 3
    assert found.oldest >= 90
