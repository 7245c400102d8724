"""The Overview and Workers pages in a real browser, after a release whose tasks fail."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from playwright.sync_api import Page

from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.monitor.history import schema
from clusterkit.runtime.monitor.history.writer import Writer
from tests.support.clients import browser
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import eventually, http_get

pytestmark = [pytest.mark.live_services("flower"), pytest.mark.gate]
FAILURES = 12
#: Returns the position of the first bar of failures.
FIRST_BAR = "plots.failures.valToPos(plots.failures.data[0][data.failed.findIndex(Boolean)], 'x')"


@pytest.fixture(scope="module")
def login(cluster: LiveCluster) -> tuple[str, str, str]:
    password = secrets.of(cluster.model).flower["admin"]
    return f"http://127.0.0.1:{cluster.model.ports.flower}", "admin", password


@pytest.fixture(scope="module")
def page(
    cluster: LiveCluster, app: Celery, login: tuple[str, str, str], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Page]:
    """Replace the release `good` with `bad`, fail tasks, and yield a browser tab whose scripts must work."""

    def read(path: str) -> Any:
        return http_get(f"{login[0]}/{path}?format=json", login[1:]).json()

    def start(release: str) -> str:
        variables = {"CLUSTERKIT_APP": cluster.model.celery_app, "CLUSTERKIT_RELEASE": release}
        name = workers.launch(ENTRY, "--pool=threads", "--task-events", **variables)
        workers.wait_until_ready(name)
        eventually(
            lambda: release in [event["release"] for event in read("")["events"] if "release" in event],
            what=f"{release} is marked",
            every=1,
        )
        return name

    with contextlib.closing(Workers(cluster, "default", tmp_path_factory.mktemp("overview"))) as workers:
        old = start("good")
        workers.stop(old)
        start("bad")
        workers.join(old)
        for task in ["echo", "fail"] * FAILURES:
            app.send_task(f"tasks.probes.{task}", queue="default")
        totals = {"succeeded": FAILURES, "failed": FAILURES, "retried": 0}
        eventually(lambda: read("")["totals"] == totals, what="all tasks are counted", every=1)
        errors: list[str] = []
        with browser.opened(*login) as tab:
            tab.on("pageerror", lambda error: errors.append(error.message))
            yield tab
        assert not errors


def test_names_the_release_before_a_burst_of_failures_and_leads_to_its_tasks(page: Page) -> None:
    rows = page.get_by_role("table", name="Tasks", exact=True).locator("tbody tr")
    page.goto("/")
    page.get_by_label("What happened").get_by_text(f"after release bad: {FAILURES} failures").wait_for()
    browser.check_layout(page, "overview")
    page.get_by_role("link", name=f"{FAILURES} failures").click()
    page.wait_for_url("**/tasks?*")
    assert rows.count() == FAILURES

    page.goto("/?period=week&queue=default")
    in_bar = page.evaluate("data.failed.find(Boolean)")
    page.locator("#chart-failures .u-over").click(position={"x": page.evaluate(FIRST_BAR), "y": 50})
    page.wait_for_url("**/tasks?queue=default&since=*")
    assert rows.count() == rows.filter(has_text="tasks.probes.fail").count() == in_bar


def test_a_replaced_node_has_one_row_that_fits_a_phone(page: Page) -> None:
    page.goto("/workers")
    rows = page.get_by_role("row").filter(has_text="default")
    rows.filter(has_text="bad").filter(has_text="Online").wait_for()
    assert rows.count() == 1
    browser.check_layout(page, "workers")


@pytest.mark.usefixtures("page")
def test_every_page_has_the_banner_for_a_viewer_too(
    cluster: LiveCluster, login: tuple[str, str, str], tmp_path: Path
) -> None:
    paths = (
        "",
        "workers",
        "worker/default.y@localhost",
        "worker/gone",
        "tasks",
        "task/any",
        "queues",
        "schedule",
    )
    with browser.viewer(cluster) as viewer:
        for path in paths:
            for response in (viewer.get(path), http_get(f"{login[0]}/{path}", login[1:])):
                assert response.text.count("<li>no scheduler is active") == 1, response.url
        assert 'data-tasks="/tasks?"' in viewer.get("").text


def test_marks_a_rollback_and_a_release_whose_start_was_missed(page: Page, cluster: LiveCluster) -> None:
    writer = Writer(cluster.home / "flower/state" / schema.FILE)
    with contextlib.closing(writer.database), writer.database:
        writer.database.execute("BEGIN IMMEDIATE")
        writer.record([{"type": "worker-heartbeat", "hostname": "a@one", "release": "missed"}])
        writer.record([{"type": "worker-online", "hostname": "a.b@one", "release": "good"}])
    happened = page.get_by_label("What happened")
    eventually(lambda: page.goto("/") and "Rollback" in str(happened.text_content()), what="a mark", every=1)
    assert "good started again." in str(happened.text_content())
    assert "missed was already running." in str(happened.text_content())
