"""The Tasks page in a real browser, and `clusterkit task search`. No worker consumes the queue `cpu`."""

from __future__ import annotations

import json
import sqlite3
import subprocess
import time
import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import psutil
import pytest
from celery import Celery
from playwright.sync_api import Locator, Page

from clusterkit.ops.config import urls
from clusterkit.ops.inventory.model import Producer
from clusterkit.ops.remote import pages, session
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.task_listing import ListedTask, Listing
from clusterkit.runtime.core.store import revokes
from clusterkit.runtime.errors import ClusterUnreachableError
from clusterkit.runtime.monitor.history import schema
from clusterkit.runtime.monitor.history.writer import Writer
from tests.support.clients import browser
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.inputs.task_events import run
from tests.support.servers.ports import free_ports
from tests.support.stock import stockcelery
from tests.support.stock.stockcelery import export

pytestmark = pytest.mark.live_services("worker-default", "flower")
ECHO = "tasks.probes.echo"


@pytest.fixture(scope="module")
def login(cluster: LiveCluster) -> tuple[str, str, str]:
    return (
        f"http://127.0.0.1:{cluster.model.ports.flower}",
        "admin",
        secrets.of(cluster.model).flower["admin"],
    )


@pytest.fixture(scope="module")
def page(login: tuple[str, str, str], cluster: LiveCluster, app: Celery) -> Iterator[Page]:
    with browser.opened(*login) as tab:
        browser.wait_until_recording(tab, app)
        yield tab


def wait_for(page: Page, path: str, text: str) -> Locator:
    """Load ``path`` until it shows ``text``, and return the rows of its list."""
    browser.load_until(page, path, page.get_by_text(text).count, text)
    return page.get_by_role("table", name="Tasks").locator("tbody tr")


@pytest.mark.gate
def test_finds_a_queued_task_by_its_argument_and_revokes_a_selection(
    page: Page, cluster: LiveCluster, app: Celery
) -> None:
    wanted = [
        app.send_task(ECHO, kwargs={"value": f"ann@example.org <i id=injected>{n}"}, queue="cpu").id
        for n in (1, 2)
    ]
    other = app.send_task(ECHO, ["ann@example.org"], argsrepr="(***)", queue="cpu").id
    wait_for(page, "/tasks?state=waiting&queue=cpu", "3 listed of 3 waiting in the broker.")
    page.get_by_role("searchbox").fill("ann@example.org")
    browser.follow(page.get_by_role("button", name="Search"))
    assert page.locator(".kit-badge").all_inner_texts() == ["○ WAITING"] * 2
    assert not page.locator("#injected").count()
    browser.check_layout(page, "tasks-waiting")
    listing = json.loads(cluster.make("task-search", "TEXT=ann@example.org", "JSON=1").stdout)
    assert {task["id"] for task in listing["tasks"]} == set(wanted)
    assert listing["tasks"][0].keys() == ListedTask.__annotations__.keys()
    shown = json.loads(cluster.make("task-show", f"ID={other[:13]}", "JSON=1").stdout)
    assert (shown["id"], shown["label"], shown["args"]) == (other, "WAITING", "(***)")

    page.get_by_label("Select this page").check()
    page.get_by_role("button", name="Revoke selected").click()
    page.get_by_text("Revoke these 2 tasks?").wait_for()
    browser.check_layout(page, "tasks-confirm")
    with session.store(cluster.model) as store:
        assert not revokes.has(store, wanted), "it is not confirmed yet"
        browser.confirm(page, "Revoke")
        assert [revokes.has(store, [task_id]) for task_id in (*wanted, other)] == [True, True, False]
    commands = [entry["command"] for entry in json.loads(cluster.make("cluster-audit", "JSON=1").stdout)]
    assert {"page:", "revoke", "task", *wanted} in [set(command.split()) for command in commands]


@pytest.mark.gate
def test_cancels_a_countdown_that_a_short_script_sent(
    page: Page, cluster: LiveCluster, tmp_path: Path
) -> None:
    export(Producer(name="client"), ClusterFile.load(cluster.home / "client.json"), tmp_path)
    call = f"send_task('{ECHO}', kwargs=dict(value='order 1042'), countdown=7200)"
    script = f"import celery; print(celery.Celery().{call}.id)"
    (task_id,) = stockcelery.run(script, tmp_path)
    wait_for(page, "/tasks?state=delayed&search=1042", "1 listed of 1 delayed")
    wait_for(page, f"/task/{task_id}", "○ DELAYED")
    browser.check_layout(page, "task-delayed")
    row = wait_for(page, "/tasks?state=delayed", "Due in 1h")
    row.get_by_role("button", name="Revoke").click()
    browser.confirm(page, "Revoke")
    assert "REVOKED" in page.request.get(f"/tasks?search={task_id}").text(), "the badge changes at once"
    assert "REVOKED" in wait_for(page, "/tasks?state=revoked&search=1042", "1 task.").inner_text()
    assert task_id not in page.request.get("/tasks?state=delayed").text()
    assert task_id in page.request.get(f"/tasks?search={task_id.upper()}").text()
    browser.follow(row.get_by_role("link", name=ECHO))
    assert "REVOKED" in page.locator("h1").inner_text()


@pytest.mark.gate
def test_the_list_updates_itself_and_keeps_the_selection(page: Page, app: Celery) -> None:
    pushed_off, stays = (app.send_task(ECHO, kwargs={"value": "selection"}, queue="cpu").id for _ in range(2))
    rows = wait_for(page, "/tasks?search=selection&limit=2", "2 tasks.")
    page.get_by_label("Select this page").check()
    newest = app.send_task(ECHO, kwargs={"value": "selection"}, queue="cpu").id
    page.get_by_role("link", name="Waiting 3").wait_for()
    boxes = rows.get_by_role("checkbox").evaluate_all("boxes => boxes.map((box) => [box.value, box.checked])")
    assert boxes == [[newest, False], [stays, True], [pushed_off, True]]
    page.get_by_role("button", name="Revoke selected").click()
    page.get_by_text("Revoke these 2 tasks?").wait_for()


@pytest.mark.gate
def test_filters_by_error_name_and_period_and_pages_through_the_matches(page: Page, app: Celery) -> None:
    for number in range(3):
        app.send_task("tasks.probes.fail", [f"card {number} declined"])
    path = "/tasks?search=RuntimeError+declin*&state=failed&name=tasks.probes.fail"
    rows = wait_for(page, f"{path}&since=1h&limit=2", "3 tasks.")
    assert rows.count() == 2
    browser.follow(page.get_by_role("link", name="Older"))
    assert rows.count() == 1
    wait_for(page, f"{path}&until={time.time() - 3_600:.0f}", "No task in the history matches")
    wait_for(page, f"{path}&since=2027-01-02&until=2027-01-02", "the period is empty")
    wait_for(page, f"{path}&since=soon", "neither an age nor a time")
    wait_for(page, f"/task/{uuid.uuid4()}", "○ UNKNOWN")


@pytest.mark.gate
def test_flower_itself_receives_only_the_events_of_workers(page: Page, app: Celery) -> None:
    wait_for(page, f"/tasks?search={app.send_task(ECHO).id}&state=succeeded", "1 task.")
    (node,) = eventually(lambda: page.request.get("/workers?json=1").json()["data"], what="a node is known")
    assert not [counter for counter in node if counter.startswith("task-")]


def test_the_numbers_of_a_queue_and_a_node_lead_to_a_running_task_and_its_age(
    page: Page, cluster: LiveCluster, app: Celery
) -> None:
    task_id = app.send_task("tasks.probes.sleep", [3_600], queue="default").id
    try:
        for path in ("/queues", "/workers"):
            page.goto(path)
            browser.follow(page.locator("tr", has_text="default").locator("[data-label=Running] a"))
            row = page.locator("tr", has=page.locator(f"a[href='/task/{task_id}']"))
            row.filter(has_text="▸ RUNNING").get_by_text("so far").wait_for()
            assert page.locator("[aria-current=page]", has_text="Running 1").count()
        assert task_id not in page.request.get("/tasks?rerun=yes").text()
    finally:
        session.operator_app(cluster.model).control.revoke(task_id, terminate=True)


@contextmanager
def second_monitor(cluster: LiveCluster, folder: Path) -> Iterator[int]:
    """Start another Flower, which records its own history in ``folder``. Yield its port."""
    (port,) = free_ports(1)
    options = folder / "options.py"
    options.write_text(f"{(cluster.home / 'flower' / 'flower.py').read_text()}\nport = {port}\n")
    deployed = psutil.Process(cluster.pid_of("flower"))
    command = [f"--conf={options}" if word.startswith("--conf=") else word for word in deployed.cmdline()]
    with subprocess.Popen(command, env=deployed.environ(), cwd=folder) as flower:
        try:
            yield port
        finally:
            flower.kill()
    with session.operator_app(cluster.model).connection_for_write() as connection:
        connection.default_channel.queue_delete((folder / schema.FILE).with_suffix(".queue").read_text())


def test_the_commands_combine_the_histories_of_all_monitors(
    page: Page, cluster: LiveCluster, app: Celery, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def search(*ports: int) -> Listing:
        monkeypatch.setattr(urls, "monitors", lambda _: [("127.0.0.1", port) for port in ports])
        return pages.search(cluster.model, {"search": "monitored", "since": "1h"}, 1_000)

    def is_recording(*ports: int) -> bool:
        app.send_task(ECHO, ["monitored"]).get(timeout=WAIT_TIMEOUT)
        with suppress(ClusterUnreachableError):
            return bool(search(*ports)["tasks"])
        return False

    old = cluster.model.ports.flower
    waiting = app.send_task(ECHO, kwargs={"value": "monitored"}, queue="io").id
    wait_for(page, "/tasks?search=monitored", "1 task.")
    with second_monitor(cluster, tmp_path) as new:
        eventually(lambda: is_recording(new), what="the new monitor records", every=1)
        with closing(sqlite3.connect(tmp_path / schema.FILE)) as database, database:
            database.execute("INSERT INTO gaps VALUES (?, ?, 'a test')", (time.time() - 1, time.time()))
        alone = search(new)
        assert waiting not in [task["id"] for task in alone["tasks"]]
        assert "a test" in alone["warnings"][-1]

        listing = search(new, old)
        ids = [task["id"] for task in listing["tasks"]]
        assert len(ids) == len(set(ids))
        assert ids[-1] == waiting
        assert listing["warnings"] == []
        for task_id in (waiting, waiting[:13]):
            task = session.describe_task(cluster.model, task_id)
            assert (task["id"], task["label"], task["name"]) == (waiting, "WAITING", ECHO)

    (warning,) = search(old, new)["warnings"]
    assert "history was not read" in warning
    assert warning in session.describe_task(cluster.model, waiting)["notes"]
    with session.operator_app(cluster.model).connection_for_write() as connection:
        connection.default_channel.queue_purge("io")


def test_a_viewer_searches_but_cannot_revoke(
    page: Page, cluster: LiveCluster, app: Celery, login: tuple[str, str, str], tmp_path: Path
) -> None:
    task_id = app.send_task(ECHO, kwargs={"value": "viewed"}, queue="io").id
    wait_for(page, "/tasks?search=viewed", "1 task.")
    with browser.viewer(cluster) as viewer:
        listing = viewer.get("tasks?search=viewed").text
        assert f'href="/task/{task_id}"' in listing
        assert 'method="post"' not in listing
        assert viewer.get(f"api/task/info/{task_id}").json()["state"] == "PENDING"
        browser.assert_refused(viewer, "tasks", id=task_id)


def test_a_purged_task_is_not_shown_as_waiting(page: Page, cluster: LiveCluster, app: Celery) -> None:
    task_id = app.send_task(ECHO, queue="io").id
    with session.operator_app(cluster.model).connection_for_write() as connection:
        connection.default_channel.queue_purge("io")
    assert "UNKNOWN" in wait_for(page, f"/tasks?search={task_id}", "Last seen WAITING").inner_text()
    wait_for(page, f"/task/{task_id}", "○ UNKNOWN")


def test_a_search_says_if_the_size_limit_has_shortened_its_period(page: Page, cluster: LiveCluster) -> None:
    def warns(query: str) -> bool:
        return "raise history_max_mib" in page.request.get(f"/tasks?search=nobody{query}").text()

    assert not warns("")
    now = time.time()
    with closing(sqlite3.connect(cluster.home / "flower/state" / schema.FILE)) as database:
        with database:
            database.execute("UPDATE progress SET since = ?, pruned = ?", (now - 7_200, now - 3_600))
        assert warns("")
        assert not warns("&since=30m")
        with database:
            database.execute("UPDATE progress SET pruned = 0")


@pytest.mark.gate
def test_an_old_failure_is_shown_with_a_warning_that_its_neighbours_are_gone(
    page: Page, cluster: LiveCluster
) -> None:
    now = time.time()
    path = cluster.home / "flower/state" / schema.FILE
    with closing((writer := Writer(path)).database) as database:
        with database:
            database.execute("BEGIN IMMEDIATE")
            for number in range(2):
                writer.record(run(f"old-{number}", now - 5_000 + number, "old.task", error="Boom()"))
            database.execute("UPDATE progress SET since = ?, pruned = ?", (now - 7_200, now - 3_600))
        try:
            listing = page.request.get("/tasks?name=old.task&limit=1&format=json").json()["listing"]
            assert listing["has_more"]
            assert "successes first" in "".join(listing["warnings"])
            assert "successes first" not in page.request.get("/tasks?state=FAILURE&since=70m").text()
            assert "its parent and children may be missing" in page.request.get("/task/old-0").text()
        finally:
            with database:
                database.execute("UPDATE progress SET pruned = 0")


def test_the_command_finds_the_tasks_that_a_release_has_run(cluster: LiveCluster) -> None:
    with closing((writer := Writer(cluster.home / "flower/state" / schema.FILE)).database), writer.database:
        for release in ("good", "bad"):
            online = {"type": "worker-online", "hostname": "default@one", "release": release}
            writer.record([online, *run(f"on-{release}", time.time() - 5)])
    listing = json.loads(cluster.make("task-search", "RELEASE=bad", "STATE=succeeded", "JSON=1").stdout)
    assert [task["id"] for task in listing["tasks"]] == ["on-bad"]


def test_the_commands_say_what_is_wrong(cluster: LiveCluster, app: Celery) -> None:
    assert "there is no state" in cluster.make("task-search", "STATE=late", code=2).stderr
    result = app.send_task(ECHO)
    result.get(timeout=WAIT_TIMEOUT)
    with cluster.without("flower"):
        assert (
            "history is unavailable"
            in cluster.make("task-search", code=ClusterUnreachableError.exit_code).stderr
        )
        shown = cluster.make("task-show", f"ID={result.id}")
    assert "SUCCEEDED" in shown.stdout
    assert "Only the result store was read" in shown.stdout + shown.stderr
