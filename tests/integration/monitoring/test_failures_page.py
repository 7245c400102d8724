"""Bulk actions on Flower's Failures page, and the list behind it."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import threading
import time
import uuid
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from playwright.sync_api import Page

from clusterkit.ops.queues import dead_letters, transport
from clusterkit.ops.queues.dump import dump
from clusterkit.ops.remote import session
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime import configure
from clusterkit.runtime.bulk import submit_many
from clusterkit.runtime.configuration import join
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.store_keys import READERS
from clusterkit.runtime.core.builtin import drill
from clusterkit.runtime.errors import ClusterkitError
from clusterkit.runtime.monitor.flower import failure_index
from clusterkit.runtime.monitor.flower.failure_index import Index, Job
from clusterkit.runtime.monitor.queues import messages
from clusterkit.runtime.monitor.queues.dead_message import FAILURES, DeadLetter, Selection
from clusterkit.runtime.monitor.queues.messages import Publisher
from tests.support.clients import browser
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.load import busy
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
def page(cluster: LocalCluster) -> Iterator[Page]:
    password = secrets.of(cluster.model).flower["admin"]
    with browser.opened(f"http://127.0.0.1:{cluster.model.ports.flower}", "admin", password) as tab:
        yield tab


@pytest.fixture(scope="module")
def flower(cluster: LocalCluster) -> tuple[Celery, ClusterFile]:
    """The app and the credentials with which Flower uses an `Index`."""
    own, retry = (ClusterFile.load(cluster.home / "flower" / name) for name in ("cluster.json", "retry.json"))
    return join(configure(Celery(set_as_current=False)), own), retry


def show(page: Page, query: str, number: int) -> None:
    """Open the page until ``number`` failed tasks match ``query``."""

    def is_listed() -> bool:
        page.goto(f"/failures?{query}")
        if not number:
            return bool(page.get_by_text("No failed tasks").count())
        return bool(page.get_by_role("button", name=f"Retry all {number:,}", exact=True).count())

    eventually(is_listed, what=f"{number} match {query}", every=0.5)


@pytest.mark.parametrize("number", [55, pytest.param(5_000, marks=pytest.mark.long)])
def test_one_action_retries_each_confirmed_failure_once(page: Page, failing: Failing, number: int) -> None:
    failing.send(range(number))
    show(page, f"search={failing.mark}", number)
    page.get_by_role("link", name=f"Failed tasks ({number:,})").wait_for()
    boxes = page.get_by_role("table", name="Messages").get_by_role("checkbox")
    assert boxes.count() == 50
    with page.expect_navigation():
        page.get_by_role("link", name="Oldest").click()
    assert boxes.count() == (number % 50 or 50)
    page.get_by_role("button", name="Retry all").click()
    page.get_by_role("heading", name=f"Retry {number:,} failed tasks?").wait_for()
    form = page.locator(".kit-confirm").evaluate("form => Object.fromEntries(new FormData(form))")
    form |= {"confirmed": "yes"}
    failing.send(range(number, number + 1))  # matches the search, but was not confirmed
    with busy(failing.app, "io") if number > 100 else contextlib.nullcontext():
        started = time.monotonic()
        browser.confirm(page, "Retry")
        assert page.request.post(page.url, form=form).ok, "a double click"
        finished = page.get_by_text(f"Finished. Retried {number:,} of {number:,}.")
        finished.wait_for(timeout=(WAIT_TIMEOUT + number / 5) * 1_000)
        MEASUREMENTS.append(f"Failures page: {number:,} retried in {time.monotonic() - started:.0f} s")
        failing.wait_for(number + 1)
    # Flower forgets the tokens when it restarts. The tasks have failed again, under other keys.
    assert page.request.post(page.url, form=form | {"token": failing.mark}).ok
    page.reload()
    page.get_by_text(f"Finished. Retried 0 of {number:,}. {number:,} had already left the queue.").wait_for()
    assert failing.runs() == dict.fromkeys(range(number), 2) | {number: 1}


def test_filters_and_deletes_a_selection_and_a_group(page: Page, failing: Failing) -> None:
    failing.send(range(4))
    other = failing.app.send_task("tasks.probes.fail", [failing.mark])
    failing.wait_for(5)
    first, second, *rest = failing.kept()
    show(page, f"release={first.release}&since=1h", 5)
    browser.check_layout(page, "failures-bulk")
    show(page, "release=other", 0)
    show(page, "until=1h", 0)
    page.goto("/failures?since=soon")
    page.get_by_text("Since 'soon' is neither an age nor a time").wait_for()
    assert "--since" not in page.content(), "the page has no options"

    show(page, "", 5)
    for result in (first, second):
        page.get_by_role("checkbox", name=result.id).check()
    page.get_by_role("button", name="Delete selected").click()
    browser.confirm(page, "Delete")
    page.get_by_text("Finished. Deleted 2 of 2.").wait_for()
    assert [letter.id for letter in failing.kept()] == [letter.id for letter in rest]

    show(page, "", 3)
    group = page.get_by_role("table", name="Counts by error").locator("tr", has_text="MemoryError")
    group.get_by_role("button", name="Delete group").click()
    browser.confirm(page, "Delete")
    failing.wait_for(1)
    assert [letter.id for letter in failing.kept()] == [other.id]


def test_a_list_says_that_it_may_be_outdated_after_a_command_or_a_drop_by_the_broker(
    failing: Failing, flower: tuple[Celery, ClusterFile], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failure_index, "_FEW", 1)
    index = Index(FAILURES)

    def read(number: int) -> None:
        def is_current() -> bool:
            failing.wait_for(number)
            listed = index.look(*flower, WAIT_TIMEOUT).messages
            index._cost = 1e6  # no further read is due
            failing.wait_for(number)
            return len(listed or ()) == number and "out of date" not in index.look(*flower).note

        eventually(is_current, what=f"the list has {number} messages")

    failing.send(range(3))
    read(3)
    dead_letters.replay(failing.cluster.model, Selection(source=FAILURES), force=True, report=print)
    failing.wait_for(3)  # the same length, with other messages
    assert "out of date" in index.look(*flower).note
    read(3)
    failing.store.delete(READERS + FAILED)  # as a failover may
    assert "out of date" in index.look(*flower).note
    read(3)
    with transport.connected(failing.cluster.model) as connection:
        connection.default_channel.basic_get(FAILED, no_ack=True)
    failing.wait_for(2)
    assert "out of date" in index.look(*flower).note
    read(2)
    monkeypatch.setattr(failure_index, "_MAX_TEXT", 100)
    with pytest.raises(ClusterkitError, match="MiB of errors and arguments"):
        eventually(lambda: not index.look(*flower, WAIT_TIMEOUT), what="the list is refused")


@pytest.mark.parametrize("command", ["list", "dump"])
def test_the_background_read_gives_way_to_a_command(
    failing: Failing,
    flower: tuple[Celery, ClusterFile],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    command: str,
) -> None:
    failing.send(range(3))
    before, summary, reading = [letter.id for letter in failing.kept()], DeadLetter.summary, threading.Event()
    token, index = failing.store.get(READERS + FAILED), Index(FAILURES)

    def held(*arguments: Any) -> Any:
        reading.set()
        eventually(lambda: failing.store.get(READERS + FAILED) != token, what="a command is waiting")
        return summary(*arguments)

    monkeypatch.setattr(failure_index, "_FEW", 1)
    monkeypatch.setattr(DeadLetter, "summary", held)
    failing.wait_for(3)
    assert index.look(*flower).messages is None, "a view does not wait for the read"
    assert reading.wait(WAIT_TIMEOUT)
    if command == "dump":
        assert dump(failing.cluster.model, FAILED, tmp_path / "failed", lambda _: None) == len(before)
    else:
        assert [letter.id for letter in failing.kept()] == before
    index._reading.join(WAIT_TIMEOUT)
    assert index.messages is None, "the read was abandoned"


def test_a_job_that_loses_its_connection_leaves_the_rest_in_the_queue(
    failing: Failing, flower: tuple[Celery, ClusterFile], monkeypatch: pytest.MonkeyPatch
) -> None:
    failing.send(range(3))
    first, *rest = failing.kept()
    job, publish = (
        Job(is_retry=True, keys=frozenset(letter.key for letter in (first, *rest))),
        Publisher.publish,
    )

    def once(*arguments: Any, **options: Any) -> None:
        if job.seen:
            raise ConnectionResetError
        publish(*arguments, **options)

    monkeypatch.setattr(Publisher, "publish", once)
    Index(FAILURES).run(*flower, job)
    assert (job.done.number, "ConnectionResetError" in str(job.error)) == (1, True)
    eventually(
        lambda: sum(letter.key not in job.keys for letter in failing.kept()), what="the first fails again"
    )
    assert {letter.key for letter in rest} <= {letter.key for letter in failing.kept()}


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
    number = 1_000
    failing.send(range(number))
    show(page, "", number)
    page.get_by_role("button", name="Retry all").click()
    browser.confirm(page, "Retry")
    page.get_by_text(re.compile(r"Running\. Retried [1-9]")).wait_for()
    os.kill(cluster.pid_of("flower"), stop)
    page.goto("about:blank")
    eventually(lambda: cluster.waiting(FAILED) >= number, what="the retried tasks have failed again")
    eventually(lambda: len({letter.id for letter in failing.kept()}) == number, what="every task is listed")
    retried = sum(runs > 1 for runs in failing.runs().values())
    assert 0 < retried < number
    twice = len(failing.kept()) - number
    assert stop == signal.SIGKILL or not twice
    MEASUREMENTS.append(f"Flower got signal {stop} after {retried} of {number} retries; {twice} listed twice")
    eventually(lambda: cluster.is_ready("flower"), what="Flower is back", cluster=cluster)
