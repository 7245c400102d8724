"""Which workflows a node leaves to another release.

See also tests/integration/deploy/test_mixed_releases.py.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery, chord, group
from kombu.utils import json

from clusterkit.runtime.configuration import configure, join
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.headers import NEVER_DEFERRED, RELEASE
from clusterkit.runtime.contract.workflow import ERRBACKS
from clusterkit.runtime.core.publish import frames
from clusterkit.runtime.worker.execute.fast_path import check_immediate
from clusterkit.runtime.worker.settle import deferral

Call = Callable[..., Any]


def release(**tasks: Call) -> Celery:
    servers = "amqp://localhost:1", "redis://localhost:1"
    file = ClusterFile("c", "worker", *servers, ("default", "io"), "default", "app", unknown_task_timeout=9)
    app = join(configure(Celery()), file)
    app.conf.task_routes = {"routed": {"queue": "io"}}
    for name, function in tasks.items():
        function.__name__ = name  # Celery compiles a function of that name
        app.task(function, name=name, shared=False, lazy=False)
    return app


@pytest.fixture
def new() -> Celery:
    """The sender's release."""
    return release(
        add=lambda x=0, y=0, z=0: (x, y, z),
        purge=lambda n, dry_run=False, **more: (n, dry_run, more),
        swapped=lambda y, x: (x, y),
        stub=lambda *args, **kwargs: (args, kwargs),
        **dict.fromkeys(("same", "new", "routed"), lambda x: x),
    )


@pytest.fixture
def app(new: Celery, monkeypatch: pytest.MonkeyPatch) -> Celery:
    """The node's release. It is created last, so it is the current app."""
    monkeypatch.setenv("CLUSTERKIT_RELEASE", "own")
    return release(
        add=lambda x, y=0: (x, y),
        purge=lambda n, **more: (n, more),
        swapped=lambda x, y: (x, y),
        **dict.fromkeys(("same", "stub"), lambda x: x),
    )


def received(app: Celery, build: Callable[[Call], Any], **headers: Any) -> Any:
    """Return the message that ``app`` sends for the task and options that ``build`` returns."""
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
    "a new task": lambda _: ("new", {}),
    "a new keyword": lambda _: ("add", {"kwargs": {"z": 1}}),
    "a keyword that **kwargs would swallow": lambda _: ("purge", {"kwargs": {"dry_run": True}}),
    "swapped arguments": lambda _: ("swapped", {"args": [1, 2]}),
    "a member's new positional argument": lambda s: ("add", {"chain": [group(s("same"), s("add", 1, 2))]}),
    "an unknown callback": lambda s: ("add", {"link": s("new")}),
    "an unknown errback": lambda s: ("add", {"link_error": s("new")}),
    "an errback's new keyword": lambda s: ("add", {"link_error": s("add", z=1)}),
    "a new positional argument": lambda s: ("add", {"chain": [s("add", 1, 2), s("add")]}),
    "a missing argument": lambda s: ("add", {"chord": s("add").set(immutable=True)}),
    "a step's own errback": lambda s: ("add", {"chain": [s("add").on_error(s("new"))]}),
    "a group's member": lambda s: ("add", {"chain": [group(s("add"), s("add", z=1))]}),
    "a later chord's body": lambda s: ("add", {"chain": [chord([s("add")], s("new"))]}),
    "a known task in another queue": lambda s: ("add", {"link": s("add", z=1).set(queue="io")}),
    "a starmap": lambda s: (
        "celery.starmap",
        {"args": [], "kwargs": {"task": s("add"), "it": [[1], [1, 2, 3]]}},
    ),
    "a map of a routed task": lambda s: ("celery.map", {"kwargs": {"task": s("routed"), "it": [1]}}),
    "a polled chord's body": lambda s: ("celery.chord_unlock", {"args": ["id", s("new")]}),
    "a dead letter's errback": lambda s: (ERRBACKS, {"args": [{"errbacks": [s("new")]}, {}]}),
}
RUN: dict[str, Callable[[Call], Any]] = {
    "a misspelt name": lambda _: ("nwe", {}),
    "an errback that nobody has": lambda s: ("add", {"link_error": s("nwe")}),
    "a keyword that nobody has": lambda _: ("add", {"kwargs": {"zz": 1}}),
    "a mutable signature by mistake": lambda s: ("add", {"chain": [s("same", 1)]}),
    "a keyword for **kwargs": lambda _: ("purge", {"kwargs": {"other": 1}}),
    "a stub": lambda _: ("stub", {}),
    "the result as an argument": lambda s: ("add", {"chain": [s("add", 1), s("add")], "chord": s("add")}),
    "an immutable step": lambda s: ("add", {"link": s("add", 1, 2).set(immutable=True)}),
    "an errback": lambda s: ("add", {"link_error": s("purge")}),
    "nested steps": lambda s: ("add", {"chain": [chord([s("purge") | s("add", 1)], s("purge"))]}),
    "a step with a queue": lambda s: ("add", {"link": s("new").set(queue="io")}),
    "a step with a route": lambda s: ("add", {"link": s("routed")}),
    "a malformed map": lambda _: ("celery.map", {}),
}


@pytest.mark.parametrize("case", [*DEFERRED, *RUN])
def test_defers_only_for_a_difference_that_concerns_the_call(app: Celery, new: Celery, case: str) -> None:
    message = received(new, (DEFERRED | RUN)[case])
    name = message.headers["task"]
    assert bool(deferral.obstacle(app, name, message)) == (case in DEFERRED)
    assert not deferral.obstacle(new, name, message)
    if case in DEFERRED:
        with pytest.raises(ValueError, match="may defer"):  # it leaves the fast path
            check_immediate(message, name)


def test_a_new_node_runs_an_old_call_whose_keyword_it_now_names(app: Celery, new: Celery) -> None:
    assert not deferral.obstacle(
        new, "purge", received(app, DEFERRED["a keyword that **kwargs would swallow"])
    )


def test_does_not_defer_a_call_of_its_own_release(app: Celery, new: Celery) -> None:
    assert not deferral.obstacle(app, "new", received(new, DEFERRED["a new task"], **{RELEASE: "own"}))


def test_ignores_a_wrapper_that_only_the_worker_adds(app: Celery, new: Celery) -> None:
    app.tasks["same"].run = lambda *_, **__: None
    assert not deferral.obstacle(
        app, "same", received(new, lambda _: ("same", {"args": [], "kwargs": {"x": 1}}))
    )


@pytest.mark.parametrize("case", ["a new task", "a new keyword", "an unknown callback"])
def test_defers_a_call_by_name_only_on_request_and_until_the_timeout(app: Celery, case: str) -> None:
    message = received(release(), DEFERRED[case])
    name = message.headers["task"]
    assert not deferral.obstacle(app, name, message)
    join(app, replace(app.conf.clusterkit_cluster_file, defer_calls_by_name=True))
    assert deferral.obstacle(app, name, message)
    message.headers |= NEVER_DEFERRED
    assert not deferral.obstacle(app, name, message)
