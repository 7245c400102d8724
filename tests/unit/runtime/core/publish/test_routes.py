"""A task reaches the named queue with each of Celery's routing options."""

from __future__ import annotations

import copy
import itertools
from typing import Any

import pytest
from celery import Celery
from celery.exceptions import QueueNotFound
from kombu import Exchange, Queue
from kombu.common import Broadcast

from clusterkit.runtime import configure
from clusterkit.runtime.configuration import join, protect
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.queues import queues
from clusterkit.runtime.core.publish.routes import UnknownQueueError


@pytest.fixture
def app(monkeypatch: pytest.MonkeyPatch) -> Celery:
    monkeypatch.delenv("CLUSTERKIT_CONFIG", raising=False)
    app = protect(Celery("unit", set_as_current=False))
    app.conf.update(task_queues=queues(["default", "feeds"], declare=False), task_default_queue="default")
    app.conf.task_routes = {
        "import": {"queue": "feeds", "routing_key": "feed.import"},
        "keyed": {"exchange": "media", "exchange_type": "topic", "routing_key": "feeds"},
    }
    return app


def key(app: Celery, name: str, **options: Any) -> str:
    """Return the routing key with which a task is published, with a delay or without."""
    routed = app.amqp.Router().route(options, name)
    assert not routed.keys() & {"exchange", "routing_key"}, "they would win over the queue's"
    return str(routed["queue"].routing_key)


@pytest.mark.parametrize(
    "options",
    [
        {"queue": "feeds"},
        {"queue": "feeds", "routing_key": "feed.import"},
        {"queue": Queue("feeds", Exchange("media"), routing_key="feed.#")},
        {"routing_key": "feeds"},
        {"exchange": "feeds"},
        {"exchange": "media", "routing_key": "feeds"},
        # The delivery info that a retry inherits: of a first delivery, and of a delayed one.
        {"exchange": "celery", "routing_key": "feeds"},
        {"exchange": "celery_delayed_delivery", "routing_key": "0." * 27 + "1.feeds"},
    ],
    ids=str,
)
def test_call_options_select_the_queue(app: Celery, options: dict[str, Any]) -> None:
    assert key(app, "other", **options) == "feeds"


def test_a_call_does_not_change_the_route_that_a_router_returned(app: Celery) -> None:
    shared = {"queue": "feeds", "priority": 3}
    app.conf.task_routes = [lambda *_, **__: shared]
    app.amqp.flush_routes()
    assert key(app, "import", queue="default", headers={"tenant": "acme"}) == "default"
    assert shared == {"queue": "feeds", "priority": 3}


def test_task_routes_select_the_queue(app: Celery) -> None:
    assert {name: key(app, name) for name in ("import", "keyed", "other")} == {
        "import": "feeds",
        "keyed": "feeds",
        "other": "default",
    }


def test_unknown_exchange_is_reported_as_an_unknown_queue(app: Celery) -> None:
    with pytest.raises(QueueNotFound, match="'video'"):
        key(app, "other", exchange="media", routing_key="video")


def test_retry_from_a_removed_queue_keeps_its_route(app: Celery) -> None:
    routed = app.amqp.Router().route({"exchange": "celery", "routing_key": "old"}, "other")
    assert (routed["exchange"], routed["routing_key"]) == ("celery", "old")


def test_shortcut_for_queue_names_equals_full_resolution(monkeypatch: pytest.MonkeyPatch) -> None:
    app = Celery("unit", set_as_current=False)
    app.conf.task_queues = [Queue("default", alias="old"), Queue("cpu"), Broadcast("all")]
    file = ClusterFile(
        "shop", "worker", "amqp://", "redis://", ("default", "cpu", "old", "all"), "default", ""
    )
    join(configure(app), file)
    quick, full = app.amqp.Router(), app.amqp.Router()
    monkeypatch.setattr(full, "_plain", lambda *_: None)

    def routed(router: Any, options: Any, route: Any) -> Any:
        router.routes = [lambda *_, **__: copy.copy(route)]
        try:
            return list(router.route(dict(options), "task").items())
        except QueueNotFound as error:
            return str(error)

    names = (None, "", "cpu", "default", "old", "all", "missing", Queue("cpu"), Broadcast("cpu"))
    extras: list[dict[str, Any]] = [{}, {"priority": 0}, {"exchange": None}, {"routing_key": "cpu"}]
    choices = [*extras, *({"queue": name, **extra} for name in names for extra in extras)]
    for options, route in itertools.product(choices, [None, "cpu", *choices]):
        assert routed(quick, options, route) == routed(full, options, route), (options, route)


def joined(role: str) -> Celery:
    """Return an app whose cluster file is older than the queue `invoices`."""
    file = ClusterFile("shop", role, "amqp://", "redis://", ("default", "cpu"), "default", "shop:app")
    return join(configure(Celery("unit", set_as_current=False)), file)


@pytest.mark.parametrize("role", ["producer", "revoker", "producer-web"])
def test_producer_can_send_to_a_queue_newer_than_its_file(role: str) -> None:
    assert key(joined(role), "shop.invoice", queue="invoices") == "invoices"


def test_service_rejects_an_unknown_queue() -> None:
    with pytest.raises(UnknownQueueError) as refused:
        joined("worker").send_task("shop.invoice", queue="invoices")
    assert (
        str(refused.value)
        == "queue 'invoices' is not in the cluster file of this process, which has default, cpu"
    )
    assert isinstance(refused.value, QueueNotFound)


def test_without_a_cluster_the_error_is_celerys() -> None:
    app = protect(Celery("unit", broker="memory://", set_as_current=False))
    with pytest.raises(QueueNotFound, match="missing from task_queues"):
        app.send_task("shop.invoice", queue="invoices")
