"""The costs of tasks on an external prefork node and on a pool of threads."""

from __future__ import annotations

import contextlib
import json
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import browser
import pytest
from celery import Celery
from harness import ENVIRONMENT, eventually
from livecluster import LiveCluster
from playwright.sync_api import Page
from workers import Workers

from clusterkit.ops.config.roles import worker
from clusterkit.ops.inventory.model import WorkerNode
from clusterkit.ops.remote import session
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime._queues import costs
from clusterkit.runtime.contract import counters, node_file

pytestmark = pytest.mark.live_services("flower")
LIVE = {
    "worker_nodes": [
        {"name": "all", "queues": ["default", "cpu", "io"]},
        {"name": "away", "queues": ["default"], "external": True},
    ]
}
#: As in `costapp`.
LEAK, WORDS, BUSY = 100_000, 500, 0.02
#: The calls of each task, by queue. The external node consumes `default`.
CALLS = {
    "default": {"resize": 40, "index": 40, "render": 40, "price": 10, "convert": 3, "charge": 3},
    "io": {"resize": 5, "price": 5, "notify": 5},
}
Rows = dict[tuple[str, str], dict[str, Any]]


def start_external(workers: Workers, cluster: LiveCluster) -> None:
    model = cluster.model.model_copy(update={"celery_app": "costapp:app", "traces": ""})
    node = worker.node_file(model, WorkerNode(name="away", queues=("default",), concurrency=2))
    file = replace(cluster.file("node-away"), traces="")
    export = node_file.packed({"cluster.json": json.dumps(file.to_json()), "node.json": node.text()})
    with (workers.folder / "away.log").open("ab") as log:
        workers.nodes["away"] = subprocess.Popen(
            [cluster.release_bin / "clusterkit-worker"],
            env=ENVIRONMENT | {node_file.EXPORT_VARIABLE: export, "PYTHONPATH": f"{workers.folder}/modules"},
            cwd="/",
            start_new_session=True,
            stdout=log,
            stderr=log,
        )


@pytest.fixture(scope="module")
def rows(cluster: LiveCluster, app: Celery, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rows]:
    """Run `CALLS` in turns, so that the tasks share their processes. Yield the rows by task and pool."""

    def is_counted() -> bool:
        reports = counters.read(store).values()
        ended = sum(task.succeeded + task.failed for report in reports for task in report.tasks.values())
        return ended == sum(sum(calls.values()) for calls in CALLS.values())

    with (
        contextlib.closing(Workers(cluster, "io", tmp_path_factory.mktemp("costs"), "costapp")) as workers,
        session.store(cluster.model) as store,
    ):
        start_external(workers, cluster)
        workers.launch(
            "clusterkit.runtime.services.entry:app", "--pool=threads", CLUSTERKIT_APP="costapp:app"
        )
        for turn in range(40):
            for queue, calls in CALLS.items():
                for task in (task for task, times in calls.items() if turn < times):
                    app.send_task(f"shop.{task}", queue=queue)
        for name in workers.nodes:
            workers.wait_until_ready(name)
        eventually(is_counted, what="the nodes have reported all runs", every=1)
        found = costs.table(counters.read(store), "task")["tasks"]
        yield {(row["task"].removeprefix("shop."), row["pool"]): row for row in found}


@pytest.fixture(scope="module")
def page(cluster: LiveCluster) -> Iterator[Page]:
    url, password = (
        f"http://127.0.0.1:{cluster.model.ports.flower}",
        secrets.of(cluster.model).flower["admin"],
    )
    with browser.opened(url, "admin", password) as tab:
        yield tab


def test_traces_leaks_to_their_tasks_among_innocent_ones(rows: Rows) -> None:
    memory = {task: row["memory"] for (task, pool), row in rows.items() if pool == "prefork"}
    assert memory["resize"] == pytest.approx(LEAK, abs=LEAK / 5), memory
    assert memory["index"] == pytest.approx(WORDS * 112, abs=LEAK / 5), memory  # with a list's slot for each
    assert [memory["render"], memory["price"]] == [0, 0], memory
    assert memory["charge"] is None, "it has never succeeded"


def test_peak_growth_shows_a_leak_that_the_samples_miss(rows: Rows) -> None:
    peak = {task: row["peak"] for (task, pool), row in rows.items() if pool == "prefork"}
    # One process has run `charge` twice, and the first run's leak may have fitted below an earlier peak.
    assert peak["charge"] > 400 * LEAK, peak
    assert peak["price"] < 100 * LEAK, peak


def test_counts_every_run_and_its_cpu_time(rows: Rows) -> None:
    for queue, pool in (("default", "prefork"), ("io", "threads")):
        assert {task: row["runs"] for (task, row_pool), row in rows.items() if row_pool == pool} == CALLS[
            queue
        ]
        assert rows["price", pool]["mean_cpu"] >= BUSY
    assert rows["convert", "prefork"]["mean_cpu"] >= BUSY, "its subprocess counts"
    assert rows["charge", "prefork"]["failed"] == CALLS["default"]["charge"]
    assert rows["charge", "prefork"]["cpu"] > 0


def test_gives_no_figure_that_a_pool_cannot_attribute(rows: Rows) -> None:
    assert rows["resize", "threads"]["memory"] is rows["resize", "threads"]["peak"] is None
    assert (rows["notify", "threads"]["cpu"], rows["notify", "threads"]["time"] > 0) == (None, True)


@pytest.mark.usefixtures("rows")
def test_page_and_command_show_the_same_sorted_table(cluster: LiveCluster, page: Page) -> None:
    printed = json.loads(cluster.make("task-costs", "SORT=memory", "JSON=1").stdout)
    eventually(
        lambda: printed.items() <= page.request.get("/costs?sort=memory&format=json").json().items(),
        what="the page has the command's table",
        every=1,
    )
    page.goto("/queues")
    page.get_by_role("link", name="Costs").click()
    page.get_by_role("link", name="memory/run").press("Enter")
    page.locator("[aria-sort]", has_text="memory/run").wait_for()
    assert page.locator("tbody th").all_inner_texts()[:2] == ["shop.resize", "shop.index"]
    assert "Memory is unknown on threads" in page.locator("main").inner_text()
    innocent = page.get_by_role("row").filter(has_text="shop.render")
    assert innocent.locator("[data-label='Memory/run']").inner_text() == "< 8 KiB"
    browser.check_layout(page, "costs")
    text = cluster.make("task-costs", "SORT=memory").stdout
    assert text.index("shop.resize") < text.index("shop.render") < text.index("Memory is unknown on threads")
