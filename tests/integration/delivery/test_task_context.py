"""What clusterkit sends or runs on a task's behalf has the task's tenant. The app is `contextapp`."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest
from celery import chord

from clusterkit.ops.remote import session
from clusterkit.runtime.contract import chord_records
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.x_death import DEAD_LETTERS, NOTIFICATIONS
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import WAIT_TIMEOUT, eventually

LIVE = {"queues": {"default": {"delivery_limit": 2}, "cpu": {}, "io": {}}}
pytestmark = pytest.mark.gate
ACME = {"tenant": "acme"}
#: How a task ends outside its own run -> its name, arguments and options.
ENDINGS: dict[str, tuple[str, list[Any], dict[str, Any]]] = {
    "expired in the queue": ("echo", [], {"expires": 0.001, "queue": "io"}),
    "revoked": ("echo", [], {}),
    "time limit": ("waits", ["never"], {"time_limit": 1}),
    "rejected": ("rejects", [], {}),
    "delivery limit": ("always_dies", ["poison"], {}),
}


@pytest.fixture(scope="module")
def workers(live: LiveCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Workers]:
    group = Workers(live, "default", tmp_path_factory.mktemp("workers"), "contextapp")
    try:
        group.wait_until_ready(group.launch(ENTRY, "--concurrency", "3", CLUSTERKIT_APP="contextapp:app"))
        yield group
    finally:
        group.close("io", DEAD_LETTERS, NOTIFICATIONS, FAILED)


@pytest.fixture
def app(workers: Workers) -> Iterator[Any]:
    with session.operator_app(workers.cluster.model) as operator:
        yield operator


def runs(workers: Workers, case: str, count: int = 0) -> list[tuple[str, str]]:
    """Return what has run for ``case`` and with which tenant, once that is ``count`` things."""

    def read() -> list[tuple[str, str]]:
        rows = map(json.loads, (workers.folder / "runs").read_text().split("\n")[:-1])
        return sorted((what, tenant) for name, what, tenant in rows if name == case)

    eventually(lambda: len(read()) >= count, what=f"{count} runs for {case}")
    return read()


def with_errbacks(app: Any, signature: Any, case: str) -> Any:
    for name in ("errback", "inline_errback"):
        signature.link_error(app.signature(name, kwargs={"case": case}))
    return signature


def test_a_body_has_the_context_of_a_header_task_whose_process_died(workers: Workers, app: Any) -> None:
    parts = {
        "reconciled": app.signature("dies_while_sending", headers=ACME),
        "skipped duplicate": app.signature("dies_before_its_count", headers=ACME),
        "own hook": app.signature("dies_while_sending_with_hook", headers=ACME | {"account": "a-17"}),
    }
    ids = {case: part.freeze().id for case, part in parts.items()}
    for case, part in parts.items():
        chord([part], app=app)(app.signature("body", [case]))
    assert {case: runs(workers, case, 1) for case in parts} == {
        case: [(f"body for {'a-17' if case == 'own hook' else None} after {ids[case]}", "acme")]
        for case in parts
    }


@pytest.mark.parametrize("body", ["owned_body", "plain_body"], ids=["apply_async", "receiver"])
def test_a_header_task_runs_again_to_send_a_body_whose_arguments_the_app_can_change(
    workers: Workers, app: Any, body: str
) -> None:
    part = app.signature("dies_while_sending_its_keyword", kwargs={"owner": "ada"}, headers=ACME)
    chord([part], app=app)(app.signature(body, kwargs={"case": body}))
    assert runs(workers, body, 1) == [("body for ada", "acme")]


def test_an_error_callback_gets_nothing_that_another_task_has_left_in_a_process(
    workers: Workers, app: Any
) -> None:
    app.signature("rejects", headers=ACME).on_error(
        app.signature("owned_body", kwargs={"case": "left"})
    ).delay()
    assert runs(workers, "left", 1) == [("body for None", "acme")]


@pytest.mark.parametrize("ending", ENDINGS)
def test_error_callbacks_have_the_context_of_a_task_that_ended_outside_its_run(
    workers: Workers, app: Any, ending: str
) -> None:
    name, args, options = ENDINGS[ending]
    task = with_errbacks(app, app.signature(name, args, headers=ACME, **options), ending)
    task_id = task.freeze().id
    if ending == "revoked":
        app.control.revoke(task_id)
    body = with_errbacks(app, app.signature("body", ["never"]), f"chord {ending}")
    chord([task | app.signature("echo")], app=app)(body)
    if "queue" in options:  # the node consumes that queue only once the broker has dead-lettered the task
        eventually(lambda: app.AsyncResult(task_id).state == "REVOKED", what="the task has expired")
        app.control.add_consumer("io")
    for case in (ending, f"chord {ending}"):
        assert runs(workers, case, 2) == [("errback", "acme"), ("inline errback", "acme")], case


def test_error_callbacks_do_not_run_if_the_context_cannot_be_restored(workers: Workers, app: Any) -> None:
    with_errbacks(app, app.signature("rejects", headers={"tenant": "deleted"}), "deleted").delay()
    (node,) = workers.nodes
    eventually(
        lambda: runs(workers, "deleted") or "did not run: a receiver of task_prerun" in workers.log(node),
        what="the error callbacks are due",
    )
    assert runs(workers, "deleted") == []


def test_a_task_that_always_kills_its_process_sends_one_task_failure(workers: Workers, app: Any) -> None:
    result = app.send_task("always_dies", ["signal"], headers=ACME)
    assert runs(workers, "signal", 1) == [(f"DeadLetterError of {result.id}", "acme")]


def test_a_chord_outlasts_its_count_while_a_header_task_runs(workers: Workers, app: Any) -> None:
    parts = [app.signature("echo", ["quick"]), app.signature("waits", ["slow"])]
    result = chord(parts, app=app)(app.signature("body", ["slow"]))
    with session.store(workers.cluster.model) as store:
        eventually(
            lambda: result.ready() or store.keys(f"{chord_records.key(result.parent.id)}:idle:*"),
            what="the reconciler has found the chord idle",
        )
    (workers.folder / "slow").touch()
    assert result.get(timeout=WAIT_TIMEOUT) == ["quick", "slow"]


def test_a_redelivered_task_adds_its_members_to_the_chord_once(app: Any) -> None:
    result = chord([app.signature("adds"), app.signature("echo", [2])], app=app)(
        app.signature("body", ["adds"])
    )
    assert sorted(result.get(timeout=WAIT_TIMEOUT)) == [0, 1, 1, 2]
