"""Upgrades a local cluster from 0.6.0, whose delayed tasks had another route. Needs the Git history."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import checkout
import pytest
import yaml
from harness import ENVIRONMENT, MAKE_TIMEOUT, PORT_BASE, eventually, kill_all
from labcluster import MEASUREMENTS

from clusterkit.ops.config.topology import DELAY_ENTRY
from clusterkit.ops.inventory.loader import load
from clusterkit.ops.remote import session

pytestmark = pytest.mark.long
#: A worker holds a task that arrives before its time, so the arrival is recorded too.
APP = """
import os, time
from celery import Celery, signals
app = Celery("delayapp")
def record(event, number, due):
    with open(os.environ["EVENTS"], "a") as file:
        file.write(f"{event} {number} {time.time() - due}\\n")
@signals.task_received.connect
def received(request, **_):
    if request.name == run.name:
        record("received", *request.args)
@app.task
def run(number, due):
    record("ran", number, due)
"""
#: Sends delays that start at the levels 1 to 5 until its input is closed, then prints the number of tasks.
SEND = f"""
import os, select, sys, time
from pathlib import Path
from clusterkit.runtime import client
app = client.connect(path=Path(sys.argv[1]), timeout={MAKE_TIMEOUT})
app.conf.clusterkit_publish_deadline = {MAKE_TIMEOUT}
sent = 0
while not select.select([sys.stdin], [], [], 0.1)[0]:
    delay = (3, 7, 10, 21, 32)[sent % 5]
    app.send_task("delayapp.run", [sent, time.time() + delay], countdown=delay)
    sent += 1
print(sent, flush=True)
os._exit(0)
"""


@pytest.fixture
def clone(tmp_path: Path) -> Iterator[Path]:
    """A clone of 0.6.0, with the inventory `delays` next to it."""
    folder, app, inventory = tmp_path / "clone", tmp_path / "app", tmp_path / "delays"
    checkout.clone(folder)
    checkout.succeed(folder, "git tag tested && git checkout --quiet ':/^Release 0[.]6[.]0'")
    app.mkdir()
    (app / "delayapp.py").write_text(APP)
    (app / "requirements.txt").write_text("celery\n")
    settings = {
        "celery_app": "delayapp:app",
        "app_source": str(app),
        "service_backend": "supervisor",
        "port_base": PORT_BASE + 1_000,
        "environment": {"EVENTS": str(tmp_path / "events")},
        "queues": {"default": {}},
        "worker_nodes": [{"name": "default", "queues": ["default"], "concurrency": 2}],
    }
    shutil.copytree(folder / "deploy/clusters/local", inventory)
    (inventory / "group_vars" / "all.yml").write_text(yaml.safe_dump(settings))
    yield folder
    kill_all(folder / ".cluster" / "delays")


def test_delayed_tasks_run_once_and_never_early_during_an_upgrade(clone: Path, tmp_path: Path) -> None:
    def kit(words: str) -> str:
        return checkout.succeed(clone, f"./clusterkit {words} --cluster {tmp_path / 'delays'}")

    def has_old_route() -> bool:
        routes = {(binding["source"], binding["routing_key"]) for binding in broker.declared()["bindings"]}
        return (DELAY_ENTRY, "0.#") in routes

    def levels_in_use() -> int:
        return sum(queue.messages > 0 for name, queue in broker.queues().items() if "_delayed_" in name)

    def events(kind: str) -> list[tuple[int, float]]:
        """Return the number of each task, and its seconds after the due time."""
        lines = map(str.split, (tmp_path / "events").read_text().splitlines())
        return [(int(number), float(late)) for event, number, late in lines if event == kind]

    kit("cluster up")
    broker = session.monitor(load(tmp_path / "delays", clone))
    broker.timeout = MAKE_TIMEOUT
    library = shutil.copytree(clone / "deploy" / "clusterkit", tmp_path / "old" / "clusterkit")
    old = ENVIRONMENT | {"PYTHONPATH": str(library.parent)}
    command = [sys.executable, "-c", SEND, shutil.copy(clone / ".cluster/delays/client.json", tmp_path)]
    with subprocess.Popen(command, env=old, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as producer:
        try:
            eventually(
                lambda: levels_in_use() >= 5, what="tasks wait at five levels", needs=[producer], every=1
            )
            assert has_old_route()
            checkout.succeed(clone, "git checkout --quiet tested")
            kit("cluster up")
            assert not has_old_route()
            kit("cluster rollback")
            assert not has_old_route()
            sent = int(producer.communicate()[0])
        finally:
            producer.kill()

    eventually(lambda: len(dict(events("ran"))) == sent, what="every task has run", every=1)
    eventually(lambda: not levels_in_use(), what="the delay queues are empty", every=1)
    assert sorted(number for number, _ in events("ran")) == list(range(sent))
    assert len(dict(events("received"))) == sent
    lateness = [late for _, late in events("received") + events("ran")]
    assert min(lateness) >= 0
    MEASUREMENTS.append(f"upgrade from 0.6.0: {sent} delayed tasks, at most {max(lateness):.1f} s late")
