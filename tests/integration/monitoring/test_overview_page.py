"""The Overview and Workers pages in a real browser, after a release whose tasks fail."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from datetime import datetime, timedelta, timezone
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
FAILURES, WAITING = 12, 7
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
        name = workers.launch(ENTRY, "--pool=threads", "--concurrency=4", "--task-events", **variables)
        workers.wait_until_ready(name)
        eventually(
            lambda: release in [event["release"] for event in read("")["events"] if "release" in event],
            what=f"{release} is marked",
            every=1,
        )
        return name

    with contextlib.closing(Workers(cluster, "default", tmp_path_factory.mktemp("overview"))) as workers:
        for _ in range(WAITING):
            app.send_task("tasks.probes.echo", queue="io")  # no node consumes this queue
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
    page.wait_for_url("**/tasks?queue=default&failed_since=*")
    assert rows.count() == rows.filter(has_text="tasks.probes.fail").count() == in_bar


@pytest.mark.long
def test_finds_the_task_that_slows_a_queue(page: Page, app: Celery) -> None:
    """One run of 26 s has the longer mean, and 192 runs of 3.7 s the larger sum. The times are scaled."""
    app.send_task("tasks.probes.allocate", [1, 26 / 50], queue="default")
    for _ in range(192):
        app.send_task("tasks.probes.sleep", [3.7 / 50], queue="default")
    page.goto("/")
    with page.expect_navigation():
        page.get_by_label("Queue", exact=True).select_option("default")
    rows = page.get_by_role("table", name="Busiest tasks").locator("tbody tr")
    rows.get_by_role("link", name="192", exact=True).wait_for()  # the page updates itself
    names = rows.locator("th").all_inner_texts()
    # On a busy machine, the fixture's tasks can take longer than the single run.
    assert names.index("tasks.probes.sleep") < names.index("tasks.probes.allocate")
    assert re.fullmatch(r"[\d.]+ m?s", rows.first.locator("[data-label='CPU time']").inner_text())
    rows.get_by_role("link", name="192", exact=True).click()
    page.locator("#summary").get_by_text("192 tasks.").wait_for()


def test_charts_the_backlog_and_leads_to_its_tasks(page: Page) -> None:
    def has_backlog(queue: str, ready: int) -> bool:
        page.goto(f"/?queue={queue}")
        return ready in page.evaluate("plots.backlog.data[1]")

    eventually(lambda: has_backlog("cpu", 0) and has_backlog("io", WAITING), what="the backlog", every=1)
    bar = "plots.backlog.valToPos(plots.backlog.data[0][data.backlog.findIndex(Boolean)], 'x')"
    page.locator("#chart-backlog .u-over").click(position={"x": page.evaluate(bar), "y": 50})
    page.locator("#summary").get_by_text(f"of {WAITING} waiting in the broker").wait_for()


def test_the_page_of_a_node_shows_how_long_its_tasks_have_run_and_has_no_controls(
    page: Page, app: Celery
) -> None:
    page.goto("/workers")
    page.get_by_role("link", name="default@localhost").click()
    rows = page.get_by_role("table", name="Running tasks").locator("tbody tr")
    for seconds in (3_000, 3_001):
        app.send_task("tasks.probes.sleep", [seconds], queue="default")
        rows.filter(has_text=str(seconds)).wait_for()
    assert "3000" in rows.first.inner_text()
    assert re.fullmatch(r"[1-9]\d*[sm]", rows.first.locator("[data-label='Running for']").inner_text())
    assert "threads" in page.locator("#contents dl").first.inner_text()
    assert not page.locator("main :is(form, button, input)").count()
    browser.check_layout(page, "worker")
    rows.first.get_by_role("link", name="tasks.probes.sleep").click()
    attempts = page.get_by_role("table", name="Attempts")
    attempts.get_by_text(re.compile(r"[1-9]\d*[sm] so far")).wait_for()
    attempts.get_by_role("link", name="bad").click()
    page.wait_for_url("**/tasks?release=bad")


def test_times_can_be_local_on_every_page(page: Page) -> None:
    kathmandu = timezone(timedelta(hours=5, minutes=45))
    devtools = page.context.new_cdp_session(page)
    devtools.send("Emulation.setTimezoneOverride", {"timezoneId": "Asia/Kathmandu"})
    page.goto("/")
    age = page.locator("time[title]").first
    assert re.fullmatch(r"\d+[sm] ago", age.inner_text())
    assert str(age.get_attribute("title")).endswith(" UTC")
    page.get_by_label("Local time").check()
    assert page.evaluate("clock(0)") == "05:30", "the charts use the zone too, which had this offset in 1970"
    for path in ("/", "/tasks", "/worker/default@localhost"):
        page.goto(path)
        moment, shown = age.evaluate("(time) => [time.dateTime, time.title]")
        assert shown == f"{datetime.fromisoformat(moment).astimezone(kathmandu):%Y-%m-%d %H:%M:%S} GMT+5:45"
    page.get_by_label("Local time").uncheck()
    assert str(age.get_attribute("title")).endswith(" UTC")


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
        "tasks",
        "task/any",
        "queues",
        "schedule",
    )
    with browser.viewer(cluster) as viewer:
        for path in paths:
            for response in (viewer.get(path), http_get(f"{login[0]}/{path}", login[1:])):
                assert response.text.count("<strong>No scheduler is active") == 1, response.url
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
    assert "missed was first seen running." in str(happened.text_content())
