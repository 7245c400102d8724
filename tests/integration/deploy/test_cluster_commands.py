"""The main make targets, run against a live cluster."""

from __future__ import annotations

import contextlib
import json
import re
import signal
import socket
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from celery import Celery

from clusterkit.ops.build import conda, servers
from clusterkit.ops.config import network
from clusterkit.ops.health import checks
from clusterkit.ops.operations.deploy import baseline
from clusterkit.ops.operations.deploy.baseline import Baseline
from clusterkit.ops.queues import transport
from clusterkit.ops.remote import session
from clusterkit.ops.remote.session import operator_app
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from tests.support.harness import (
    BIN,
    ENVIRONMENT,
    PORT_BASE,
    ROOT,
    WAIT_TIMEOUT,
    LocalCluster,
    eventually,
    http_get,
    new_cluster,
    suspended,
)

CONSUMER_TIMEOUT = "{ok, T} = application:get_env(rabbit, consumer_timeout)"


def test_a_new_cluster_runs_the_pinned_servers(cluster: LocalCluster) -> None:
    pinned = str(conda.pinned(ROOT / servers.LOCK))
    assert f"/rabbitmq-server-{cluster.broker().version()}-" in pinned
    store = operator_app(cluster.model).backend.client
    assert f"/valkey-server-{store.info('server')['valkey_version']}-" in pinned
    prefix = conda.prefix_of(conda.pinned(ROOT / servers.LOCK)).resolve()
    for service in ("epmd", "rabbitmq", "valkey"):
        assert psutil.Process(cluster.pid_of(service)).exe().startswith(str(prefix)), service
    assert not list(prefix.glob("lib/rabbitmq/plugins/rabbitmq_mqtt*")), "unused plugins slow every start"


def test_a_release_recognizes_connection_errors_of_the_result_store(cluster: LocalCluster) -> None:
    """Celery recognizes none if kombu's Redis transport lacks a dependency, and then never reconnects."""
    code = "from celery import Celery; assert Celery(backend='redis://').backend.connection_errors"
    subprocess.run([cluster.release_bin / "python", "-I", "-c", code], check=True)


def login(user: str, vhost: str) -> dict[str, Any]:
    """Return the definitions of a user with full access to ``vhost``."""
    access = {"user": user, "vhost": vhost, "write": ".*", "read": ".*"}
    return {
        "users": [{"name": user, "password_hash": "", "tags": ["policymaker"]}],
        "permissions": [access | {"configure": ".*"}],
        "topic_permissions": [access | {"exchange": "celery"}],
    }


@pytest.fixture
def tenant(cluster: LocalCluster) -> Iterator[Callable[[], dict[str, Any]]]:
    """Add another virtual host with names like the cluster's. Yield a function that reads its definitions."""
    broker, user = cluster.administrator(), "producer-other"
    route = {"source": "celery", "destination": "io", "destination_type": "queue", "routing_key": "cpu"}
    own = {"vhost": "other", "durable": True, "auto_delete": False, "arguments": {}}
    added = login(user, "other") | {
        "policies": [{"vhost": "other", "name": "cpu", "pattern": ".", "definition": {"max-length": 7}}],
        "exchanges": [own | {"name": "celery", "type": "topic"}],
        "queues": [own | {"name": "io"}],
        "bindings": [{"vhost": "other", "arguments": {}, **route}],
    }
    broker.add_definitions({"vhosts": [{"name": "other"}], **added})

    def read() -> dict[str, Any]:
        found = broker.definitions()
        return {
            kind: [item for item in found[kind] if item.get("vhost") == "other" or item.get("name") == user]
            for kind in added
        }

    yield read
    broker.request("DELETE", "vhosts/other")
    broker.remove_user(user)


def test_second_up_reports_no_change_and_leaves_another_virtual_host_alone(
    cluster: LocalCluster, tenant: Callable[[], dict[str, Any]]
) -> None:
    before = tenant()
    assert all(before.values())
    again = cluster.make("cluster-up", "VERBOSE=1")
    assert "no change" in again.stdout
    assert "changed:" not in again.stderr
    assert "Preflight" not in again.stderr, "the baseline makes the preflight checks unnecessary"
    every_step = cluster.make("cluster-up", "FULL=1", "VERBOSE=1")
    assert tenant() == before
    assert cluster.broker().get("overview")["cluster_name"] == cluster.name
    assert "no change" in every_step.stdout
    assert "Preflight" in every_step.stderr


def test_detects_manual_changes_and_up_reverts_them(cluster: LocalCluster) -> None:
    before = Baseline.load(cluster.model)
    assert before
    home = cluster.home

    def change(*command: object) -> None:
        subprocess.run([*map(str, command)], check=True, capture_output=True)

    # Only the first difference is reported, so make the changes in reverse order of the checks.
    change(home / "bin/rabbitmqctl", "clear_policy", "-p", cluster.name, "cpu")
    assert baseline.broker_change(cluster.model, before) == "policies cpu"
    assert "policy cpu is different from the inventory" in str(cluster.status()["problems"])
    broker, added = cluster.administrator(), ["stranger", f"{cluster.name}.stranger"]
    for user in added:
        broker.add_definitions(login(user, cluster.name))
    assert baseline.broker_change(cluster.model, before) in {f"permissions {user}" for user in added}
    change("chmod", "o+r", home / "scheduler/cluster.json")
    assert before.changes(*baseline.query_hosts(cluster.model)) == {"localhost": "scheduler/cluster.json"}
    change(home / "bin/supervisorctl", "stop", "flower")
    assert before.changes(*baseline.query_hosts(cluster.model)) == {"localhost": "service flower: stopped"}
    # As after a run that failed between writing the file and loading it.
    timeout = cluster.evaluate(
        CONSUMER_TIMEOUT + ", ok = application:set_env(rabbit, consumer_timeout, 99000), T."
    )
    cluster.make("cluster-up")
    assert cluster.evaluate(CONSUMER_TIMEOUT + ", T.") == timeout
    after = Baseline.load(cluster.model)
    assert after
    assert after.broker == before.broker
    assert {user["name"] for user in broker.get("users")}.intersection(added) == {"stranger"}
    assert broker.get("users/stranger/permissions") == []
    broker.remove_user("stranger")
    assert (home / "scheduler/cluster.json").stat().st_mode & 0o777 == 0o600
    cluster.healthy()


def test_status_lists_every_worker_node_with_its_pool(cluster: LocalCluster) -> None:
    cluster.healthy()
    status = json.loads(cluster.make("cluster-status", "JSON=1").stdout)
    assert {node["name"]: node["pool"] for node in status["nodes"]} == {
        "cpu@localhost": "prefork",
        "io@localhost": "prefork",
        "default@localhost": "prefork",
    }
    assert {service["state"] for service in status["services"]} == {"running"}
    assert {"default", "cpu", "io", "celery.dead"} <= {queue["name"] for queue in status["queues"]}
    assert {queue["type"] for queue in status["queues"]} == {"quorum"}


@pytest.mark.gate
def test_status_prints_tables_by_default(cluster: LocalCluster) -> None:
    output = cluster.make("cluster-status").stdout
    for word in (
        "Services",
        "Worker nodes",
        "cpu@localhost",
        "Queues",
        "healthy",
        f"http://127.0.0.1:{PORT_BASE + 555}/",
    ):
        assert word in output


def test_status_waits_for_slow_servers_and_advises_no_outage(cluster: LocalCluster) -> None:
    servers = [psutil.Process(cluster.pid_of(name)) for name in ("rabbitmq", "valkey")]
    with suspended(servers):
        impatient = checks.status_of(cluster.model, deadline=0)
    assert impatient.unknown == ("brokers", "worker nodes", "queues")
    causes = [finding for finding in impatient.findings if finding.id == "server-suspended"]
    assert [[symptom.id for symptom in cause.symptoms] for cause in causes] == [
        ["broker-unreachable"],
        ["store-unreachable"],
    ]
    assert all(f"`kill -CONT {server.pid}`" in str(impatient.problems) for server in servers)
    with contextlib.ExitStack() as frozen:  # until the first attempt has failed
        frozen.enter_context(suspended(servers))
        patient = checks.status_of(cluster.model, deadline=WAIT_TIMEOUT, report=lambda _: frozen.close())
    assert patient.unknown == ()
    cluster.healthy()


def test_status_watch_lists_failing_tasks_until_interrupted(cluster: LocalCluster, app: Celery) -> None:
    command = [str(BIN / "clusterkit"), "cluster", "status", "--watch", "--cluster", str(cluster.directory)]
    with subprocess.Popen(command, cwd=ROOT, env=ENVIRONMENT, stdout=subprocess.PIPE, text=True) as watching:
        assert watching.stdout
        for line in watching.stdout:
            if line.startswith("failing   tasks.probes.fail: "):
                break
            if line.startswith("updated"):  # a node's first report is only the baseline, so keep sending
                app.send_task("tasks.probes.fail", ignore_result=True)
        watching.send_signal(signal.SIGINT)
        watching.communicate(timeout=WAIT_TIMEOUT)  # it may still be writing
    assert watching.returncode == 0


@pytest.mark.long
def test_status_reports_a_stopped_broker_and_a_deleted_queue_and_up_restores_them(
    cluster: LocalCluster, app: Celery
) -> None:
    with transport.connected(cluster.model) as connection, connection.channel() as channel:
        channel.queue_delete(DEAD_LETTERS)
    app.send_task("tasks.nobody.knows", queue="io")
    eventually(lambda: "cannot leave queue" in str(cluster.status()["problems"]), what="it is reported")
    supervisorctl = str(cluster.home / "bin" / "supervisorctl")
    subprocess.run([supervisorctl, "stop", "rabbitmq"], check=True, capture_output=True)
    try:
        output = cluster.make("cluster-status", code=6)
        assert "service rabbitmq on localhost: stopped" in output.stdout
        assert "did not answer" in output.stdout
        assert "unknown   brokers, worker nodes, queues" in output.stdout
        assert cluster.run_client("submit.py", "tasks.probes.echo").returncode == 6
    finally:
        cluster.apply_advice("service rabbitmq")
        cluster.apply_advice(" not declared")
    eventually(lambda: cluster.waiting(DEAD_LETTERS) == 1, what="the dead letter arrives", cluster=cluster)
    cluster.make("failed-drop", "DEAD=1", "ALL=1", "YES=1")
    cluster.healthy()


def test_probe_gets_a_reply_from_every_node_on_each_of_its_queues(cluster: LocalCluster) -> None:
    answers = json.loads(cluster.make("cluster-status", "PROBE=yes", "JSON=1").stdout)
    assert answers["complete"]
    assert {queue: list(nodes) for queue, nodes in answers["probes_ms"].items()} == {
        name: [f"{name}@localhost"] for name in ("default", "cpu", "io")
    }


@pytest.mark.gate
def test_logs_show_one_service_or_all(cluster: LocalCluster) -> None:
    assert "worker-cpu" in cluster.make("cluster-logs").stdout
    only = cluster.make("cluster-logs", "SERVICE=flower", "LINES=3").stdout.splitlines()
    assert only
    assert all(line.startswith("flower") for line in only)
    misspelt = cluster.make("cluster-logs", "SERVICE=flowr", code=2)
    assert "Did you mean 'flower'?" in misspelt.stderr


def test_logs_show_the_history_of_a_task(cluster: LocalCluster) -> None:
    failed = cluster.run_client("submit.py", "tasks.compute.fibonacci", "[-3]", "--wait")
    command = re.search(r"clusterkit logs --task (\S+)", failed.stderr)
    assert command, failed.stderr
    shown = cluster.make("cluster-logs", f"TASK={command[1]}").stdout
    assert re.search(r"received, \d+\.\d+ s after gen\d+@\S+ sent it to ", shown)
    assert "Traceback (most recent call last)" in shown
    assert "task state: FAILED since" in shown


@pytest.mark.gate
def test_suggested_restart_affects_only_the_node_that_consumes_nothing(
    cluster: LocalCluster,
) -> None:
    before = cluster.running()
    node = cluster.running_slot("worker-io").removeprefix("worker-")
    operator_app(cluster.model).control.cancel_consumer("io", destination=[f"{node}@localhost"])
    cluster.apply_advice("io@localhost: consumes nothing")
    after = cluster.running()
    assert {name for name in before if before[name] != after[name]} == {f"worker-{node}"}
    cluster.make("cluster-status", "PROBE=yes")


def test_refuses_to_remove_a_queue_that_tasks_are_routed_to(cluster: LocalCluster) -> None:
    before, good = cluster.pids(), cluster.variables.read_text()
    names = ("default", "compute", "io")
    nodes = [{"name": name, "queues": [name]} for name in names]
    cluster.settings(queues={name: {} for name in names}, worker_nodes=nodes)
    refused = cluster.make("cluster-up", code=8)
    cluster.variables.write_text(good)
    assert "tasks.compute.count_primes: queue cpu" in refused.stderr
    assert "the inventory's queues (default, compute, io)" in refused.stderr
    assert "compute" not in cluster.broker().queues()
    assert cluster.pids() == before


@pytest.mark.gate
def test_flower_target_prints_the_url_and_where_the_password_is(cluster: LocalCluster) -> None:
    output = cluster.make("flower").stdout
    assert f"http://127.0.0.1:{PORT_BASE + 555}/" in output
    assert "flower --passwords" in output


@pytest.mark.gate
def test_a_password_is_replaced_without_restarting_a_worker(cluster: LocalCluster) -> None:
    def admitted(logins: dict[str, str]) -> list[str]:
        url = f"http://127.0.0.1:{cluster.model.ports.flower}/queues"
        return [user for user in logins if http_get(url, (user, logins[user])).is_success]

    old, pids = {user: secrets.of(cluster.model).flower[user] for user in ("admin", "viewer")}, cluster.pids()
    assert admitted(old) == ["admin", "viewer"]
    cluster.make("login-rotate", "NAME=admin")
    new = json.loads(cluster.make("flower", "PASSWORDS=1", "JSON=1").stdout)["passwords"]
    assert (admitted(old), admitted(new)) == (["viewer"], ["admin", "viewer"])
    assert {name for name, pid in cluster.pids().items() if pid != pids[name]} == {"flower"}


@pytest.mark.gate
def test_everything_listens_on_loopback_only(cluster: LocalCluster) -> None:
    listening = []
    for process in cluster.processes():
        with contextlib.suppress(psutil.NoSuchProcess):  # RabbitMQ runs short commands, such as `df`
            listening += [
                connection.laddr
                for connection in process.net_connections("inet")
                if connection.status == "LISTEN"
            ]
    expected = list(network.listeners(cluster.model, cluster.model.hosts["localhost"]))
    assert len(listening) >= len(expected) >= 6
    assert {address.ip for address in listening} <= {"127.0.0.1", "::1"}


@pytest.mark.gate
def test_secrets_are_not_in_command_lines_or_readable_files(cluster: LocalCluster) -> None:
    kept = secrets.of(cluster.model)
    groups = (kept.broker, kept.results, kept.flower, kept.metrics)
    passwords = [kept.erlang_cookie, *(password for group in groups for password in group.values())]
    passwords.append((cluster.model.state_dir / "vault-password").read_text().strip())
    assert len(passwords) >= 8
    for command in map(" ".join, cluster.command_lines().values()):
        assert not [password for password in passwords if password in command]
    readable = [
        path
        for path in cluster.home.rglob("*")
        if path.is_file()
        and path.stat().st_mode & 0o077
        and "releases" not in path.parts
        and path.stat().st_size < 1_000_000
    ]
    assert not [
        path
        for path in readable
        if any(password in path.read_text(errors="replace") for password in passwords)
    ]


def test_up_reports_a_port_in_use_and_its_setting_before_any_change(tmp_path: Path) -> None:
    other = new_cluster("itest-taken", tmp_path, port_base=PORT_BASE + 1000)
    with socket.create_server(("127.0.0.1", PORT_BASE + 1000 + 379)):
        refused = other.make("cluster-up", code=4)
    assert str(PORT_BASE + 1000 + 379) in refused.stderr
    assert "ports.results" in refused.stderr
    assert re.search(r"group_vars/all\.yml:\d+", refused.stderr)
    assert not (other.home / "data").exists()
    other.make("cluster-destroy", "YES=1")


@pytest.mark.long
def test_a_refused_first_release_leaves_only_the_servers_and_the_next_up_uses_them(tmp_path: Path) -> None:
    other = new_cluster("itest-refused", tmp_path, port_base=PORT_BASE + 1000, celery_app="tasks.missing:app")
    try:
        refused = other.make("cluster-up", code=8)
        assert "tasks.missing" in refused.stderr
        assert "the app failed to load" in refused.stderr
        assert "broker and result store keep running" in refused.stderr
        servers = {service.name: service.pid for service in checks.services(other.model)}
        assert servers.keys() == {"epmd", "rabbitmq", "valkey"}
        assert not session.monitor(other.model).queues(), "the queues may depend on the app"
        status = other.status()
        assert status["problems"][0].startswith("no release is deployed")
        assert "restart worker" not in str(status)
        other.variables.write_text(other.variables.read_text().replace("tasks.missing", "tasks.app"))
        other.up()
        other.healthy()
        assert other.pid_of("rabbitmq") == servers["rabbitmq"]
    finally:
        other.make("cluster-destroy", "YES=1")


@pytest.mark.long
def test_two_clusters_run_side_by_side_and_one_can_be_destroyed(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    node = {"name": "only", "pool": "solo", "queues": ["default", "cpu", "io"]}
    other = new_cluster("itest-two", tmp_path, port_base=PORT_BASE + 1000, worker_nodes=[node])
    try:
        other.up()
        cluster.healthy()
        other.healthy()
        socket_directories = set(Path("/tmp").glob("clusterkit-*"))  # noqa: S108
    finally:
        other.make("cluster-destroy", "YES=1")
    assert other.processes() == []
    assert not other.home.exists()
    for port in other.model.ports.model_dump().values():
        with socket.socket() as probe:
            assert probe.connect_ex(("127.0.0.1", port)) != 0
    cluster.healthy()
    assert all(path.exists() for path in socket_directories if str(cluster.home) in str(path))


@pytest.mark.gate
def test_destroy_requires_confirmation(cluster: LocalCluster) -> None:
    unconfirmed = cluster.make("cluster-destroy", code=2)
    assert f"clusterkit cluster destroy --yes --cluster {cluster.directory}" in unconfirmed.stderr
    for kind in ("tasks in queue default", "failed tasks", "results", "tasks in the history"):
        assert re.search(rf"  {kind}: (at least )?\d", unconfirmed.stderr)
    cluster.healthy()


def test_cli_runs_as_a_module_and_help_has_examples() -> None:
    for arguments in (["--help"], ["cluster", "up", "--help"], ["cluster", "status", "--help"]):
        done = subprocess.run(
            [ROOT / ".venv/bin/python", "-m", "clusterkit", *arguments],
            capture_output=True,
            text=True,
            check=True,
        )
        assert "Examples" in done.stdout or arguments == ["--help"]
