"""A restore after the loss of every host and of the state directory returns to the state of the backup."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import yaml
from redbeat.decoder import RedBeatJSONEncoder

from clusterkit.ops.remote import session
from clusterkit.ops.state.records import drain_marks
from clusterkit.ops.state.records.releases import Record
from clusterkit.runtime import client
from clusterkit.runtime.contract.schedule_keys import DUE, PREFIX
from clusterkit.runtime.core.store import paused_queues
from clusterkit.runtime.errors import ClusterUnreachableError
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.lab.labcluster import LAB, LabCluster, new_lab

APP = """\
from celery import Celery
from celery.schedules import crontab

app = Celery("shop")
app.conf.beat_schedule = {{
    "ran": {{"task": "shop.version", "schedule": 86400}},
    "overdue": {{"task": "shop.version", "schedule": crontab(0, {hour}), "options": {{"queue": "held"}}}},
}}


@app.task
def version():
    return {version}
"""
SETTINGS = {
    "celery_app": "shop:app",
    "service_backend": "systemd",
    "queues": {"default": {}, "held": {}},
    "worker_nodes": [{"name": "all", "queues": ["default", "held"], "concurrency": 1}],
    "producers": [{"name": "web"}],
    "canary": {"compare": False},
}
NOW = datetime.now(UTC)


def write_app(folder: Path, version: int) -> None:
    folder.mkdir(exist_ok=True)
    (folder / "shop.py").write_text(APP.format(version=version, hour=(NOW.hour + 12) % 24))
    (folder / "requirements.txt").write_text("celery\n")


def last_runs(lab: LabCluster) -> dict[str, Any]:
    with session.store(lab.model) as store:
        found: Any = {name: store.hget(PREFIX + name, "meta") for name in ("ran", "overdue")}
    return {name: json.loads(meta) for name, meta in found.items() if meta}


def state(lab: LabCluster) -> tuple[Any, ...]:
    current = Record.load(lab.model).pinned(lab.model)
    with session.store(lab.model) as store:
        paused = paused_queues.read(store, lab.model.queues)
    return current and current.id, paused, drain_marks.marks(lab.model), last_runs(lab)["ran"]


@pytest.mark.long
def test_restores_the_release_pauses_and_last_runs_but_no_revoked_password(tmp_path: Path) -> None:
    app, old_app, password = tmp_path / "shop", tmp_path / "old" / "shop", tmp_path / "password"
    password.write_text("of the backup\n")
    file = (f"FILE={tmp_path / 'backup'}", f"PASSWORD_FILE={password}")
    with new_lab(f"{LAB}-restore", 2) as lab:
        lab.variables.write_text(yaml.safe_dump(SETTINGS | {"app_source": str(app)}))
        hosts = lab.directory / "hosts.yml"
        hosts.write_text(hosts.read_text().replace("workers: {hosts: {", "workers: {hosts: {h1: {}, "))
        write_app(app, 3)
        lab.up()
        write_app(app, 4)
        lab.make("cluster-release")
        lab.make("cluster-rollback")
        lab.make("queue-pause", "QUEUE=held", "REASON=a test")
        lab.make("host-drain", "HOST=h2", "REASON=a test")
        lab.make("producer-export", "NAME=web", f"OUT={tmp_path / 'revoked'}")
        for host in lab.model.group("schedulers"):  # the outage begins, and an entry becomes overdue
            lab.on(host, "systemctl stop clusterkit-scheduler")
        with session.store(lab.model) as store:
            store.zadd(DUE, {f"{PREFIX}overdue": (NOW - timedelta(hours=60)).timestamp()})
            for name, hours in {"ran": 1, "overdue": 72}.items():
                meta = {"last_run_at": NOW - timedelta(hours=hours), "total_run_count": 7}
                store.hset(PREFIX + name, "meta", json.dumps(meta, cls=RedBeatJSONEncoder))
        before = state(lab)
        assert all(before)
        lab.make("cluster-backup", *file)
        assert last_runs(lab)["overdue"]["total_run_count"] == 7
        lab.make("producer-rotate", "NAME=web", "REVOKE=yes")
        lab.make("producer-export", "NAME=web", f"OUT={tmp_path / 'current'}")

        # Only the vault file survives, in an inventory that differs from the backup's.
        vault = (lab.directory / "vault.yml").read_bytes()
        lab.lab("lab-destroy")
        assert not lab.home.exists()
        lab.create_hosts(2)
        (lab.directory / "vault.yml").write_bytes(vault)

        refused = lab.make("cluster-restore", *file, "FORCE=1", code=8).stderr
        assert f"the cluster ran release {before[0]} (rollback by" in refused
        old_app.parent.mkdir()
        write_app(old_app, 3)
        done = lab.make("cluster-restore", *file, f"APP_SOURCE={old_app}")
        assert "later than the backup's" in done.stdout
        assert state(lab) == before
        assert not lab.on("h2", "pgrep --full '[c]elery.* worker '", code=None).strip()
        eventually(lambda: lab.waiting("held"), what="the overdue task is sent", cluster=lab)

        lab.make("cluster-restore", *file, "FORCE=1")  # as after an interruption
        assert state(lab) == before
        assert (lab.waiting("held"), last_runs(lab)["overdue"]["total_run_count"]) == (1, 8)
        eventually(lambda: lab.status()["healthy"], what="the cluster is healthy", cluster=lab, every=1)
        with pytest.raises(ClusterUnreachableError, match="refused our credentials"):
            client.connect(path=tmp_path / "revoked" / "cluster.json")
        with client.connect(path=tmp_path / "current" / "cluster.json") as producer:
            sent = producer.send_task("shop.version", ignore_result=False)
            assert sent.get(timeout=WAIT_TIMEOUT) == 3
