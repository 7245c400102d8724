"""What Flower's pages say about the present, in a browser: a stuck queue, a frozen node, a stale page."""

from __future__ import annotations

import re
from collections.abc import Iterator

import psutil
import pytest
from celery import Celery
from playwright.sync_api import Locator, Page

from clusterkit.ops.config import urls
from clusterkit.ops.health import probes
from clusterkit.ops.remote import session
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.core.store import node_reports
from tests.support.clients import browser
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import WAIT_TIMEOUT, eventually, suspended

pytestmark = [pytest.mark.live_services("worker-default", "flower"), pytest.mark.gate]
#: The watchdog must not replace the frozen node.
LIVE = {
    "worker_nodes": [
        {"name": name, "pool": "prefork", "queues": [name], "concurrency": 2, "watchdog_timeout": 3_600}
        for name in ("default", "cpu", "io")
    ]
}
NODE, SLEEP = "default@localhost", "tasks.probes.sleep"


@pytest.fixture(scope="module")
def tab(cluster: LiveCluster, app: Celery) -> Iterator[Page]:
    errors: list[str] = []
    with browser.opened(
        urls.flower(cluster.model), "admin", secrets.of(cluster.model).flower["admin"]
    ) as page:
        browser.wait_until_recording(page, app)
        page.on("pageerror", lambda error: errors.append(error.message))
        yield page
    assert not errors


def tile(page: Page, label: str) -> Locator:
    return page.locator(".metric-card", has_text=label).locator(".metric-value")


def wait_for_update(page: Page) -> None:
    served = page.locator("#contents").get_attribute("data-at")
    page.locator(f"#contents:not([data-at='{served}'])").wait_for(state="attached")


def test_a_filter_hides_no_failures_and_the_tile_agrees_with_its_list(tab: Page, app: Celery) -> None:
    def fail_again() -> int:
        app.send_task("tasks.probes.fail", queue="default").get(WAIT_TIMEOUT, propagate=False)
        sent.append(True)
        return tab.get_by_label("Remarks").get_by_text("Task tasks.probes.fail is failing").count()

    sent: list[bool] = []
    tab.goto("/?queue=cpu&name=another")
    eventually(fail_again, what="the Overview names the task", every=0.5)
    tile(tab, "Failed").get_by_text(str(len(sent)), exact=True).click()
    tab.locator("#summary").get_by_text(f"{len(sent)} tasks").wait_for()


@pytest.mark.long
def test_the_totals_of_a_restarted_node_agree_with_their_lists(
    tab: Page, app: Celery, cluster: LiveCluster
) -> None:
    def run(number: int) -> None:
        for task in ["echo", "fail"] * number:
            app.send_task(f"tasks.probes.{task}", queue="default").get(WAIT_TIMEOUT, propagate=False)

    run(3)
    with cluster.without("worker-default"):
        tab.goto("/workers")
        tab.get_by_role("row").filter(has_text=NODE).get_by_text("Offline").wait_for()
    run(2)
    for column in ("Succeeded", "Failed"):
        tab.goto("/workers")
        tab.locator(f"[data-label={column}]").get_by_role("link", name="2", exact=True).click()
        tab.locator("#summary").get_by_text(re.compile(r"\b2 tasks")).wait_for()


def test_a_page_updates_or_says_why_it_does_not(tab: Page) -> None:
    notice = tab.locator("#stale")
    tab.goto("/")
    tab.get_by_text("Nodes online").evaluate("(label) => getSelection().selectAllChildren(label)")
    notice.get_by_text(re.compile("paused while text is selected. The last update was .* UTC")).wait_for()
    tab.evaluate("getSelection().empty()")
    notice.wait_for(state="hidden")

    tab.set_extra_http_headers({"Authorization": "Basic YWRtaW46b2xk"})  # admin:old
    try:
        notice.get_by_text("You are signed out.").wait_for()
        assert not tab.locator("#contents").inner_text()
    finally:
        tab.set_extra_http_headers({})
    tab.goto("/")
    assert "Signed in as admin, an administrator" in tab.locator("#login").inner_text()


def test_an_open_list_stays_open_and_does_not_stop_the_updates(tab: Page, app: Celery) -> None:
    result = app.send_task("tasks.probes.fail", queue="default")
    result.get(WAIT_TIMEOUT, propagate=False)
    tab.goto(f"/task/{result.id}")
    tab.locator("#contents details:not([open]) > summary").first.click()
    wait_for_update(tab)
    assert tab.locator("#contents details[open]").count()


def test_an_unknown_node_is_not_invented(tab: Page) -> None:
    response = tab.goto("/worker/nosuch")
    assert response
    assert (response.status, tab.locator("#contents p").inner_text()) == (
        404,
        "No worker node nosuch is known.",
    )


def test_names_the_task_that_blocks_a_queue_and_counts_no_probes(
    tab: Page, app: Celery, cluster: LiveCluster
) -> None:
    app.send_task("tasks.probes.allocate", [1, 1], queue="default").get(WAIT_TIMEOUT)  # the busiest so far
    for _ in range(100):
        app.send_task(SLEEP, [3_000], queue="default")
    tab.goto("/?queue=cpu")
    said = re.compile(rf"Queue default (is falling behind|has stalled|may have stalled).* run {SLEEP}")
    tab.locator(".kit-findings").get_by_text(said).first.wait_for()
    row = tab.get_by_role("table", name="Queues now").get_by_role("row").filter(has_text="default")
    row.filter(has_text="late").filter(has_text=f"{SLEEP} × 2").wait_for()  # noqa: RUF001
    browser.check_layout(tab, "overview-stuck")

    with session.store(cluster.model) as store:  # the page may know from the rate alone
        eventually(
            lambda: getattr(node_reports.read(store).get(NODE), "standstill", None),
            what="the node reports its standstill",
        )
    waiting = cluster.waiting("default")
    assert not probes.probe(
        session.operator_app(cluster.model), cluster.model, deadline=3, but=["cpu", "io"]
    ).complete
    assert cluster.waiting("default") == waiting

    tab.goto("/queues")
    tab.get_by_role("row").filter(has_text="default").filter(has_text="late").filter(
        has_text=SLEEP
    ).wait_for()
    tab.set_viewport_size({"width": 390, "height": 600})
    assert tab.get_by_role("button", name="Pause default").evaluate("(button) => button.offsetHeight") >= 44
    browser.check_layout(tab, "queues-stuck")


@pytest.mark.long
def test_a_frozen_node_is_never_online_and_its_outage_is_listed(
    tab: Page, app: Celery, cluster: LiveCluster
) -> None:
    app.send_task(SLEEP, [3_000], queue="default")
    tab.goto("/workers")
    row = tab.get_by_role("row").filter(has_text=NODE)
    row.locator("[data-label=Running]").get_by_role("link").wait_for()
    outage = tab.get_by_label("What happened").locator(
        "li", has_text=re.compile(f"{NODE} sends no heartbeat")
    )
    with suspended([psutil.Process(cluster.pid_of("worker-default"))]):
        row.get_by_text("No heartbeat").wait_for()
        assert row.locator("[data-label=Running] a").count() == 0
        tab.goto("/")
        outage.wait_for(state="attached")
        with cluster.without("flower"):
            tab.locator("#stale").get_by_text("Flower does not answer.").wait_for()
        eventually(lambda: cluster.is_ready("flower"), what="Flower is back", cluster=cluster)
        tab.goto(f"/worker/{NODE}")
        assert tab.locator("#contents dl .kit-badge").inner_text() != "Online"
        tab.get_by_text(re.compile("This process (does not answer|is not running)")).wait_for()
        assert not tab.get_by_role("table", name="Running tasks").count()
    tab.goto("/")
    outage.filter(has_text="Lasted").first.wait_for(state="attached")
