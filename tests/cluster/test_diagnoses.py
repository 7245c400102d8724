"""After each fault, the status's first finding names the cause, and following its advice restores health.

`test_remedies.py` has the entries that a single command ends. The output lists every status that was taken.
"""

# ruff: noqa: T201 - pytest shows the output of a failed test

from __future__ import annotations

import contextlib
import re
import shlex
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import celery
import pytest
import yaml

from clusterkit.extras.lab import power
from clusterkit.extras.lab.machines import Lab
from clusterkit.ops.config import addresses
from clusterkit.ops.health import checks
from clusterkit.ops.remote import session
from clusterkit.ops.state.records import configurations
from clusterkit.runtime import client
from clusterkit.runtime.core.store import node_reports
from tests.support.harness import ROOT, WAIT_TIMEOUT, eventually
from tests.support.lab import labapp, repairs
from tests.support.lab.labcluster import LAB, MEASUREMENTS, LabCluster, new_lab

pytestmark = pytest.mark.long
Finding = dict[str, Any]
ECHO, FILLER = "tasks.probes.echo", "/var/filler"


def findings(cluster: LabCluster) -> list[Finding]:
    status = checks.status_of(configurations.as_deployed(cluster.model), deadline=5)
    print(time.strftime("%T"), "\n  ".join(map(str, status.findings)) or "healthy", flush=True)
    listed: list[Finding] = status.to_json()["findings"]
    return listed


def problems(cluster: LabCluster) -> list[Finding]:
    return [finding for finding in findings(cluster) if finding["severity"] == "problem"]


def first(cluster: LabCluster, name: str, text: str = "") -> Finding:
    """Wait until the first problem has the ID ``name`` and contains ``text``, and return it."""

    def matches() -> list[Finding]:
        return [each for each in problems(cluster)[:1] if each["id"] == name and text in each["what"]]

    finding: Finding = eventually(matches, what=f"{name} is the first problem", every=1)[0]
    return finding


def run_advice(finding: Finding, words: str, *more: str) -> None:
    """Run the command of the finding's advice that starts with ``words``."""
    (command,) = re.findall(rf"`(clusterkit {words}\b[^`]*)`", finding["remedy"]["advice"])
    repairs.run([*shlex.split(command), *more])


def recover(cluster: LabCluster, *remaining: str) -> set[str]:
    """Wait until only the problems ``remaining`` are left. Until then, require a known cause of each."""
    seen: list[Finding] = []

    def has_recovered() -> bool:
        seen.extend(current := problems(cluster))
        return {each["id"] for each in current} <= {*remaining}

    eventually(has_recovered, what="the cluster has recovered", every=1)
    assert [each["what"] for each in seen if not each["cause_known"]] == []
    return {each["id"] for each in seen}


def runs_tasks(cluster: LabCluster) -> bool:
    return bool(client.wait(cluster.producer().send_task(ECHO, [1], countdown=1), timeout=WAIT_TIMEOUT) == 1)


def test_a_blocked_port(cluster: LabCluster) -> None:
    rules = (
        "add table inet fault; add chain inet fault input { type filter hook input priority -10; };"
        f" add rule inet fault input tcp dport {cluster.model.ports.amqp} ct state new drop"
    )
    with cluster.changed("h2", f"nft '{rules}'", "nft delete table inet fault"):
        assert first(cluster, "port-closed", f"port {cluster.model.ports.amqp}")["subject"] == "rabbitmq@h2"
    cluster.healthy()


def test_a_file_system_without_inodes(cluster: LabCluster) -> None:
    fill = (
        "mount -o remount,nr_inodes=1000 /tmp && mkdir /tmp/many && touch $(seq -f /tmp/many/%g 1000); true"
    )
    with cluster.changed("h2", fill, "rm -r /tmp/many; mount -o remount,nr_inodes=1m /tmp"):
        assert first(cluster, "inodes-exhausted", "in /tmp")["subject"] == "h2"
    cluster.healthy()


def test_a_port_that_another_program_has_taken(cluster: LabCluster) -> None:
    port = cluster.model.ports.sentinel
    other = (
        f"python3 -c 'import socket, time; server = socket.create_server((\"\", {port})); time.sleep(600)'"
    )
    take = (
        f"systemctl stop clusterkit-valkey-sentinel && systemd-run --unit other {other}"
        f" && until ss -ltnp sport = :{port} | grep -q python; do sleep 0.1; done"
        " && systemctl start clusterkit-valkey-sentinel"
    )
    with cluster.changed("h2", take, "systemctl stop other"):
        finding = first(cluster, "service-down", "Address already in use")
    repairs.run(finding["remedy"]["arguments"])
    cluster.healthy()


def test_stopped_services_start_without_a_deployment(cluster: LabCluster) -> None:
    cluster.healthy()
    running = cluster.service_pids()
    for host, servers in {"h1": "clusterkit-epmd", "h2": "clusterkit-rabbitmq clusterkit-valkey"}.items():
        cluster.on(host, f"systemctl stop {servers} {cluster.unit(host, 'cpu')}")
        arguments = first(cluster, "service-down")["remedy"]["arguments"]
        assert arguments[1:3] == ("host", "start")
        repairs.run(arguments)
    cluster.healthy()
    assert cluster.service_pids()["h1", "rabbitmq"] == running["h1", "rabbitmq"]


def test_servers_that_are_stopped_on_all_hosts_start_without_a_deployment(cluster: LabCluster) -> None:
    for host in cluster.model.hosts:
        cluster.on(host, "systemctl stop clusterkit-rabbitmq clusterkit-valkey")
    for _ in range(2):
        arguments = first(cluster, "service-down", ": stopped")["remedy"]["arguments"]
        assert arguments[1:3] == ("cluster", "restart")
        repairs.run(arguments)
    cluster.healthy()


def test_a_task_that_exhausts_one_hosts_memory_after_another(cluster: LabCluster) -> None:
    def remark(name: str) -> Finding | None:
        return next((each for each in findings(cluster) if each["id"] == name), None)

    def kills() -> int:
        with session.store(cluster.model) as store:
            reports = node_reports.read(store).values()
        return sum(crash["id"] == result.id for report in reports for crash in report.crashes)

    result = cluster.producer().send_task("tasks.probes.allocate", [4096], queue="cpu")  # the host's limit
    try:
        eventually(lambda: kills() > 1, what="the kernel has killed the task twice", every=1)
    finally:
        cluster.make("task-revoke", f"ID={result.id}", "YES=yes")
    assert result.id in (remark("task-keeps-crashing") or {})["remedy"]["advice"]
    # A container's journal lacks the lines of the shared kernel.
    log = subprocess.run(["dmesg", "--notime"], capture_output=True, text=True, check=True).stdout
    line = re.findall(r".*: Killed process .*", log)[-1]
    cluster.on("h2", f"logger --tag kernel {shlex.quote(line)}")
    assert re.search(r"of h2 killed .* at \d,\d{3} MiB", (remark("kernel-killed") or {})["what"])
    cluster.healthy()


def test_a_hung_task_is_named_and_requeued_before_the_disk_alarm(cluster: LabCluster) -> None:
    app, room, body = cluster.producer(), 200 * 10**6, "x" * 60_000
    limit = max(node.usage["disk_free_limit"] for node in cluster.broker().nodes())

    def free() -> int:
        return int(cluster.on("h2", "df --block-size 1 --output=avail /var").split()[1]) - limit

    def seconds() -> int:
        with session.store(cluster.model) as store:
            runs = [report.pinning.get("cpu") for report in node_reports.read(store).values()]
        return max((run["seconds"] for run in runs if run), default=0)

    def fill_until(share: float) -> None:
        while free() > (1 - share) * room:
            calls = celery.group(
                [app.signature(ECHO, [body], queue="cpu", ignore_result=True)] * 100, app=app
            )
            calls.apply_async()

    def is_requeued() -> bool:
        search = f"journalctl --namespace=clusterkit --output=cat --grep '{hung.id}. is requeued'"
        return any(hung.id in cluster.on(host, search, code=None) for host in cluster.model.hosts)

    with cluster.changed("h2", f"fallocate --length {free() - room} {FILLER}", f"rm {FILLER}"):
        hung = app.send_task("tasks.probes.sleep", [3600], queue="cpu")
        try:
            eventually(lambda: seconds() > 15, what="the exporter watches the task", every=1)
            fill_until(0.45)
            finding = first(cluster, "task-fills-disk", hung.id)
            assert not is_requeued()
            fill_until(0.85)
            eventually(is_requeued, what="the task is requeued", every=2)
            assert not any(node.disk_alarm for node in cluster.broker().nodes())
        except BaseException:
            session.operator_app(cluster.model).control.revoke(hung.id, terminate=True)
            raise
    run_advice(finding, "task revoke", "--yes")
    cluster.healthy()


def test_a_broker_without_its_certificate(cluster: LabCluster) -> None:
    home = cluster.model.home
    # First, because rabbitmqctl logs in with the same files.
    cluster.on("h1", f"{home}/bin/rabbitmqctl -q eval 'timer:apply_after(3000, ssl, clear_pem_cache, []).'")
    cluster.on("h1", f"rm {home}/rabbitmq/tls/cert.pem")
    finding = first(cluster, "handshake-fails")
    assert finding["subject"] == "rabbitmq@h1"
    run_advice(finding, "tls renew")
    cluster.healthy()


def test_a_failover_of_the_store_has_a_known_cause(cluster: LabCluster) -> None:
    master = session.store_master(addresses.resolved(cluster.model))
    cluster.on(master, "systemctl kill --signal KILL clusterkit-valkey")
    assert recover(cluster)


def test_a_read_only_disk(cluster: LabCluster) -> None:
    lab = Lab(cluster.name, ROOT)
    cluster.on("h2", "mount -o remount,abort /disk")  # as after an I/O error
    try:
        assert first(cluster, "disk-read-only")["subject"] == "h2"
    finally:
        subprocess.run(["docker", "kill", cluster.container("h2")], check=True, capture_output=True)
        power.boot(lab, ["h2"])
    assert recover(cluster)


def test_the_recovery_from_a_power_cut_has_a_known_cause(cluster: LabCluster) -> None:
    lab, lost = Lab(cluster.name, ROOT), session.store_master(addresses.resolved(cluster.model))
    power.cut(lab, list(cluster.model.hosts))
    try:
        power.boot(lab, [host for host in cluster.model.hosts if host != lost])
        assert "by themselves" in first(cluster, "brokers-waiting")["remedy"]["advice"]
        recover(cluster, "host-unreachable")
        assert runs_tasks(cluster)
    finally:
        power.boot(lab, [lost])
    recover(cluster)


def test_a_release_is_the_cause_of_its_symptoms_and_a_rollback_names_a_lost_secret(
    cluster: LabCluster,
) -> None:
    before, seen = cluster.variables.read_text(), set[str]()
    settings = yaml.safe_load(before)
    settings["worker_nodes"][0]["pool"] = "threads"
    del settings["secrets"]["LAB_SECRET"]
    cluster.variables.write_text(yaml.safe_dump(settings, sort_keys=False))
    labapp.new_version(cluster, "threads")
    try:
        with ThreadPoolExecutor() as pool:
            release = pool.submit(cluster.make, "cluster-release")
            while not release.done():
                found = {each["id"] for each in problems(cluster)}
                if seen or "deployment-running" in found:  # until then, the inventory does differ
                    seen |= found
                time.sleep(1)
            release.result()
        assert seen == {"deployment-running"}
        assert "had the secret LAB_SECRET, which is gone" in cluster.make("cluster-rollback", code=2).stderr
    finally:
        cluster.variables.write_text(before)
        cluster.make("cluster-release")


def test_a_blank_host_replaces_a_lost_one(cluster: LabCluster) -> None:
    result = cluster.producer().send_task(ECHO, ["kept"])
    assert client.wait(result, timeout=WAIT_TIMEOUT) == "kept"
    cluster.lab("lab-destroy", "HOST=h3")
    assert "replace-a-lost-host" in first(cluster, "host-unreachable")["remedy"]["advice"]
    cluster.lab("lab-up")
    finding = first(cluster, "service-down", "rabbitmq on h3: missing")
    run_advice(finding, "broker remove")
    run_advice(finding, "up")
    cluster.healthy()
    assert cluster.producer().AsyncResult(result.id).get(timeout=WAIT_TIMEOUT) == "kept"
    assert runs_tasks(cluster)


def test_five_servers_survive_the_loss_of_two() -> None:
    with new_lab(f"{LAB}-five", 5) as cluster:
        file, lab = cluster.directory / "hosts.yml", Lab(cluster.name, ROOT)
        header, groups = file.read_text().partition("\n")[0], yaml.safe_load(file.read_text())
        for group in ("brokers", "results"):
            groups["all"]["children"][group]["hosts"] = dict.fromkeys(cluster.model.hosts)
        file.write_text(f"{header}\n{yaml.safe_dump(groups, sort_keys=False)}")
        cluster.up()
        master = session.store_master(addresses.resolved(cluster.model))
        lost = [master, min({"h1", "h2", "h3"} - {master})]
        app = cluster.producer()
        results = [app.send_task(ECHO, [number], countdown=number) for number in range(30)]
        assert client.wait(results[0], timeout=WAIT_TIMEOUT) == 0
        with contextlib.ExitStack() as stack:
            stack.callback(power.boot, lab, lost)
            power.cut(lab, lost)
            cut = time.monotonic()
            first(cluster, "host-unreachable")
            # Until the brokers give up on their peers, a query may time out for no known cause.
            eventually(
                lambda: {each["subject"] for each in problems(cluster)} == {*lost},
                what="only the lost hosts are problems",
            )
            app = cluster.producer()
            kept = [client.wait(app.AsyncResult(result.id), timeout=WAIT_TIMEOUT) for result in results]
            assert kept == [*range(30)]
            assert runs_tasks(cluster)
            MEASUREMENTS.append(
                f"two of five hosts lost: all tasks had run after {time.monotonic() - cut:.0f} s"
            )
        cluster.healthy()
