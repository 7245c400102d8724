"""A named job is watched and stopped, in Flower and with commands. No running node consumes `cpu`."""

from __future__ import annotations

import json
import re
import uuid
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest
from celery import Celery
from playwright.sync_api import Page

from clusterkit.ops.config import urls
from clusterkit.ops.remote import session
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.bulk import Submission, submit_many
from clusterkit.runtime.core.store import node_reports, revokes
from clusterkit.runtime.monitor.history import results
from tests.integration.monitoring.test_actions import audited, ended, press
from tests.support.clients import browser
from tests.support.clients.browser import shows
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.live_services("worker-default", "worker-io", "flower")
LIVE = {
    "worker_nodes": [
        {"name": "default", "queues": ["default"], "concurrency": 2, "prefetch_multiplier": 2},
        {"name": "io", "queues": ["io"], "pool": "threads", "concurrency": 2},
        {"name": "cpu", "queues": ["cpu"], "concurrency": 2},
    ]
}
ECHO, FAIL, SLEEP = (f"tasks.probes.{name}" for name in ("echo", "fail", "sleep"))


@pytest.fixture(scope="module")
def page(cluster: LiveCluster) -> Iterator[Page]:
    model = cluster.model
    with browser.opened(urls.flower(model), "admin", secrets.of(model).flower["admin"]) as tab:
        yield tab


@pytest.fixture(scope="module", autouse=True)
def _recording(cluster: LiveCluster, app: Celery) -> None:
    with browser.viewer(cluster) as web:

        def is_recording() -> bool:
            app.send_task(ECHO, ["hello"], queue="io").get(timeout=WAIT_TIMEOUT)
            return ECHO in web.get("tasks?search=hello").text

        eventually(is_recording, what="the history records", cluster=cluster, every=1)
    with session.store(cluster.model) as store:  # a revoke asks only the nodes that have reported
        eventually(lambda: len(node_reports.read(store)) >= 2, what="both nodes report", cluster=cluster)


def revoke(cluster: LiveCluster, *variables: str, code: int = 0) -> dict[str, Any]:
    return json.loads(cluster.make("task-revoke", *variables, "YES=1", "JSON=1", code=code).stdout)


def stored(cluster: LiveCluster, job: Submission) -> Counter[str]:
    with session.store(cluster.model) as store:
        return Counter(result.status for result in results.read(store, [*map(job.id, range(len(job)))]))


@pytest.mark.gate
def test_one_command_stops_a_job_and_leaves_its_failures_to_be_retried(
    page: Page, cluster: LiveCluster, app: Celery
) -> None:
    """Negative seconds fail. Two long tasks fill the slots, so the others wait."""
    unrelated = app.send_task(FAIL, queue="io").id
    job = submit_many(SLEEP, [-1] * 2 + [0] * 40 + [3_600] * 2 + [0] * 156, app=app, queue="default", job="a")
    for index in (42, 43):
        shows(page, f"/task/{job.id(index)}", "RUNNING")

    def successes() -> int:
        """Return their number once the page and the store agree. Prefetched tasks can overtake each other."""
        shown = shows(page, "/jobs", "Running", "2 failed", "2 running")
        count = stored(cluster, job)["SUCCESS"]
        return count if f"{count + 2} of 200" in shown and f"{count} succeeded" in shown else 0

    ran = eventually(successes, what="the page counts the stored results", cluster=cluster)
    finished, left = ran + 2, 198 - ran
    assert page.get_by_role("progressbar", name="of a").get_attribute("aria-valuenow") == str(finished)
    browser.check_layout(page, "jobs")
    page.get_by_role("link", name="2 failed").click()
    page.get_by_role("button", name="Retry all 2").wait_for()
    browser.check_layout(page, "jobs-failed")

    listed = cluster.make("task-search", "JOB=a", "STATE=failed").stdout
    assert f"Job a is at {finished} of 200" in listed
    printed = set(re.findall(rf"{job.id(0)[:8]}\S*", listed))
    assert printed == {job.id(0), job.id(1)}
    unconfirmed = " ".join(cluster.make("task-revoke", "JOB=a", code=2).stderr.split())
    assert f"nothing was revoked: this command would revoke {left} tasks of cluster" in unconfirmed
    assert "repeat the command with --yes" in unconfirmed
    assert "there is no job 'b'" in cluster.make("task-revoke", "JOB=b", "YES=1", code=2).stderr
    assert revoke(cluster, f"ID={printed.pop()}", code=1)["result"] == "too late"

    done = revoke(cluster, "JOB=a")
    assert (done["revoked"], done["running"], done["result"]) == (left - 2, 2, "partly done")
    assert app.send_task(ECHO, [1], queue="io").get(timeout=WAIT_TIMEOUT) == 1
    assert revoke(cluster, "JOB=a", "STATE=running", "TERMINATE=1")["revoked"] == 2
    ends = {"SUCCESS": ran, "FAILURE": 2, "REVOKED": left}
    eventually(lambda: stored(cluster, job) == ends, what=f"the results are {ends}", cluster=cluster)
    shows(page, "/jobs", "Revoked", f"{200 - left} of 200 (", f"{left} revoked")
    entries = eventually(lambda: audited(page, job.id(199)), what="the revoke is audited")
    assert [outcome for _, outcome in entries] == ["partly done"]

    assert json.loads(cluster.make("failed-retry", "JOB=a", "JSON=1").stdout)["retried"] == 2
    assert unrelated[:13] in cluster.make("failed-list").stdout


def test_flower_revokes_the_matches_that_it_has_counted_and_then_the_whole_job(
    page: Page, cluster: LiveCluster, app: Celery
) -> None:
    def send(value: str) -> str:
        return app.send_task(ECHO, kwargs={"value": value}, queue="cpu").id

    mark = uuid.uuid4().hex
    matches, other = [send(mark) for _ in range(60)], send("other")
    job = submit_many(ECHO, range(70), app=app, queue="cpu", job="nightly.prices")
    shows(page, f"/tasks?search={mark}", "Revoke all 60")
    page.get_by_role("button", name="Revoke all 60").click()
    page.get_by_text("Revoke 60 tasks?").wait_for()
    browser.check_layout(page, "jobs-confirm-matches")
    later = send(mark)
    eventually(lambda: later in page.request.get(f"/tasks?search={mark}").text(), what="it is listed")
    browser.confirm(page, "Revoke")
    assert ended(page).startswith(f"Done. Tasks with search {mark}: 60 revoked, and will not start.")
    entries = eventually(lambda: audited(page, f"revoke --search {mark} count=60"), what="it is audited")
    assert entries == [("admin", "done")]
    with session.store(cluster.model) as store:
        assert all(revokes.has(store, [task_id]) for task_id in matches)
        assert not revokes.has(store, [later, other, job.id(0)])
        assert revoke(cluster, f"ID={other[:13]} {job.id(3)}")["revoked"] == 2
        assert revokes.has(store, [other])
        assert "no known task's ID" in cluster.make("task-revoke", "ID=0123abcd", "YES=1", code=2).stderr

        shows(page, "/jobs", "1 revoked", "69 waiting")
        with browser.viewer(cluster) as web:
            assert "<form" not in web.get("jobs").text.partition('id="contents"')[2]
            browser.assert_refused(web, "tasks?job=nightly.prices", all="yes", revoke="")
        said = press(page, "Revoke: nightly.prices", "Revoke")
        assert said.startswith("Done. Job nightly.prices: 69 revoked, and will not start.")
        assert "Another 1 had ended or been revoked earlier." in said
        browser.check_layout(page, "jobs-revoked")
        assert all(revokes.has(store, [result.id]) for result in job)
    assert revoke(cluster, "JOB=nightly.prices")["result"] == "already so"
