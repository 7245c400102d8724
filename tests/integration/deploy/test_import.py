"""`cluster import` from real brokers, with stock Celery's workers and producers (docs/howto/migrate.md)."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import ssl
import subprocess
import sys
import uuid
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from celery import Celery, chord, group
from celery.exceptions import TaskRevokedError
from celery.schedules import crontab
from redbeat import RedBeatSchedulerEntry
from rich.console import Console

from clusterkit.extras.imports import importing, old_state
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config import cluster_files, urls
from clusterkit.ops.config.servers import CA_FILE
from clusterkit.ops.queues.server_url import ServerUrl
from clusterkit.ops.queues.sources import RedisSource
from clusterkit.ops.queues.transport import connected
from clusterkit.ops.state import audit
from clusterkit.ops.state.credentials import pki
from clusterkit.runtime.contract.cluster_file import MAX_MESSAGE_SIZE
from clusterkit.runtime.contract.schedule_keys import PREFIX
from clusterkit.runtime.core.store.connection import store_client
from tests.component.ops.config.test_plain_celery import TlsStore
from tests.integration.servers.test_client_certificates import Broker, broker  # noqa: F401 - a fixture
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.commands import forkserver
from tests.support.harness import BIN, ENVIRONMENT, ROOT, WAIT_TIMEOUT, LocalCluster, eventually
from tests.support.inputs import vaults
from tests.support.lab.labcluster import MEASUREMENTS
from tests.support.servers import resultstore
from tests.support.servers.resultstore import ADDRESSES, PASSWORD, Store

pytestmark = pytest.mark.live_services("worker-cpu")
QUEUE = "default"
FIBONACCI = "tasks.compute.fibonacci"
#: Holds `importapp.far`.
FAR_QUEUE = "celery_delayed_11"


def command(cluster: LocalCluster, *options: str) -> list[str]:
    return [str(BIN / "clusterkit"), "cluster", "import", "--cluster", str(cluster.directory), *options]


def run(cluster: LocalCluster, *options: str, code: int = 0, **variables: str) -> tuple[Any, str]:
    """Run an import to its end, and return its report and its standard error."""
    done = subprocess.run(
        command(cluster, "--idle", "1", "--json", *options),
        cwd=ROOT,
        env=forkserver.environment(ENVIRONMENT | variables),
        capture_output=True,
        text=True,
        timeout=2 * WAIT_TIMEOUT,
        check=False,
    )
    assert done.returncode == code, done.stdout + done.stderr
    assert PASSWORD not in done.stdout + done.stderr + audit.path(cluster.model).read_text()
    return json.loads(done.stdout or "null"), done.stderr


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with resultstore.running(tmp_path, replicated=False) as server:
        yield server


def url_of(store: Store, database: int, scheme: str = "redis") -> str:
    return f"{scheme}://operator:{PASSWORD}@{ADDRESSES[0]}:{store.port}/{database}"


def test_keeps_and_reports_what_it_cannot_forward_and_runs_no_revoked_task(
    cluster: LocalCluster, app: Celery, store: Store
) -> None:
    url, server = url_of(store, 0), store.admin(ADDRESSES[0])
    with Celery(broker=url, set_as_current=False) as old:
        server.lpush("celery", "not a message")
        wanted, revoked = (old.send_task(FIBONACCI, [10]).id for _ in range(2))
        old.send_task(FIBONACCI, ["x" * MAX_MESSAGE_SIZE])
        unmarked = old.send_task(FIBONACCI, [10]).id
        RedBeatSchedulerEntry("added", FIBONACCI, crontab(0, 0, month_of_year=1), [1], app=old).save()
    Celery(backend=url, set_as_current=False).backend.mark_as_revoked(revoked)
    old_state.save(old_state.state_file(cluster.model, ServerUrl.parse(url, ""), "revoked"), [unmarked])
    server.client_kill_filter(_type="normal", skipme=True)  # the producer has stopped

    report, log = run(cluster, "--from", url, "--queue", "celery=cpu", code=7)

    assert (report["waiting"], report["kept"]) == ({"celery": 3}, {"celery": 2})
    assert report["schedule"] == ["added"]
    with store_client(cluster.file("operator"), retry_for=0) as new:
        assert json.loads(new.hget(f"{PREFIX}added", "definition"))["task"] == FIBONACCI
        new.delete(f"{PREFIX}added")
    assert run(cluster, "--from", url, "--queue", "celery=cpu", code=7)[0]["schedule"] == []
    assert "2 messages stay in the old queue celery" in log
    assert "other users of this machine can see the password" in log
    assert (server.llen("celery"), server.lindex("celery", -1)) == (2, "not a message")
    assert app.AsyncResult(wanted).get(timeout=WAIT_TIMEOUT) == 55
    for task_id in (revoked, unmarked):
        with pytest.raises(TaskRevokedError):
            app.AsyncResult(task_id).get(timeout=WAIT_TIMEOUT)
    discarded = f"Discarding revoked task: {FIBONACCI}[{revoked}]"
    logs = list((cluster.home / "log").glob("worker-cpu*.log"))
    eventually(lambda: any(discarded in log.read_text(errors="replace") for log in logs), what=discarded)


def test_stops_for_an_old_worker_that_starts_and_refuses_a_second_import(
    cluster: LocalCluster, store: Store
) -> None:
    url, progress = url_of(store, 0), Progress("", importing.PHASES, Console())
    with Celery(broker=url, set_as_current=False) as old:
        old.send_task(FIBONACCI, [10], queue="cpu")
    request = importing.Request(ServerUrl.parse(url, "--from"), None, {})
    with importing.opened(cluster.model, request) as job, store.admin(ADDRESSES[0]) as worker:
        assert job.survey().problems == []
        worker.brpop(["other"], 0.01)
        with job._alone(), pytest.raises(PreflightError, match="another command is importing"):
            job.run(progress, 1)
        with pytest.raises(PreflightError, match="an old worker on"):
            job.run(progress, 1)
        assert worker.llen("cpu") == 1


def test_an_idle_import_scans_nothing_and_moves_no_late_message_that_would_fail(
    cluster: LocalCluster, app: Celery, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    url, server, sent = url_of(store, 0), store.admin(ADDRESSES[0]), []
    scans: list[int] = []

    def awaited(_: object) -> str:
        """Play a connected producer, which sends tasks after three idle rounds."""
        scans.append(server.info("commandstats")["cmdstat_scan"]["calls"])
        if len(scans) == 4:
            sent.append(old.send_task(FIBONACCI, [10], queue="cpu", priority=6).id)
            old.send_task(FIBONACCI, [10], queue="cpu", serializer="pickle")
            old.send_task(FIBONACCI, [10], queue="unknown")
        return "a producer" if len(scans) <= 4 else ""

    monkeypatch.setattr(RedisSource, "awaited", awaited)
    request = importing.Request(ServerUrl.parse(url, "--from"), None, {})
    with Celery(broker=url, set_as_current=False) as old, importing.opened(cluster.model, request) as job:
        old.amqp.queues["cpu"](old.connection_for_write().default_channel).declare()
        assert job.survey().problems == []
        report = job.run(Progress("", importing.PHASES, Console()), 0)
    assert len(set(scans[:5])) == 1
    assert (report.waiting, report.kept) == ({"cpu": 1}, {"cpu": 1, "unknown": 1})
    assert (report.missing_queues, report.missing_serializers) == ({"unknown"}, {"pickle"})
    assert (server.llen("cpu"), app.AsyncResult(sent[0]).get(timeout=WAIT_TIMEOUT)) == (1, 55)


def test_stops_before_it_splits_a_new_chord_that_cannot_be_copied(
    cluster: LocalCluster, store: Store
) -> None:
    url = ServerUrl.parse(url_of(store, 0), "--from")
    with Celery(broker=url_of(store, 0), backend=url_of(store, 0), set_as_current=False) as old:
        old.conf.update(result_serializer="pickle", task_default_queue="cpu")
        old.backend.remove_pending_result = id  # the results outlive the server
        part = old.signature(FIBONACCI, [1])
        chord([chord([part.clone()], group(part.clone(), part.clone()), app=old)], part.clone(), app=old)()
    server = store.admin(ADDRESSES[0])
    waiting = server.llen("cpu")
    with (
        importing.opened(cluster.model, importing.Request(url, url, {})) as job,
        pytest.raises(PreflightError, match="1 open chords have results that are not JSON"),
    ):
        job.run(Progress("", importing.PHASES, Console()), 0)
    assert server.llen("cpu") == waiting > 0


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "replicated"),
    [(TlsStore, False), (Store, True), (TlsStore, True)],
    ids=["TLS", "Sentinel", "Sentinel with TLS"],
)
def test_imports_from_sentinel_and_over_tls(
    cluster: LocalCluster, app: Celery, tmp_path: Path, kind: type[Store], replicated: bool
) -> None:
    keys = vaults.certificates(tmp_path / "pki", {"store": pki.Identity(("store",), ADDRESSES)})
    pair = keys.hosts["store"]
    for name, text in {"cert": pair.certificate, "key": pair.key, "ca-cert": keys.ca}.items():
        (tmp_path / name).write_text(text)
    store = kind(tmp_path, replicated)
    tls = {"ssl_ca_certs": str(tmp_path / "ca-cert"), "ssl_cert_reqs": ssl.CERT_REQUIRED}
    tls = tls if kind is TlsStore else {}
    url, options = url_of(store, 2, "rediss"), ""
    if replicated:  # the first Sentinel is down
        places = [f"{ADDRESSES[0]}:1", *(f"{address}:{store.sentinel_port}" for address in ADDRESSES)]
        url = ";".join(f"sentinel://operator:{PASSWORD}@{place}/2" for place in places)
        options = f"master_name=results&sentinel_username=operator&sentinel_password={PASSWORD}&"
    login = {"username": "operator", "password": PASSWORD, "ssl": bool(tls), **tls}
    transport = {"master_name": "results", "sentinel_kwargs": login} if replicated else {}
    try:
        store.start()
        master, earlier = store.admin(store.master() if replicated else ADDRESSES[0], db=2), str(uuid.uuid4())
        with Celery(broker=url, set_as_current=False) as old:
            old.conf.update(broker_use_ssl=tls or None, broker_transport_options=transport)
            sent = old.send_task(FIBONACCI, [10], queue="cpu").id
        stored = {"status": "SUCCESS", "result": 1, "task_id": earlier}
        master.set(f"celery-task-meta-{earlier}", json.dumps(stored), ex=3_600)
        master.client_kill_filter(_type="normal", skipme=True)
        if tls:
            unverified = f"{url}?{options}ssl_check_hostname=true" if replicated else url
            refusal = "no Sentinel" if replicated else "certificate verify failed"
            assert refusal in run(cluster, code=6, CLUSTERKIT_IMPORT_FROM=unverified)[1]
            options += f"ssl_ca_certs={tls['ssl_ca_certs']}"
        report, _ = run(cluster, "--from", f"{url}?{options}")
        assert (report["waiting"], master.exists("cpu")) == ({"cpu": 1}, 0)
    finally:
        store.stop()
    assert [app.AsyncResult(task_id).get(timeout=WAIT_TIMEOUT) for task_id in (sent, earlier)] == [55, 1]


@pytest.mark.long
def test_imports_from_a_rabbitmq_that_requires_a_client_certificate(
    cluster: LocalCluster,
    app: Celery,
    tmp_path: Path,
    broker: Broker,  # noqa: F811
) -> None:
    old, keys = broker
    file, pem = cluster_files.cluster_file(old, keys.secrets, "operator"), tmp_path / "client.pem"
    pem.write_text(file.client_certificate)
    ca, url = old.state_dir / CA_FILE, file.broker_url
    url = "amqps://" + url.partition("://")[2]
    with Celery(broker=url, set_as_current=False) as producer:
        producer.conf.broker_use_ssl = {"ca_certs": str(ca), "certfile": str(pem)}
        producer.conf.broker_transport_options = {"confirm_publish": True}
        sent = producer.send_task(FIBONACCI, [10], queue="classic").id
    url += f"?ssl_certfile={pem}"
    assert "certificate verify failed" in run(cluster, code=6, CLUSTERKIT_IMPORT_FROM=url)[1]
    url += f"&ssl_ca_certs={ca}"
    assert "name each queue" in run(cluster, code=2, CLUSTERKIT_IMPORT_FROM=url)[1]
    report, _ = run(cluster, "--queue", "classic=cpu", "--results", "none", CLUSTERKIT_IMPORT_FROM=url)
    assert report["waiting"] == {"classic": 1}
    assert app.AsyncResult(sent).get(timeout=WAIT_TIMEOUT) == 55


@contextlib.contextmanager
def virtual_host(cluster: LocalCluster) -> Iterator[str]:
    """Yield the URL of an empty virtual host with classic queues, on the cluster's own RabbitMQ."""
    api = cluster.administrator()
    try:
        api.request("PUT", "vhosts/old", {"default_queue_type": "classic"})
        api.request("PUT", "users/old", {"password": PASSWORD, "tags": "management"})
        api.request("PUT", "permissions/old/old", dict.fromkeys(("configure", "write", "read"), ".*"))
        yield f"amqp://old:{PASSWORD}@127.0.0.1:{cluster.model.ports.amqp}/old"
    finally:
        api.request("DELETE", "vhosts/old")
        api.remove_user("old")


@dataclass
class Installation:
    """The processes of `importapp` before the migration, and the tasks that its broker has accepted."""

    folder: Path
    variables: dict[str, str]
    processes: list[subprocess.Popen[str]] = field(default_factory=list)
    requests: int = 0

    def start(self, log: str, *arguments: str) -> subprocess.Popen[str]:
        with (self.folder / log).open("a") as output, (self.folder / "errors.log").open("a") as errors:
            process = subprocess.Popen(
                arguments,
                env=ENVIRONMENT | self.variables,
                cwd=ROOT,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=errors,
                text=True,
                start_new_session=True,
            )
        self.processes.append(process)
        return process

    def worker(self) -> subprocess.Popen[str]:
        options = ["--concurrency", "2", "--without-gossip", "--without-mingle"]
        return self.start("old.log", sys.executable, "-m", "celery", "--app", "importapp", "worker", *options)

    def send(self, *lines: str) -> None:
        """Ask the producer, which is the first process, to send tasks. Do not wait for that."""
        print(*lines, sep="\n", file=self.processes[0].stdin, flush=True)
        self.requests += len(lines)

    def accepted(self) -> list[list[Any]]:
        log = self.folder / "accepted"
        eventually(lambda: log.read_text().count("\n") == self.requests, what="the producer has sent all")
        return [task for line in log.read_text().splitlines() for task in json.loads(line)]

    def runs(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in (self.folder / "runs").read_text().split("\n")[:-1]]

    def wait_for(self, *names: str) -> None:
        eventually(
            lambda: {run["name"] for run in self.runs()} >= set(names),
            what=f"runs of {names[:9]}",
            every=0.02,
        )

    def kill(self, process: subprocess.Popen[str]) -> None:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
        process.wait(WAIT_TIMEOUT)

    def close(self) -> None:
        for process in self.processes:
            self.kill(process)
        for name in ("old.log", "errors.log"):
            print((self.folder / name).read_text()[-5_000:])  # noqa: T201 - pytest shows it for a failure


@pytest.mark.gate
@pytest.mark.parametrize("kind", ["Redis", "RabbitMQ"])
def test_stock_app_under_load_loses_no_task_although_the_import_is_killed_twice(  # noqa: PLR0915
    cluster: LocalCluster,
    app: Celery,
    store: Store,
    tmp_path: Path,
    kind: str,
) -> None:
    rounds = 6
    with contextlib.ExitStack() as stack:
        settings: dict[str, Any] = {
            "result_backend": url_of(store, 1),
            "result_backend_transport_options": {"global_keyprefix": "shop"},
        }
        if kind == "Redis":
            settings["broker_url"] = url_of(store, 0)
            settings["broker_transport_options"] = {"global_keyprefix": "shop:"}
            source = f"{url_of(store, 0)}?global_keyprefix=shop:"
        else:
            settings["broker_url"] = url = stack.enter_context(virtual_host(cluster))
            settings["broker_transport_options"] = {"confirm_publish": True}
            settings["task_queue_max_priority"] = 9
            source = f"{url}?management_url={urls.brokers(cluster.model)[0]}"
            empty = importing.Request(ServerUrl.parse(source, ""), None, {}, skips_results=True)
            with importing.opened(cluster.model, empty) as job:
                assert "has no task queues" in job.survey().problems[0]
        workers = Workers(cluster, QUEUE, tmp_path, "importapp")
        stack.callback(workers.close, FAR_QUEUE)
        secret = {
            "CLUSTERKIT_IMPORT_FROM": source,
            "CLUSTERKIT_IMPORT_RESULTS": f"{url_of(store, 1)}?global_keyprefix=shop",
        }
        own = {"OLD_SETTINGS": json.dumps(settings), "RUNS": str(tmp_path / "runs")}
        old = Installation(tmp_path, secret | own | {"PYTHONPATH": str(tmp_path / "modules")})
        stack.callback(old.close)
        producer = old.start("accepted", sys.executable, "-m", "importapp")
        with connected(cluster.model) as connection, connection.channel() as channel:
            channel.queue_purge(FAR_QUEUE)

        # A worker has crashed, and left a delayed and a running task unacknowledged.
        old.send("far far", "hold crashed")
        crashing = old.worker()
        old.wait_for("crashed")
        old.kill(crashing)
        (tmp_path / "crashed").touch()
        worker = old.worker()
        old.send(*(f"mix a{number}" for number in range(rounds)), "hold last")
        old.wait_for("last", *(f"a{number}.{part}" for number in range(rounds) for part in ("first", "link")))

        old_broker = ServerUrl.parse(source, "")
        revoke = ("-m", "celery", "--app", "importapp", "control", "revoke", "cancelled")
        assert old.start("old.log", sys.executable, *revoke).wait(WAIT_TIMEOUT) == 0

        # Steps 1 and 3: deploy, and look at what there is to import.
        workers.launch(ENTRY, "--concurrency", "2", CLUSTERKIT_APP="importapp:app", **own)
        report, log = run(cluster, "--dry-run", code=4, **secret)
        assert (report["missing_queues"], report["waiting"]["slow"]) == (["slow"], rounds)
        if kind == "Redis":
            assert "note" in report["missing_tasks"], "the deployed release is not the test's app"
        else:  # the old worker may have emptied the other queue
            _, counted = run(cluster, "--dry-run", "--queue", f"slow={QUEUE}", code=0, **secret)
            assert "were only counted" in counted
        assert report["chords"] == rounds
        assert "an old worker" in log
        revokes = old_state.state_file(cluster.model, old_broker, "revoked")
        assert old_state.saved(revokes) == ["cancelled"]
        # With a revoke, each import would wait a minute for the nodes that this cluster does not run.
        revokes.write_text("")
        store.admin(ADDRESSES[0], db=1).delete("shop_celery-task-meta-cancelled")

        # Step 4: stop the old workers. The import is refused while one of them finishes its task.
        request = importing.Request(ServerUrl.parse(source, ""), None, {QUEUE: QUEUE}, skips_results=True)
        if kind == "Redis":
            worker.terminate()
            eventually(lambda: "Warm shutdown" in (tmp_path / "old.log").read_text(), what="the shutdown")
        with importing.opened(cluster.model, request) as job:
            assert any("an old worker" in problem for problem in job.survey().problems)
        if kind != "Redis":
            worker.terminate()
        (tmp_path / "last").touch()
        worker.wait(WAIT_TIMEOUT)
        assert {run["side"] for run in old.runs()} == {"old"}

        # Step 5: import, while the producer goes on.
        options = ("--allow-missing", "--queue", QUEUE, "--queue", f"slow={QUEUE}")
        for phase in "bc":
            old.send(*(f"mix {phase}{number}" for number in range(rounds)))
            killed = old.start("old.log", *command(cluster, *options))
            old.send(*(f"mix {phase}{number}" for number in range(rounds, 2 * rounds)))
            old.wait_for(f"{phase}0.plain0")
            old.kill(killed)
            assert killed.returncode == -signal.SIGKILL

        # Step 6: stop the old producer. On Redis, the import outlasts a pause of a connected producer.
        accepted = old.accepted()
        last = old.start("old.log", *command(cluster, *options, "--idle", "1"))
        if kind == "Redis":
            old.wait_for(*(name for name, _, _ in accepted))
            old.send("mix late")
        producer.communicate(timeout=WAIT_TIMEOUT)
        assert last.wait(WAIT_TIMEOUT) == 0

        accepted = old.accepted()
        old.wait_for(*(name for name, _, _ in accepted))
        for name, task_id, expected in accepted:
            assert app.AsyncResult(task_id).get(timeout=WAIT_TIMEOUT) == expected, name
        runs = old.runs()
        assert [run for run in runs if run["early"] or run["name"] == "far"] == []
        assert cluster.waiting(FAR_QUEUE)
        with importing.opened(cluster.model, request) as job:
            left = job.survey()
        assert not left.waiting + left.delayed + left.kept
        counts = Counter(run["name"] for run in runs if run["side"] == "new" and ".link" not in run["name"])
        twice = counts.total() - len(counts)
        assert kind != "Redis" or twice <= 2, "one for each kill"
        MEASUREMENTS.append(f"import from {kind}, killed twice: {len(runs)} runs, {twice} of them repeated")
        assert PASSWORD not in (tmp_path / "errors.log").read_text() + audit.path(cluster.model).read_text()
