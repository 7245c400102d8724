"""Retrying and dropping failed tasks on Flower's Tasks page."""

from __future__ import annotations

import json
import os
import re
import signal
import uuid
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

import psutil
import pytest
from celery import Celery
from playwright.sync_api import Page

from clusterkit.ops.queues import dead_letters, transport
from clusterkit.ops.remote import session
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime import configure
from clusterkit.runtime.bulk import submit_many
from clusterkit.runtime.configuration import join
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.headers import SENT
from clusterkit.runtime.core.builtin import drill
from clusterkit.runtime.monitor.catalogue.alerts import NEW_DEAD_LETTERS
from clusterkit.runtime.monitor.flower.jobs import Job
from clusterkit.runtime.monitor.history.queries import Kept
from clusterkit.runtime.monitor.queues import messages
from clusterkit.runtime.monitor.queues.dead_message import FAILURES, DeadLetter, Selection
from clusterkit.runtime.monitor.queues.messages import Publisher
from tests.support.clients import browser
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually
from tests.support.lab.labcluster import MEASUREMENTS

pytestmark = pytest.mark.live_services("worker-default", "worker-io", "flower")


@dataclass
class Failing:
    """Sends numbered tasks that record each run and always fail. ``mark`` is in their arguments."""

    cluster: LocalCluster
    app: Celery
    store: Any
    mark: str

    def send(self, numbers: range) -> None:
        calls = [(self.mark, number, 0, "memory_error") for number in numbers]
        submit_many(drill.DRILL, calls, app=self.app, queue="default")
        self.wait_for(numbers.stop)

    def wait_for(self, total: int) -> None:
        eventually(
            lambda: self.cluster.waiting(FAILED) == total,
            what=f"{total} are kept",
            within=WAIT_TIMEOUT + total / 5,
            cluster=self.cluster,
        )

    def runs(self) -> Counter[int]:
        records = map(json.loads, self.store.lrange(drill.key(self.mark), 0, -1))
        return Counter(record["number"] for record in records if record["what"] == "start")

    def kept(self) -> list[DeadLetter]:
        return [
            letter for _, letter in dead_letters.read(self.cluster.model, Selection(source=FAILURES), print)
        ]

    def purge(self) -> None:
        model = self.cluster.model
        with (
            transport.connected(model) as connection,
            dead_letters.sole_reader(model, connection, FAILED) as reader,
        ):
            for message in reader.messages(reader.ready):
                reader.remove(message)


@pytest.fixture
def failing(cluster: LocalCluster, app: Celery) -> Iterator[Failing]:
    found = Failing(cluster, app, session.operator_app(cluster.model).backend.client, uuid.uuid4().hex)
    found.purge()
    yield found
    found.purge()


@pytest.fixture(scope="module")
def page(cluster: LocalCluster, app: Celery) -> Iterator[Page]:
    password = secrets.of(cluster.model).flower["admin"]
    with browser.opened(f"http://127.0.0.1:{cluster.model.ports.flower}", "admin", password) as tab:
        browser.wait_until_recording(tab, app)
        errors: list[str] = []
        tab.on("pageerror", lambda error: errors.append(error.message))
        yield tab
    assert not errors


@pytest.fixture(scope="module")
def flower(cluster: LocalCluster) -> tuple[Celery, ClusterFile]:
    """The app and the credentials with which Flower runs a `Job`."""
    own, retry = (ClusterFile.load(cluster.home / "flower" / name) for name in ("cluster.json", "retry.json"))
    return join(configure(Celery(set_as_current=False)), own), retry


def show(page: Page, query: str, number: int) -> None:
    """Open the view Failed until ``number`` tasks that can be retried match ``query``."""
    button = page.get_by_role("button", name=f"Retry all {number:,}", exact=True)
    browser.load_until(page, f"/tasks?state=failed&{query}", button.count, f"{number} matches")


def test_goes_from_the_overview_to_a_burst_and_retries_all_of_it(page: Page, failing: Failing) -> None:
    """The worker is stopped during the retry, so the tasks wait instead of failing again."""
    number, cluster = 55, failing.cluster
    failing.send(range(number))
    burst = page.get_by_label("What happened").get_by_role("link", name=f"{number} failures")
    browser.load_until(page, "/", burst.count, "the burst")
    with cluster.without("worker-default"):
        burst.click()
        page.get_by_role("link", name=f"Failed {number}").wait_for()
        browser.check_layout(page, "tasks-burst")
        incident = page.url
        page.get_by_role("button", name=f"Retry all {number}").click()
        page.get_by_text(f"{number} of {drill.DRILL}, such as TaskMemoryError").wait_for()
        browser.confirm(page, "Retry")
        page.goto("about:blank")
        eventually(lambda: cluster.waiting("default") == number, what="the retry goes on without the page")
        page.goto(incident)
        page.get_by_text(f"Done. Retried {number} of {number}: {drill.DRILL}.").wait_for()
        page.get_by_role("link", name=f"Waiting {number}").wait_for()
        assert f"{number} tasks." in page.locator("#summary").inner_text()
        assert not page.get_by_role("button", name="Retry all").count()
    failing.wait_for(number)
    assert failing.runs() == dict.fromkeys(range(number), 2)
    page.goto("/audit")
    page.get_by_text(f"failed retry count={number} {drill.DRILL}").wait_for()


def test_counts_the_messages_that_the_history_lacks(page: Page, failing: Failing) -> None:
    failing.send(range(1))
    show(page, f"search={failing.mark}", 1)
    (letter,), listed = failing.kept(), page.request.get("/tasks?state=failed&limit=1000&format=json").json()
    # The history does not know that the messages of earlier tests were purged. This test precedes those with
    # thousands of failures, so that one list has them all.
    number = sum(task["is_retryable"] for task in listed["listing"]["tasks"]) + 2
    with transport.connected(failing.cluster.model) as connection:
        for _ in range(number):
            copy = replace(letter.message, headers=letter.message.headers | {"id": str(uuid.uuid4())})
            connection.default_channel.basic_publish_confirm(copy.to_publish(), FAILED, FAILED)
    page.get_by_text(re.compile(rf"keeps {number + 1:,} failed tasks[\s\S]*lacks at least")).wait_for()
    browser.check_layout(page, "tasks-unlisted")


def test_one_action_retries_each_confirmed_failure_once(page: Page, failing: Failing) -> None:
    number = 5

    def ask() -> dict[str, Any]:
        show(page, f"search={failing.mark}", number)
        browser.follow(page.get_by_role("button", name="Retry all"))
        page.get_by_role("heading", name=f"Retry {number:,} failed tasks?").wait_for()
        fields = page.locator(".kit-confirm").evaluate("form => Object.fromEntries(new FormData(form))")
        return {**fields, "confirmed": "yes"}

    failing.send(range(number))
    in_another_tab, form = ask(), ask()
    failing.send(range(number, number + 1))  # matches the search, but was not confirmed
    browser.confirm(page, "Retry")
    assert page.request.post(page.url, form=form).ok, "a double click"
    page.get_by_text(f"Done. Retried {number} of {number}").wait_for()
    failing.wait_for(number + 1)
    assert "has expired or was used" in page.request.post(page.url, form=form | {"token": "new"}).text()
    assert page.request.post(page.url, form=in_another_tab).ok
    page.get_by_text(
        f"Too late. Retried 0 of {number:,}: {drill.DRILL}. {number:,} had no message"
    ).wait_for()
    assert failing.runs() == dict.fromkeys(range(number), 2) | {number: 1}


def test_drops_a_selection_and_a_group(page: Page, failing: Failing) -> None:
    failing.send(range(4))
    other = failing.app.send_task("tasks.probes.fail", [failing.mark])
    failing.wait_for(5)
    first, second, *rest = failing.kept()
    show(page, f"search={failing.mark}&release={first.release}&since=1h", 5)
    browser.check_layout(page, "tasks-failed")
    assert first.id not in page.request.get("/tasks?release=other").text()
    for result in (first, second):
        page.get_by_role("checkbox", name=result.id).check()
    page.get_by_role("button", name="Drop selected").click()
    browser.confirm(page, "Drop")
    page.get_by_text("Done. Dropped 2 of 2").wait_for()
    assert [letter.id for letter in failing.kept()] == [letter.id for letter in rest]

    show(page, f"search={failing.mark}", 3)
    assert page.get_by_role("link", name="Dropped 2").count()
    group = page.get_by_label("Failures by cause").locator("li", has_text="MemoryError")
    group.get_by_role("button", name="Drop group").click()
    browser.confirm(page, "Drop")
    failing.wait_for(1)
    assert [letter.id for letter in failing.kept()] == [other.id]


def test_keeps_an_unknown_task_on_a_retry_and_drops_it(page: Page, failing: Failing) -> None:
    task_id = failing.app.send_task("no.such.task", [failing.mark], queue="default").id
    outcomes = {
        "Retry": "1 kept and not retried: the deployed release has no task",
        "Drop": "Dropped 1 of 1",
    }
    for verb, outcome in outcomes.items():
        shown = page.get_by_text("dead-lettered", exact=True)
        eventually(
            lambda: page.goto(f"/task/{task_id}") and shown.count() == 1,  # noqa: B023
            what="it is a dead letter",
            every=0.5,
        )
        assert "no.such.task" in page.request.get(f"/{NEW_DEAD_LETTERS.link}").text()
        page.get_by_role("button", name=verb).click()
        browser.confirm(page, verb)
        page.get_by_text(outcome).wait_for()
    assert not dead_letters.count(failing.cluster.model)


def test_a_job_that_loses_its_connection_leaves_the_rest_in_the_queue(
    failing: Failing, flower: tuple[Celery, ClusterFile], monkeypatch: pytest.MonkeyPatch
) -> None:
    failing.send(range(3))
    first, *rest = failing.kept()
    tasks = {letter.id: Kept(letter.message.headers[SENT], is_dead=False) for letter in (first, *rest)}
    job, publish = Job(is_retry=True, tasks=tasks), Publisher.move_all

    def once(*arguments: Any, **options: Any) -> None:
        if job.seen:
            raise ConnectionResetError
        publish(*arguments, **options)

    monkeypatch.setattr(Publisher, "move_all", once)
    monkeypatch.setattr("clusterkit.runtime.monitor.queues.replay._BATCH", 1)
    job.run(*flower, lambda _: None)
    assert (job.done.number, "ConnectionResetError" in str(job.error)) == (1, True)
    failing.wait_for(3)
    assert failing.runs().total() == 4


def test_a_slow_reader_reads_ahead_so_that_the_broker_keeps_the_connection(
    failing: Failing, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without this, the retry of 5,000 on a busy cluster ended after 3,200."""
    monkeypatch.setattr(messages, "_READ_AHEAD_INTERVAL", 0)
    failing.send(range(10))
    ids = [letter.id for letter in failing.kept()]
    with (
        transport.connected(failing.cluster.model) as connection,
        dead_letters.sole_reader(failing.cluster.model, connection, FAILED) as reader,
    ):
        read = [(message.headers["id"], len(reader._received)) for message in reader.messages(reader.ready)]
    assert [task_id for task_id, _ in read] == ids
    assert any(ahead for _, ahead in read)


@pytest.mark.long
@pytest.mark.parametrize("stop", [signal.SIGKILL, signal.SIGTERM], ids=["killed", "stopped"])
def test_loses_no_failure_if_flower_exits_during_a_retry(
    page: Page, cluster: LiveCluster, failing: Failing, stop: int
) -> None:
    number = 10_000  # enough to outlast the page's wait for the outcome
    failing.send(range(number))
    show(page, f"search={failing.mark}", number)
    page.get_by_role("button", name="Retry all").click()
    browser.confirm(page, "Retry")
    page.get_by_text(re.compile(r"In progress\. Retried [1-9]")).wait_for()
    os.kill(stopped := cluster.pid_of("flower"), stop)
    page.goto("about:blank")
    eventually(lambda: not psutil.pid_exists(stopped), what="Flower has exited")
    eventually(lambda: cluster.is_ready("flower"), what="Flower is back", cluster=cluster)
    page.goto("/tasks")
    page.get_by_text("Interrupted.").wait_for()
    eventually(lambda: cluster.waiting(FAILED) >= number, what="the retried tasks have failed again")
    eventually(lambda: len({letter.id for letter in failing.kept()}) == number, what="every task is listed")
    retried = sum(runs > 1 for runs in failing.runs().values())
    assert 0 < retried < number
    twice = len(failing.kept()) - number
    assert stop == signal.SIGKILL or not twice
    MEASUREMENTS.append(f"Flower got signal {stop} after {retried} of {number} retries; {twice} listed twice")
    newest = page.request.get("/audit?format=json").json()["actions"][0]
    assert newest["outcome"] == "interrupted"
    assert stop == signal.SIGKILL or f"Retried {retried:,} of {number:,}" in newest["message"]
