"""The schedule shows outcomes. The status reports a stalled schedule, and the scheduler recovers it."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta

import pytest
from redbeat import RedBeatSchedulerEntry
from redbeat.decoder import RedBeatJSONEncoder

from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime.contract.schedule_keys import DUE, LOCK, PREFIX
from clusterkit.runtime.monitor import timetable
from tests.support.harness import LocalCluster, eventually


@pytest.mark.gate
def test_shows_the_success_of_a_periodic_task_that_ignores_its_result(cluster: LocalCluster) -> None:
    app = operator_app(cluster.model)
    echo = RedBeatSchedulerEntry.from_key(f"{PREFIX}echo-every-minute", app=app)
    call = {"args": echo.args, "kwargs": echo.kwargs, "options": {"ignore_result": True}}
    entry = RedBeatSchedulerEntry("quiet", echo.task, 3_600, app=app, **call).save()

    def listed() -> list[tuple[str, str]]:
        entries = timetable.read(app.backend.client)["entries"]
        return [(each["last_id"], each["outcome"]) for each in entries if each["name"] == "quiet"]

    try:
        task_id = timetable.run(app.backend.client, "quiet")
        eventually(lambda: listed() == [(task_id, "SUCCESS")], what="the outcome is shown", cluster=cluster)
    finally:
        entry.delete()
    assert app.AsyncResult(task_id).state == "PENDING"


def test_the_status_reports_a_stalled_schedule_and_the_scheduler_recovers_it(cluster: LocalCluster) -> None:
    store, key = operator_app(cluster.model).backend.client, f"{PREFIX}echo-every-minute"

    def last_ran(when: datetime) -> None:
        meta = {"last_run_at": when, "total_run_count": 1}
        store.hset(key, "meta", json.dumps(meta, cls=RedBeatJSONEncoder))
        store.zadd(DUE, {key: when.timestamp() + 60})

    def reported(text: str) -> None:
        eventually(
            lambda: any(
                text in problem and "echo-every-minute" in problem for problem in cluster.status()["problems"]
            ),
            what=f"a problem: {text}",
            every=1,
        )

    with cluster.without("scheduler"):
        eventually(lambda: not store.exists(LOCK), what="no scheduler is active")
        last_ran(datetime.now(UTC) - timedelta(hours=1))
        reported("the schedule is overdue by")
        last_ran(datetime.now(UTC) + timedelta(days=1))
        reported("last runs in the future")
    cluster.healthy()
    assert store.zscore(DUE, key) < (datetime.now(UTC) + timedelta(hours=1)).timestamp()
