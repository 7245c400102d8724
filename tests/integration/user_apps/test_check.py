"""`clusterkit check` starts each role on throwaway servers, and runs none of the app's tasks."""

from __future__ import annotations

import json
import shutil
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.harness import ENVIRONMENT, MAKE_TIMEOUT, ROOT, WAIT_TIMEOUT, eventually, processes_of

pytestmark = pytest.mark.alone
SETTINGS_MODULE = """
import os
INSTALLED_APPS = ["django_celery_beat", "depot.Config"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["NOTES"] + "/db"}}
"""
APP = """
import os, pathlib, time
from celery import Celery, bootsteps, signals
from django.apps import AppConfig
from kombu import Queue

os.environ["DJANGO_SETTINGS_MODULE"] = "depot_settings"
app = Celery("depot")
app.conf.task_queues = [Queue("celery")]
app.conf.beat_schedule = {"often": {"task": "depot.ship", "schedule": 0.01}}
role = os.environ.get("CLUSTERKIT_SERVICE") or os.environ.get("PYTHONPATH", "").rpartition("producer-")[2]

def note(name, text=""):
    pathlib.Path(os.environ["NOTES"], name).write_text(text)

@app.task
def ship():
    note("ran")

class Config(AppConfig):
    name, path = "depot", "."

    def ready(self):
        app.conf.task_queues.append(Queue("late"))
        if role == "writer":
            app.backend.set("depot-test", "1")
        if role == "borrower":
            import redbeat  # which only clusterkit requires
        if role == "library":
            import clusterkit.runtime.client

class Licence(bootsteps.StartStopStep):
    def start(self, worker):
        note("home", os.environ["CLUSTERKIT_HOME"])
        if role == "crashing":
            raise LookupError("no licence for " + os.environ["TOKEN"])
        if role == "hanging":
            time.sleep(3600)

class Classic(bootsteps.ConsumerStep):
    def get_consumers(self, channel):
        if role == "looping":
            channel.queue_declare("celery", durable=True, auto_delete=False)
        return []

app.steps["worker"].add(Licence)
app.steps["consumer"].add(Classic)

@signals.worker_ready.connect
def catch_up(sender, **_):
    for queue in list(app.amqp.queues):
        ship.apply_async(queue=queue)
        sender.add_task_queue(queue)
    note("sent")
    pathlib.Path(__file__).with_name("depot.log").touch()

@signals.worker_process_init.connect
def open_the_database(**_):
    if role == "forgetful":
        os.environ["DEPOT_DATABASE"]

@signals.task_postrun.connect
def log_the_tenant(kwargs, **_):
    kwargs["tenant"]  # which only the probe lacks

@signals.task_received.connect
def received(request, **_):
    if request.name == ship.name:
        note("ran")

@signals.task_prerun.connect
def hold_the_probe(**_):
    time.sleep(1)  # so that the node has time to receive what `catch_up` has sent

@signals.before_task_publish.connect
def mark_as_sent(headers, **_):
    if role == "web":
        import redis
        note("redis", redis.__file__)
    if role == "marker":
        app.backend.store_result(headers["id"], None, "SENT")
"""


@contextmanager
def checking(folder: Path, **settings: Any) -> Iterator[subprocess.Popen[str]]:
    """Run `check --json` for `APP`, which writes its notes to ``folder``, on hosts that do not exist."""
    inventory, source = folder / "depot", folder / "source"
    groups = ("brokers", "results", "workers", "schedulers", "monitors")
    own = [group for group in groups if not ("broker_url" in settings and group in groups[:2])]
    settings |= {
        "celery_app": "depot",
        "app_source": str(source),
        "env_file": str(folder / ".env"),
        "secrets": {"TOKEN": {"command": "echo s3cret-token"}},
        "canary": {"start_timeout": int(WAIT_TIMEOUT)},
    }
    hosts = {group: {"hosts": {"h1": {"ansible_host": "192.0.2.1"}}} for group in own}
    for path, text in {
        folder / ".env": f"NOTES={folder}",
        source / "depot.py": APP,
        source / "depot_settings.py": SETTINGS_MODULE,
        source / "requirements.txt": (ROOT / "tests/apps/store/requirements.txt").read_text(),
        inventory / "hosts.yml": yaml.safe_dump({"all": {"children": hosts}}),
        inventory / "group_vars/all.yml": yaml.safe_dump(settings),
    }.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    command = [str(Path(sys.executable).with_name("clusterkit")), "check", "--json", "-c", str(inventory)]
    with subprocess.Popen(command, cwd=ROOT, env=ENVIRONMENT, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture(scope="module", autouse=True)
def _remove_the_builds() -> Iterator[None]:
    yield
    shutil.rmtree(ROOT / ".cluster/depot", ignore_errors=True)


def failures_in(result: dict[str, Any]) -> tuple[dict[str, str], str]:
    """Return the text of the finding `start-failure` for each role, and its fix."""
    (finding,) = (finding for finding in result["findings"] if finding["id"] == "start-failure")
    texts = {role: text for text in finding["subjects"] for role in text.partition(":")[0].split(", ")}
    return texts, finding["fix"]


@pytest.mark.gate
def test_check_starts_each_role_and_runs_no_task(tmp_path: Path) -> None:
    with checking(
        tmp_path,
        worker_nodes=[{"name": "sound"}, {"name": "crashing"}, {"name": "forgetful"}],
        producers=[
            {"name": "web"},
            {"name": "writer"},
            {"name": "borrower"},
            {"name": "library", "results": False},
        ],
        hooks={"before_release": [f"touch {tmp_path}/ran"]},
    ) as process:
        result = json.loads(process.communicate(timeout=MAKE_TIMEOUT)[0])
    failures, fix = failures_in(result)
    assert process.returncode == 8
    assert result["started"] == ["worker-sound", "scheduler", "producer-web", "producer-library"], failures
    assert result["queues"] == ["celery", "late"]
    assert result["untried"] == ["hooks", "storing the entries of DatabaseScheduler"]
    assert "LookupError: no licence for ***" in failures["worker-crashing"]
    assert "KeyError: 'DEPOT_DATABASE'" in failures["worker-forgetful"]
    assert "add depot.open_the_database to `ignored_start_errors`" in failures["worker-forgetful"]
    assert 'app.backend.set("depot-test", "1")' in failures["producer-writer"]
    assert "No module named 'redbeat'" in failures["producer-borrower"]
    assert "`result_backend: app`" in fix
    assert ["written at start-up: depot.log"] in [finding["subjects"] for finding in result["findings"]]
    assert "cluster_celery/libraries" in (tmp_path / "redis").read_text()
    assert (tmp_path / "sent").exists()
    assert not (tmp_path / "ran").exists()
    home = Path((tmp_path / "home").read_text())
    assert not home.exists()
    eventually(lambda: not processes_of(home), what="the servers have exited")


@pytest.mark.long
def test_reports_a_repeated_error_a_logged_refusal_and_missing_tables(tmp_path: Path) -> None:
    pools = ("threads", "asyncio", "gevent", "solo")
    nodes = [{"name": "looping"}, *({"name": pool, "pool": pool} for pool in pools), {"name": "forgetful"}]
    keys = {"producers": [{"name": "marker"}], "ignored_start_errors": ["depot.open_the_database"]}
    with checking(tmp_path, worker_nodes=nodes, **keys) as process:
        result = json.loads(process.communicate(timeout=MAKE_TIMEOUT)[0])
    failures, fix = failures_in(result)
    assert result["started"] == [f"worker-{name}" for name in (*pools, "forgetful")], failures
    assert "PRECONDITION_FAILED" in failures["worker-looping"]
    assert "start_timeout" not in failures["worker-looping"]
    assert "NoPermissionError" in failures["producer-marker"]
    assert "no such table" in failures["scheduler"]
    assert "before_release" in fix
    assert not (tmp_path / "ran").exists()

    (python,) = ROOT.glob(f".cluster/depot/check/releases/{result['release']}/venv/bin/python")
    migrate = [str(python), "-m", "django", "migrate", "--settings", "depot_settings"]
    subprocess.run(migrate, cwd=tmp_path / "source", env={"NOTES": str(tmp_path)}, check=True)
    existing = {"broker_url": {"variable": "UNSET"}, "result_url": {"variable": "UNSET"}}
    with checking(tmp_path, producers=[{"name": "writer"}], **existing) as process:
        result = json.loads(process.communicate(timeout=MAKE_TIMEOUT)[0])
    assert result["started"] == ["worker-default", "scheduler", "producer-writer"], result
    with closing(sqlite3.connect(tmp_path / "db")) as database:
        assert not database.execute("SELECT * FROM django_celery_beat_periodictask").fetchall()


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_an_interrupted_check_leaves_no_process(tmp_path: Path, number: int) -> None:
    note = tmp_path / "home"
    with checking(tmp_path, worker_nodes=[{"name": "hanging"}]) as process:
        home = Path(eventually(lambda: note.exists() and note.read_text(), what="a start", needs=[process]))
        assert processes_of(home)
        process.send_signal(number)
        process.wait(WAIT_TIMEOUT)
    eventually(lambda: not processes_of(home), what="every process has exited")
    assert home.exists() is (number == signal.SIGKILL)
    shutil.rmtree(home, ignore_errors=True)
