"""The names by which a task is revoked, and how a pool process reports a skipped task."""

from __future__ import annotations

import pickle

from billiard.einfo import ExceptionInfo
from celery.app.trace import trace_ok_t
from celery.exceptions import TaskRevokedError

from clusterkit.runtime.core.store.revokes import names_of, stamps
from clusterkit.runtime.worker.execute import revokes


def test_a_task_can_be_revoked_by_its_id_and_by_each_of_its_stamps() -> None:
    assert names_of("a", None) == ["a"]
    assert names_of("a", {"order": ["17", "18"], "user": "x"}) == [
        "a",
        "order=17",
        "order=18",
        "user=x",
    ]
    assert stamps({"order": "17"}) == stamps(["order=17"]) == ["order=17"]


def test_distinguishes_a_skipped_revoked_task_from_a_failed_one() -> None:
    def reported(outcome: trace_ok_t) -> object:
        return pickle.loads(pickle.dumps((1, outcome.retval, outcome.runtime)))  # noqa: S301 - our own

    assert revokes.is_outcome(reported(revokes.outcome()))
    try:
        raise TaskRevokedError("another task, which this one had waited for")
    except TaskRevokedError:
        failed = ExceptionInfo()
    assert not revokes.is_outcome((1, failed, 0.0))
    assert not revokes.is_outcome((0, "a result", 0.0))
    assert not revokes.is_outcome(failed)
