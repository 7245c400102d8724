"""Slow alerts, triggered by real faults: brokers, result stores, certificates, disks and queue wait.

A Prometheus on this machine scrapes a lab, and evaluates the cluster's rules with seconds for minutes.
`unit/ops/config/test_alerts.py` checks the real durations with promtool, and `test_receivers.py` the
notifications.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from datetime import timedelta
from pathlib import Path

import pytest
import yaml

from clusterkit.ops.config.alerts import LONG_WAIT
from clusterkit.ops.health import metrics
from clusterkit.ops.remote import session
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.lab.labcluster import LAB, LabCluster, new_lab
from tests.support.servers import prometheus

pytestmark = [pytest.mark.long, pytest.mark.alone]
SLEEP = "tasks.probes.sleep"
CERTIFICATE = "ClusterkitCertificateExpiring"
#: Alert -> the label matchers of the expected instance.
EXPECTED = {
    "ClusterkitStoreNearlyFull": "",
    "ClusterkitStoreReplicaMissing": "",
    "ClusterkitBrokerMissing": "",
    CERTIFICATE: 'host="h1", severity="ticket"',
    "ClusterkitTasksWaitLong": f'task="{SLEEP}"',
    "ClusterkitDiskFills": 'host="h1", broker=""',
}
#: Matches while the inputs of the alerts are present. Without them, every alert would seem resolved.
MEASURED = (
    "min(clusterkit_source_up) == 1"
    ' and on () clusterkit_host_disk_free_bytes{host="h1"}'
    ' and on () clusterkit_certificate_expiry_timestamp_seconds{host="h1"}'
)
#: Seconds. A range must span several reports of a worker node, which are 10 s apart.
SHORTEST_RANGE = 40
NODES = [
    {"name": "slow", "pool": "threads", "queues": ["cpu"], "concurrency": 1, "hosts": ["h1"]},
    {"name": "rest", "pool": "threads", "queues": ["default", "io"], "hosts": ["h2", "h3"]},
]
STORE = "/opt/clusterkit/bin/valkey-cli"
SERVERS = "clusterkit-rabbitmq clusterkit-valkey"
#: Runs a command in the mount namespace of h1's worker node.
AS_THE_NODE = "nsenter --mount --target $(systemctl show --value --property MainPID clusterkit-worker-slow)"
#: Mounts a log disk with 50 MB left.
SMALL_DISK = "mount -t tmpfs -o size=500M none /var/log && fallocate --length 450M /var/log/chatty"
#: Fills that disk in an hour.
FILL = "while sleep 2; do head --bytes 28K /dev/zero >>/var/log/chatty; done"


def test_each_fault_fires_an_alert_that_resolves_after_the_repair(tmp_path: Path) -> None:
    prometheus.program("prometheus")  # a missing program should not cost a deployment
    with new_lab(f"{LAB}-slow", 3) as lab:
        settings = yaml.safe_load(lab.variables.read_text()) | {"worker_nodes": NODES}
        lab.variables.write_text(yaml.safe_dump(settings))
        lab.make("cluster-up")
        mount_a_small_disk(lab)
        master = session.store_master(lab.model)
        replica = "h3" if master == "h2" else "h2"

        with prometheus.serving(shortened_configuration(lab, tmp_path)) as server:
            wait_until_inactive(server, EXPECTED)

            app = lab.producer()
            for _ in range(300):
                app.send_task(SLEEP, [3], queue="cpu")
            lab.on("h1", f"systemd-run --unit chatty {AS_THE_NODE} sh -c '{FILL}'")
            fill_the_store(lab, master)
            lab.install_expiring_certificate("h1", timedelta(days=20))
            check_certificates_now(lab)
            lab.on(replica, f"systemctl stop {SERVERS}")
            for name, labels in EXPECTED.items():
                wait_for(server, f'ALERTS{{alertname="{name}", alertstate="firing", {labels}}}')

            lab.on(replica, f"systemctl start {SERVERS}")
            lab.on(master, f"{STORE} del filler")
            lab.on("h1", "systemctl stop chatty")
            lab.make("queue-dump", "QUEUE=cpu", f"FILE={tmp_path / 'waiting'}")
            wait_until_inactive(server, EXPECTED.keys() - {CERTIFICATE})

            lab.on("h1", f"{AS_THE_NODE} umount /var/log")
            lab.make("tls-renew")
            check_certificates_now(lab)
            wait_until_inactive(server, [CERTIFICATE])


def shortened_configuration(lab: LabCluster, folder: Path) -> Path:
    """Write the files of `cluster metrics --out` with shorter times, and return the configuration's path."""
    path = metrics.export(lab.model, folder)
    configuration = yaml.safe_load(path.read_text())
    configuration["global"] = {"evaluation_interval": "2s"}
    configuration["scrape_configs"][0] |= {"scrape_interval": "10s", "scrape_timeout": "10s"}
    path.write_text(yaml.safe_dump(configuration))

    rule_file = folder / configuration["rule_files"][0]
    (group,) = yaml.safe_load(rule_file.read_text())["groups"]
    group["rules"] = [rule for rule in group["rules"] if rule["alert"] in EXPECTED]
    for rule in group["rules"]:
        rule["for"] = shortened(rule["for"])
        rule["expr"] = shortened(rule["expr"]).replace(f"> {LONG_WAIT}", f"> {LONG_WAIT // 60}")
    rule_file.write_text(yaml.safe_dump({"groups": [group]}))
    return path


def shortened(promql: str) -> str:
    """Divide each duration by 60, but keep ranges at `SHORTEST_RANGE` or longer."""
    promql = re.sub(r"\b(\d+)m\b", r"\1s", promql)
    promql = re.sub(r"\b(\d+)h\b", r"\1m", promql)
    return re.sub(r"\[(\d+)s]", lambda match: f"[{max(int(match[1]), SHORTEST_RANGE)}s]", promql)


def wait_for(server: prometheus.Server, query: str) -> None:
    """Wait until ``query`` has a result."""
    eventually(lambda: server.find(query), what=query, within=2 * WAIT_TIMEOUT, every=1)


def wait_until_inactive(server: prometheus.Server, alerts: Iterable[str]) -> None:
    """Wait until each alert is neither pending nor firing, although the rules have seen its metrics."""
    # The rules are evaluated up to 2 s after a scrape, so one sample is not enough.
    evaluated = f"count_over_time(({MEASURED})[10s:1s]) >= 10"
    for name in alerts:
        wait_for(server, f'{evaluated} unless on () ALERTS{{alertname="{name}", {EXPECTED[name]}}}')


def check_certificates_now(lab: LabCluster) -> None:
    """Restart the exporter, which otherwise reads the certificates every 5 minutes."""
    lab.on(lab.model.group("monitors")[0], "systemctl restart clusterkit-metrics")


def fill_the_store(lab: LabCluster, master: str) -> None:
    """Fill the result store to 90 % of its memory, leaving enough for the test's results."""
    # The replication backlog counts towards maxmemory, and would grow until the store refuses writes.
    assert lab.on(master, f"{STORE} config set repl-backlog-size 1mb") == "OK\n"
    lab.on(master, f"{STORE} setrange filler 60000000 x")
    (used,) = re.findall(r"^used_memory:(\d+)", lab.on(master, f"{STORE} info memory"), re.MULTILINE)
    assert lab.on(master, f"{STORE} config set maxmemory {int(used) * 10 // 9}") == "OK\n"


def mount_a_small_disk(lab: LabCluster) -> None:
    """Give h1 a small log disk, and wait for its report: Prometheus would take the change for a trend."""
    lab.on("h1", f"{AS_THE_NODE} sh -c '{SMALL_DISK}'")

    def is_reported() -> bool:
        text = metrics.read(lab.model, metrics.login(lab.model))
        sizes = re.findall(r'clusterkit_host_disk_size_bytes{host="h1"} (\S+)', text)
        return [float(size) for size in sizes] == [500 * 2**20]

    eventually(is_reported, what="h1 reports the small disk", cluster=lab, every=2)
