"""The life of one cluster, from its deployment to a takeover. The tests are its steps, and run in order.

Tasks are sent during each rollout and fault, and every task that the broker confirmed must get its result.
The faults come after the step in which `up` must change nothing, because they move the queues' leaders.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import re
import shutil
import ssl
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import httpx
import pytest
from celery import Celery
from celery.result import AsyncResult

from clusterkit.ops.config import urls
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime import client
from clusterkit.runtime.contract.logins import PROXY, PROXY_HEADER
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.errors import ClusterkitError
from tests.support.clusters.load import Execution, Load, has_started
from tests.support.commands import execchecks
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.lab import labapp, labimage, powercut, scriptinventory
from tests.support.lab.labcluster import MEASUREMENTS, LabCluster, up_result
from tests.support.lab.operators import Operator
from tests.support.lab.stolen_secrets import locking_out, losing_nothing

pytestmark = pytest.mark.gate
ECHO = "tasks.probes.echo"
#: The duration in seconds of the long tasks during a release (two per host). The other tasks take 10 ms.
LONG = 60.0
#: The window for measuring capacity, in consecutive tasks (10 s of load). Every serving host runs some.
MANY = 50


class Ledger:
    """A producer that sends a numbered task every second, and remembers those that the broker confirmed."""

    def __init__(self, cluster: LabCluster) -> None:
        self.confirmed: list[tuple[str, int]] = []
        self.refused = 0
        self._cluster = cluster
        self._checked = 0
        self._sending = threading.Lock()
        self.connect()

    def connect(self) -> None:
        """Load the cluster's current credentials."""
        self._app = client.connect(path=self._cluster.model.state_dir / "client.json", timeout=WAIT_TIMEOUT)

    def send_until(self, stop: threading.Event) -> None:
        for number in itertools.count():
            if stop.wait(1):
                return
            with self._sending:
                try:
                    sent = self._app.send_task(ECHO, [number], queue=("default", "cpu")[number % 2])
                    self.confirmed.append((sent.id, number))
                except ClusterkitError:
                    self.refused += 1

    def settle(self) -> None:
        """Wait until another task is confirmed, then assert that every confirmed task has its result."""
        before = len(self.confirmed)
        eventually(lambda: len(self.confirmed) > before, what="a task is confirmed", cluster=self._cluster)
        self._check()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Check all results, and send nothing during the block."""
        with self._sending:
            self._check()
            yield

    def _check(self) -> None:
        app = self._cluster.producer()
        for task, number in self.confirmed[self._checked :]:
            assert client.wait(app.AsyncResult(task), timeout=WAIT_TIMEOUT) == number
            self._checked += 1


@pytest.fixture
def ledger(cluster: LabCluster) -> Iterator[Ledger]:
    """A producer that sends tasks during the test. Each confirmed task must get its result."""
    made, stop = Ledger(cluster), threading.Event()
    with ThreadPoolExecutor(1) as pool:
        sending = pool.submit(made.send_until, stop)
        try:
            yield made
            made.settle()
        finally:
            stop.set()
        sending.result()


def test_deployment_installs_the_missing_package_and_runs_no_service_of_the_distribution(
    cluster: LabCluster,
) -> None:
    cluster.healthy()
    units = " ".join(labimage.disabled_services())
    for host in cluster.model.hosts:
        installed = 0 if host in cluster.model.group("monitors") else 1
        cluster.on(host, f"dpkg --status {labimage.LEFT_OUT}", code=installed)
        states = cluster.on(host, f"systemctl show --value --property ActiveState,UnitFileState {units}")
        assert set(states.split()) == {"inactive", "disabled"}, host


def test_a_rolling_release_from_a_fresh_clone_leaves_no_gap_in_capacity(
    cluster: LabCluster, tmp_path: Path
) -> None:
    labapp.new_version(cluster, "two")
    ann = Operator(cluster.name, cluster.directory)
    ben = ann.clone(tmp_path / "ben")
    workers = cluster.model.group("workers")
    monitoring = cluster.service_pids("flower", "metrics")
    with Load(cluster, queue="cpu", rate=5, long=(LONG,) * (2 * len(workers))) as load:
        eventually(lambda: has_started(load, 10), what="tasks run", cluster=cluster, every=1)
        output, log = ben.run("release", "--json")
        released = json.loads(output)
        through = load.sent
        eventually(lambda: has_started(load, through + 20), what="tasks run on", cluster=cluster, every=1)
    eventually(load.done, what=f"all end, but {load.lost()}", cluster=cluster, every=1)
    executions = load.executions()
    lowest, of = capacity(executions, len(workers))
    MEASUREMENTS.append(
        f"a rolling release of {of} worker hosts in {released['seconds']:.0f} s: {load.sent} tasks,"
        f" {len(load.lost())} lost, {len(load.twice())} run twice, {longest_pause(executions):.1f} s"
        f" the longest gap between task starts, at least {lowest} of {of} hosts at work in any {MANY} tasks"
    )
    assert (load.lost(), load.twice()) == ([], [])
    assert lowest >= of - 1, MEASUREMENTS[-1]
    assert {execution.version for execution in executions if execution.number > through} == {"two"}
    # Its new nodes would have exited if the old ones still held the GPU (`labapp`).
    assert re.search(r"left out io\S*@h1: it has stop_first", log)
    history = ann.history()  # also brings Ben's release into this checkout's state
    assert history[-1] == ("ben", "release", "ok")
    assert ben.history() == history
    assert monitoring
    assert cluster.service_pids("flower", "metrics") == monitoring, "only the app's code changed"
    cluster.healthy()


def test_exec_runs_as_the_node_in_the_new_release(cluster: LabCluster) -> None:
    command = execchecks.Exec.on(cluster, "--host", "h2")
    done = command.run("sh", "-c", 'id -un; echo "$LAB_PLAIN $LAB_SECRET"; cat "$LAB_KEY"; echo $VIRTUAL_ENV')
    plain = labapp.SETTINGS["environment"]["LAB_PLAIN"]
    release = cluster.on("h2", f"readlink -f {cluster.model.home}/releases/current/venv")
    assert done.stdout == f"clusterkit-worker\n{plain} hunter2-of-the-lab\nkey-of-the-lab\n{release}", (
        done.stderr
    )
    command.check_signals()


def test_a_full_up_changes_nothing_but_loads_the_certificates_that_a_failed_run_has_written(
    cluster: LabCluster, tmp_path: Path
) -> None:
    """The same hosts come from a script, as in a team's own Ansible project."""
    model = cluster.model
    host = model.group("monitors")[0]

    def served() -> list[str]:
        ports = (model.ports.amqp, model.ports.flower)
        return [ssl.get_server_certificate((model.listen_address(host), port)) for port in ports]

    # The state that such a run leaves: the right files, and servers with other certificates.
    wanted, broker, proxy = served(), f"{model.home}/rabbitmq/tls", f"{model.home}/proxy/tls"
    cluster.install_expiring_certificate(host, timedelta(days=300))
    cluster.on(host, f"cp -a {proxy} /root/tls && cp {broker}/*.pem {proxy}")
    cluster.on(host, "systemctl kill --kill-whom=main --signal=HUP clusterkit-proxy")
    eventually(lambda: not set(served()) & set(wanted), what="both servers have another certificate")
    cluster.on(host, f"cp /root/tls/* {broker} && cp /root/tls/* {proxy} && rm -r /root/tls")
    with scriptinventory.used(cluster, tmp_path):
        done = cluster.make("cluster-up", "JSON=1", "FULL=1")
    warning = f"has known vulnerabilities, and {labapp.worker_network(cluster)} can reach it: CVE-2026-66079"
    assert f"RabbitMQ 4.0.5 {warning}" in done.stderr, "from the preflight"
    result = up_result(done)
    MEASUREMENTS.append(f"no change, every step: {result['seconds']} s")
    assert result["changes"] == 0, result
    eventually(lambda: served() == wanted, what="both servers have the deployed certificate")


@pytest.mark.long
@pytest.mark.usefixtures("ledger")
def test_release_that_fails_to_start_stops_at_the_canary(cluster: LabCluster) -> None:
    def pids() -> dict[tuple[str, str], int]:
        services = cluster.healthy()["services"]  # any other status may lack a slow host
        running = (
            service
            for service in services
            if service["name"].startswith("worker-") and service["state"] == "running"
        )
        return {(task["host"], task["name"]): task["pid"] for task in running}

    before, module = pids(), cluster.root / labapp.source(cluster) / "ledger" / "app.py"
    working = module.read_text()
    labapp.new_version(
        cluster,
        "broken",
        "from celery.signals import worker_init",
        "worker_init.connect(lambda **_: exit(3), weak=False)",
    )
    canary = labapp.GPU_HOSTS[-1]
    refused = cluster.make("cluster-release", f"CANARY={canary}", code=8)
    module.write_text(working)
    assert f"failed on the canary {canary}" in refused.stderr
    after = pids()
    (stopped_first,) = (key for key in before if key[0] == canary and key[1].startswith("worker-io"))
    assert f"{stopped_first[1]} had been stopped, and was started again" in refused.stderr
    assert after.pop(stopped_first) != before.pop(stopped_first)
    assert after == before


def test_draining_a_host_under_load_runs_every_task_exactly_once(cluster: LabCluster, app: Celery) -> None:
    host = cluster.model.group("workers")[-1]
    long = [app.send_task("tasks.probes.sleep", [10], queue="cpu") for _ in range(8)]
    short = [app.send_task("tasks.probes.sleep", [0.2], queue="default") for _ in range(40)]
    started = time.monotonic()
    done = cluster.make("host-drain", f"HOST={host}", "REASON=a test")
    MEASUREMENTS.append(f"{host} drained under load: {time.monotonic() - started:.0f} s")
    assert re.search(rf"cpu(\.b)?@{host}", done.stdout)  # a release changes the node's slot
    try:
        assert [client.wait(result, timeout=WAIT_TIMEOUT) for result in long] == [10] * 8
        assert [client.wait(result, timeout=WAIT_TIMEOUT) for result in short] == [0.2] * 40
        eventually(  # a worker logs success only after storing the result
            lambda: completions(cluster, [*long, *short]) == {1: 48},
            what="each task has finished once",
            every=1,
        )
        assert not cluster.on(host, "pgrep --full '[c]elery.* worker '", code=None).strip()
        status = cluster.healthy()
        assert [mark["host"] for mark in status["drained"]] == [host]
    finally:
        cluster.make("host-undrain", f"HOST={host}")
    status = cluster.healthy()
    assert f"cpu@{host}" in {logical(node["name"]) for node in status["nodes"]}
    assert status["drained"] == []


@pytest.mark.usefixtures("ledger")
def test_cluster_survives_the_loss_of_any_one_host(cluster: LabCluster, app: Celery) -> None:
    """The lost host has a broker, a result store, worker nodes and the active scheduler."""
    acquired = {host: lock_acquired(cluster, host) for host in cluster.model.group("schedulers")}
    standby, active = sorted(acquired, key=acquired.__getitem__)
    with cluster.stopped(active):
        sent = [app.send_task("tasks.compute.fibonacci", [number]) for number in range(1, 9)]
        values = [client.wait(result, timeout=WAIT_TIMEOUT) for result in sent]
        eventually(
            lambda: lock_acquired(cluster, standby) > acquired[active],
            every=2,
            what="the other scheduler is active",
            cluster=cluster,
        )
    assert values == [1, 1, 2, 3, 5, 8, 13, 21]
    cluster.healthy()


def test_returns_from_a_power_cut_with_all_that_it_had_confirmed(cluster: LabCluster) -> None:
    """All hosts return, and no command runs. `test_repair.py` has the cut that needs a command."""
    powercut.cut(cluster)


@pytest.mark.long
@pytest.mark.usefixtures("ledger")
def test_expiring_certificate_fails_the_status_and_is_renewed_when_due(
    cluster: LabCluster, app: Celery
) -> None:
    before, other = cluster.pids_without_sentinel(), cluster.broker_certificate("h2")
    cluster.install_expiring_certificate("h1", timedelta(days=30, hours=1))

    def days_left() -> dict[tuple[str, str], int]:
        found = cluster.status()["certificates"]["hosts"]
        days = {(record["host"], record["server"]): record["days_left"] for record in found}
        return days if days["h1", "amqp"] and days["h2", "amqp"] else {}

    def printed() -> str:
        text = cluster.make("cluster-status", code=7).stdout
        return text if "the certificate of h1 (amqp, management) expires on" in text else ""

    # A status waits only 3 s for each handshake, which a busy server can miss.
    shown = eventually(days_left, what="the brokers present their certificates")
    assert "in 30 days: clusterkit tls renew --cluster" in eventually(printed, what="h1 is reported")
    assert shown["h1", "amqp"] == 30
    assert shown["h2", "amqp"] > 90
    assert "due: the certificate of h1\n" in cluster.make("tls-renew", "DUE=1").stdout
    cluster.healthy()
    assert cluster.broker_certificate("h2") == other
    assert cluster.pids_without_sentinel() == before
    assert client.wait(app.send_task("tasks.compute.fibonacci", [10]), timeout=WAIT_TIMEOUT) == 55
    again = cluster.make("tls-renew", "DUE=1")
    assert again.stdout.startswith("nothing is due; first to expire: the certificate of ")
    assert (len(again.stdout.splitlines()), again.stderr) == (1, "")


@pytest.mark.long
@pytest.mark.release
def test_restores_a_backup_to_blank_hosts(cluster: LabCluster, ledger: Ledger, tmp_path: Path) -> None:
    old_client, file, password = tmp_path / "client.json", tmp_path / "lab.backup", tmp_path / "password"
    password.write_text("of the backup\n")
    state = cluster.model.state_dir
    shutil.copy(state / "client.json", old_client)
    cluster.make("cluster-backup", f"FILE={file}", f"PASSWORD_FILE={password}")
    with ledger.paused():  # a backup has no messages or results; afterwards the same producer continues
        cluster.lab("lab-destroy")
        shutil.rmtree(state, ignore_errors=True)
        cluster.create_hosts(3)
        # The new hosts have new SSH keys, so keep the new lab's inventory.
        labapp.write_settings(cluster)
        restore = ("cluster-restore", f"FILE={file}", f"PASSWORD_FILE={password}", "KEEP=1", "JSON=1")
        with scriptinventory.used(cluster, tmp_path):
            result = up_result(cluster.make(*restore))
    MEASUREMENTS.append(f"3 new hosts restored from a backup: {result['seconds']} s")
    cluster.healthy()
    app = client.connect(path=old_client, timeout=WAIT_TIMEOUT)
    assert app.send_task(ECHO, ["as before"]).get(timeout=WAIT_TIMEOUT) == "as before"


@pytest.mark.last
def test_what_a_release_removes_loses_its_access(cluster: LabCluster) -> None:
    """The last step in CI: it leaves Prometheus on, and the servers still count h2 as a monitor."""
    file, home = cluster.directory / "hosts.yml", cluster.model.home
    hosts, settings = file.read_text(), f"{cluster.variables.read_text()}prometheus: true\n"
    file.write_text(re.sub(r"((?:monitors|schedulers): \{hosts: \{)", r"\1h2: {}, ", hosts))
    people = "admin: administrator, viewer: viewer, vic: viewer, ann@example.org: viewer"
    cluster.variables.write_text(f"{settings}single_sign_on: true\nlogins: {{{people}}}\n")
    cluster.on("h3", f"echo 'vic:{{PLAIN}}of an earlier deployment' >{home}/proxy/users")
    MEASUREMENTS.append(f"a second monitor, and Prometheus: {cluster.up()['seconds']} s")
    passwords = secrets.of(cluster.model).flower
    trusted = ssl.create_default_context(cafile=cluster.model.state_dir / "ca.pem")

    def statuses(user: str, person: str = "") -> set[int]:
        """Return the statuses of a page, and of a query in both of the forms that Prometheus's pages use."""
        with httpx.Client(
            base_url=urls.flower(cluster.model, "h3"),
            auth=(user, passwords.get(user, "wrong")),
            headers={PROXY_HEADER: person} if person else {},
            verify=trusted,
            timeout=WAIT_TIMEOUT,
            trust_env=False,
        ) as web:
            path, query = "prometheus/api/v1/query", {"query": "up"}
            answers = web.get("workers"), web.get(path, params=query), web.post(path, data=query)
            return {answer.status_code for answer in answers}

    def files_with_secrets() -> set[str]:
        kept = secrets.of(cluster.model)
        used = (kept.broker["scheduler"], kept.broker["flower"], *kept.metrics.values(), *passwords.values())
        options = " ".join(f"-e {password}" for password in used)
        folders = " ".join(f"{home}/{name}" for name in ("flower", "proxy", "prometheus", "scheduler"))
        return set(cluster.on("h2", f"grep -rlsF {options} -e 'PRIVATE KEY' {folders}", code=None).split())

    assert statuses("vic") == statuses(PROXY, "ann@example.org") == {200}
    assert statuses(PROXY) == statuses(PROXY, "eve@example.org") == statuses(PROXY, "admin") == {403}
    assert statuses("nobody") == statuses("nobody", "ann@example.org") == {401}
    cluster.on("h3", f"test ! -e {home}/proxy/users")
    assert {Path(path).relative_to(home).parts[0] for path in files_with_secrets()} == {
        *("flower", "proxy", "prometheus", "scheduler")
    }
    eventually(lambda: cluster.on("h2", f"find {home}/flower/state -name history.db"), what="h2 records")

    file.write_text(hosts)
    cluster.variables.write_text(settings)
    released = json.loads(cluster.make("cluster-release", "JSON=1").stdout)
    MEASUREMENTS.append(f"a release that removes logins and a monitor: {released['seconds']:.0f} s")
    assert statuses("vic") == statuses(PROXY, "ann@example.org") == {401}
    assert statuses("viewer") == {200}
    assert files_with_secrets() == set()
    assert cluster.on("h2", f"find {home} -name 'history.*' ! -path '*/releases/*'") == ""
    cluster.on("h3", f"test -s {home}/flower/state/history.db")
    cluster.healthy()


@pytest.mark.long
@pytest.mark.release
def test_takes_over_without_the_vault_password_or_the_cache(
    cluster: LabCluster, ledger: Ledger, tmp_path: Path
) -> None:
    with locking_out(cluster), losing_nothing(cluster, tmp_path, "takeover", 100):
        for path in cluster.model.state_dir.iterdir():
            if path.name != "lab":  # has the SSH key
                shutil.rmtree(path) if path.is_dir() else path.unlink()
        assert "needs a vault password" in cluster.make("cluster-status", code=4).stderr
        started = time.monotonic()
        done = cluster.make("cluster-takeover", "YES=1")
        MEASUREMENTS.append(f"takeover: the command took {time.monotonic() - started:.0f} s")
        assert "producer export web" in done.stdout
        assert "commit and push" in done.stderr
    ledger.connect()


def lock_acquired(cluster: LabCluster, host: str) -> float:
    """Return the Unix time at which the host's scheduler last acquired the lock, or 0."""
    line = cluster.on(
        host,
        "journalctl --namespace=clusterkit --quiet --output=short-unix --unit clusterkit-scheduler"
        " | grep -E 'Acquired lock' | tail -1",
    )
    return float(line.split()[0]) if line.strip() else 0


def completions(cluster: LabCluster, results: list[AsyncResult]) -> Counter[int]:
    """Return a histogram of how often each task succeeded, according to the workers' logs."""
    succeeded: Counter[str] = Counter()
    for host in cluster.model.group("workers"):
        # No pattern of units: after a power cut, journalctl may not find those that match.
        log = cluster.on(host, "journalctl --namespace=clusterkit --boot --output=cat --all")
        succeeded.update(re.findall(r"\[([0-9a-f-]{36})\] succeeded", log))
    return Counter(succeeded[result.id] for result in results)


def capacity(executions: list[Execution], hosts: int) -> tuple[int, int]:
    """Return the fewest busy hosts in any window of ``MANY`` task starts, and the number of hosts.

    A host whose slots all run long tasks starts none, but counts as busy. The window is not a time span,
    because the producer may stall too.
    """
    starts = {execution.number: execution for execution in executions if execution.what == "start"}
    spans = [
        (starts[execution.number].at, execution.at, execution.node.partition("@")[2])
        for execution in executions
        if execution.what == "end"
    ]
    times = sorted(start for start, _, _ in spans)
    windows = [
        {host for start, end, host in spans if start <= last and end >= first}
        for first, last in zip(times, times[MANY - 1 :], strict=False)
    ]
    return min(map(len, windows)), hosts


def longest_pause(executions: list[Execution]) -> float:
    """Return the longest interval between two task starts, in seconds."""
    starts = sorted(execution.at for execution in executions if execution.what == "start")
    return max(later - earlier for earlier, later in itertools.pairwise(starts))
