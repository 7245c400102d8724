"""Slow alerts, triggered by real faults: brokers, result stores, certificates, disks and queue wait.

The disk alert is the slowest: it needs an hour of data for a trend, which must then hold for 20 minutes.
"""

from __future__ import annotations

import re
from datetime import timedelta
from pathlib import Path

import pytest
import yaml
from labcluster import LAB, LabCluster, new_lab
from webhook import Hook

from clusterkit.ops.remote import session

#: Seconds to wait for the slowest alert.
ALERT_TIMEOUT = 6_000
pytestmark = [pytest.mark.long, pytest.mark.timeout(2 * ALERT_TIMEOUT), pytest.mark.alone]
SLEEP = "tasks.probes.sleep"
EXPECTED: dict[str, dict[str, str]] = {
    "ClusterkitStoreNearlyFull": {},
    "ClusterkitStoreReplicaMissing": {},
    "ClusterkitBrokerMissing": {},
    "ClusterkitCertificateExpiring": {"host": "h1", "severity": "ticket"},
    "ClusterkitTasksWaitLong": {"task": SLEEP},
    "ClusterkitDiskFills": {"host": "h1"},
}
NODES = [
    {"name": "slow", "pool": "threads", "queues": ["cpu"], "concurrency": 1, "hosts": ["h1"]},
    {"name": "rest", "pool": "threads", "queues": ["default", "io"], "hosts": ["h2", "h3"]},
]
STORE = "/opt/clusterkit/bin/valkey-cli"
SERVERS = "clusterkit-rabbitmq clusterkit-valkey"
#: Runs a command in the mount namespace of h1's worker node.
AS_THE_NODE = "nsenter --mount --target $(systemctl show --value --property MainPID clusterkit-worker-slow)"
#: Fills the remaining 50 MB in three hours.
FILL = "while sleep 10; do head --bytes 45K /dev/zero >>/var/log/chatty; done"


def test_each_fault_fires_an_alert_that_resolves_after_the_repair(tmp_path: Path) -> None:
    with new_lab(f"{LAB}-slow", 3) as lab:
        hook = Hook(lab, EXPECTED)
        monitoring = {"prometheus": True, "alerts": {"webhook": {"command": f"echo {hook.url}"}}}
        settings = yaml.safe_load(lab.variables.read_text()) | monitoring | {"worker_nodes": NODES}
        lab.variables.write_text(yaml.safe_dump(settings))
        lab.make("cluster-up")
        master = session.store_master(lab.model)
        replica = "h3" if master == "h2" else "h2"

        def cause() -> None:
            app = lab.producer()
            for _ in range(300):
                app.send_task(SLEEP, [20], queue="cpu")
            fill_the_store(lab, master)
            fill_a_disk(lab)
            lab.install_expiring_certificate("h1", timedelta(days=20))
            lab.on(replica, f"systemctl stop {SERVERS}")

        def repair() -> None:
            lab.on(replica, f"systemctl start {SERVERS}")
            lab.on(master, f"{STORE} config set maxmemory 1gb")
            lab.on("h1", f"systemctl stop chatty && {AS_THE_NODE} umount /var/log")
            lab.make("queue-dump", "QUEUE=cpu", f"FILE={tmp_path / 'waiting'}")
            lab.make("tls-renew")

        hook.assert_notifies(cause, repair, within=ALERT_TIMEOUT)
        hook.server.shutdown()


def fill_the_store(lab: LabCluster, master: str) -> None:
    """Fill the result store to 90 % of its memory, leaving enough for the test's results."""
    # The replication backlog counts towards maxmemory. The nodes' reports add about 10 MB an hour to it, so
    # the store would refuse them before the disk alert, which is computed from them, has fired.
    assert lab.on(master, f"{STORE} config set repl-backlog-size 1mb") == "OK\n"
    lab.on(master, f"{STORE} setrange filler 60000000 x")
    (used,) = re.findall(r"^used_memory:(\d+)", lab.on(master, f"{STORE} info memory"), re.MULTILINE)
    assert lab.on(master, f"{STORE} config set maxmemory {int(used) * 10 // 9}") == "OK\n"


def fill_a_disk(lab: LabCluster) -> None:
    """Mount a small log disk on h1 and start a process that slowly fills it."""
    small = "mount -t tmpfs -o size=500M none /var/log && fallocate --length 450M /var/log/chatty"
    lab.on("h1", f"{AS_THE_NODE} sh -c '{small}' && systemd-run --unit chatty {AS_THE_NODE} sh -c '{FILL}'")
