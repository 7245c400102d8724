"""A cluster of Debian 13 becomes one of Debian 14 while a client sends tasks, and none is lost.

First the brokers, which all stop at once, then the hosts, one after the other: in place, or fresh ones.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from harness import ENVIRONMENT, MAKE_TIMEOUT, ROOT, WAIT_TIMEOUT
from labcluster import LAB, MEASUREMENTS, LabCluster, new_lab

from clusterkit.ops.remote import session
from clusterkit.runtime import client

pytestmark = [pytest.mark.long, pytest.mark.timeout(6 * MAKE_TIMEOUT)]
TO_FORKY = ("TO=forky", "YES=yes")
#: Tasks for tomorrow: they wait in the brokers all the while.
DELAYED = 50
#: The steps after which Ctrl-C is pressed, in their order.
BEFORE_BROKERS_STOP = ("Download the package", "Stop the AMQP listener", "Migrate the metadata to Khepri")
WHILE_CLIENTS_WAIT = (
    "Stop the services",
    "Copy the node's data",
    "Replace the package",
    "all nodes have joined",
    "Start the AMQP listener",
)
OF_A_HOST = (
    "Download the package",
    "Drain the node",
    "Stop the services",
    "Replace the package",
    "Install the release",
)


@pytest.fixture
def trixie(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[LabCluster]:
    """A cluster on three hosts of Debian 13, with a backup."""
    with new_lab(f"{LAB}-{request.node.name.split('_')[1][:5]}", "HOSTS=3", "DEBIAN=trixie") as lab:
        settings = yaml.safe_load(lab.variables.read_text())
        settings["worker_nodes"] = [{"name": "all", "pool": "threads", "queues": [*settings["queues"]]}]
        lab.variables.write_text(yaml.safe_dump(settings))
        lab.make("cluster-up")
        password = tmp_path / "password"
        password.write_text("of the backup\n")
        lab.make("cluster-backup", f"FILE={tmp_path / 'lab.backup'}", f"PASSWORD_FILE={password}")
        yield lab


def interrupt_after(cluster: LabCluster, target: str, step: str) -> str:
    """Begin an upgrade, or go on with it, and press Ctrl-C when a host is through with a step.

    Return what was printed.
    """
    command = ["make", target, f"CLUSTER={cluster.directory}", *TO_FORKY]
    with subprocess.Popen(
        command, cwd=ROOT, env=ENVIRONMENT, stderr=subprocess.PIPE, text=True, start_new_session=True
    ) as running:
        assert running.stderr
        said = ""
        for line in running.stderr:
            said += line
            if step in line and " waiting " not in line:
                os.killpg(running.pid, signal.SIGINT)
                break
        said += running.stderr.read()
    assert "interrupted in the middle of" in said, said
    return said


@contextlib.contextmanager
def nothing_is_lost(cluster: LabCluster, way: str) -> Iterator[None]:
    """Have tasks wait and a client send others meanwhile; afterwards all are there, on Debian 14."""
    file = cluster.model.state_dir / "client.json"
    with client.connect(path=file, timeout=WAIT_TIMEOUT) as app:
        for number in range(DELAYED):
            app.send_task("tasks.probes.echo", [number], queue="cpu", countdown=86_400)
    steady = [sys.executable, str(ROOT / "tests/support/steady_client.py"), str(file), str(MAKE_TIMEOUT)]
    began = time.monotonic()
    with subprocess.Popen(steady, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout
        assert process.stdout.readline() == "ready\n"
        try:
            yield
        except BaseException:
            process.kill()  # it would wait for brokers that stay away
            raise
        cluster.healthy()
        said = json.loads(process.communicate()[0])
    assert said["lost"] == []
    with cluster.broker() as broker:
        assert broker.version().startswith("4.3.")
        delayed = [queue for name, queue in broker.queues().items() if name.startswith("celery_delayed_")]
        assert sum(queue.ready for queue in delayed) == DELAYED
        assert {len(queue.members) for queue in delayed} == {len(cluster.model.hosts)}
    for host in cluster.model.hosts:
        has = cluster.on(host, "cat /etc/os-release; python3 --version; valkey-server --version")
        assert all(part in has for part in ("forky", "Python 3.14", "v=9.")), has
    MEASUREMENTS.append(
        f"Debian 13 to 14, {way}: {(time.monotonic() - began) / 60:.0f} min, {DELAYED} tasks waited before"
        f" and after, {said['confirmed']} confirmed meanwhile, 0 lost; calls waited {said['waits']} s"
    )


def test_in_place(trixie: LabCluster) -> None:
    with nothing_is_lost(trixie, "in place"):
        trixie.make("cluster-upgrade", *TO_FORKY, timeout=3 * MAKE_TIMEOUT)


def test_interrupted_at_each_step(trixie: LabCluster) -> None:
    with nothing_is_lost(trixie, "interrupted at each step"):
        for step in BEFORE_BROKERS_STOP:
            assert "blocked until" not in interrupt_after(trixie, "broker-upgrade", step)
            trixie.healthy()
        for step in WHILE_CLIENTS_WAIT:
            assert "clients are blocked until" in interrupt_after(trixie, "broker-upgrade", step)
            assert "are being upgraded" in trixie.make("cluster-up", code=4).stderr
        assert json.loads(trixie.make("broker-upgrade", "JSON=yes").stdout)["messages"] >= DELAYED
        trixie.healthy()
        for step in OF_A_HOST:
            assert "to resume with h" in interrupt_after(trixie, "cluster-upgrade", step)
        trixie.make("cluster-upgrade", *TO_FORKY, timeout=3 * MAKE_TIMEOUT)


def test_with_fresh_hosts(trixie: LabCluster) -> None:
    """As docs/howto/upgrade.md has it."""
    with nothing_is_lost(trixie, "with fresh hosts"):
        trixie.make("broker-upgrade", *TO_FORKY)
        trixie.healthy()
        master = session.store_master(trixie.model)
        for host in sorted(trixie.model.hosts, key=lambda host: host == master):
            trixie.make("cluster-drain", f"HOST={host}")
            trixie.make("broker-remove", f"HOST={host}")
            trixie.lab("lab-down", f"HOST={host}")
            trixie.lab("lab-up", "HOSTS=3", "DEBIAN=forky")
            trixie.make("cluster-undrain", f"HOST={host}")
