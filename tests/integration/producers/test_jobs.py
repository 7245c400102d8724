"""Named jobs and `as_completed`. No node consumes `QUEUE`, so the tests store its tasks' results."""

from __future__ import annotations

import json
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import Any

import pytest
from celery import Celery, Signature, Task, chord, signals
from celery.exceptions import TaskRevokedError
from kombu.exceptions import EncodeError

from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime import bulk, client
from clusterkit.runtime.bulk import Submission, arguments, submit_many
from clusterkit.runtime.configuration import join
from clusterkit.runtime.contract import job_records
from clusterkit.runtime.contract.cluster_file import MAX_MESSAGE_SIZE
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.core.publish import jobs
from clusterkit.runtime.core.store import named_jobs, outcomes, revokes
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.errors import (
    BadInputError,
    JobRefusedError,
    MessageTooLargeError,
    NotAllowedError,
    RefusedError,
    ResultsExpiredError,
    WaitTimeoutError,
)
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import BIN, ENVIRONMENT, ROOT, WAIT_TIMEOUT, eventually
from tests.tools.samples import JOB_CALLS

pytestmark = [pytest.mark.live_services("worker-default"), pytest.mark.gate]
LIVE = {"producers": [{"name": "web"}, {"name": "blind", "results": False}]}
QUEUE = "io"
ECHO, FAIL = "tasks.probes.echo", "tasks.probes.fail"
Submit = Callable[..., Submission]


@pytest.fixture
def operator(cluster: LiveCluster) -> Celery:
    """An app that may store results. `QUEUE` starts empty."""
    app = operator_app(cluster.model)
    with app.connection_for_write() as connection:
        connection.default_channel.queue_purge(QUEUE)
    return app


@pytest.fixture
def name() -> str:
    return f"job-{uuid.uuid4().hex}"


@pytest.fixture
def submit(cluster: LiveCluster, operator: Celery, name: str) -> Submit:
    """Submit this test's job as a producer with the default permissions."""
    app = client.connect(path=cluster.model.state_dir / "producers/web.json", timeout=WAIT_TIMEOUT)
    app.conf.clusterkit_publish_deadline = WAIT_TIMEOUT
    return lambda items, task=ECHO, **more: submit_many(
        task, items, **{"app": app, "job": name, "queue": QUEUE, **more}
    )


def sent_items(cluster: LiveCluster, at_least: int) -> list[Any]:
    return [json.loads(message.body)[0][0] for message in cluster.take(QUEUE, at_least)]


def age(operator: Celery, name: str) -> None:
    """Make the job two days old."""
    job = named_jobs.read(operator.backend.client, name)
    operator.backend.client.set(job_records.key(name), replace(job, started=job.started - 172_800).encode())


def test_a_second_run_sends_nothing_and_has_the_same_ids(submit: Submit, cluster: LiveCluster) -> None:
    first, second = submit(range(30)), submit(number for number in range(30))
    assert [(len(each), each.confirmed, each.resumed) for each in (first, second)] == [
        (30, 30, 0),
        (30, 30, 30),
    ]
    assert second.id(29) == first.id(29)
    assert sent_items(cluster, 30) == list(range(30))


def test_resends_only_items_without_a_confirm_or_a_state(
    submit: Submit, cluster: LiveCluster, operator: Celery, name: str
) -> None:
    first, store = submit(range(10)), operator.backend.client
    sent_items(cluster, 10)
    job = named_jobs.read(store, name)
    store.set(job_records.unconfirmed_key(job), "[[2, 5], [8, 10]]")
    operator.backend.store_result(first.id(3), None, "STARTED")
    resumed_at = time.time()
    assert submit(range(10)).resumed == 6
    assert named_jobs.last_sent(store, job) >= resumed_at
    assert sent_items(cluster, 4) == [2, 4, 8, 9]
    assert named_jobs.unconfirmed(store, job) == []


def test_an_item_that_fails_twice_is_listed_and_retried_once(
    submit: Submit, cluster: LiveCluster, operator: Celery, name: str
) -> None:
    def run() -> Submission:
        submission = submit("abc", task=FAIL, queue="default")
        assert [outcome.state for _, outcome in submission.as_completed(WAIT_TIMEOUT)] == ["FAILURE"] * 3
        return submission

    first, store = run(), operator.backend.client
    store.set(job_records.unconfirmed_key(named_jobs.read(store, name)), "[[1, 2]]")
    operator.backend.forget(first.id(1))
    assert run().resumed == 2
    for _ in range(2):  # separate calls, although they have the same ID and arguments
        operator.send_task(FAIL, ["d"], queue="default", task_id=name)
    eventually(lambda: cluster.waiting(FAILED) == 6, what="each failure is kept", cluster=cluster)
    listed = json.loads(cluster.make("failed-list", "JSON=1").stdout)
    assert sorted(task["id"] for task in listed["failed"]) == sorted([*map(first.id, range(3)), name, name])
    retried = json.loads(cluster.make("failed-retry", "ALL=1", "JSON=1").stdout)
    assert (listed["duplicates"], retried["retried"], retried["duplicates"]) == (1, 5, 1)


def test_an_interrupted_run_records_its_confirms(
    submit: Submit, cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: int) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(bulk, "PROGRESS_INTERVAL", 0)
    with pytest.raises(KeyboardInterrupt) as raised:
        submit(range(50), window=1, on_progress=interrupt)
    assert submit(range(50)).resumed == raised.value.submission.confirmed == 1
    assert sent_items(cluster, 50) == list(range(50))


def test_a_refused_item_has_failed_and_the_next_run_sends_it(
    submit: Submit, cluster: LiveCluster, operator: Celery
) -> None:
    operator.conf.task_routes = [
        lambda _name, args, *_, **__: {
            "exchange": "celery",
            "exchange_type": "topic",
            "routing_key": "nowhere" if args[0] == 3 else QUEUE,
        }
    ]
    vars(operator.amqp).pop("router", None)
    first = submit(range(6), app=operator, queue=None, on_refused=lambda _: None)
    index, outcome = next(first.as_completed())
    assert (index, outcome.state, type(outcome.result)) == (3, "FAILURE", RefusedError)
    assert submit(range(6)).resumed == 5
    assert sent_items(cluster, 6) == [0, 1, 2, 4, 5, 3]


@pytest.mark.parametrize(
    ("items", "options", "difference"),
    [
        ([1, 2, 3], {"task": FAIL}, f"the task '{ECHO}', not '{FAIL}'"),
        ([1, 2, 3, 4], {}, "3 items, not 4"),
        ([1, 3], {}, "3 items, not 2; the first item that differs has the index 1"),
        ([1, 2, 4], {}, "other items.* has the index 2"),
        ([2, 1, 3], {}, "other items.* has the index 0"),
        ([1, 2, 3.0], {}, "other items"),
        ([1, 2, arguments(3, base=2)], {}, "other items"),
        ([1, 2, 3], {"ignore_result": True}, "ignore_result=False"),
        ([1, 2, 3], {"headers": {"tenant": "b"}}, "another header 'tenant'"),
        ([1, 2, 3], {"tenant": "b"}, "another header 'properties'"),
        ([1, 2, 3], {"queue": "cpu"}, "another queue"),
        ([1, 2, 3], {"link": Signature(ECHO)}, "another link"),
        ([1, 2, 3], {"link_error": Signature(ECHO)}, "another link_error"),
        ([1, 2, 3], {"time_limit": 5}, "another time_limit"),
    ],
)
def test_refuses_the_name_for_other_work(
    items: list[Any], options: dict[str, Any], difference: str, submit: Submit, cluster: LiveCluster
) -> None:
    submit([1, 2, 3])
    with pytest.raises(JobRefusedError, match=f"was started with {difference}"):
        submit(items, **options)
    assert submit([1, 2, 3]).resumed == 3
    assert sent_items(cluster, 3) == [1, 2, 3]


def test_resumes_despite_other_ids_traces_and_times(submit: Submit, operator: Celery) -> None:
    def run(**options: Any) -> Submission:
        step = partial(operator.signature, ECHO)
        link = step() | chord([step(), step()], step(), app=operator) | step()
        link.freeze()
        headers = {"tenant": "a", "X-Request-ID": uuid.uuid4().hex}
        return submit([1, 2], headers=headers, link=link, **options)

    run()
    assert run(priority=3, countdown=60, expires=3_600, compression="zlib", window=5).resumed == 2


@pytest.mark.parametrize("way", ["signal", "header of a base class", "keyword of a base class"])
def test_refuses_the_name_for_a_context_that_the_app_adds(
    way: str, submit: Submit, cluster: LiveCluster, request: pytest.FixtureRequest
) -> None:
    app, tenant, published = join(Celery(set_as_current=False), cluster.file("producer")), "a", []

    def context() -> dict[str, Any]:
        return {"tenant": tenant, "at": time.time(), "day": datetime.now(UTC).isoformat()}

    def before(headers: dict[str, Any], **_: Any) -> None:
        headers.update(context() if way == "signal" else {}, copy_of_id=headers["id"])

    def after(headers: dict[str, Any], **_: Any) -> None:
        published.append(headers["id"])

    class Base(Task):
        def apply_async(self, args: Any, kwargs: Any, **options: Any) -> Any:
            kwargs |= context() if way.startswith("keyword") else {}
            return super().apply_async(
                args, kwargs, headers=context() if way.startswith("header") else {}, **options
            )

    for signal, receiver in ((signals.before_task_publish, before), (signals.after_task_publish, after)):
        signal.connect(receiver)
        request.addfinalizer(partial(signal.disconnect, receiver))

    @app.task(name=ECHO, shared=False, base=Task if way == "signal" else Base)
    def task(value: Any, **_: Any) -> Any:
        return value

    first = submit([1, 2], task=task, app=app)
    assert submit([1, 2], task=task, app=app).resumed == 2
    tenant = "b"
    with pytest.raises(JobRefusedError, match=r"another (header 'tenant'|set of added arguments)\n"):
        submit([1, 2], task=task, app=app)
    assert published == [first.id(0), first.id(1)]
    assert sent_items(cluster, 2) == [1, 2]


def test_resumes_a_job_of_the_first_format(submit: Submit, cluster: LiveCluster, operator: Celery) -> None:
    keys = json.loads((ROOT / "tests/support/inputs/samples/job-1/store.json").read_text())
    operator.backend.client.mset(keys)
    operator.backend.mark_as_done("451f6312-91f4-4c1e-8a55-000000000000", "the first result")
    items = [arguments(*args, **kwargs) for args, kwargs in JOB_CALLS]
    resumed = submit(items, task="shop.price", job="prices", headers={"tenant": "a"})
    assert (resumed.resumed, resumed[0].get(timeout=WAIT_TIMEOUT)) == (1, "the first result")
    assert [message.headers["id"] for message in cluster.take(QUEUE, 2)] == [resumed.id(1), resumed.id(2)]


def test_a_late_save_keeps_the_confirms_of_another_sender(
    submit: Submit, operator: Celery, name: str
) -> None:
    submit(range(6))
    store = operator.backend
    job = named_jobs.read(store.client, name)
    store.client.delete(job_records.unconfirmed_key(job))
    stalled, successor = (jobs.Progress(store, job, None, is_new=False) for _ in range(2))
    for progress, indexes in ((successor, [2, 3]), (stalled, [0])):
        for index in indexes:
            progress.confirm(index)
        progress.save()
    assert named_jobs.unconfirmed(store.client, job) == [range(1, 2), range(4, 6)]


def test_a_restart_has_none_of_the_earlier_results(submit: Submit, operator: Celery) -> None:
    operator.backend.mark_as_done(submit(["old"]).id(0), "old")
    restarted = submit(["new"], restart=True)
    assert (restarted.resumed, restarted[0].state) == (0, "PENDING")
    assert submit(["new"]).id(0) == restarted.id(0)


@pytest.mark.parametrize(
    ("item", "error"),
    [(object(), EncodeError), ((1, 2), TypeError), ("x" * MAX_MESSAGE_SIZE, MessageTooLargeError)],
    ids=["not JSON", "too many arguments", "too large"],
)
def test_an_invalid_item_leaves_the_name_free(
    item: Any, error: type[Exception], submit: Submit, cluster: LiveCluster
) -> None:
    app = join(Celery(set_as_current=False), cluster.file("producer"))

    @app.task(name=ECHO, shared=False)
    def task(value: Any) -> Any:
        return value

    with pytest.raises(error) as raised:
        submit([1, item], task=task, app=app)
    assert "item 1 is invalid" in raised.value.__notes__[-1]
    submit([2], task=task, app=app)
    assert sent_items(cluster, 1) == [2]


def test_a_generator_may_reuse_its_item(submit: Submit, cluster: LiveCluster) -> None:
    def rows() -> Iterator[dict[str, int]]:
        row = {}
        for row["number"] in range(2):
            yield row

    submit(rows())
    assert sent_items(cluster, 2) == [{"number": 0}, {"number": 1}]


def test_an_old_job_resumes_only_with_all_its_results(submit: Submit, operator: Celery, name: str) -> None:
    first = submit([0, 1])
    age(operator, name)
    operator.backend.mark_as_done(first.id(0), 0)
    with pytest.raises(ResultsExpiredError, match="1 tasks have no result"):
        submit([0, 1])
    operator.backend.mark_as_done(first.id(1), 1)
    resumed = submit([0, 1])
    assert [outcome.get() for _, outcome in resumed.as_completed()] == [0, 1]
    operator.backend.forget(first.id(1))
    with pytest.raises(ResultsExpiredError):
        list(resumed.as_completed(WAIT_TIMEOUT))
    assert submit([0, 1], restart=True).resumed == 0


def test_an_old_job_without_results_resumes(submit: Submit, operator: Celery, name: str) -> None:
    submit([0], ignore_result=True)
    age(operator, name)
    resumed = submit([0], ignore_result=True)
    assert resumed.resumed == 1
    with pytest.raises(BadInputError, match="ignore_result=False"):
        resumed.as_completed()


def test_a_collector_that_keeps_polling_outlasts_the_expiry(
    submit: Submit, operator: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    submission, hours = submit([0]), [0]

    class Clock:
        """Each pause takes ten hours, and the task finishes in the fifth."""

        monotonic = time = staticmethod(lambda: time.time() + hours[0] * 3_600)

        @staticmethod
        def sleep(_: float) -> None:
            hours[0] += 10
            if hours[0] == 50:
                operator.backend.mark_as_done(submission.id(0), "late")

    monkeypatch.setattr(outcomes, "time", Clock)
    assert [outcome.get() for _, outcome in submission.as_completed()] == ["late"]


def test_yields_each_outcome_once_in_any_order(submit: Submit, operator: Celery) -> None:
    submission, backend = submit(range(40), job=None), operator.backend
    completions = submission.as_completed(WAIT_TIMEOUT)
    assert len(completions) == 40
    backend.store_result(submission.id(0), None, "STARTED")
    for index in (39, 1, 20, 0):
        backend.mark_as_done(submission.id(index), [index])
        assert next(completions) == (index, (submission.id(index), "SUCCESS", [index], None))
    backend.mark_as_failure(submission.id(30), KeyError("tea"), "the traceback")
    index, failed = next(completions)
    assert (index, failed.successful(), failed.traceback) == (30, False, "the traceback")
    with pytest.raises(KeyError, match="tea"):
        failed.get()
    waiting = sorted({*range(40)} - {39, 1, 20, 0, 30})
    revokes.add(dict.fromkeys(map(submission.id, waiting), time.time() - 600), backend.client)
    rest = dict(completions)
    assert sorted(rest) == waiting
    assert {(outcome.state, type(outcome.result)) for outcome in rest.values()} == {
        ("REVOKED", TaskRevokedError)
    }


def test_a_timeout_follows_the_finished_tasks(submit: Submit, operator: Celery) -> None:
    submission = submit(range(50))
    operator.backend.mark_as_done(submission.id(49), 49)
    completions = submission.as_completed(timeout=0)
    assert next(completions)[0] == 49
    with pytest.raises(WaitTimeoutError, match="49 tasks had no result"):
        next(completions)


def test_an_empty_job_completes(submit: Submit) -> None:
    assert list(submit([]).as_completed()) == list(submit([]).as_completed()) == []


def test_permissions(submit: Submit, cluster: LiveCluster, name: str) -> None:
    def app_of(role: str) -> Celery:
        return join(Celery(set_as_current=False), cluster.file(role))

    with pytest.raises(NotAllowedError, match="producer 'blind' may not"):
        submit([1], app=app_of("producer-blind"))
    submit([2], app=app_of("worker"))
    assert sent_items(cluster, 1) == [2]
    with store_client(cluster.file("flower"), retry_for=0) as flower:
        job = named_jobs.latest(flower)[0]
        assert (job.name, job.task, job.total, named_jobs.unconfirmed(flower, job)) == (name, ECHO, 1, [])
        with pytest.raises(NotAllowedError):
            flower.set(job_records.key(name), "")


UNCHANGED = """
import sys
from celery import Celery
from clusterkit.runtime import submit_many

job = submit_many("tasks.probes.echo", ["a", "b"], app=Celery(), job=sys.argv[1], queue="default")
print(job.resumed, sorted((index, outcome.get()) for index, outcome in job.as_completed()))
"""


def test_an_unconnected_app_resumes_under_clusterkit_run(cluster: LiveCluster, name: str) -> None:
    command = [
        BIN / "clusterkit",
        "run",
        "--cluster",
        cluster.directory,
        "--",
        BIN / "python",
        "-c",
        UNCHANGED,
    ]
    for resumed in (0, 2):
        done = subprocess.run(
            [*command, name],
            cwd=ROOT,
            env=ENVIRONMENT,
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT,
            check=False,
        )
        assert done.stdout == f"{resumed} [(0, 'a'), (1, 'b')]\n", done.stderr


def test_the_client_script_resumes(cluster: LiveCluster, name: str) -> None:
    for sent in (3, 0):
        done = cluster.run_client("job.py", name, "--task", ECHO, "--count", "3")
        assert done.returncode == 0, done.stderr
        assert f"sent {sent} of 3 tasks" in done.stderr
        assert [*map(json.loads, done.stdout.splitlines())] == [{"item": n, "result": n} for n in range(3)]
