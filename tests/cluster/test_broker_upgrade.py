"""Upgrading from Debian 13 to 14 loses no task while a client keeps publishing.

The brokers are upgraded first, all at once. Then each host is replaced.
"""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from harness import MAKE_TIMEOUT, ROOT, WAIT_TIMEOUT
from labcluster import LAB, MEASUREMENTS, LabCluster, new_lab

from clusterkit.ops.remote import session
from clusterkit.runtime import client

pytestmark = [pytest.mark.long, pytest.mark.timeout(6 * MAKE_TIMEOUT)]
TO_FORKY = ("TO=forky", "YES=yes")
#: The number of tasks with a one-day countdown, which stay in the brokers throughout the upgrade.
DELAYED = 50


@pytest.fixture
def trixie(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[LabCluster]:
    """A backed-up cluster on three Debian 13 hosts. The first word of the test's name names the lab."""
    with new_lab(f"{LAB}-{request.node.name.split('_')[1][:5]}", 3, "trixie") as lab:
        settings = yaml.safe_load(lab.variables.read_text())
        settings["worker_nodes"] = [{"name": "all", "pool": "threads", "queues": [*settings["queues"]]}]
        lab.variables.write_text(yaml.safe_dump(settings))
        lab.make("cluster-up")
        password = tmp_path / "password"
        password.write_text("of the backup\n")
        lab.make("cluster-backup", f"FILE={tmp_path / 'lab.backup'}", f"PASSWORD_FILE={password}")
        yield lab


@contextlib.contextmanager
def nothing_is_lost(cluster: LabCluster, way: str) -> Iterator[None]:
    """Publish tasks during the block, then assert that none was lost and that all hosts run Debian 14."""
    file = cluster.model.state_dir / "client.json"
    with client.connect(path=file, timeout=WAIT_TIMEOUT) as app:
        for number in range(DELAYED):
            app.send_task("tasks.probes.echo", [number], queue="cpu", countdown=86_400)
    steady = [sys.executable, str(ROOT / "tests/support/steady_client.py"), str(file), str(MAKE_TIMEOUT)]
    started = time.monotonic()
    with subprocess.Popen(steady, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout
        assert process.stdout.readline() == "ready\n"
        try:
            yield
        except BaseException:
            process.kill()  # it would wait forever for stopped brokers
            raise
        cluster.healthy()
        output = json.loads(process.communicate()[0])
    assert output["lost"] == []
    broker = cluster.broker()
    assert broker.version().startswith("4.3.")
    delayed = [queue for name, queue in broker.queues().items() if name.startswith("celery_delayed_")]
    assert sum(queue.ready for queue in delayed) == DELAYED
    assert {len(queue.members) for queue in delayed} == {len(cluster.model.hosts)}
    for host in cluster.model.hosts:
        versions = cluster.on(host, "cat /etc/os-release; python3 --version; valkey-server --version")
        assert all(part in versions for part in ("forky", "Python 3.14", "v=9.")), versions
    MEASUREMENTS.append(
        f"Debian 13 to 14, {way}: {(time.monotonic() - started) / 60:.0f} min, {DELAYED} tasks waited before"
        f" and after, {output['confirmed']} confirmed meanwhile, 0 lost; calls waited {output['waits']} s"
    )


def test_with_fresh_hosts_the_upgrade_loses_no_task(trixie: LabCluster) -> None:
    """Follows the procedure in docs/howto/upgrade.md."""
    with nothing_is_lost(trixie, "with fresh hosts"):
        trixie.make("broker-upgrade", *TO_FORKY)
        trixie.healthy()
        master = session.store_master(trixie.model)
        for host in sorted(trixie.model.hosts, key=lambda host: host == master):
            trixie.make("host-drain", f"HOST={host}")
            trixie.make("broker-remove", f"HOST={host}")
            trixie.lab("lab-destroy", f"HOST={host}")
            trixie.lab("lab-up", "HOSTS=3", "DEBIAN=forky")
            trixie.make("host-undrain", f"HOST={host}")
