"""What an action in Flower reports in its message, in the audit log and on a task's page, in a real browser.

The queue `io` has a node with the threads pool.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import uuid
from collections.abc import Iterator
from typing import Any

import httpx
import psutil
import pytest
from celery import Celery, chord
from playwright.sync_api import Locator, Page

from clusterkit.ops.config import urls
from clusterkit.ops.remote import session
from clusterkit.ops.state import audit
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.contract import pauses, schedule_keys
from clusterkit.runtime.core.store import revokes
from tests.support.clients import browser
from tests.support.clients.browser import shows
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import WAIT_TIMEOUT, eventually

pytestmark = [
    pytest.mark.live_services("worker-default", "worker-io", "scheduler", "flower"),
    pytest.mark.gate,
]
LIVE = {
    "logins": {"ann": "administrator", "bob": "administrator", "viewer": "viewer"},
    "worker_nodes": [
        {"name": "default", "queues": ["default"], "concurrency": 2},
        {"name": "io", "queues": ["io", "cpu"], "pool": "threads", "concurrency": 2},
    ],
}
ECHO, FAIL, SLEEP = (f"tasks.probes.{name}" for name in ("echo", "fail", "sleep"))
#: Measures a task's link without the banner. It is one call, because an update restores the banner.
BOTTOM_OF_LINK = """(name) => {
    document.querySelector('[aria-label=Problems]')?.remove();
    const links = [...document.querySelectorAll('table[aria-label=Tasks] a')];
    return links.find((link) => link.innerText.includes(name)).getBoundingClientRect().bottom;
}"""


@pytest.fixture(scope="module")
def page(cluster: LiveCluster, app: Celery) -> Iterator[Page]:
    """Ann's tab."""
    with browser.opened(urls.flower(cluster.model), "ann", secrets.of(cluster.model).flower["ann"]) as tab:
        browser.wait_until_recording(tab, app)
        yield tab


@pytest.fixture
def store(cluster: LiveCluster) -> Iterator[Any]:
    with session.store(cluster.model) as client:
        yield client
        client.delete(*(pauses.PREFIX + queue for queue in cluster.model.queues))


@pytest.fixture
def bob(cluster: LiveCluster) -> Iterator[httpx.Client]:
    with browser.client(cluster, "bob") as web:
        yield web


@pytest.fixture
def mark() -> str:
    return uuid.uuid4().hex


def press(page: Page, button: str, confirmation: str = "") -> str:
    """Press ``button``, confirm, and return the message once the action has ended."""
    page.get_by_role("button", name=button, exact=True).first.click()
    browser.confirm(page, confirmation or button)
    return ended(page)


def ended(page: Page) -> str:
    return " ".join(message(page).filter(has_not_text="In progress").inner_text().split())


def message(page: Page) -> Locator:
    return page.locator("#contents .kit-message")


def post(web: httpx.Client, path: str, timeout: float = WAIT_TIMEOUT, **form: str) -> str:
    fields = form | {"confirmed": "yes", "_xsrf": web.cookies["_xsrf"]}
    return web.post(path, data=fields, follow_redirects=True, timeout=timeout).text


def audited(page: Page, search: str) -> list[tuple[str, str]]:
    """Return the person and the outcome of each entry that the Audit page finds."""
    actions = page.request.get("/audit", params={"search": search, "format": "json"}).json()["actions"]
    return [(action["who"].split()[0], action["outcome"]) for action in actions]


def running(page: Page, app: Celery, queue: str = "default") -> str:
    task_id: str = app.send_task(SLEEP, [3_600], queue=queue).id
    shows(page, f"/task/{task_id}", "RUNNING", "Terminate")
    return task_id


@contextlib.contextmanager
def store_refuses_flower(store: Any) -> Iterator[None]:
    try:
        for user in ("flower", "retry"):
            store.execute_command("ACL SETUSER", user, "off")
            store.client_kill_filter(user=user)
        yield
    finally:
        for user in ("flower", "retry"):
            store.execute_command("ACL SETUSER", user, "on")


def test_failures_are_grouped_by_cause_and_a_dropped_group_closes_until_it_is_restored(
    page: Page, cluster: LiveCluster, app: Celery, bob: httpx.Client, mark: str
) -> None:
    mails = [app.send_task(FAIL, [f"mail server {n} is down {mark}"], queue="default").id for n in range(3)]
    for number in range(2):
        app.send_task(FAIL, [f"customer {number} was deleted {mark}"], queue="default")
    failed, groups = (
        f"/tasks?state=failed&search={mark}",
        page.get_by_label("Failures by cause").locator("li"),
    )
    shows(page, failed, "Retry all 5")
    page.reload()  # the groups were read before that total
    assert [text.split()[0] for text in groups.all_inner_texts()] == ["3", "2"]
    assert re.search(r"tasks/probes\.py:\d+ in fail", groups.first.inner_text())
    listed = json.loads(cluster.make("failed-list", f"SEARCH={mark}", "JSON=1").stdout)
    assert [group["count"] for group in listed["groups"]] == [3, 2]
    for width, height in ((390, 844), (1280, 720)):
        page.set_viewport_size({"width": width, "height": height})
        assert 0 < page.evaluate(BOTTOM_OF_LINK, FAIL) < height, (
            "the first failed task is on the first screen"
        )
    browser.check_layout(page, "actions-failed")

    said = press(page, "Drop group", "Drop")
    assert said.startswith(f"Done. Dropped 3 of 3: {FAIL}. Saved in ")
    assert "Dropped 3" not in bob.get(failed).text, "only the person who acted gets the message"
    page.get_by_role("link", name="Failed 2").wait_for()
    browser.check_layout(page, "actions-dropped")
    message(page).get_by_role("button").click()
    shows(page, failed, "Failed 2", "Dropped 3", "Retry all 2")
    assert not message(page).count()
    assert ["customer" in text for text in groups.all_inner_texts()] == [True]
    shows(page, f"/task/{mails[0]}", "DROPPED", "Dropped by ann via Flower")
    browser.check_layout(page, "actions-task-dropped")
    assert audited(page, mails[0]) == [("ann", "done")]

    cluster.make("queue-load", f"FILE={said.partition('Saved in ')[2].split()[0]}")
    shows(page, f"/task/{mails[0]}", "FAILED", "Dropped by ann", "Restored by ", "Retry")
    shows(page, failed, "Retry all 5")
    relisted = json.loads(cluster.make("failed-list", f"SEARCH={mark}", "JSON=1").stdout)
    times = [row["time"] for row in relisted["failed"]]
    assert times == sorted(times, reverse=True)
    cluster.make("failed-drop", f"SEARCH={mark}", "YES=1")
    shows(page, failed, "Failed 0", "Dropped 5")
    shows(page, f"{failed.replace('failed', 'dropped')}&page=99", "5 tasks.", "The list ends before page 99")


def test_a_dropped_task_is_restored_on_its_own_page_once(page: Page, app: Celery, mark: str) -> None:
    task_id, other = (app.send_task(FAIL, [mark], queue="default").id for _ in range(2))
    shows(page, f"/tasks?state=failed&search={mark}", "Drop all 2")
    press(page, "Drop all 2", "Drop")
    shows(page, f"/task/{task_id}", "DROPPED")
    browser.follow(page.get_by_role("button", name="Restore"))
    in_another_tab = page.locator(".kit-confirm").evaluate("form => Object.fromEntries(new FormData(form))")
    address = page.url
    browser.follow(page.get_by_role("link", name="Cancel"))
    assert press(page, "Restore").startswith("Done. Restored 1 of 1")
    assert page.url.endswith(f"/task/{task_id}")
    shows(page, f"/task/{task_id}", "Restored by ann", "2 ✕ FAILED")
    refused = page.request.post(address, form=in_another_tab | {"confirmed": "yes"})
    assert "no longer dropped" in refused.text()

    # Two files now have the task, and only the newer message is sent.
    press(page, "Drop")
    assert "Dropped 1 of 1" not in shows(page, f"/task/{other}", "DROPPED")
    shows(page, f"/tasks?state=dropped&search={mark}", "Restore all 2")
    assert press(page, "Restore all 2", "Restore").startswith("Done. Restored 2 of 2")
    shows(page, f"/task/{other}", "2 ✕ FAILED")
    assert "4 ✕ FAILED" not in shows(page, f"/task/{task_id}", "3 ✕ FAILED")


@pytest.mark.long
def test_terminates_a_task_from_the_running_list(page: Page, app: Celery) -> None:
    task_id = running(page, app)
    page.goto(f"/tasks?state=running&search={task_id}")
    press(page, "Terminate")
    shows(page, f"/task/{task_id}", "REVOKED", "Terminated", "ann via Flower")


@pytest.mark.long
def test_every_cause_of_failure_can_be_shown(page: Page, app: Celery, mark: str) -> None:
    for letter in "abcdefghijklmnopqrstuv":
        app.send_task(FAIL, [f"customer {letter} {mark}"], queue="default")
    shows(page, f"/tasks?state=failed&search={mark}", "Show 2 more causes")
    browser.follow(page.get_by_role("link", name="Show 2 more causes"))
    assert page.get_by_label("Failures by cause").locator("li").count() == 22


def test_retries_all_matches(page: Page, app: Celery, mark: str) -> None:
    for _ in range(3):
        app.send_task(FAIL, [mark], queue="default")
    shows(page, f"/tasks?state=failed&search={mark}", "Retry all 3")
    assert press(page, "Retry all 3", "Retry").startswith("Done. Retried 3 of 3")


def test_a_revoke_says_whether_it_was_done_needless_or_too_late(
    page: Page, app: Celery, store: Any, bob: httpx.Client, mark: str
) -> None:
    delayed = app.send_task(ECHO, kwargs={"value": mark}, countdown=3_600).id
    shows(page, f"/tasks?search={mark}", "Delayed 1")
    assert press(page, "Revoke").startswith(f"Done. {ECHO} {delayed[:13]}: revoked, and will not start.")
    assert "has no result" not in shows(page, f"/task/{delayed}", "REVOKED", "Revoked by ann via Flower")
    post(bob, "tasks", revoke=delayed)
    assert audited(page, delayed) == [("bob", "already so"), ("ann", "done")]

    late = str(uuid.uuid4())
    page.goto(f"/task/{late}")
    page.get_by_role("button", name="Revoke").click()
    app.send_task(FAIL, task_id=late, queue="default").get(timeout=WAIT_TIMEOUT, propagate=False)
    browser.confirm(page, "Revoke")
    assert re.match("Too late.*finished before the revoke", ended(page))
    assert not revokes.has(store, [late]), "it can still be retried"
    shows(page, f"/task/{late}", "asked to revoke it too late", "Retry")


@pytest.mark.long
def test_a_failed_task_that_is_revoked_is_not_offered_for_a_retry(
    page: Page, cluster: LiveCluster, app: Celery, mark: str
) -> None:
    task_id = app.send_task(FAIL, [mark], queue="default").id
    shows(page, f"/task/{task_id}", "FAILED", "Retry")
    session.operator_app(cluster.model).control.revoke(task_id)
    shows(page, f"/task/{task_id}", "Revoked. No name is recorded", "Its ID is revoked")
    assert page.locator("header button").all_inner_texts() == ["Drop"]
    assert "Revoked. No name" in cluster.make("task-show", f"ID={task_id}").stdout
    shows(page, f"/tasks?state=failed&search={mark}", "Revoked, so it cannot be retried")
    assert re.match(r"Refused\. Retried 0 of 1.*the task is revoked", press(page, "Retry all 1", "Retry"))
    assert audited(page, task_id) == [("ann", "refused")]


@pytest.mark.long
def test_a_task_that_never_started_has_no_run_time_and_an_expired_one_says_so(
    page: Page, app: Celery, store: Any
) -> None:
    revoked = str(uuid.uuid4())
    revokes.add(revokes.entries([revoked]), store)  # the node learns of it only in the pool's process
    app.send_task(ECHO, task_id=revoked, countdown=1, queue="default")
    shows(page, f"/task/{revoked}", "TaskRevokedError('revoked')", "Revoked. No name is recorded")
    page.get_by_role("table", name="Attempts").wait_for()
    assert page.locator("[data-label=Ran]").inner_text() == "\N{EN DASH}"
    expired = app.send_task(ECHO, countdown=2, expires=1, queue="default").id
    shows(page, f"/task/{expired}", "REVOKED", "Expired before it started")


@pytest.mark.long
def test_a_terminate_waits_for_a_process_that_does_not_react(
    page: Page, cluster: LiveCluster, app: Celery, bob: httpx.Client
) -> None:
    task_id = running(page, app)
    post(bob, "tasks", revoke=task_id)
    assert audited(page, task_id) == [("bob", "partly done")]
    nodes = session.operator_app(cluster.model).control.inspect(timeout=WAIT_TIMEOUT, limit=2).active()
    (pid,) = (task["worker_pid"] for tasks in nodes.values() for task in tasks if task["id"] == task_id)
    os.kill(pid, signal.SIGSTOP)
    press(page, "Terminate")
    shows(page, f"/task/{task_id}", "REVOKED", "while it was running", "Terminated", "ann via Flower")
    browser.check_layout(page, "actions-task-terminated")
    assert not psutil.pid_exists(pid)


@pytest.mark.long
def test_a_terminate_that_the_pool_cannot_carry_out_is_pending_and_partly_done(
    page: Page, app: Celery
) -> None:
    task_id = running(page, app, "io")
    assert re.match("Partly done.*not seen to end", press(page, "Terminate"))
    shows(page, f"/task/{task_id}", "RUNNING", "has not ended yet", "asked to terminate it partly done")
    browser.check_layout(page, "actions-task-pending")


@pytest.mark.long
def test_a_retry_says_what_holds_for_its_chord(page: Page, app: Celery, mark: str) -> None:
    def confirmation(task_id: str) -> str:
        shows(page, f"/task/{task_id}", "FAILED", "Retry")
        browser.follow(page.get_by_role("button", name="Retry"))
        return page.locator(".kit-confirm").inner_text()

    def send(**other: Any) -> tuple[str, str, str]:
        members = [app.signature(FAIL, [mark], queue="default"), app.signature(ECHO, **other)]
        ids = [member.freeze().id for member in members]
        return ids[0], ids[1], chord(members, app.signature(ECHO, queue="default"))().id

    member, delayed, body = send(queue="default", countdown=3_600)
    assert "1 chord still waits for other members" in confirmation(member)
    browser.confirm(page, "Retry")
    assert "1 chord still waits for other members" in ended(page)
    shows(page, f"/task/{delayed}", "DELAYED")
    press(page, "Revoke")
    shows(page, f"/task/{body}", "1 of 2 members failed. Revoked: 1 of 2 members.")
    assert page.locator(f".kit-branch a[href='/task/{delayed}']").count()

    member, _, body = send(queue="default")
    shows(page, f"/task/{body}", "SKIPPED", "This step never ran")
    assert not page.get_by_role("table", name="Attempts").count()
    browser.check_layout(page, "actions-task-skipped")
    shows(page, f"/tasks?search={body}", "Failed 0", "Skipped 1")
    assert "1 chord has already failed" in confirmation(member)
    browser.confirm(page, "Retry")
    assert "1 chord has already failed" in ended(page)

    failing_body = chord([app.signature(ECHO, queue="default")], app.signature(FAIL, immutable=True))().id
    assert "chord" not in confirmation(failing_body)


@pytest.mark.usefixtures("store")
def test_a_second_pause_is_already_so_and_a_resume_ends_the_message(page: Page, bob: httpx.Client) -> None:
    page.goto("/queues")
    page.get_by_role("button", name="Pause default").click()
    page.get_by_label("Reason").fill("my own reason")
    post(bob, "queues", do="pause", queue="default", reason="the partner's API")
    browser.confirm(page, "Pause")
    assert re.match("Already so. Queue default was already paused by bob.*the partner's API", ended(page))
    assert audited(page, "ann pause own") == [("ann", "already so")]
    assert [who for who, _ in audited(page, "partner's")] == ["ann", "bob"]
    post(bob, "queues", do="resume", queue="default")
    message(page).wait_for(state="detached")
    shows(page, "/audit", 'queue pause default --reason "the partner\'s API"')
    browser.check_layout(page, "actions-audit")


@pytest.mark.long
@pytest.mark.usefixtures("store")
def test_a_pause_that_a_frozen_node_has_not_confirmed_is_partly_done(
    page: Page, cluster: LiveCluster
) -> None:
    page.goto("/queues")
    page.get_by_role("button", name="Pause io").click()
    page.get_by_label("Reason").fill("frozen")
    node = psutil.Process(cluster.pid_of("worker-io"))
    node.suspend()
    try:
        browser.confirm(page, "Pause")
        assert re.match("Partly done. Queue io is paused.*has not confirmed", ended(page))
    finally:
        node.resume()
    assert "alert-warning" in str(message(page).get_attribute("class"))
    assert audited(page, "pause frozen") == [("ann", "partly done")]


@pytest.mark.long
@pytest.mark.usefixtures("store")
def test_run_now_warns_of_a_paused_queue_and_is_found_by_its_task(page: Page, cluster: LiveCluster) -> None:
    cluster.make("queue-pause", "QUEUE=default", "REASON=by a command")
    assert [outcome for _, outcome in audited(page, "by a command")] == ["done"]
    shows(page, "/schedule", "Active scheduler:", "echo-every-minute")
    browser.follow(page.get_by_role("button", name="Run now: echo-every-minute"))
    assert "It will wait" in page.locator(".kit-confirm").inner_text()
    browser.confirm(page, "Run now")
    sent = re.match(r"Done\. Sent echo-every-minute as task (\S+)\.", ended(page))
    assert sent
    assert audited(page, sent[1]) == [("ann", "done")]


def test_a_retry_during_an_outage_of_the_store_reaches_the_audit_log(
    page: Page, cluster: LiveCluster, app: Celery, store: Any, mark: str
) -> None:
    task_id = app.send_task(FAIL, [mark], queue="default").id
    shows(page, f"/task/{task_id}", "FAILED", "Retry")
    with store_refuses_flower(store):
        shows(page, f"/task/{task_id}", mark, "The result store does not answer")
        said = press(page, "Retry")
        assert said.startswith("Done. Retried 1 of 1")
        assert "keeps the audit entry" in said
        assert audited(page, task_id) == [("ann", "done")]
        shows(page, f"/task/{task_id}", "Retried by ann")

    def logged() -> list[str]:
        session.merge_page_actions(cluster.model)
        return [entry.result for entry in audit.entries(cluster.model, 0) if task_id in entry.command]

    assert eventually(logged, what="the store has the entry", every=0.5) == ["done"]


def test_an_action_that_flower_does_not_survive_is_interrupted(
    page: Page, cluster: LiveCluster, store: Any, bob: httpx.Client, mark: str
) -> None:
    with cluster.without("scheduler"):
        store.set(schedule_keys.LOCK, "a scheduler that never answers")
        with contextlib.suppress(httpx.TimeoutException):
            post(bob, "schedule", timeout=1, entry=mark)
        eventually(lambda: audited(page, mark) == [("bob", "started")], what="the start is recorded")
        page.goto("about:blank")
        flower = psutil.Process(cluster.pid_of("flower"))
        flower.kill()
        flower.wait(WAIT_TIMEOUT)
        store.delete(schedule_keys.LOCK, schedule_keys.REQUESTS)
    eventually(lambda: cluster.is_ready("flower"), what="Flower is back", cluster=cluster)
    assert audited(page, mark) == [("bob", "interrupted")]
