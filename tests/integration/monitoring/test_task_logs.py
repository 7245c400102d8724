"""A failed task's page has its own log lines, and neither events nor the history have its secrets."""

from __future__ import annotations

import contextlib
import json
import os
import random
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from celery import Celery, chain, chord
from kombu import Connection

from clusterkit.ops.config import urls
from clusterkit.ops.remote import session
from clusterkit.ops.remote.log_files import entries_of
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.bulk import arguments, submit_many
from clusterkit.runtime.contract import notices
from clusterkit.runtime.masking import masker
from clusterkit.runtime.monitor.history import schema
from clusterkit.runtime.util import watchdog
from tests.support.clients import browser
from tests.support.clusters import everypool
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.inputs import planted

pytestmark = [pytest.mark.live_services("flower"), pytest.mark.gate]
LIVE = everypool.LIVE | {"masked_keys": ["iban"]}
TASKS = 30
ASYNCIO = {"CELERY_CUSTOM_WORKER_POOL": "clusterkit.runtime.worker.execute.asyncio_pool:TaskPool"}
PASSWORD, IBAN = "hunter2s3cret", "DE89s3cret3704"


@pytest.fixture
def workers(cluster: LiveCluster, tmp_path: Path) -> Iterator[Workers]:
    with contextlib.closing(Workers(cluster, "default", tmp_path, "loggingapp")) as workers:
        yield workers


@pytest.fixture(scope="module")
def web(cluster: LiveCluster) -> Iterator[httpx.Client]:
    with browser.viewer(cluster) as viewer:
        yield viewer


def start(workers: Workers, pool: str, concurrency: int, **variables: str) -> str:
    options = f"--pool={pool.replace('asyncio', 'custom')}", f"--concurrency={concurrency}", "--task-events"
    name = workers.launch(
        ENTRY, *options, CLUSTERKIT_APP="loggingapp:app", CLUSTERKIT_RELEASE="bad", **ASYNCIO, **variables
    )
    workers.wait_until_ready(name)
    return name


def ended(web: httpx.Client, task_id: str, *states: str) -> dict[str, Any]:
    """Return what the task's page shows, once the history has attempts in ``states``."""

    def read() -> Any:
        task = web.get(f"task/{task_id}?format=json").json()["task"]
        recorded = [attempt["state"] for attempt in task["attempts"] if attempt["seconds"] is not None]
        return task if recorded == list(states) else None

    return dict(eventually(read, what=f"{task_id} has the attempts {states}", every=0.3))


def messages(attempt: dict[str, Any]) -> list[str]:
    return [line.partition(" ")[2] for line in attempt["log"].splitlines()]


@pytest.mark.parametrize("pool", ["threads", "gevent", "asyncio", "prefork"])
def test_tasks_that_fail_at_once_have_only_their_own_lines(
    app: Celery, workers: Workers, web: httpx.Client, pool: str
) -> None:
    together = 2 if pool == "prefork" else TASKS
    node = start(workers, pool, together)
    name = "fail_together_async" if pool == "asyncio" else "fail_together"
    ids = [app.send_task(name, [number, together], queue="default").id for number in range(TASKS)]
    for number, task_id in enumerate(ids):
        assert messages(ended(web, task_id, "FAILURE")["attempts"][0]) == [
            f"INFO start of <{number}>",
            f"WARNING library of <{number}>",
            f"WARNING print of <{number}>",
        ]
    assert len(re.findall(r"(?:start|library|print) of <\d+>$", workers.log(node), re.MULTILINE)) == 3 * TASKS
    for number, task_id in enumerate(ids[:: TASKS // 10]):
        entries = entries_of(task_id, workers.log(node).splitlines(), TASKS)["entries"]
        own = re.findall(
            r"\]: (\w+ of <\d+>)$", "\n".join(entry["lines"][0] for entry in entries), re.MULTILINE
        )
        assert own == [f"{kind} of <{number * TASKS // 10}>" for kind in ("start", "library", "print")]
    limited = "login_async" if pool == "asyncio" else "login"
    if pool != "threads":  # that pool has no time limits
        hung = app.send_task(limited, ["hangs"], {"password": "1234"}, queue="default", time_limit=1)
        (attempt,) = ended(web, hung.id, "FAILURE")["attempts"]
        expected = ([], True) if pool == "prefork" else (["INFO trying *** None"], False)
        assert (messages(attempt), attempt["log_lost"]) == expected
        assert ("lost with its process" in web.get(f"task/{hung.id}").text) == attempt["log_lost"]


def test_a_masked_value_is_in_no_event_no_page_and_not_in_the_history(
    app: Celery, cluster: LiveCluster, workers: Workers, web: httpx.Client
) -> None:
    start(workers, "prefork", 2)
    order = {"note": "x" * 5_000, "items": [{"customer": {"id": "cus_1"}}]}
    options = {"password": PASSWORD, "account": {"iban": IBAN}, "order": order}

    def login(ending: str) -> Any:
        return app.signature("login", [ending], options, queue="default", immutable=True)

    with Connection(cluster.file("operator").broker_url) as connection:
        channel = connection.channel()
        queue = channel.queue_declare(exclusive=True).queue
        for exchange in (notices.EXCHANGE, notices.TRUSTED_EXCHANGE):
            channel.queue_bind(queue, exchange, "task.#")
        retried = login("retries").delay()
        quick = [
            app.send_task("login", ["returns"], {"password": PASSWORD}, queue="default") for _ in range(30)
        ]
        assert {result.get(timeout=WAIT_TIMEOUT) for result in quick} == {f"{PASSWORD} None"}
        submit_many("login", [arguments("returns", **options)] * 3, app=app, queue="default")
        innocent = app.signature("login", ["returns"], queue="default", immutable=True)
        later = [chain(login("fails"), innocent.clone()).delay()]
        later.append(chord([login("fails"), innocent.clone().set(countdown=1)], innocent.clone()).delay())
        hidden = login("fails").apply_async(kwargsrepr="(hidden)")
        unknown = app.send_task("no.such.task", ["positional s3cret"], options, queue="default")

        task = ended(web, retried.id, "RETRY", "FAILURE")
        assert [messages(attempt) for attempt in task["attempts"]] == [["INFO trying *** ***"]] * 2
        assert task["error"] == "PermissionError('*** ***')"
        assert "'password': '***'" in task["kwargs"]
        assert "cus_1" in task["kwargs"]
        assert ended(web, quick[-1].id, "SUCCESS")["attempts"][0]["log"] == ""
        assert ended(web, hidden.id, "FAILURE")["kwargs"] == "(hidden)"
        for result, state in zip((*later, unknown), ("skipped", "skipped", "failed"), strict=True):
            eventually(
                lambda: result.id in web.get(f"tasks?state={state}").text,  # noqa: B023
                what="the history has the failure",
                every=0.3,
            )
        found = web.get("tasks?search=cus_1").text
        assert (retried.id in found, hidden.id in found) == (True, False)
        events = "".join(str(each.body) for each in iter(lambda: channel.basic_get(queue, no_ack=True), None))

    assert f"retries 1 {PASSWORD} {IBAN}\n" in (workers.folder / "runs.real").read_text()
    assert PASSWORD in str(retried.result)
    pages = [f"task/{result.id}" for result in (retried, quick[-1], *later, hidden, unknown)]
    files = (cluster.home / "flower/state").glob(f"{schema.FILE}*")
    texts = {
        "events": events,
        "history": "".join(file.read_bytes().decode("latin-1") for file in files),
        "failed show": cluster.make("failed-show", f"ID={retried.id}", "JSON=1").stdout,
        "dead letter": cluster.make("failed-show", f"ID={unknown.id}", "DEAD=1").stdout,
        **{path: web.get(path).text for path in ("tasks", *pages)},
    }
    assert all("trying ***" in texts[name] for name in ("events", "history"))
    leaks = {name: re.findall(".{0,200}s3cret", text)[:3] for name, text in texts.items() if "s3cret" in text}
    assert not leaks, json.dumps(leaks, indent=1)


#: The characters that are kept of the start of a text (a failed task's error, Celery's result, the history's
#: error, half a traceback), and of its end (the log, half a traceback).
CUTS = ((1_000, 0), (1_024, 0), (2_000, 0), (8_192, 0), (0, 4_096), (0, 8_192))


@pytest.mark.parametrize("pool", ["prefork", pytest.param("gevent", marks=pytest.mark.long)])
def test_no_part_of_a_planted_secret_is_shown_and_a_search_finds_other_values(
    app: Celery, cluster: LiveCluster, workers: Workers, web: httpx.Client, pool: str
) -> None:
    generator = random.Random(f"{os.environ.get('TEST_SEED')} {pool}")  # noqa: S311 - test data
    variables = {name: planted.secret(generator, 30) for name in ("PLANTED", "FETCHED")}
    start(workers, pool, 2, **variables, **{masker.VARIABLE: "PLANTED"})
    cases = [
        (place, ending, cut)
        for place in ("argument", "url", "nested", "variable", "fetched")
        for ending in ("fails", "returns")
        for cut in (CUTS if ending == "fails" else CUTS[1:3])
    ]
    labels = {}
    with Connection(cluster.file("operator").broker_url) as connection:
        channel = connection.channel()
        queue = channel.queue_declare(exclusive=True).queue
        for exchange in (notices.EXCHANGE, notices.TRUSTED_EXCHANGE):
            channel.queue_bind(queue, exchange, "task.#")
        for number, (place, ending, cut) in enumerate(cases):
            password, in_url, key = (planted.secret(generator, 30) for _ in range(3))
            padding = [size - generator.randrange(50, 90) if size else 10_000 for size in cut]
            label = f"{ending}{pool}{number}x"
            args = [label, password, f"postgres://app:{in_url}@db/shop"]
            options = {"account": {"api_key": key, "note": "x" * generator.randrange(3_000) + password}}
            kwargs = {**options, "place": place, "padding": padding}
            labels[app.send_task("plant", args, kwargs, queue="default").id] = label
        for task_id, label in labels.items():
            ended(web, task_id, "FAILURE" if label.startswith("fails") else "SUCCESS")
            assert task_id in web.get(f"tasks?search={label}").text
        events = "".join(str(each.body) for each in iter(lambda: channel.basic_get(queue, no_ack=True), None))

    paths = ["tasks", "tasks?state=failed", "api/tasks", "api/workers"]
    paths += [f"{page}/{task_id}" for task_id in labels for page in ("task", "api/task/info")]
    files = (cluster.home / "flower/state").glob(f"{schema.FILE}*")
    texts = {
        "events": events,
        "history": "".join(file.read_bytes().decode("latin-1") for file in files),
        "failed list": cluster.make("failed-list", "LIMIT=100", "JSON=1").stdout,
        "failed show": cluster.make("failed-show", f"ID={list(labels)[3]}", "JSON=1").stdout,
        "task show": cluster.make("task-show", f"ID={list(labels)[3]}").stdout,
        **{path: web.get(path).raise_for_status().text for path in paths},
    }
    assert all("postgres://app:***@db" in texts[name] for name in ("events", "history", "failed list"))
    assert not planted.leaks(texts), json.dumps(planted.leaks(texts), indent=1)


def test_an_error_that_quotes_200_000_tokens_ends_one_run_and_no_node(
    app: Celery, workers: Workers, web: httpx.Client
) -> None:
    node = start(workers, "prefork", 1, **{watchdog.VARIABLE: "40"})  # the default of a deployed node
    devices = [{"id": number, "device_token": f"Zq1Zq2{number:026}"} for number in range(200_000)]
    task_id = app.send_task("push", [devices], queue="default", ignore_result=True).id
    task = ended(web, task_id, "FAILURE")
    assert app.send_task("login", ["returns"], queue="default").get(timeout=WAIT_TIMEOUT) == " None"
    assert workers.nodes[node].poll() is None
    assert (workers.folder / "runs").read_text() == "."
    assert task["error"].startswith("ValueError(\"bad input: ['***', '***', ")
    assert not planted.leaks({"page": web.get(f"task/{task_id}").text, "data": json.dumps(task)})


@pytest.mark.long
def test_two_clicks_lead_from_the_overview_to_a_failures_log_lines(
    app: Celery, cluster: LiveCluster, workers: Workers, web: httpx.Client
) -> None:
    start(workers, "threads", 1)
    session.note_commit(cluster.model, "bad", "1a2b3c4 Look up the order")
    ids = [app.send_task("fail_together", [7, 0], queue="default").id for _ in range(12)]
    ended(web, ids[-1], "FAILURE")
    with browser.opened(
        urls.flower(cluster.model), "admin", secrets.of(cluster.model).flower["admin"]
    ) as page:
        page.goto("/")
        page.get_by_role("table", name="Most failing tasks").get_by_role(
            "link", name="fail_together", exact=True
        ).click()
        page.wait_for_url("**/tasks?*")
        page.locator(f'a[href$="/task/{ids[-1]}"]').first.click()
        page.get_by_label("Attempt 1").get_by_text("WARNING print of <7>").wait_for()
        page.get_by_title("Commit 1a2b3c4").get_by_text("Look up the order").wait_for()
        traceback = page.locator("pre", has_text="Traceback").first.inner_text()
        browser.check_layout(page, "task-log")
    assert "in fail_together" in traceback
    assert "frames of Celery and clusterkit" in traceback
    assert "trace_task" not in traceback
    shown = cluster.make("task-show", f"ID={ids[-1]}").stdout
    for text in (
        "1a2b3c4 Look up",
        "WARNING print of <7>",
        "frames of Celery and clusterkit",
        f"clusterkit logs --task {ids[-1]}",
    ):
        assert text in shown
