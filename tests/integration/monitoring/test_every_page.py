"""Every page fits four widths and passes axe-core, with the demo's tasks and with names of 80 characters.

The pages are found by following links, so new ones are too.
"""

from __future__ import annotations

import functools
import re
import shutil
import subprocess
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import pytest
from celery import chord
from redbeat import RedBeatSchedulerEntry

from clusterkit.ops.config import urls
from clusterkit.ops.remote import session
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.bulk import submit_many
from clusterkit.runtime.monitor import flower, timetable
from tests.support.clients import browser
from tests.support.harness import ROOT, WAIT_TIMEOUT, eventually

if TYPE_CHECKING:
    from collections.abc import Iterator

    from celery import Celery
    from playwright.sync_api import Page

    from tests.support.clusters.livecluster import LiveCluster

LONG = "reconcile_the_overdue_invoices_of_all_enterprise_customers_in_the_european_union"
#: A node's name may have only 40 characters.
NODE = LONG[:40]
SUBJECT = "1a2b3c4 Keep the keys of an external node in the inventory's state (with uncommitted changes)"
LIVE = {
    "queues": {"default": {}, "cpu": {}, "io": {}, LONG: {}},
    "worker_nodes": [
        {"name": NODE, "queues": ["default", LONG], "pool": "threads", "concurrency": 8},
        {"name": "io", "queues": ["io", "cpu"], "concurrency": 1},
    ],
}
pytestmark = pytest.mark.live_services(f"worker-{NODE}", "scheduler", "flower")
WIDTHS = (390, 1024, 1280, 1920)
AXE = "axe-core@4.14.1"
#: The tasks whose pages are visited, by the state that they show.
TASKS = {"SUCCESS": "succeeded-task", "FAILURE": "failed-task", "STARTED": LONG}
_CHECK = """async (theme) => {
  document.documentElement.dataset.bsTheme = theme;
  for (const change of document.getAnimations()) change.cancel();
  const {violations} = await axe.run({resultTypes: ["violations"], preload: false});
  return violations.filter(({impact}) => ["serious", "critical"].includes(impact))
    .map(({id, nodes}) => `${id}: ${nodes[0].html.slice(0, 120)}: ${nodes[0].failureSummary}`);
}"""


@functools.cache
def axe() -> str:
    folder = ROOT / ".cluster" / f".{AXE}"
    script = folder / "node_modules" / "axe-core" / "axe.min.js"
    if not script.exists():
        if not shutil.which("npm"):
            pytest.skip("needs npm: apt-get install npm")
        command = ["npm", "install", "--ignore-scripts", "--no-audit", "--no-fund", f"--prefix={folder}", AXE]
        subprocess.run(command, check=True, timeout=WAIT_TIMEOUT)
    return script.read_text()


def violations(page: Page) -> list[str]:
    """Return what axe-core calls serious or critical on the open page, in the light and the dark theme."""
    page.evaluate(axe())
    return [
        f"{page.url} ({theme}) {text}" for theme in ("light", "dark") for text in page.evaluate(_CHECK, theme)
    ]


def kind_of(link: str) -> str:
    """Return what the links to similar pages have in common: the first segment of the path."""
    return urlsplit(link).path.split("/")[1]


@pytest.fixture(scope="module")
def page(cluster: LiveCluster, app: Celery) -> Iterator[Page]:
    """Yield an administrator's tab, once tasks have succeeded and failed, and while others run and wait."""
    with browser.opened(
        urls.flower(cluster.model), "admin", secrets.of(cluster.model).flower["admin"]
    ) as tab:

        def shows(path: str, text: str) -> bool:
            return text in tab.request.get(path).text()

        browser.wait_until_recording(tab, app)
        (node,) = eventually(
            lambda: [
                node for node in tab.request.get("/workers?format=json").json()["nodes"] if "pool" in node
            ],
            what="the node reports",
        )
        session.note_commit(cluster.model, node["release"], SUBJECT)
        demo = cluster.run_client("shop.py", "--minutes=0", "--orders=9")
        assert demo.returncode == 0, demo.stderr
        calls = (("echo", LONG), ("fail", LONG), ("sleep", 3_600))
        members = [
            app.signature(f"tasks.probes.{name}", [argument], task_id=task_id, queue=LONG)
            for (name, argument), task_id in zip(calls, TASKS.values(), strict=True)
        ]
        chord(members, app.signature(f"shop.{LONG}")).apply_async()
        app.send_task(LONG, [LONG], {LONG: LONG}, task_id="unknown-task", queue=LONG)
        submit_many("tasks.probes.sleep", [0, 0, -1], app=app, queue=LONG, job=LONG)
        operator = session.operator_app(cluster.model)
        RedBeatSchedulerEntry(LONG, "tasks.probes.fail", 3_600, args=[LONG], app=operator).save()
        timetable.run(operator.backend.client, LONG)
        expected = {
            "/jobs": "1 failed",
            "/schedule": LONG,
            "/workers": SUBJECT[8:30],
            "/tasks?state=failed": "OutOfStockError",
            "/task/unknown-task": "dead-lettered",
            **{f"/task/{task_id}?format=json": f'"{state}"' for state, task_id in TASKS.items()},
        }
        for path, text in expected.items():
            eventually(functools.partial(shows, path, text), what=f"{path} shows {text}", every=0.5)
        yield tab


def every_page(page: Page, cluster: LiveCluster) -> Iterator[Page]:
    """Open a confirmation, its result, and one page of each kind."""
    page.goto("/queues")
    browser.follow(page.get_by_role("button", name=re.compile(f"(Pause|Resume) {LONG}")))
    yield page
    for reason in page.locator("[name=reason]").all():
        reason.fill(LONG)
    browser.follow(page.locator(".kit-confirm button"))
    yield page

    root = urls.flower(cluster.model)
    tasks = (f"/task/{name}" for name in (*TASKS.values(), "unknown-task"))
    lists = "/tasks", "/tasks?state=failed", f"/tasks?job={LONG}&queue={LONG}"
    pending = ["/", "/no-such-page", *lists, f"/stack/{TASKS['STARTED']}", *tasks]
    known = {"sign-out", *map(kind_of, pending)}
    for link in pending:  # grows during the loop
        response = page.goto(link)
        assert response
        assert response.ok or link == "/no-such-page", link
        yield page
        for found in page.evaluate("[...document.links].map((link) => link.href)"):
            if found.startswith(root) and kind_of(found) not in known:
                known.add(kind_of(found))
                pending.append(found.removeprefix(root[:-1]))
    unreached = {kind_of(own.path) for own in flower._PAGES} - known
    assert not unreached, "no link leads there"


@pytest.mark.gate
def test_no_page_clips_a_cell_or_splits_a_word(page: Page, cluster: LiveCluster) -> None:
    faults = [
        fault
        for opened in every_page(page, cluster)
        for width in WIDTHS
        for fault in browser.layout_faults(opened, width)
    ]
    assert not faults, "\n".join(faults)


@pytest.mark.gate
def test_twelve_tasks_fit_into_800_pixels(page: Page) -> None:
    page.set_viewport_size({"width": 1280, "height": 800})
    page.goto("/tasks")
    bottom = page.evaluate("""() => {
        document.querySelector("[aria-label=Problems]")?.remove();
        return document.querySelector(".kit-tasks tbody tr:nth-child(12)").getBoundingClientRect().bottom;
    }""")
    assert bottom <= 800


@pytest.mark.gate
def test_sorts_by_a_column_and_shows_the_error_of_a_periodic_task(page: Page) -> None:
    page.goto("/queues")
    for _ in ("ascending", "descending"):
        browser.follow(page.locator("thead a").first)
    assert page.locator("tbody th a").all_inner_texts() == [LONG, "io", "default", "cpu"]
    browser.shows(page, "/schedule", f"RuntimeError('{LONG}')")
    assert page.request.get("/?period=year").status == 400


@pytest.mark.release
def test_axe_reports_nothing_serious_on_any_page(page: Page, cluster: LiveCluster) -> None:
    problems = [problem for opened in every_page(page, cluster) for problem in violations(opened)]
    assert not problems, "\n".join(problems)


@pytest.mark.release
def test_slash_focuses_the_search(page: Page) -> None:
    for start, end in (("/audit", "/audit"), ("/queues", "/tasks")):
        page.goto(start)
        page.keyboard.press("/")
        page.locator("input[type=search]:focus").wait_for()
        page.keyboard.type("a/b")
        assert (urlsplit(page.url).path, page.locator("input[type=search]").input_value()) == (end, "a/b")


@pytest.mark.release
def test_the_help_icon_opens_the_guide(page: Page) -> None:
    page.goto("/")
    with page.expect_popup() as opened:
        page.get_by_role("link", name="Guide").click()
    title = (ROOT / "docs/howto/pages.md").read_text().splitlines()[0].removeprefix("# ")
    assert opened.value.get_by_role("heading", level=1).inner_text() == title
