"""The `local_cluster` fixture, used as in an app's own tests.

`support/commands/userproject.py` runs this file.
"""

from __future__ import annotations

import os
import signal
from importlib import import_module
from typing import Any

import pytest
from celery import Celery, chord

from clusterkit.runtime import connect, submit_many
from clusterkit.runtime.testing import LocalCluster, TaskQueue

shop = import_module("shop")  # from the guide
TIMEOUT = 300
DJANGO = {"CELERY_BROKER_URL": "amqp://127.0.0.1:1", "CELERY_TASK_ALWAYS_EAGER": True}
django = Celery(set_as_current=False)
django.config_from_object(DJANGO, namespace="CELERY")
clusters: list[LocalCluster] = []


def test_canvas_and_bulk_run_on_workers(local_cluster: LocalCluster) -> None:
    clusters.append(local_cluster)
    assert chord([shop.charge.s(1, 2), shop.charge.s(3, 4)], shop.total.s()).delay().get(TIMEOUT) == 6
    assert submit_many(shop.charge, [(5, 6)])[0].get(TIMEOUT) == {"5": 6}
    assert django.tasks["shop.charge"].apply_async([7, 8], countdown=1).get(TIMEOUT) == {"7": 8}
    assert shop.payments == {}


def test_apps_are_restored() -> None:
    assert shop.app.producer_pool.connections.connection.as_uri() == "amqp://guest:**@localhost:5672//"
    assert shop.app.backend.as_uri().rstrip("/") == "redis://localhost"
    assert (shop.app.conf.task_queues, shop.charge.acks_late) == (None, False)
    assert (django.conf.broker_url, django.conf.task_always_eager) == tuple(DJANGO.values())
    assert "CLUSTERKIT_CONFIG" not in os.environ


@pytest.mark.parametrize("first_use", ["amqp", "backend", "pool", "tasks"])
def test_new_app_is_connected(
    local_cluster: LocalCluster, first_use: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CELERY_BROKER_URL", "amqp://127.0.0.1:1")
    monkeypatch.setenv("CELERY_RESULT_BACKEND", "redis://127.0.0.1:1")
    late = Celery(set_as_current=False)
    late.conf.broker_url = "amqp://127.0.0.1:1"
    getattr(late, first_use)
    assert late.send_task("shop.charge", [1, 2]).get(TIMEOUT) == {"1": 2}


def test_connect_finds_the_test_cluster(local_cluster: LocalCluster) -> None:
    assert connect(timeout=TIMEOUT).send_task("shop.total", [[]]).get(TIMEOUT) == 0


@pytest.fixture
def connected() -> Any:
    return connect(path=clusters[0].client_file, timeout=TIMEOUT)


def test_task_queue_records_a_connected_app(connected: Celery, task_queue: TaskQueue) -> None:
    connected.send_task("shop.charge", [1, 2], countdown=5)
    submit_many("shop.charge", [(1, 2)], app=connected)
    task_queue.assert_sent(shop.charge, args=[1, 2], queue="billing", count=2)


def test_fails_on_purpose(local_cluster: LocalCluster) -> None:
    shop.total.delay(None).get(TIMEOUT)


def test_kills_pytest(local_cluster: LocalCluster) -> None:
    os.kill(os.getpid(), signal.SIGKILL)
