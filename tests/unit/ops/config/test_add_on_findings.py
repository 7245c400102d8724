"""The findings about add-ons whose behaviour on a cluster surprises their users."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import pytest
from celery import Celery
from celery.local import Proxy

from clusterkit.runtime.release.checks.collect import facts
from tests.support.checks.app_findings import fix, subjects

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory


def test_names_the_tasks_that_use_heimdall(inventory: Inventory) -> None:
    app = Celery("unit", set_as_current=False)
    app.task(name="limited", heimdall={"unique": True}, shared=False)(subjects)
    app.task(name="plain", shared=False)(subjects)
    manifest = {"tasks": {}, **facts.of(app, ["limited", "plain"])}
    assert subjects("heimdall-without-redis", inventory.load(), manifest) == ["limited"]
    assert subjects("django-tasks-priorities", inventory.load(), manifest) == []


@pytest.mark.parametrize(("order", "word"), [("amqp", "negative"), ("redis", "positive")])
def test_says_which_priorities_of_django_tasks_run_out_of_order(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch, order: str, word: str
) -> None:
    monkeypatch.setitem(sys.modules, "django_tasks_celery", sys)
    manifest = {"tasks": {}, **facts.of(Celery("unit", set_as_current=False), [])}
    cluster = inventory.load().model_copy(update={"priority_order": order})
    (line,) = subjects("django-tasks-priorities", cluster, manifest)
    assert word in line


def test_names_celery_aio_pool_if_it_has_replaced_the_tracer(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    def build_async_tracer() -> None: ...

    app = Celery(set_as_current=False, broker="memory://")
    assert not subjects("aio-pool", inventory.load(), facts.of(app, []))
    build_async_tracer.__module__ = "celery_aio_pool.tracer"
    monkeypatch.setattr("celery.app.trace.build_tracer", build_async_tracer)
    assert subjects("aio-pool", inventory.load(), facts.of(app, []))


@pytest.mark.parametrize(
    ("loader", "role", "is_advised"),
    [("app", "producer-web", True), (None, "producer-web", False), ("app", "worker-io", False)],
)
def test_blames_the_apps_own_loader_only_for_a_refused_producer(
    inventory: Inventory, loader: str | None, role: str, is_advised: bool
) -> None:
    app = Celery(set_as_current=False, broker="memory://", loader=loader)
    manifest = facts.of(Proxy(lambda: app), [])  # as `current_app`
    manifest["start_failures"] = {role: "exited\nAccessRefused: ACCESS_REFUSED"}
    assert ("its own loader" in fix("start-failure", inventory.load(), manifest)) == is_advised
