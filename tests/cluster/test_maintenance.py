"""Patching the hosts of the shared lab, and changing its servers' settings, while a producer sends tasks."""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import yaml

from tests.cluster.test_scenario import Ledger
from tests.support.harness import BIN, ENVIRONMENT, MAKE_TIMEOUT, ROOT
from tests.support.lab.labcluster import MEASUREMENTS, LabCluster

pytestmark = pytest.mark.long

#: Replaces the files of a library that every service uses, as a security update does.
UPDATE = "apt-get install --yes --reinstall libssl3t64"


@contextlib.contextmanager
def under_a_ledger(cluster: LabCluster, what: str) -> Iterator[None]:
    """Send tasks during the block. Assert that no send fails, and that every task gets its result."""
    ledger = Ledger(cluster)
    stop = threading.Event()
    started = time.monotonic()
    with ThreadPoolExecutor(1) as pool:
        sending = pool.submit(ledger.send_until, stop)
        try:
            ledger.settle()
            yield
            ledger.settle()
        finally:
            stop.set()
        sending.result()
    with ledger.paused():
        MEASUREMENTS.append(
            f"{what} in {time.monotonic() - started:.0f} s: {len(ledger.confirmed)} tasks, 0 lost,"
            f" {ledger.refused} sends failed"
        )
    assert ledger.refused == 0


@pytest.fixture
def _rebooting(cluster: LabCluster) -> Iterator[None]:
    """Start a container again when it exits, which is how its reboot ends."""
    containers = [cluster.container(host) for host in cluster.model.hosts]
    subprocess.run(["docker", "update", "--restart=unless-stopped", *containers], check=True)
    yield
    subprocess.run(["docker", "update", "--restart=no", *containers], check=True)


def pending_restarts(cluster: LabCluster) -> dict[str, str]:
    """Return what the doctor has seen on each host that needs a restart."""
    # The lab always has a warning: it exposes a RabbitMQ with known vulnerabilities.
    findings = json.loads(cluster.make("cluster-doctor", "JSON=1", code=7).stdout)["findings"]
    pending = [finding for finding in findings if finding["rule"] == "restart-pending"]
    return {finding["what"].split()[0]: finding["seen"] for finding in pending}


def test_needrestart_leaves_the_services_running_and_the_doctor_reports_them(cluster: LabCluster) -> None:
    cluster.healthy()
    pids = "systemctl show --property Id,MainPID 'clusterkit-*' | sort"
    before = cluster.on("h2", pids)
    install = "apt-get update && apt-get install --yes --no-install-recommends needrestart"
    with cluster.changed("h2", install, "apt-get remove --yes needrestart"):
        output = cluster.on("h2", f"NEEDRESTART_SUSPEND=1 {UPDATE} && needrestart -r a -l")
    assert "clusterkit-valkey.service" in output.partition("Service restarts being deferred")[2], output
    assert cluster.on("h2", pids) == before
    assert "libssl.so.3" in pending_restarts(cluster)["h2"]


@pytest.mark.release
@pytest.mark.usefixtures("_rebooting")
def test_the_playbook_reboots_every_host_without_a_lost_task_or_a_failed_send(
    cluster: LabCluster, tmp_path: Path
) -> None:
    hosts = cluster.model.hosts
    for host in hosts:
        cluster.on(host, "touch /run/reboot-required")  # only a reboot clears /run
    # A copy, and Ansible's default settings: the playbook needs nothing beside it.
    playbook = shutil.copy(ROOT / "ansible/examples/patch-hosts.yml", tmp_path)
    environment = {name: value for name, value in ENVIRONMENT.items() if not name.startswith("ANSIBLE_")}
    environment["PATH"] = f"{BIN}:{environment['PATH']}"
    log = tmp_path / "playbook.log"
    with under_a_ledger(cluster, f"{len(hosts)} hosts patched and rebooted"), log.open("w") as output:
        done = subprocess.run(
            [BIN / "ansible-playbook", "-v", "--inventory", cluster.directory / "hosts.yml", playbook],
            cwd=tmp_path,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            timeout=MAKE_TIMEOUT,
            check=False,
        )
        assert done.returncode == 0, log.read_text()
    cluster.healthy()
    assert pending_restarts(cluster) == {}


def test_a_second_host_is_not_stopped(cluster: LabCluster) -> None:
    cluster.make("host-stop", "HOST=h3")
    try:
        brokers = cluster.broker_pids()
        assert brokers["h3"] == 0
        refused = cluster.make("host-stop", "HOST=h1", "FORCE=1", code=4)
        assert "nothing was stopped; h1 failed a safety check" in refused.stderr
        assert cluster.broker_pids() == brokers
    finally:
        started = cluster.make("host-start", "HOST=h3", "JSON=1")
    assert {"rabbitmq", "valkey"} <= set(json.loads(started.stdout)["services"])
    cluster.healthy()


@pytest.mark.last  # restoring the settings would restart every server again
def test_settings_are_tried_and_then_applied_without_a_failed_send(cluster: LabCluster) -> None:
    settings = yaml.safe_load(cluster.variables.read_text())
    home = cluster.model.home
    state = f"cat {home}/rabbitmq/rabbitmq.conf {home}/valkey/settings.conf"
    state += "; systemctl show --property MainPID clusterkit-rabbitmq clusterkit-valkey"
    before = [cluster.on(host, state) for host in cluster.model.hosts]
    settings["valkey_settings"] = {"tcp-keepalive": 45}
    settings["rabbitmq_settings"] = {"chanel_max": 500}
    cluster.variables.write_text(yaml.safe_dump(settings, sort_keys=False))
    error = cluster.make("cluster-up", code=5).stderr
    assert "chanel_max" in error.partition("rabbitmq keeps its old settings")[2], error
    assert [cluster.on(host, state) for host in cluster.model.hosts] == before

    settings["rabbitmq_settings"] = {"vm_memory_high_watermark.relative": 0.5}
    settings["rabbitmq_plugins"] = ["rabbitmq_prometheus"]
    settings["worker_nodes"][0]["unit_settings"] = {"LimitNOFILE": 4000}
    cluster.variables.write_text(yaml.safe_dump(settings, sort_keys=False))
    assert cluster.plan() >= {
        "add broker setting vm_memory_high_watermark.relative = 0.5",
        "add broker setting plugin rabbitmq_prometheus",
        "add store setting tcp-keepalive 45",
        "restart broker rabbitmq",
        "restart result store valkey",
        "replace worker node cpu",
    }
    with under_a_ledger(cluster, "new settings for every server"):
        cluster.up()
    query = "vm_memory_monitor:get_vm_memory_high_watermark()."
    for host in cluster.model.hosts:
        assert "0.5" in cluster.on(host, f"{home}/bin/rabbitmqctl --quiet eval '{query}'")
        assert "127.0.0.1:15692" in cluster.on(host, "ss --listening --tcp --numeric")
        assert "45" in cluster.on(host, f"{home}/bin/valkey-cli config get tcp-keepalive").split()
        pid = f"$(systemctl show --value --property MainPID {cluster.unit(host, 'cpu')})"
        assert "4000" in cluster.on(host, f"grep 'open files' /proc/{pid}/limits").split()
