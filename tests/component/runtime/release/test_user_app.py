"""An app that never mentions clusterkit gets the cluster's settings, however it configures itself."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery

from clusterkit.runtime import configure
from clusterkit.runtime.compat.app import apps
from clusterkit.runtime.core.config.celery_settings import weakened
from clusterkit.runtime.core.store.backend import Backend
from clusterkit.runtime.release import hook, user_app

FILE = {
    "format": 1,
    "cluster": "unit",
    "role": "producer",
    "broker_url": "amqp://producer:secret@cluster:1//",
    "result_url": "redis://:secret@127.0.0.1:2/0",
    "queues": ["default"],
    "default_queue": "default",
    "celery_app": "unchanged:app",
}
OWN = {"broker_url": "memory://", "result_backend": "cache+memory://", "task_acks_late": False}
OLD = {"BROKER_URL": "memory://", "CELERY_RESULT_BACKEND": "cache+memory://", "CELERY_ACKS_LATE": False}
DJANGO = {f"CELERY_{name.upper()}": value for name, value in OWN.items()}
WAYS: dict[str, Callable[[Celery], Any]] = {
    "assigned": lambda app: app.conf.update(OWN),
    "object": lambda app: app.config_from_object(OWN),
    "old names assigned": lambda app: app.conf.update(OLD),
    "old names in an object": lambda app: app.config_from_object(OLD),
    "namespace": lambda app: app.config_from_object(DJANGO, namespace="CELERY"),
}


def work() -> None:
    pass


@pytest.fixture
def app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Celery:
    (tmp_path / "cluster.json").write_text(json.dumps(FILE))
    monkeypatch.setenv("CLUSTERKIT_CONFIG", str(tmp_path / "cluster.json"))
    app = Celery("unchanged", set_as_current=False)
    app.task(name="work", shared=False)(work)
    monkeypatch.setitem(sys.modules, "unchanged", SimpleNamespace(app=app))
    return app


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("used", [False, True])
def test_the_cluster_overrides_the_apps_settings(app: Celery, way: str, used: bool) -> None:
    WAYS[way](app)
    if used:
        app.Task.bind(app)
        assert all([app.tasks, app.backend, app.pool, app.producer_pool, app.control])
    user_app.load("unchanged:app")
    assert weakened(app) == {}
    assert app.pool.connection.hostname == "cluster"
    assert isinstance(app.backend, Backend)
    app.task(name="later", shared=False)(work)
    assert app.tasks["work"].acks_late
    assert app.tasks["later"].acks_late
    assert {name: apps.own(app)[name] for name in OWN} == OWN
    assert apps.own(app).task_queues is None


def test_settings_survive_a_second_call_of_an_app_factory(
    app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CELERY_BROKER_URL", "memory://")
    app.finalize()
    user_app.load("unchanged:app").config_from_object(OWN)
    assert weakened(app) == {}
    assert app.conf.broker_url == FILE["broker_url"]


def test_annotations_are_kept(app: Celery) -> None:
    app.conf.task_annotations = {"work": {"acks_late": False}}
    app.finalize()
    assert not user_app.load("unchanged:app").tasks["work"].acks_late


def test_an_assignment_after_the_apps_own_call_of_configure_is_kept(app: Celery) -> None:
    configure(app).conf.broker_heartbeat = 7
    assert user_app.load("unchanged:app").conf.broker_heartbeat == 7


def test_apps_in_a_hook_use_the_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "plain.py").write_text(f"import celery; app = celery.Celery(); app.conf.update({OWN})")
    (tmp_path / "sitecustomize.py").write_text("print('own')")
    show = "python -c 'from plain import app; print(app.pool.connection.hostname, app.conf.task_acks_late)'"
    commands = [show, f"env -u CLUSTERKIT_CONFIG {show}", "celery --app plain report"]
    order = hook.HookOrder(commands, 300, json.dumps(FILE), {"PYTHONPATH": str(tmp_path)}, [])
    connected, apart, report = (result.output for result in hook.run(order))
    assert connected == "own\ncluster True\n"
    assert apart.endswith(" False\n")
    assert "@cluster:1" in report
