"""An app's own exchanges and routing keys select the queue that RabbitMQ would select."""

from __future__ import annotations

from typing import Any

import pytest
from celery import Celery
from kombu import Exchange, Queue, binding
from kombu.common import Broadcast

from clusterkit.runtime.compat.app.bindings import Bindings, UnroutableError

MEDIA, ALL = Exchange("media"), Exchange("all", "fanout")
QUEUES = [
    Queue("default", routing_key="task.#"),
    Queue("feeds", routing_key="feed.*", alias="news"),
    Queue("urgent", routing_key="#.urgent"),
    Queue("videos", [binding(MEDIA, "video"), binding(MEDIA, "feeds"), binding(ALL)]),
    Queue("images", MEDIA, "image"),
    Broadcast("everyone"),
]


def resolve(options: dict[str, Any], route: Any = None, queues: Any = QUEUES) -> str | None:
    app = Celery(set_as_current=False)
    app.conf.update(
        task_queues=queues,
        task_default_queue="default",
        task_default_exchange="tasks",
        task_default_exchange_type="topic",
    )
    return Bindings(app.conf, {"default", "feeds", "urgent", "videos", "images"}).resolve(options, route)


@pytest.mark.parametrize(
    ("options", "route", "queue"),
    [
        ({"queue": None, "priority": 1}, None, None),
        ({}, "news", "feeds"),
        ({"routing_key": "task"}, None, "default"),
        ({"routing_key": "task.a.b"}, None, "default"),
        ({"routing_key": "feed.rss"}, None, "feeds"),
        ({"routing_key": "feed.rss.urgent"}, None, "urgent"),
        ({"routing_key": "feed.rss"}, "default", "feeds"),
        ({"routing_key": "video"}, {"exchange": "media"}, "videos"),
        ({"routing_key": "video"}, "images", "images"),  # Celery ignores a direct key without an exchange
        ({"exchange": MEDIA, "routing_key": "feeds"}, None, "videos"),
        ({"exchange": "all"}, None, "videos"),
        ({"queue": "images"}, {"routing_key": "feed.rss"}, "images"),
        ({"queue": "feeds", "routing_key": "feed.urgent"}, None, "feeds"),
        # Retries: unchanged, after a delay, to another queue and with another key.
        ({"exchange": "celery", "routing_key": "feeds"}, "images", "feeds"),
        ({"exchange": "celery_delayed_delivery", "routing_key": "0." * 27 + "1.feeds"}, None, "feeds"),
        ({"exchange": "celery", "routing_key": "feeds", "queue": "images"}, None, "images"),
        ({"exchange": "celery", "routing_key": "image"}, None, "images"),
    ],
    ids=str,
)
def test_selects_the_bound_queue(options: dict[str, Any], route: Any, queue: str | None) -> None:
    assert resolve(options, route) == queue


def test_reads_queues_given_as_a_mapping() -> None:
    queues = {"feeds": {"exchange": "web", "exchange_type": "topic", "binding_key": "feed.#"}}
    assert resolve({"exchange": "web", "routing_key": "feed.rss"}, queues=queues) == "feeds"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"routing_key": "feed.urgent"}, r"several queues \(feeds, urgent\)"),
        ({"routing_key": "feed.a.b"}, "no queue is bound to exchange 'tasks' with routing key 'feed.a.b'"),
        ({"queue": "everyone"}, "'everyone' is a Broadcast queue"),
        ({"exchange": "everyone"}, "'everyone' is a Broadcast queue"),
        ({"queue": Broadcast("other")}, "'other' is a Broadcast queue"),
    ],
)
def test_refuses_a_route_without_exactly_one_queue(options: dict[str, Any], message: str) -> None:
    with pytest.raises(UnroutableError, match=message):
        resolve(options)
