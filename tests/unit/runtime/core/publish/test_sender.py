"""A message names the release that chose its arguments."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from celery import Celery
from celery.app.trace import build_tracer

from clusterkit.runtime.configuration import join
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.headers import DEFERRED, RELEASE
from clusterkit.runtime.contract.parameters import HEADER
from clusterkit.runtime.core.publish import frames


@pytest.fixture(autouse=True)
def release(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CLUSTERKIT_RELEASE", "own")


def joined(role: str = "worker") -> Celery:
    file = ClusterFile("c", role, "amqp://localhost:1", "redis://localhost:1", ("default",), "default", "app")
    return join(Celery(set_as_current=False), file)


def senders(app: Celery, send: Callable[[], object], header: str = RELEASE) -> list[str | None]:
    with frames.captured(app) as messages:
        send()
    return [message.content.properties["application_headers"].get(header) for message in messages]


def sent_by(body: Callable[[Any], object], header: str = RELEASE, /, **request: Any) -> list[str | None]:
    """Run ``body`` as a task, and return the ``header`` of each message that it publishes."""
    app = joined()

    @app.task(name="task", bind=True, ignore_result=True, shared=False)
    def task(self: Any, *_: Any, **__: Any) -> None:
        body(self)

    trace = build_tracer("task", task, app=app)
    request |= {"id": "id", "delivery_info": {}}
    return senders(app, lambda: trace("id", [[1]], {"to": {}}, request), header)


@pytest.mark.parametrize(("role", "named"), [("worker", "own"), ("scheduler", "own"), ("producer", None)])
def test_only_workers_and_schedulers_name_their_release(role: str, named: str | None) -> None:
    app = joined(role)
    assert senders(app, lambda: app.send_task("task")) == [named]


def test_an_external_node_without_a_version_names_no_release(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CLUSTERKIT_RELEASE", "external")
    assert sent_by(lambda task: task.apply_async(headers=task.request.headers), **{RELEASE: "a"}) == [None]


def test_bulk_messages_name_the_release() -> None:
    maker = frames.Maker(joined(), "task", {})
    assert b"clusterkit-releaseS\0\0\0\3own" in maker.message(0, "i" * 36, [], {}).head


def test_a_call_and_a_continuation_name_the_release_that_publishes_them() -> None:
    request = {RELEASE: "other", "chain": [{"task": "task", "args": [], "kwargs": {}, "options": {}}]}
    assert sent_by(lambda task: task.delay(), **request) == ["own", "own"]


def test_a_step_that_only_the_first_sender_has_keeps_its_release_and_parameters() -> None:
    def request() -> dict[str, Any]:
        steps: Any = [{"task": name, "args": [], "kwargs": {}, "options": {}} for name in ("new", "task")]
        return {RELEASE: "other", HEADER: "done()\nnew(x)", "chain": steps}

    assert sent_by(id, **request()) == ["other"]
    assert sent_by(id, HEADER, **request()) == ["task(*_, **__)\nnew(x)"]


def test_describes_no_task_that_it_knows_only_by_name_and_does_not_finalize_the_app() -> None:
    app = joined("producer")
    assert senders(app, lambda: app.send_task("task"), HEADER) == [None]
    assert not app.finalized


def test_a_retry_may_be_deferred_for_the_whole_timeout_again() -> None:
    assert sent_by(lambda task: task.retry(), DEFERRED, **{DEFERRED: 600}) == [None]


@pytest.mark.parametrize("first", ["other", None])
def test_a_retry_keeps_the_sender_unless_it_changes_the_arguments(first: str | None) -> None:
    request = {RELEASE: first} if first else {}
    assert sent_by(lambda task: task.retry(), **request) == [first]
    assert sent_by(lambda task: task.retry(args=[[2]]), **request) == ["own"]
    assert sent_by(lambda task: task.retry(kwargs={"cc": task.request.kwargs["to"]}), **request) == ["own"]
