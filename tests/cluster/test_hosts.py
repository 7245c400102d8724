"""A cluster on three hosts: clustering, isolation, and adding, skipping and removing a host."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
from celery import Celery

from clusterkit.ops.config import addresses
from clusterkit.ops.operations.deploy import baseline
from clusterkit.ops.operations.deploy.baseline import Baseline
from clusterkit.ops.operations.deploy.credentials import Credentials
from clusterkit.ops.state.credentials import app_environment, secrets
from clusterkit.runtime import client
from tests.support.harness import BIN, ENVIRONMENT, ROOT, WAIT_TIMEOUT, disown, eventually
from tests.support.inputs import vaults
from tests.support.lab import labapp
from tests.support.lab.labcluster import MEASUREMENTS, LabCluster, up_result
from tests.support.lab.operators import Operator
from tests.support.stock import plainprocess

BROKERS = WORKERS = ("h1", "h2", "h3")


def test_status_shows_the_result_store_master(cluster: LabCluster) -> None:
    master = cluster.healthy()["store_master"]
    assert master in cluster.model.group("results")
    assert f"results   the master is on {master}\n" in cluster.make("cluster-status").stdout


def test_metrics_cover_every_worker_node_and_certificate(cluster: LabCluster) -> None:
    def good(name: str, label: str) -> set[str]:
        output = json.loads(cluster.make("cluster-metrics", "JSON=yes").stdout)
        return {record["labels"][label] for record in output if record["name"] == name and record["value"]}

    def every(name: str, label: str, wanted: set[str]) -> None:
        eventually(lambda: good(name, label) == wanted, what=f"{name} for each {label}", cluster=cluster)

    every("clusterkit_node_up", "node", {name for name, _ in cluster.model.expected_nodes()})
    every("clusterkit_certificate_expiry_timestamp_seconds", "host", set(BROKERS))


@pytest.mark.gate
def test_every_quorum_queue_has_a_member_on_each_broker(cluster: LabCluster) -> None:
    broker = cluster.broker()
    for queue in broker.queues().values():
        if queue.type == "quorum":
            assert len(queue.members) == len(BROKERS), queue


@pytest.mark.gate
def test_no_secret_appears_in_command_lines_or_logs(cluster: LabCluster) -> None:
    kept = vars(secrets.of(cluster.model))
    given = app_environment.load(cluster.model)
    passwords = [
        *(*kept["broker"].values(), *kept["results"].values()),
        *(*kept["flower"].values(), *kept["metrics"].values()),
        *filter(None, [given.services["scheduler"].get("LAB_SECRET"), *given.to_ansible().values()]),
    ]
    for host in cluster.model.hosts:
        seen = cluster.on(host, "ps axww -o args; journalctl --namespace=+clusterkit --quiet --boot")
        assert not [password for password in passwords if password in seen], host


def test_app_environment_variables_reach_the_hosts_unchanged(cluster: LabCluster) -> None:
    given = dict(app_environment.load(cluster.model).services["scheduler"])
    del given["LAB_KEY"]  # a file
    for host in WORKERS:
        seen = cluster.on(host, "cat /proc/[0-9]*/environ 2>/dev/null | tr '\\0' '\\n'")
        assert {f"{name}={value}" for name, value in given.items()} <= set(seen.splitlines()), host


@pytest.mark.gate
def test_a_secret_file_is_readable_only_inside_its_node(cluster: LabCluster) -> None:
    host = WORKERS[0]
    pid = cluster.on(host, f"systemctl show --value --property MainPID {cluster.unit(host, 'cpu')}").strip()
    path = cluster.on(host, f"tr '\\0' '\\n' </proc/{pid}/environ | sed -n 's/^LAB_KEY=//p'").strip()
    inside = f"nsenter --mount --target {pid}"
    assert cluster.on(host, f"{inside} runuser -u clusterkit-worker cat {path}") == "key-of-the-lab\n"
    cluster.on(host, f"{inside} runuser -u nobody cat {path}", code=1)
    cluster.on(host, f"runuser -u clusterkit-worker cat {path}", code=1)


def test_hook_runs_on_the_first_worker_host_as_the_worker_user(cluster: LabCluster) -> None:
    assert cluster.on(WORKERS[0], "cat /opt/clusterkit/worker/state/migrated-by") == "clusterkit-worker\n"


@pytest.mark.gate
def test_worker_node_can_write_only_to_its_writable_directories(cluster: LabCluster) -> None:
    find = f"systemctl show --value --property MainPID {cluster.unit(WORKERS[0], 'cpu')}"
    as_the_node = f"nsenter --mount --target {cluster.on(WORKERS[0], find).strip()}"
    cluster.on(WORKERS[0], f"{as_the_node} runuser -u clusterkit-worker touch /srv/reports/one")
    cluster.on(WORKERS[0], f"{as_the_node} touch /srv/another", code=1)


@pytest.mark.gate
def test_a_tasks_process_differs_from_a_plain_workers_only_as_listed(
    cluster: LabCluster, app: Celery
) -> None:
    facts = app.send_task(plainprocess.TASK, queue="cpu").get(timeout=WAIT_TIMEOUT)
    for name in (*labapp.SETTINGS["environment"], *labapp.SETTINGS["secrets"]):
        del facts[f"variable {name}"]
    script = plainprocess.script(f"{cluster.model.home}/releases/current/venv")
    releases = f"{cluster.model.home}/releases"
    prepare = (
        f"chmod o+x {releases} && useradd --create-home plain && cat >/home/plain/run <<'END'\n{script}\nEND"
    )
    with cluster.changed("h1", prepare, f"chmod o-x {releases}; userdel --force --remove plain"):
        cluster.on("h1", "systemd-run --wait --uid=plain sh -c 'sh /home/plain/run >/home/plain/printed'")
        plainprocess.assert_differences_are_listed(
            "systemd", facts, cluster.on("h1", "cat /home/plain/printed")
        )


@pytest.mark.gate
def test_another_user_reads_what_a_task_wrote_but_no_secret(cluster: LabCluster, app: Celery) -> None:
    path = "/srv/reports/march/total"
    host = app.send_task("write", [path, "a report"], queue="cpu").get(timeout=WAIT_TIMEOUT)
    password = urlsplit(
        json.loads(cluster.on(host, "cat /opt/clusterkit/worker/cluster.json"))["broker_url"].split(";")[0]
    ).password
    search = (
        f"grep -rlsF --exclude-dir=releases -e 'a report' -e -of-the-lab -e 'PRIVATE KEY' -e '{password}'"
        " -e CLUSTERKIT_ENVIRONMENT= /srv /opt/clusterkit /etc/clusterkit /etc/systemd/system /run/clusterkit"
        " /tmp /var/tmp /dev/shm /proc/[0-9]*/environ"
    )
    assert "/opt/clusterkit/worker/cluster.json" in cluster.on(host, search, code=None), "root finds secrets"
    assert cluster.on(host, f"runuser -u nobody -- {search}", code=None).split() == [path]
    read = "test -r /opt/clusterkit/releases/current/venv/pyvenv.cfg"
    cluster.on(host, f"runuser -u clusterkit-worker -- {read}")
    cluster.on(host, f"runuser -u nobody -- {read}", code=1)


def test_systemd_keeps_a_node_running_after_an_out_of_memory_kill(cluster: LabCluster) -> None:
    show = f"systemctl show --value --property OOMPolicy {cluster.unit(WORKERS[0], 'cpu')}"
    assert cluster.on(WORKERS[0], show).strip() == "continue"


def test_only_the_node_with_devices_sees_them_and_it_sees_no_others(cluster: LabCluster) -> None:
    def seen_by(node: str) -> set[str]:
        find = f"systemctl show --value --property MainPID {cluster.unit('h1', node)}"
        return set(cluster.on("h1", f"ls /proc/$({find})/root/dev").split())

    assert seen_by("io") - seen_by("cpu") == {"nvidia1", "nvidiactl", "nvidia-uvm", "nvidia-uvm-tools"}
    assert "nvidia0" in set(cluster.on("h1", "ls /dev").split()) - seen_by("io")
    cluster.on("h1", f"flock --nonblock --conflict-exit-code 9 {labapp.GPU} true", code=9)  # it is open


def test_celery_inspect_ping_reaches_every_node_with_operator_credentials(cluster: LabCluster) -> None:
    def answered() -> set[str]:
        done = subprocess.run(
            [
                *(str(BIN / "celery"), "--app", "clusterkit.runtime.app:app"),
                *("inspect", "ping", "--json", "--timeout", "5"),
            ],
            env={**ENVIRONMENT, "CLUSTERKIT_CONFIG": str(cluster.model.operator_file)},
            capture_output=True,
            text=True,
            check=False,
            timeout=WAIT_TIMEOUT,
        )
        if "No nodes replied" in done.stdout + done.stderr:
            return set()
        assert done.returncode == 0, done.stderr
        return set(json.loads(done.stdout))

    expected = {name for name, _ in cluster.model.expected_nodes()}
    eventually(lambda: answered() == expected, what="all have answered in time", cluster=cluster)


def test_client_scripts_run_unchanged(cluster: LabCluster, tmp_path: Path) -> None:
    text = tmp_path / "text"
    text.write_text("no task is lost no task is lost twice\n" * 100)
    counted = cluster.run_client("wordcount.py", str(text), "--json")
    assert counted.returncode == 0, counted.stderr
    words = json.loads(counted.stdout)
    assert words["task"] == words["lost"] == 200
    fibonacci = cluster.run_client("fibonacci.py", "30", "31")
    assert (fibonacci.returncode, "832040" in fibonacci.stdout) == (0, True), fibonacci.stderr


def test_delayed_task_is_not_held_up_by_a_later_high_priority_task(app: Celery) -> None:
    first = app.send_task("tasks.probes.echo", [1], countdown=8)
    client.wait(app.send_task("tasks.probes.echo", [2], countdown=5), timeout=WAIT_TIMEOUT)
    urgent = app.send_task("tasks.probes.echo", [3], countdown=8, priority=9)
    assert [client.wait(result, timeout=WAIT_TIMEOUT) for result in (urgent, first)] == [3, 1]
    assert first.date_done < urgent.date_done


@pytest.fixture(scope="module")
def ben(cluster: LabCluster, tmp_path_factory: pytest.TempPathFactory) -> Operator:
    """A second operator, whose clone is from before h4 was added."""
    return Operator(cluster.name, cluster.directory).clone(tmp_path_factory.mktemp("team") / "ben")


@pytest.fixture(scope="module")
def fourth_host(cluster: LabCluster, ben: Operator) -> Iterator[Callable[[], object]]:
    """Add the blank host h4 to `workers` and `schedulers`. Yield the undo function."""
    file = cluster.directory / "hosts.yml"
    before = file.read_text()
    cluster.lab("lab-up", "HOSTS=4")  # also moves services to h4, which is undone here
    (line,) = re.findall(r"    h4: .*\n", file.read_text())
    added = before.replace("  children:", f"{line}  children:")
    added = re.sub(r"schedulers: .*", "schedulers: {hosts: {h1: {}, h3: {}, h4: {}}}", added)
    file.write_text(added.replace("workers: {hosts: {", "workers: {hosts: {h4: {}, "))
    yield lambda: file.write_text(before)
    is_deployed = file.read_text() != before
    cluster.lab("lab-destroy", "HOST=h4")
    file.write_text(before)
    if is_deployed:
        cluster.up()


@pytest.mark.usefixtures("fourth_host")
def test_adding_a_blank_worker_host_restarts_nothing_on_the_others(cluster: LabCluster) -> None:
    before = cluster.service_pids()
    result = up_result(cluster.make("cluster-up", "JSON=1"))
    MEASUREMENTS.append(f"a fourth host: {result['seconds']} s")
    assert "h4" in result["changed_hosts"]
    assert "h4" in {answer.partition("@")[2] for answer in result["probes_ms"]["cpu"]}
    assert before.items() < cluster.service_pids().items()


@pytest.mark.usefixtures("fourth_host")
def test_an_outdated_clone_cannot_undo_the_new_host_and_its_status_reports_it(ben: Operator) -> None:
    for command in ("up", "release"):
        refused = ben.run(command, code=4)[1]
        assert "remove host h4" in refused
        assert "--force" in refused

    def problems() -> dict[str, str]:
        return {node["name"]: node["problem"] for node in ben.status()["nodes"] if node["problem"]}

    eventually(lambda: problems() == {"cpu@h4": "is not in the inventory"}, what="only h4 is reported")


@pytest.mark.long
@pytest.mark.usefixtures("fourth_host")
def test_up_skips_a_dead_host_and_a_rollback_catches_it_up(cluster: LabCluster, app: Celery) -> None:
    cluster.up()  # deploys to h4 if this test runs alone
    source = cluster.root / labapp.source(cluster) / "ledger" / "app.py"
    before = source.read_text()
    labapp.new_version(cluster, "without-h4")
    try:
        with cluster.stopped("h4"):
            assert "clusterkit up --skip-unreachable" in cluster.make("cluster-up", code=4).stderr
            assert "clusterkit release --skip-unreachable" in cluster.make("cluster-release", code=4).stderr
            cluster.make("cluster-up", "SKIP_UNREACHABLE=yes")
            assert "skipping the unreachable hosts h4" in cluster.make("cluster-plan").stderr
    finally:
        source.write_text(before)
    _check_h4_is_paused(cluster, app)
    cluster.make("cluster-rollback")
    cluster.healthy()
    cluster.make("cluster-release")  # ends the pin of the rollback
    cluster.up()


@pytest.mark.usefixtures("fourth_host")
def test_a_host_that_leaves_a_group_loses_only_that_groups_services(cluster: LabCluster) -> None:
    file, before = cluster.directory / "hosts.yml", cluster.service_pids()
    file.write_text(file.read_text().replace("h3: {}, h4: {}}}", "h3: {}}}"))
    cluster.up()
    del before["h4", "scheduler"]
    assert cluster.service_pids() == before
    assert cluster.on("h4", "cd /opt/clusterkit && ls */cluster.json").split() == ["worker/cluster.json"]


@pytest.mark.usefixtures("fourth_host")
def test_a_replica_that_leaves_the_result_store_is_deleted(cluster: LabCluster, app: Celery) -> None:
    file, master = cluster.directory / "hosts.yml", cluster.healthy()["store_master"]
    old = next(host for host in cluster.model.group("results") if host != master)
    sent = app.send_task("tasks.probes.echo", ["kept"])
    assert client.wait(sent, timeout=WAIT_TIMEOUT) == "kept"
    before = file.read_text()
    for host, text in ((old, re.sub(f"(results: .*){old}", r"\1h4", before)), ("h4", before)):
        file.write_text(text)
        assert f"{host} has left results: its server was a replica" in cluster.make("cluster-up").stderr
        assert cluster.on(host, "find /opt/clusterkit /etc/systemd/system -name '*clusterkit-valkey*'") == ""
        cluster.on(host, "cd /opt/clusterkit && test ! -e valkey && test ! -e bin/valkey-cli")
        cluster.healthy()
    assert client.wait(app.AsyncResult(sent.id), timeout=WAIT_TIMEOUT) == "kept"


def _check_h4_is_paused(cluster: LabCluster, app: Celery) -> None:
    def status_with_h4() -> dict[str, Any] | None:
        status = cluster.status()
        known = [node for node in status["nodes"] if node["name"] == "cpu@h4" and node["pauses"].get("known")]
        return status | {"h4": known[0]} if known else None

    eventually(status_with_h4, what="the old node on h4 is back", cluster=cluster)
    sent = [app.send_task("tasks.probes.echo", [number], queue="cpu") for number in range(20)]
    assert [client.wait(result, timeout=WAIT_TIMEOUT) for result in sent] == list(range(20))
    status = eventually(status_with_h4, what="the old node on h4 answers", cluster=cluster)
    assert status
    assert status["h4"]["done"] == 0
    assert re.search("host h4 missed a deployment .* consumes nothing", "\n".join(status["problems"]))
    log = "journalctl --namespace=clusterkit --quiet --unit clusterkit-scheduler --lines 20"
    eventually(
        lambda: "missed a deployment" in cluster.on("h4", log), what="the old scheduler waits", every=1
    )


@pytest.mark.usefixtures("fourth_host")
def test_firewall_blocks_workers_from_internal_broker_ports(cluster: LabCluster) -> None:
    ports = cluster.model.ports
    reach = "python3 -c \"import socket; socket.create_connection(('{}', {}), timeout={})\""
    broker = cluster.model.listen_address("h1")
    cluster.on("h4", reach.format(broker, ports.amqp, 60))
    for port in (ports.distribution, ports.epmd, ports.management):
        assert "imed out" in cluster.on("h4", reach.format(broker, port, 2), code=None)
    cluster.on("h2", reach.format(broker, ports.distribution, 60))


@pytest.mark.usefixtures("fourth_host")
def test_power_failure_of_a_worker_host_loses_no_task(cluster: LabCluster) -> None:
    ledger = cluster.drill("worker-host-off")
    assert ledger["delays"]["during"]["longest"] > 5  # the broker delivers to the half-open connection


def test_detects_manual_changes_and_repairs_them_while_removing_a_worker_host(
    cluster: LabCluster, fourth_host: Callable[[], object]
) -> None:
    before = Baseline.load(cluster.model)
    assert before
    table = f"inet clusterkit_{cluster.name}"
    unit = f"clusterkit-names-{cluster.name}.service"
    # Only the first change of each host is reported, by path, so they are made in reverse order.
    for host, command, expected in (
        ("h4", "echo hello hold | dpkg --set-selections", "h4: /var/lib/dpkg/status"),
        ("h3", f"nft flush table {table}", "h3: firewall"),
        ("h2", f"systemctl disable {unit}", f"h2: /etc/systemd/system/.*/{unit}"),
        ("h1", "echo 192.0.2.1 stranger >>/etc/hosts", "h1: /etc/hosts"),
        ("h1", "chmod o+r /etc/clusterkit/*.env", "h1: /etc/clusterkit/.*env"),
    ):
        cluster.on(host, command)
        changes = before.changes(*baseline.query_hosts(cluster.model))
        assert re.match(expected, f"{host}: {changes.get(host)}"), changes
    findings = json.loads(cluster.make("cluster-doctor", "DRIFT=yes", "JSON=yes", code=7).stdout)["findings"]
    seen = {finding["what"].split()[0]: finding["seen"] for finding in findings if finding["rule"] == "drift"}
    assert sorted(seen) == ["h1", "h2", "h3", "h4"]
    assert (seen["h4"], seen["h3"]) == ("packages (changed)", "firewall (changed)")
    assert "CVE-2026-66079" in str(
        [finding for finding in findings if finding["rule"] == "exposed-server-vulnerable"]
    )
    fourth_host()
    result = up_result(cluster.make("cluster-up", "JSON=1"))
    assert "cpu@h4" not in result["probes_ms"]["cpu"]
    cluster.on("h4", "pgrep --full '[c]elery '", code=1)
    assert cluster.on("h4", "find /etc/systemd/system -name 'clusterkit-worker*'") == ""
    left = cluster.on("h4", "cd /opt/clusterkit && find . /etc/clusterkit -type f ! -path '*/state/*'")
    host_names = f"/etc/clusterkit/names-{cluster.name}"  # its block of /etc/hosts, which is no secret
    assert sorted(left.split()) == ["./ca.pem", "./cluster", host_names]
    assert cluster.on("h1", "find /etc/clusterkit -name '*.env' -perm /o+r") == ""
    assert "dport" in cluster.on("h3", f"nft list table {table}")
    cluster.on("h2", f"systemctl is-enabled {unit}")
    cluster.healthy()


def test_a_host_of_another_cluster_is_refused(cluster: LabCluster, tmp_path: Path) -> None:
    other = tmp_path / "other"
    subprocess.run(["cp", "-r", str(cluster.directory), str(other)], check=True)
    (other / "vault.yml").unlink()
    disown(other.name)
    hosts = other / "hosts.yml"  # it names the lab's SSH key by a relative path
    hosts.write_text(hosts.read_text().replace("{{ inventory_dir }}", str(cluster.directory)))
    done = subprocess.run(
        ["make", "cluster-up", f"CLUSTER={other}"],
        cwd=ROOT,
        env=ENVIRONMENT,
        capture_output=True,
        text=True,
        check=False,
        timeout=WAIT_TIMEOUT,
    )
    assert "Error 4" in done.stderr
    assert f"belongs to the cluster '{cluster.name}'" in done.stderr


@contextlib.contextmanager
def as_second_checkout(cluster: LabCluster, aside: Path) -> Iterator[None]:
    """Simulate a second checkout: hide the cluster's state and vault password, except for the SSH keys."""
    state = cluster.model.state_dir
    shutil.move(state, aside)
    try:
        shutil.copytree(aside / "lab", state / "lab")
        yield
    finally:
        shutil.rmtree(state, ignore_errors=True)
        shutil.move(aside, state)


def test_a_second_checkout_cannot_change_the_hosts(cluster: LabCluster, tmp_path: Path) -> None:
    model = cluster.model
    command = f"cat {model.home}/ca.pem; systemctl show --property=MainPID clusterkit-rabbitmq"
    before = cluster.on("h1", command)
    vault = cluster.directory / "vault.yml"
    ours = vault.read_bytes()
    with as_second_checkout(cluster, tmp_path / "state"):
        refused = [cluster.make("cluster-status", code=4).stderr]
        assert (model.state_dir / "releases.json").read_text() == (
            tmp_path / "state/releases.json"
        ).read_text()
        refused.append(cluster.make("cluster-up", code=4).stderr)
        refused.append(cluster.make("cluster-destroy", "YES=1", code=4).stderr)
        assert not (model.state_dir / "vault-password").exists()
        assert vault.read_bytes() == ours
        # Simulate a checkout that deployed a cluster of the same name to other hosts.
        other = vaults.writable(model.model_copy(update={"root": tmp_path, "directory": tmp_path}))
        Credentials.load(addresses.resolved(other))
        shutil.copy(other.state_dir / "vault-password", model.state_dir)
        try:
            shutil.copy(tmp_path / "vault.yml", vault)
            foreign = cluster.make("cluster-restart", "SERVICE=rabbitmq", code=4).stderr
        finally:
            vault.write_bytes(ours)
    assert all("needs a vault password" in output for output in refused)
    assert "does not match the hosts" in foreign
    assert cluster.on("h1", command) == before
