"""Which workflows a node leaves to another release. See also tests/integration/test_mixed_releases.py."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery, chord, group
from kombu.utils import json

from clusterkit.runtime._builtin.errbacks import ERRBACKS
from clusterkit.runtime._publish import frames
from clusterkit.runtime._setup import configure, join
from clusterkit.runtime._worker.execute.fast_path import check_immediate
from clusterkit.runtime._worker.receive import validation
from clusterkit.runtime._worker.settle import deferral
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.headers import NEVER_DEFERRED, RELEASE

Call = Callable[..., Any]


@pytest.fixture
def app(monkeypatch: pytest.MonkeyPatch) -> Celery:
    monkeypatch.setenv("CLUSTERKIT_RELEASE", "own")
    servers = "amqp://localhost:1", "redis://localhost:1"
    file = ClusterFile("c", "worker", *servers, ("default", "io"), "default", "app", unknown_task_timeout=9)
    app = join(configure(Celery()), file)
    app.conf.task_routes = {"routed": {"queue": "io"}}

    @app.task(name="add", shared=False)
    def add(x: int, y: int = 0) -> None:
        """Take one or two arguments."""

    return app


def received(app: Celery, build: Callable[[Call], Any], **headers: Any) -> Any:
    """Return the message that another release sends for the task and options that ``build`` returns."""
    name, options = build(lambda name, *args, **kwargs: app.signature(name, args, kwargs))
    with frames.captured(app) as messages:
        app.send_task(name, **{"args": [1], **options})
    content = messages[0].content
    return SimpleNamespace(
        headers=content.properties["application_headers"] | {RELEASE: "other"} | headers,
        payload=json.loads(content.body),
        delivery_info={"routing_key": "default"},
    )


DEFERRED: dict[str, Callable[[Call], Any]] = {
    "an unknown callback": lambda s: ("add", {"link": s("new")}),
    "an unknown errback": lambda s: ("add", {"link_error": s("new")}),
    "an errback's new keyword": lambda s: ("add", {"link_error": s("add", z=1)}),
    "a new positional argument": lambda s: ("add", {"chain": [s("add", 1, 2), s("add")]}),
    "a missing argument": lambda s: ("add", {"chord": s("add").set(immutable=True)}),
    "a step's own errback": lambda s: ("add", {"chain": [s("add").on_error(s("new"))]}),
    "a group's member": lambda s: ("add", {"chain": [group(s("add"), s("add", z=1))]}),
    "a later chord's body": lambda s: ("add", {"chain": [chord([s("add")], s("new"))]}),
    "a known task in another queue": lambda s: ("add", {"link": s("add", z=1).set(queue="io")}),
    "a starmap": lambda s: ("celery.starmap", {"args": [], "kwargs": {"task": s("add"), "it": [[1, 2, 3]]}}),
    "a map of a routed task": lambda s: ("celery.map", {"kwargs": {"task": s("routed"), "it": [1]}}),
    "a polled chord's body": lambda s: ("celery.chord_unlock", {"args": ["id", s("new")]}),
    "a dead letter's errback": lambda s: (ERRBACKS, {"args": [{"errbacks": [s("new")]}, {}]}),
}
RUN: dict[str, Callable[[Call], Any]] = {
    "the result as an argument": lambda s: ("add", {"chain": [s("add", 1), s("add")], "chord": s("add")}),
    "an immutable step": lambda s: ("add", {"link": s("add", 1, 2).set(immutable=True)}),
    "an errback": lambda s: ("add", {"link_error": s("add")}),
    "nested steps": lambda s: ("add", {"chain": [chord([s("add") | s("add", 1)], s("add"))]}),
    "a step with a queue": lambda s: ("add", {"link": s("new").set(queue="io")}),
    "a step with a route": lambda s: ("add", {"link": s("routed")}),
    "a malformed map": lambda _: ("celery.map", {}),
}


@pytest.mark.parametrize("case", [*DEFERRED, *RUN])
def test_defers_a_workflow_only_if_it_could_not_continue_it(app: Celery, case: str) -> None:
    message = received(app, (DEFERRED | RUN)[case])
    name = message.headers["task"]
    assert validation.has_steps(name, message.payload)
    assert bool(deferral.workflow_problem(app, name, message)) == (case in DEFERRED)
    if case in DEFERRED:
        with pytest.raises(ValueError, match="may defer"):  # it leaves the fast path
            check_immediate(message, name)


@pytest.mark.parametrize("headers", [{RELEASE: "own"}, NEVER_DEFERRED])
def test_runs_a_workflow_of_its_own_release_or_after_the_timeout(app: Celery, headers: Any) -> None:
    message = received(app, DEFERRED["an unknown callback"], **headers)
    assert not deferral.workflow_problem(app, "add", message)
    check_immediate(message, "add")
