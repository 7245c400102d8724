"""The status, the banner and the exporter report real workers whose tasks hang, or keep failing."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from celery.app.task import Context
from redbeat import RedBeatSchedulerEntry

from clusterkit.ops.health import facts, status
from clusterkit.ops.health.doctor import retention
from clusterkit.ops.health.models import Hosts
from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime.contract import chord_records
from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE
from clusterkit.runtime.core.store import backend
from clusterkit.runtime.core.store.chord_state import ChordState
from clusterkit.runtime.monitor import timetable
from clusterkit.runtime.monitor.catalogue import queues, tasks
from clusterkit.runtime.monitor.exporter import Certificates
from clusterkit.runtime.monitor.flower.site import Site
from clusterkit.runtime.monitor.metrics import Metrics
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import Workers
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually

pytestmark = pytest.mark.live_services("scheduler")
#: A task of `keysapp` without a key. Its arguments are a label, the seconds to sleep, and an action.
WORK = "own attribute"


@pytest.fixture
def workers(cluster: LocalCluster, tmp_path: Path) -> Iterator[Workers]:
    with closing(Workers(cluster, "io", tmp_path, "keysapp")) as made:
        yield made


@pytest.fixture
def site(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> Site:
    """The source of the pages' banner, with Flower's permissions."""
    folder = cluster.home / "flower"
    monkeypatch.setenv(CONFIG_VARIABLE, str(folder / "cluster.json"))
    return Site(str(folder / "retry.json"), json.loads((folder / "metrics.json").read_text())["broker_api"])


def wait_for_report(cluster: LocalCluster, site: Site, text: str, metric: str, label: str) -> None:
    """Wait until the banner and the status have the problem ``text``, and the metric is above 0."""
    metrics = Metrics(site.store, site.broker, site.file.queues, Certificates(site.store))
    for what, check in {
        "the banner": lambda: any(text in problem for problem in site.problems()),
        "the status": lambda: any(text in problem for problem in cluster.status()["problems"]),
        metric: lambda: any(series[:2] == (metric, (label,)) and series[2][0] for series in metrics.values()),
    }.items():
        eventually(check, what=f"{what} reports it", cluster=cluster, every=3)


def test_warns_of_a_task_that_only_retries(
    cluster: LocalCluster, workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tasks, "_RETRYING_AFTER", 0)
    app = operator_app(cluster.model)
    node = workers.launch("keysapp", "--concurrency", "1")
    for result in [app.send_task(WORK, ["", 0, "keep retrying"], queue="io") for _ in range(6)]:
        result.get(timeout=WAIT_TIMEOUT, propagate=False)
    text = f"task {WORK} in queue io only retries on 1 worker node: 12 retries and no success"
    eventually(lambda: text in str(cluster.status()["remarks"]), what=text, cluster=cluster, every=3)
    workers.stop(node)
    workers.join(node)


@pytest.mark.gate
def test_reports_a_daily_task_after_one_failure_but_not_while_it_runs(
    cluster: LocalCluster, workers: Workers, site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timetable, "GRACE", 0)
    app, sent = operator_app(cluster.model), {"queue": "io", "ignore_result": True}
    workers.wait_until_ready(workers.launch("keysapp", "--concurrency", "3", "--time-limit", "777"))
    calls = {"fails": ["", 0, "fail"], "runs": ["", 3_600], "succeeds": ["", 0]}
    yesterday = datetime.now(UTC) - timedelta(days=1)
    saved = [
        RedBeatSchedulerEntry(
            name, WORK, 86_400, args=args, options=sent, last_run_at=yesterday, app=app
        ).save()
        for name, args in calls.items()
    ]

    def listed() -> dict[str, tuple[str, bool, int]]:
        return {
            entry["name"]: (entry["outcome"], bool(entry["last_success"]), entry["extra_seconds"])
            for entry in timetable.read(site.store)["entries"]
            if entry["name"] in calls
        }

    try:
        ended = {
            "fails": ("FAILURE", False, 0),
            "runs": ("sent", False, 777),
            "succeeds": ("SUCCESS", True, 0),
        }
        eventually(lambda: listed() == ended, what="each entry has run", cluster=cluster)
        collected = facts.query(cluster.model, lambda: Hosts(()), doctor=True)
        for problems in (site.problems(), status.judge(collected).problems):
            named = [name for name in calls if f"periodic task '{name}' was due" in " ".join(problems)]
            assert named == ["fails"]
        metrics = Metrics(site.store, site.broker, site.file.queues, Certificates(site.store))
        values = {labels[0]: value for name, labels, value in metrics.values() if name.endswith("_missed")}
        assert [values[name] for name in calls] == [(1,), (0,), (0,)]
    finally:
        for entry in saved:
            entry.delete()


def test_reports_new_nodes_whose_new_task_hangs(
    cluster: LocalCluster, workers: Workers, site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    app, old = operator_app(cluster.model), workers.launch("keysapp", "--pool", "threads")
    assert app.send_task("echo", [1], queue="io").get(timeout=WAIT_TIMEOUT) == 1
    workers.stop(old)
    workers.join(old)

    monkeypatch.setattr(queues, "_STALLED_AFTER", 1)
    pools = ("prefork", "threads", "solo")
    for name in [workers.launch("keysapp", "--pool", pool, "--concurrency", "1") for pool in pools]:
        workers.wait_until_ready(name)
    for _ in range(20):
        app.send_task(WORK, ["", 3_600], queue="io")
    wait_for_report(cluster, site, "queue io has stalled", "clusterkit_queue_stalled", "io")


@pytest.mark.gate
def test_names_a_chord_that_is_overdue_or_can_no_longer_finish(cluster: LiveCluster, site: Site) -> None:
    app: Any = Celery("worker", set_as_current=False)
    backend.attach(app, cluster.file("worker"))
    for name in ("overdue", "expired"):  # each is counted by a process that dies, and no node runs
        app.backend.set_chord_size(name, 1)
        request = Context(id="part", group=name, chord=app.signature("total", task_id=f"{name}-body"))
        state = ChordState(app.backend, name, is_ordered=True)
        assert app.backend.count_chord_part(state, request, "SUCCESS", 1)
    assert not [problem for problem in site.problems() if "chord" in problem]
    store = app.backend.client
    store.zadd(chord_records.INDEX, dict.fromkeys(("overdue", "expired"), store.time()[0] - 600))
    store.delete(chord_records.key("expired"))
    try:
        collected = facts.query(cluster.model, lambda: Hosts(()), doctor=True)
        for problems in (
            site.problems(),
            status.judge(collected).problems,
            [finding.what for finding in retention.chord_stuck.check(collected)],
        ):
            overdue, expired = (problem for problem in problems if "chord" in problem)
            assert "total[overdue-body]" in overdue
            assert "can no longer finish, because the count expired" in expired
        metrics = Metrics(site.store, site.broker, site.file.queues, Certificates(site.store))
        assert ("clusterkit_chords_overdue", (), (2,)) in metrics.values()
    finally:
        store.delete(chord_records.INDEX)
