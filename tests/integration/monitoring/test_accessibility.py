"""Every page passes axe-core in both themes. The pages are found by following links, so new ones are too."""

from __future__ import annotations

import functools
import shutil
import subprocess
from typing import TYPE_CHECKING
from urllib.parse import parse_qsl, urlsplit

import pytest
from celery import chord

from clusterkit.ops.config import urls
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.bulk import submit_many
from clusterkit.runtime.monitor import flower
from tests.support.clients import browser
from tests.support.harness import ROOT, WAIT_TIMEOUT, eventually

if TYPE_CHECKING:
    from collections.abc import Iterator

    from celery import Celery
    from playwright.sync_api import Page

    from tests.support.clusters.livecluster import LiveCluster

pytestmark = [pytest.mark.live_services("worker-default", "flower"), pytest.mark.release]
AXE = "axe-core@4.14.1"
#: The tasks whose pages are visited, by the state that they show.
TASKS = {"SUCCESS": "succeeded-task", "FAILURE": "failed-task", "STARTED": "running-task"}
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


def kind_of(link: str) -> tuple[str, ...]:
    """Return what the links to similar pages have in common: the first segment, and the parameters' names."""
    address = urlsplit(link)
    return address.path.split("/")[1], *sorted(name for name, _ in parse_qsl(address.query))[:1]


@pytest.fixture(scope="module")
def page(cluster: LiveCluster, app: Celery) -> Iterator[Page]:
    """Yield an administrator's tab, once tasks have succeeded and failed, and while others run and wait."""
    with browser.opened(
        urls.flower(cluster.model), "admin", secrets.of(cluster.model).flower["admin"]
    ) as tab:

        def shows(path: str, text: str) -> bool:
            return text in tab.request.get(path).text()

        def is_recording() -> bool:
            app.send_task("tasks.probes.echo", ["hello"], queue="default")
            return shows("/tasks?search=hello", "tasks.probes.echo")

        eventually(is_recording, what="the history records", cluster=cluster, every=1)
        calls = (("echo", 1), ("fail", "an error"), ("sleep", 3_600))
        members = [
            app.signature(f"tasks.probes.{name}", [argument], task_id=task_id, queue="default")
            for (name, argument), task_id in zip(calls, TASKS.values(), strict=True)
        ]
        chord(members, app.signature("tasks.probes.echo")).apply_async()
        app.send_task("tasks.probes.echo", ["later"], countdown=3_600)
        app.send_task("tasks.probes.echo", ["waits"], queue="io")
        submit_many("tasks.probes.sleep", [0, 0, -1], app=app, queue="default", job="with-a-failure")
        submit_many("tasks.probes.echo", range(3), app=app, queue="io", job="waiting")
        eventually(lambda: shows("/jobs", "1 failed"), what="the job has failed", every=0.5)
        for state, task_id in TASKS.items():
            eventually(
                functools.partial(shows, f"/task/{task_id}?format=json", f'"{state}"'), what=state, every=0.5
            )
        yield tab


def test_axe_reports_nothing_serious_on_any_page(page: Page, cluster: LiveCluster) -> None:
    page.goto("/queues")
    page.get_by_role("button", name="Pause").last.click()
    page.locator("[name=reason]").fill("a test")
    problems = violations(page)
    browser.confirm(page, "Pause")
    problems += violations(page)

    page.goto("/jobs")
    page.get_by_role("button", name="Revoke: waiting").click()
    page.locator(".kit-confirm").wait_for()
    problems += violations(page)

    root = urls.flower(cluster.model)
    pending = [
        "/",
        "/no-such-page",
        f"/stack/{TASKS['STARTED']}",
        *(f"/task/{name}" for name in TASKS.values()),
    ]
    known = set(map(kind_of, pending))
    for link in pending:  # grows during the loop
        page.goto(link)
        problems += violations(page)
        browser.check_layout(page, "-".join(("page", *kind_of(link), *link.split("/")[2:3])))
        for found in page.evaluate("[...document.links].map((link) => link.href)"):
            if found.startswith(root) and kind_of(found) not in known and "sample" not in found:
                known.add(kind_of(found))
                pending.append(found.removeprefix(root[:-1]))
    assert not problems, "\n".join(problems)
    assert {kind_of(own.path)[0] for own in flower._PAGES} <= {kind[0] for kind in known}, (
        "no link leads there"
    )


def test_slash_focuses_the_search(page: Page) -> None:
    for start, end in (("/audit", "/audit"), ("/queues", "/tasks")):
        page.goto(start)
        page.keyboard.press("/")
        page.locator("input[type=search]:focus").wait_for()
        page.keyboard.type("a/b")
        assert (urlsplit(page.url).path, page.locator("input[type=search]").input_value()) == (end, "a/b")


def test_the_help_icon_opens_the_guide(page: Page) -> None:
    page.goto("/")
    with page.expect_popup() as opened:
        page.get_by_role("link", name="Guide").click()
    title = (ROOT / "docs/howto/pages.md").read_text().splitlines()[0].removeprefix("# ")
    assert opened.value.get_by_role("heading", level=1).inner_text() == title
