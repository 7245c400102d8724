"""Without a cluster file, an app that calls ``configure`` works like one that does not."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import devapp
import pytest
import redis
from celery import Celery
from celery.app.defaults import SETTING_KEYS
from celery.beat import PersistentScheduler, Service

from clusterkit.runtime import configure
from clusterkit.runtime.bulk import submit_many
from tests.support.servers.resultstore import program, wait_until


@pytest.fixture(autouse=True)
def no_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CLUSTERKIT_CONFIG", raising=False)


def test_a_worker_runs_on_the_in_memory_broker(tmp_path: Path) -> None:
    assert devapp.run("memory://", tmp_path) == devapp.EXPECTED


def test_a_worker_runs_on_a_redis_broker(tmp_path_factory: pytest.TempPathFactory) -> None:
    directory = tmp_path_factory.mktemp("dev")
    socket = str(directory / "socket")
    with subprocess.Popen([program(), "--port", "0", "--unixsocket", socket, "--save", ""]) as server:
        try:
            wait_until("the server answers", redis.Redis(unix_socket_path=socket).ping)
            assert devapp.run(f"redis+socket://{socket}", directory) == devapp.EXPECTED
        finally:
            server.kill()


def test_no_setting_changes() -> None:
    def settings(app: Celery) -> dict[str, Any]:
        app.config_from_object({"broker_transport_options": {"master_name": "dev"}})
        return {name: app.conf.get(name) for name in SETTING_KEYS}

    assert settings(configure(Celery(set_as_current=False))) == settings(Celery(set_as_current=False))


def test_celerys_control_commands_are_not_replaced() -> None:
    script = (
        "from celery import Celery; from celery.worker.control import Panel; before = dict(Panel.data);"
        "from clusterkit.runtime import bulk, client, configure, executor; configure(Celery());"
        "assert Panel.data == before"
    )
    subprocess.run([sys.executable, "-c", script], check=True)


def test_beat_needs_no_result_store(tmp_path: Path) -> None:
    app = configure(Celery("dev", broker="memory://", set_as_current=False))
    service = Service(app, schedule_filename=str(tmp_path / "beat"), scheduler_cls=app.conf.beat_scheduler)
    assert isinstance(service.scheduler, PersistentScheduler)
    service.scheduler.close()


def test_an_eager_task_runs_and_can_send_to_any_queue() -> None:
    app = Celery("dev", broker="memory://", set_as_current=False)
    app.conf.update(task_always_eager=True, task_routes={"*": {"queue": "mail"}})
    configure(app)

    @app.task(shared=False)
    def send() -> str:
        return str(app.amqp.router.route({}, "elsewhere")["queue"].name)

    assert send.delay().get() == "mail"


def test_submit_many_runs_eager_tasks() -> None:
    app, ran = configure(Celery("dev", set_as_current=False)), list[int]()
    app.conf.task_always_eager = True

    @app.task(shared=False)
    def record(number: int) -> None:
        ran.append(number)

    assert submit_many(record, range(3)).confirmed == 3
    assert ran == [0, 1, 2]
