"""Flower's API, and its pages in a real browser."""

from __future__ import annotations

import functools
import json
import re
import uuid
from collections.abc import Iterator
from typing import Any
from urllib.parse import quote

import httpx
import pytest
from celery import Celery, chord
from playwright.sync_api import Error as PlaywrightError
from playwright.sync_api import Locator, Page

from clusterkit.ops.remote import session
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.contract import pauses
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.core.builtin.drill import DRILL
from clusterkit.runtime.core.builtin.probe import PROBE
from clusterkit.runtime.core.store import paused_queues, revokes
from tests.support.clients import browser
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually, http_get


@pytest.fixture(scope="module")
def login(cluster: LocalCluster) -> tuple[str, str, str]:
    password = secrets.of(cluster.model).flower["admin"]
    return f"http://127.0.0.1:{cluster.model.ports.flower}", "admin", password


@pytest.fixture(scope="module")
def page(login: tuple[str, str, str]) -> Iterator[Page]:
    with browser.opened(*login) as tab:
        yield tab


@pytest.fixture(scope="module")
def viewer(cluster: LocalCluster) -> Iterator[httpx.Client]:
    with browser.viewer(cluster) as web:
        yield web


@pytest.mark.gate
def test_requires_the_password(login: tuple[str, str, str]) -> None:
    url, user, _ = login
    for path in (
        "/",
        "/workers",
        "/workers?json=1",
        "/worker/any",
        "/tasks",
        "/queues",
        "/schedule",
        "/api/workers",
        "/api/tasks",
    ):
        for auth in (None, (user, "wrong")):
            refused = http_get(url + path, auth)
            assert (refused.status_code, refused.headers["WWW-Authenticate"].split()[0]) == (401, "Basic")


@pytest.mark.gate
def test_options_file_is_private(cluster: LocalCluster) -> None:
    options = cluster.home / "flower" / "flower.py"
    assert options.stat().st_mode & 0o777 == 0o600


@pytest.mark.gate
def test_the_api_reports_every_node_and_a_finished_task(
    login: tuple[str, str, str], cluster: LocalCluster, app: Celery
) -> None:
    url, user, password = login
    with httpx.Client(
        base_url=f"{url}/api/", auth=(user, password), timeout=WAIT_TIMEOUT, trust_env=False
    ) as api:

        def online() -> set[str]:
            nodes = api.get("workers", params={"status": 1}).raise_for_status().json()
            return {logical(node) for node, alive in nodes.items() if alive}

        expected = {name for name, _ in cluster.model.expected_nodes()}
        eventually(lambda: online() == expected, what=f"{expected} are online", cluster=cluster, every=0.5)

        def succeeded() -> list[dict[str, Any]]:
            # Events are lost while Flower reconnects after an earlier test's fault, so each try sends a task.
            app.send_task("tasks.probes.echo", ["seen by the API"]).get(timeout=WAIT_TIMEOUT)
            tasks = api.get("tasks", params={"state": "SUCCESS"}).raise_for_status().json()
            return [task for task in tasks.values() if "seen by the API" in (task["args"] or "")]

        task, *_ = eventually(succeeded, what="Flower reports the task", cluster=cluster, every=1)
    assert (task["name"], logical(task["worker"])) == ("tasks.probes.echo", "default@localhost")
    assert "seen by the API" in task["result"]


def test_probes_are_not_in_the_task_list(
    login: tuple[str, str, str], cluster: LocalCluster, app: Celery
) -> None:
    url, user, password = login

    def is_listed(task_id: str) -> bool:
        path = f"{url}/api/task/info/{task_id}"
        return http_get(path, (user, password)).is_success

    sent: list[str] = []

    def receives_events() -> bool:  # after an earlier test's fault, Flower may reconnect later than the nodes
        sent.append(app.send_task("tasks.probes.echo", queue="default").id)
        return any(map(is_listed, sent[-10:]))

    eventually(receives_events, what="Flower receives events", cluster=cluster, every=1)
    probe = app.send_task(PROBE, queue="default")
    probe.get(timeout=WAIT_TIMEOUT)
    later = app.send_task("tasks.probes.echo", queue="default")  # a node sends its events in order
    eventually(lambda: is_listed(later.id), what="Flower has the later task", cluster=cluster)
    assert not is_listed(probe.id)


@pytest.mark.gate
def test_task_is_listed_and_its_page_shows_the_details(page: Page, app: Celery) -> None:
    result = app.send_task("tasks.probes.echo", ["seen in Flower"])
    result.get(timeout=WAIT_TIMEOUT)
    link = page.locator(f"a[href*='{result.id}']")
    browser.load_until(page, "/tasks", link.count, "the task")
    link.first.click()
    page.wait_for_url(f"**/task/{result.id}")
    page.get_by_text("SUCCEEDED").first.wait_for()
    content = page.content()
    assert "tasks.probes.echo" in content
    assert re.search(r"default(\.\w)?@localhost", content)
    assert "seen in Flower" in content


def test_queues_page_replaces_the_broker_page(page: Page, viewer: httpx.Client) -> None:
    page.goto("/broker")
    tabs = page.locator(".app-nav").first.get_by_role("link").all_inner_texts()
    assert tabs == ["Overview", "Workers", "Tasks", "Jobs", "Queues", "Schedule", "Audit"]
    assert page.url.endswith("/queues")
    assert viewer.get("broker", follow_redirects=True).url.path == "/queues"


def test_the_api_reports_the_queue_lengths(login: tuple[str, str, str], cluster: LocalCluster) -> None:
    url, auth = login[0], login[1:]

    def has_lengths() -> bool:
        http_get(f"{url}/api/workers?refresh=1", auth)  # Flower lists the queues of the nodes that answered
        queues = http_get(f"{url}/api/queues/length", auth).raise_for_status().json()["active_queues"]
        return {queue["name"] for queue in queues if "messages" in queue} >= {"default", "cpu", "io"}

    eventually(has_lengths, what="the API has every queue", cluster=cluster, every=0.5)


def test_every_tab_names_its_period_below_the_same_style_of_heading(page: Page) -> None:
    periods = {
        "workers": "since each worker node started",
        "tasks": "The history since",
        "queues": "averages of the last minute",
        "schedule": "last success and next run",
    }
    styles = set()
    for path, period in periods.items():
        eventually(functools.partial(opens, page, f"/{path}"), what=f"{path} loads", every=1)
        assert period in page.locator("main").inner_text()
        # One script, because a page that updates itself replaces the element.
        styles.add(page.evaluate("getComputedStyle(document.querySelector('h1')).font"))
    assert len(styles) == 1, styles


def search(page: Page, cluster: LocalCluster, words: str, number: int) -> None:
    """Search the open view until it lists ``number`` tasks."""

    def listed() -> bool:
        page.get_by_role("searchbox").fill(words)
        browser.follow(page.get_by_role("button", name="Search"))
        return page.get_by_role("table", name="Tasks").locator("tbody tr").count() == number

    eventually(listed, what=f"{number} messages match {words}", cluster=cluster, every=0.5)


@pytest.mark.gate
def test_the_failed_view_shows_an_escaped_error_and_retries_the_task(
    page: Page, cluster: LocalCluster, app: Celery
) -> None:
    mark = uuid.uuid4().hex
    result = app.send_task("tasks.probes.fail", [f"<img id=injected> {mark}"])
    result.get(timeout=WAIT_TIMEOUT, propagate=False)
    first = result.date_done
    page.goto("/tasks?state=FAILURE")
    search(page, cluster, f"runtimeerror('<img {mark}", 1)
    assert page.get_by_role("searchbox").input_value() == f"runtimeerror('<img {mark}"
    page.get_by_role("table", name="Tasks").get_by_text(f"RuntimeError('<img id=injected> {mark}").wait_for()
    assert not page.locator("#injected").count()
    assert page.request.post("/tasks", form={"retry": result.id}).status == 403, "no XSRF token"
    page.get_by_role("button", name="Retry", exact=True).click()
    browser.confirm(page, "Retry")
    page.get_by_text("Done. Retried 1 of 1").wait_for()
    eventually(lambda: app.AsyncResult(result.id).date_done not in {None, first}, what="it has run again")
    search(page, cluster, mark, 1)

    def audited() -> list[dict[str, Any]]:
        entries = json.loads(cluster.make("cluster-audit", "JSON=1").stdout)
        return [entry for entry in entries if result.id in entry["command"]]

    (entry,) = eventually(audited, what="the retry is in the audit log")
    assert (entry["who"].split()[:3], entry["outcome"]) == (["admin", "via", "Flower"], "ok")


def test_the_failed_view_shows_a_dead_letter_without_its_hidden_arguments(
    page: Page, cluster: LocalCluster, app: Celery
) -> None:
    result = app.send_task("no.such.task", ["s3cret"], argsrepr="(***)", queue="default")
    try:
        page.goto("/tasks?state=failed")
        search(page, cluster, result.id, 1)
        assert "s3cret" not in page.content()
        search(page, cluster, "no.such.task s3cret", 0)
    finally:
        cluster.make("failed-drop", "DEAD=1", f"ID={result.id}", "YES=1")


def test_a_viewer_lists_failures_but_cannot_retry(viewer: httpx.Client, app: Celery) -> None:
    result = app.send_task(DRILL, ["flower", 0, 0, "memory_error"])
    path = "tasks?state=failed"
    eventually(lambda: result.id in viewer.get(path).text, what="the page lists the failure", every=0.5)
    listing = viewer.get(path).text
    assert "Failures by cause" in listing
    assert 'method="post"' not in listing
    assert 'href="/kit/kit.css?' in listing
    assert ".kit-table" in viewer.get("kit/kit.css").text
    for action in ("retry", "drop"):
        browser.assert_refused(viewer, path, **{action: "", "all": "yes", "token": action})


def reload_until(page: Page, wanted: Locator, cluster: LocalCluster) -> None:
    """Reload the open page until it has ``wanted``."""

    def has_it() -> bool:
        return bool(wanted.count() or (page.reload() and wanted.count()))

    eventually(has_it, what=f"the page has {wanted}", cluster=cluster, every=2)


def test_queues_page_pauses_and_resumes_a_queue(page: Page, cluster: LocalCluster, app: Celery) -> None:
    row = page.get_by_role("row").filter(has=page.get_by_role("button", name="Resume io"))
    page.goto("/workers")
    page.get_by_role("link", name="Queues", exact=True).click()
    reload_until(page, page.get_by_role("button", name="Pause io"), cluster)
    page.get_by_role("button", name="Pause io").press("Enter")
    with session.store(cluster.model) as store:
        try:
            page.get_by_label("Reason").fill("<b id=injected>maintenance")
            assert not paused_queues.read(store, ["io"]), "it is not confirmed yet"
            browser.confirm(page, "Pause")
            assert "Queue io is paused." in page.get_by_role("status").inner_text()
            assert paused_queues.read(store, ["io"])["io"].who.startswith("admin via Flower")
            reload_until(page, row.get_by_text("paused", exact=True), cluster)
            held = app.send_task("tasks.probes.echo", ["held"], queue="io")
            row.locator("[data-label=Waiting]").get_by_text("1", exact=True).wait_for()  # it updates itself
            assert "<b id=injected>maintenance" in row.inner_text()
            assert held.state == "PENDING"
            browser.check_layout(page, "queues")
            page.get_by_role("button", name="Resume io").click()
            browser.confirm(page, "Resume")
            assert held.get(timeout=WAIT_TIMEOUT) == "held"
        finally:
            store.delete(pauses.PREFIX + "io")


def test_page_command_and_status_count_a_delayed_task(
    viewer: httpx.Client, cluster: LocalCluster, app: Celery
) -> None:
    def delayed() -> int:
        return int(viewer.get("queues", params={"format": "json"}).json().get("delayed") or 0)

    app.send_task("tasks.probes.echo", countdown=2**25 + 2**24)  # it stays in one delay queue for a year
    try:
        eventually(lambda: cluster.broker().queues()["celery_delayed_25"].messages, what="it waits", every=1)
        eventually(delayed, what="the page counts the task", cluster=cluster, every=1)
        listed = json.loads(cluster.make("queue-list", "JSON=1").stdout)
        assert {queue["name"] for queue in listed["queues"]} == {"default", "cpu", "io"}
        assert listed["delayed"] >= 1
        assert cluster.healthy()["delayed"] >= 1
    finally:
        with session.operator_app(cluster.model).connection_for_write() as connection:
            connection.default_channel.queue_purge("celery_delayed_25")


def test_schedule_page_runs_a_periodic_task(page: Page, cluster: LocalCluster, app: Celery) -> None:
    page.goto("/schedule")
    row = page.get_by_role("row").filter(has_text="echo-every-minute").filter(has_text="every minute")
    reload_until(page, row, cluster)
    reload_until(page, page.get_by_text("Active scheduler:"), cluster)
    browser.check_layout(page, "schedule")
    browser.follow(row.get_by_role("button", name="Run now"))
    form = page.locator(".kit-confirm").evaluate("form => Object.fromEntries(new FormData(form))")
    browser.confirm(page, "Run now")
    task_id = page.get_by_role("status").inner_text().partition(" as task ")[2].partition(".")[0]
    again = page.request.post("/schedule", form=form | {"confirmed": "yes"})
    assert f">{task_id}</a>." in again.text(), "a double click sends no second task"
    assert app.AsyncResult(task_id).get(timeout=WAIT_TIMEOUT) == "from the schedule"
    assert any(
        (entry["name"], entry["rule"]) == ("echo-every-minute", "every minute")
        for entry in json.loads(cluster.make("schedule-list", "JSON=1").stdout)["entries"]
    )


def test_pages_name_a_missing_scheduler_and_refuse_to_run_its_task(page: Page, cluster: LocalCluster) -> None:
    page.goto("/schedule")
    button = page.get_by_role("button", name="Run now: echo-every-minute")
    reload_until(page, button, cluster)
    with cluster.without("scheduler"):
        reload_until(page, page.get_by_label("Problems").get_by_text("no scheduler is active"), cluster)
        button.click()
        browser.confirm(page, "Run now")
        page.get_by_role("alert").get_by_text("'echo-every-minute' was not sent").wait_for()
    cluster.healthy()


@pytest.mark.gate
def test_viewer_cannot_pause_a_queue_or_run_a_periodic_task(viewer: httpx.Client) -> None:
    eventually(lambda: 'aria-label="Queues"' in viewer.get("queues").text, what="the page lists the queues")
    assert "<form" not in viewer.get("queues").text
    for verb in ("pause", "resume"):
        browser.assert_refused(viewer, "queues", queue="io", do=verb, reason="none")
    browser.assert_refused(viewer, "schedule", entry="echo-every-minute")


def shows(page: Page, task_id: str, text: str) -> None:
    """Load a task's page until it contains ``text``."""

    def is_shown() -> bool:
        page.goto(f"/task/{task_id}")
        return text in page.locator("main").inner_text()

    eventually(is_shown, what=f"the page of {task_id} shows {text!r}", every=0.3)


def test_the_page_of_a_chords_unsent_body_leads_to_its_one_failed_member(
    page: Page, viewer: httpx.Client, cluster: LocalCluster, app: Celery
) -> None:
    failing, held, error = str(uuid.uuid4()), str(uuid.uuid4()), "<img id=injected>"
    members = [app.signature("tasks.probes.echo", [number]) for number in range(98)]
    members.insert(60, app.signature("tasks.probes.fail", [error], task_id=failing, argsrepr="(***)"))
    members.append(app.signature("tasks.probes.sleep", [3_600], task_id=held, queue="io"))
    body = chord(members, app.signature("tasks.probes.echo")).apply_async().id
    try:
        shows(page, body, "1 of 100 members failed. Waiting for 1 of 100 members.")
        shows(page, body, "RUNNING 1")
        browser.check_layout(page, "task-chord")
        assert not page.locator("#injected").count()
        printed = json.loads(cluster.make("task-show", f"ID={body}", "JSON=1").stdout)
        assert printed == viewer.get(f"task/{body}?format=json").json()["task"]
        assert [member["id"] for member in printed["workflow"][0]["members"][:2]] == [failing, held]

        page.get_by_role("list", name="Members").get_by_role("link").first.click()
        page.wait_for_url(f"**/task/{failing}")
        assert error in page.get_by_role("table", name="Attempts").inner_text()
        assert page.locator(".detail-row", has_text="Arguments").first.locator("dd").inner_text() == "***"
        assert not page.locator("#injected").count()
        browser.check_layout(page, "task-failed")

        assert "<form" not in viewer.get(f"task/{failing}").text + viewer.get(f"task/{held}").text
        browser.assert_refused(viewer, f"task/{held}", revoke="yes")
        browser.assert_refused(viewer, "tasks", retry=failing)

        page.get_by_role("button", name="Retry").click()
        browser.confirm(page, "Retry")
        shows(page, failing, "2 ✕ FAILED")

        assert viewer.get(f"task/{held[:13]}").headers["Location"] == f"/task/{held}"
        shows(page, held[:13], "Terminate")
        assert page.url.endswith(f"/task/{held}")
        page.get_by_role("button", name="Terminate").click()
        browser.confirm(page, "Terminate")
        shows(page, body, "ChordError")
        shows(page, body, "1 of 100 members failed. Revoked: 1 of 100 members.")
    finally:
        session.operator_app(cluster.model).control.revoke(held, terminate=True)


def test_the_task_page_revokes_a_task_that_it_has_no_record_of(
    page: Page, cluster: LocalCluster, app: Celery
) -> None:
    task_id = f"<i>/?#{uuid.uuid4()}"
    shows(page, quote(task_id, safe=""), "No sender or worker has reported this task")
    browser.check_layout(page, "task-unknown")
    page.get_by_role("button", name="Revoke").click()
    browser.confirm(page, "Revoke")
    page.get_by_text("A revoke is stored").wait_for()
    app.send_task("tasks.probes.echo", task_id=task_id, countdown=1)  # a delayed task is always checked
    shows(page, quote(task_id, safe=""), "REVOKED")
    assert task_id in page.locator("header code").inner_text()
    entries = json.loads(cluster.make("cluster-audit", "JSON=1").stdout)
    assert f"page: revoke task '{task_id}'" in [entry["command"] for entry in entries]


def test_the_task_page_does_not_revoke_a_shortened_id(page: Page, cluster: LocalCluster) -> None:
    task_id = str(uuid.uuid4())
    shows(page, task_id, "No sender or worker has reported this task")
    token = page.locator("header form [name=_xsrf]").input_value()
    shows(page, task_id[:13], "This ID looks shortened")
    assert not page.get_by_role("button", name="Revoke").count()
    form: dict[str, Any] = {"_xsrf": token, "revoke": "yes", "confirmed": "yes"}
    refused = page.request.post(f"/task/{task_id[:13]}", form=form)
    assert (refused.status, "nothing was revoked" in refused.text()) == (409, True)
    with session.store(cluster.model) as store:
        assert not revokes.has(store, [task_id[:13]])


def test_the_command_draws_a_chain_that_stopped_at_a_dead_letter(
    page: Page, cluster: LocalCluster, app: Celery
) -> None:
    first, dead = str(uuid.uuid4()), str(uuid.uuid4())
    steps = app.signature("tasks.probes.echo", task_id=first) | app.signature("no.such.task", task_id=dead)
    (steps | app.signature("tasks.probes.echo")).apply_async()
    try:
        shows(page, dead, "dead-lettered")
        assert page.get_by_role("button", name="Retry").count()
        shows(page, first, "Stopped at no.such.task (FAILED).")
        browser.check_layout(page, "task-chain")
        printed = " ".join(cluster.make("task-show", f"ID={first}").stdout.split())
        assert f"✓ SUCCEEDED tasks.probes.echo {first} ← this task" in printed
        assert f"✕ FAILED no.such.task {dead}" in printed
    finally:
        cluster.make("failed-drop", "DEAD=1", f"ID={dead}", "YES=1")


def opens(page: Page, path: str) -> bool:
    """Return whether a page loads; it does not while Flower restarts."""
    try:
        answer = page.goto(path)
    except PlaywrightError:
        return False
    return answer is not None and answer.ok


def test_flower_keeps_tasks_across_a_restart(page: Page, cluster: LocalCluster, app: Celery) -> None:
    result = app.send_task("tasks.probes.echo", ["remembered"], ignore_result=True)  # only events have it

    def is_shown() -> bool:
        return opens(page, f"/task/{result.id}") and "remembered" in page.content()

    eventually(is_shown, what="Flower knows the task", cluster=cluster, every=0.5)
    page.goto(f"/task/{result.id[:13]}")
    assert page.url.endswith(f"/task/{result.id}")
    cluster.make("cluster-restart", "SERVICE=flower")
    eventually(is_shown, what="it knows it still", cluster=cluster, every=0.5)
