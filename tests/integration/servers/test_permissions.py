"""Each broker user has the permissions that it needs and no others. Uses a separate RabbitMQ node."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import time
import urllib.error
import urllib.request
from base64 import b64encode
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import amqp
import pytest
from celery import Celery, chord, uuid
from celery.result import AsyncResult

from clusterkit.ops.config.topology import DELAY_BITS, DELAY_EXCHANGE, definitions, matrix
from clusterkit.ops.inventory.loader import load
from clusterkit.ops.state.credentials.secrets import ROLES, generate
from clusterkit.runtime.bulk import submit_many
from clusterkit.runtime.configuration import configure, join
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.inspection import COMMANDS, REPLIES, ROUTING_KEY
from clusterkit.runtime.contract.queues import REVOKES
from clusterkit.runtime.contract.replies import OUTCOMES_COMMAND, PAUSES_COMMAND
from clusterkit.runtime.core.config.capabilities import fitted
from clusterkit.runtime.errors import NotAllowedError
from tests.support.checks.brokerpermissions import ACTS, WORKS, publish
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import WAIT_TIMEOUT
from tests.support.servers import testservers
from tests.support.servers.ports import free_ports

pytestmark = [pytest.mark.gate, pytest.mark.alone]
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.state.credentials.secrets import Secrets

NODE = "permissions@localhost"
WITH_POLICY = {"default", "cpu", "idle", "celery.dead", "celery.dead.notices", "celery.failed"}

HOSTS = "\n".join(
    f"{group}: {{hosts: {{here: {{ansible_connection: local}}}}}}"
    for group in ("brokers", "results", "workers", "schedulers", "monitors")
)
GROUP_VARS = """
celery_app: app:app
service_backend: supervisor
queues: {default: {}, cpu: {}, idle: {delivery_limit: 3}}
worker_nodes:
  - {name: all, queues: [default, cpu], concurrency: 2}
  - {name: absent, queues: [idle]}  # is not started: tests take the messages of its queue themselves
producers: [{name: web, queues: [cpu]}, {name: watch, queues: [cpu], inspect: true}]
"""
APP = """
import os, time
from celery import Celery, chord, group
from clusterkit.runtime import configure

app = configure(Celery("permissions"))
app.conf.finalize()  # until then the cluster's result store counts
app.conf.result_backend = os.environ["RESULTS"]

@app.task(queue="cpu")
def add(x, y):
    return x + y

@app.task
def total(numbers):
    return sum(numbers)

@app.task(bind=True, queue="cpu")
def third_time(self):
    if self.request.retries < 2:
        raise self.retry(countdown=self.request.retries, max_retries=2)  # 0 s: at once; 1 s: delayed
    return self.request.retries

@app.task(queue="cpu", token="secret")
def hold(gate, **_):
    while not os.path.exists(gate):
        time.sleep(0.05)

@app.task
def chord_of(n):
    return chord(group(add.s(i, i) for i in range(n)), total.s()).apply_async().id
"""


def wait_until(what: str, check: Callable[[], Any], *, log: Path | None = None) -> Any:
    """Poll ``check`` and return its first true value; on timeout, fail with the end of ``log``."""
    deadline = time.monotonic() + WAIT_TIMEOUT
    while time.monotonic() < deadline:
        answer = check()
        if answer:
            return answer
        time.sleep(0.1)
    end = log.read_text(errors="replace")[-3_000:] if log and log.exists() else ""
    pytest.fail(f"not within {WAIT_TIMEOUT:g} s: {what}\n{end}")


def login(port: int, user: str, password: str) -> amqp.Connection:
    """Return a connection with publisher confirms enabled."""
    return amqp.Connection(
        f"127.0.0.1:{port}",
        userid=user,
        password=password,
        confirm_publish=True,
        connect_timeout=WAIT_TIMEOUT,
    )


def stop(process: subprocess.Popen[bytes]) -> None:
    """Stop ``process`` with SIGTERM, or with SIGKILL after 60 s."""
    if process.poll() is None:
        process.send_signal(signal.SIGTERM)
        try:
            process.wait(60)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait(60)


@dataclass(frozen=True)
class Broker:
    """A separate RabbitMQ node, loaded with a cluster's definitions."""

    cluster: Cluster
    secrets: Secrets
    home: Path
    environment: dict[str, str]
    port: int
    management: int
    programs: Path
    """The `bin` directory of a release, from which workers and schedulers run."""

    def ctl(self, *arguments: str | Path) -> str:
        """Run rabbitmqctl and return its output."""
        command = [testservers.programs().rabbitmq / "rabbitmqctl", "--quiet", "--node", NODE, *arguments]
        done = subprocess.run(
            command, env=self.environment, capture_output=True, text=True, timeout=WAIT_TIMEOUT, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def exported(self) -> dict[str, Any]:
        """Return the definitions the node has now."""
        exported: dict[str, Any] = self.api("operator", "definitions")[1]
        return exported

    def connection(self, role: str) -> amqp.Connection:
        """Return a connection of ``role``; entering it opens it."""
        return login(self.port, role, self.secrets.broker[role])

    def url(self, role: str) -> str:
        """Return the broker's URL for ``role``."""
        return f"amqp://{role}:{self.secrets.broker[role]}@127.0.0.1:{self.port}//"

    def app(self, role: str) -> Celery:
        """Return an app without tasks, configured by clusterkit and logged in as ``role``."""
        app = join(configure(Celery(f"as-{role}", set_as_current=False)), self.cluster_file(role))
        app.conf.finalize()
        app.conf.result_backend = self.results
        return app

    @property
    def results(self) -> str:
        """The URL of a file result backend: these tests run without a result store."""
        return f"file://{self.home / 'results'}"

    def cluster_file(self, role: str) -> ClusterFile:
        """Return the cluster file for ``role``."""
        return ClusterFile(
            cluster="test",
            role=role,
            broker_url=self.url(role),
            result_url="redis://nobody:nothing@127.0.0.1:9/0",
            queues=tuple(self.cluster.queues),
            default_queue=self.cluster.default_queue,
            celery_app=self.cluster.celery_app,
            tasks={"app.add": "cpu", "app.third_time": "cpu", "app.total": None, "app.chord_of": None},
        )

    def process_environment(self, role: str) -> dict[str, str]:
        """Return the environment of a process of ``role``."""
        file = self.home / f"{role}.json"
        file.write_text(json.dumps(vars(self.cluster_file(role))))
        path = str(self.home)
        return {**os.environ, "CLUSTERKIT_CONFIG": str(file), "PYTHONPATH": path, "RESULTS": self.results}

    @contextlib.contextmanager
    def celery(self, role: str, *arguments: str, log: Path) -> Iterator[subprocess.Popen[bytes]]:
        """Run `celery ARGUMENTS` as ``role``."""
        with log.open("wb") as output:
            process = subprocess.Popen(
                [self.programs / "celery", "-A", "app", *arguments],
                cwd=self.home,
                env=self.process_environment(role),
                stdout=output,
                stderr=subprocess.STDOUT,
            )
            try:
                yield process
            finally:
                stop(process)

    def api(self, role: str, path: str, method: str = "GET") -> tuple[int, Any]:
        """Return status and content of a request to the HTTP API."""
        request = urllib.request.Request(f"http://127.0.0.1:{self.management}/api/{path}", method=method)
        login = b64encode(f"{role}:{self.secrets.broker[role]}".encode()).decode()
        request.add_header("Authorization", f"Basic {login}")
        try:
            with urllib.request.urlopen(request, timeout=WAIT_TIMEOUT) as answer:  # noqa: S310 - http, to our own node
                return answer.status, json.loads(answer.read() or "null")
        except urllib.error.HTTPError as error:
            return error.code, None


@pytest.fixture(scope="module")
def broker(live: LiveCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Broker]:
    home = tmp_path_factory.mktemp("broker")
    (home / "app.py").write_text(APP)
    (home / "results").mkdir()
    broker = prepare(home, live.release_bin)
    epmd_port = broker.environment["ERL_EPMD_PORT"]
    log = home / "broker.log"
    with log.open("wb") as output:
        epmd = subprocess.Popen(
            ["epmd", "-address", "127.0.0.1", "-port", epmd_port], env=broker.environment, stdout=output
        )
        server = subprocess.Popen(
            [testservers.programs().rabbitmq / "rabbitmq-server"],
            env=broker.environment,
            stdout=output,
            stderr=subprocess.STDOUT,
        )
    try:
        wait_until("RabbitMQ serves", lambda: serves(broker, server), log=log)
        yield broker
    finally:
        stop(server)
        stop(epmd)


def prepare(home: Path, programs: Path) -> Broker:
    """Write the node's configuration, definitions and Erlang cookie to ``home``."""
    inventory = home / "clusters" / "test"
    (inventory / "group_vars").mkdir(parents=True)
    (inventory / "hosts.yml").write_text(HOSTS)
    (inventory / "group_vars" / "all.yml").write_text(GROUP_VARS)
    cluster = load(inventory, home)
    secrets = generate(cluster.own_users)  # names without a prefix, which no other live test has
    amqp_port, distribution, management, epmd = free_ports(4)
    wanted = fitted(definitions(cluster, secrets), "3.10")  # definitions that every version accepts
    (home / "definitions.json").write_text(json.dumps(wanted))
    (home / "plugins").write_text("[rabbitmq_management].\n")
    (home / "rabbitmq.conf").write_text(
        f"listeners.tcp.1 = 127.0.0.1:{amqp_port}\n"
        f"management.tcp.ip = 127.0.0.1\nmanagement.tcp.port = {management}\n"
        f"load_definitions = {home / 'definitions.json'}\n"
    )
    cookie = home / ".erlang.cookie"
    cookie.write_text(secrets.erlang_cookie)
    cookie.chmod(0o400)
    environment = {
        "PATH": testservers.programs().path,
        "HOME": str(home),
        "ERL_EPMD_PORT": str(epmd),
        "ERL_EPMD_ADDRESS": "127.0.0.1",
        "RABBITMQ_NODENAME": NODE,
        "RABBITMQ_DIST_PORT": str(distribution),
        "RABBITMQ_MNESIA_BASE": str(home / "data"),
        "RABBITMQ_LOG_BASE": str(home / "log"),
        "RABBITMQ_CONFIG_FILE": str(home / "rabbitmq.conf"),
        "RABBITMQ_CONF_ENV_FILE": "/dev/null",
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(home / "plugins"),
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
    }
    return Broker(cluster, secrets, home, environment, amqp_port, management, programs)


def serves(broker: Broker, server: subprocess.Popen[bytes]) -> bool:
    """Return whether the node accepts AMQP logins and HTTP requests."""
    if server.poll() is not None:
        pytest.fail(f"rabbitmq-server exited with {server.returncode}")
    try:
        with broker.connection("operator"):
            pass
        return broker.api("operator", "overview")[0] == 200
    except OSError, amqp.AMQPError:
        return False


@pytest.fixture(scope="module")
def worker(broker: Broker) -> Iterator[Path]:
    """Run a prefork worker, logged in as `worker`; yield the path of its log."""
    log = broker.home / "worker.log"
    arguments = (
        "worker",
        "-n",
        "all@here",
        "-Q",
        "default,cpu",
        "-c",
        "2",
        "--without-gossip",
        "--without-mingle",
        "-E",
        "-l",
        "INFO",
    )
    with broker.celery("worker", *arguments, log=log) as process:
        wait_until(
            "the worker is ready",
            lambda: process.poll() is not None or "ready." in log.read_text(),
            log=log,
        )
        assert process.poll() is None, log.read_text()
        yield log


def result_of(broker: Broker, task_id: str, log: Path) -> Any:
    result = AsyncResult(task_id, app=broker.app("producer"))
    wait_until(f"the result of {task_id}", result.ready, log=log)
    return result.get()


def test_importing_the_definitions_again_changes_nothing(broker: Broker) -> None:
    before = broker.exported()
    broker.ctl("import_definitions", broker.home / "definitions.json")
    assert broker.exported() == before
    assert {user["name"] for user in before["users"]} == {*ROLES, "producer-web", "producer-watch"}
    assert {policy["name"] for policy in before["policies"]} == {*WITH_POLICY, DELAY_EXCHANGE}


def test_policies_apply_to_task_queues_and_dead_letters_and_to_no_delay_queue(broker: Broker) -> None:
    queues = json.loads(broker.ctl("list_queues", "name", "type", "policy", "--formatter", "json"))
    assert {queue["name"]: queue["policy"] for queue in queues if queue["policy"]} == {
        name: name for name in WITH_POLICY
    }
    due = {"celery_delayed_other", *(f"celery_delayed_due.{name}" for name in ("default", "cpu", "idle"))}
    assert len({queue["name"] for queue in queues} - due) == len(WITH_POLICY) + DELAY_BITS
    assert {queue["type"] for queue in queues} == {"quorum"}


def take(channel: amqp.Channel, queue: str) -> amqp.Message:
    """Wait for the next message in ``queue`` and return it."""
    message: amqp.Message = wait_until(f"a message in {queue}", lambda: channel.basic_get(queue))
    return message


def death_of(channel: amqp.Channel) -> tuple[str, str, str]:
    """Consume the next dead-lettered message; return its original queue, reason and body."""
    message = take(channel, "celery.dead")
    channel.basic_ack(message.delivery_tag)
    death = message.headers["x-death"][0]
    return death["queue"], death["reason"], message.body


def test_rejected_message_is_dead_lettered(broker: Broker) -> None:
    with broker.connection("operator") as connection:
        channel = connection.channel()
        publish("celery", "idle", "rejected")(channel)
        channel.basic_reject(take(channel, "idle").delivery_tag, requeue=False)
        assert death_of(channel) == ("idle", "rejected", "rejected")


def test_message_over_the_delivery_limit_is_dead_lettered(broker: Broker) -> None:
    with broker.connection("operator") as connection:
        channel = connection.channel()
        publish("celery", "idle", "poison")(channel)
        for _ in range(4):  # the first delivery and three redeliveries
            channel.basic_reject(take(channel, "idle").delivery_tag, requeue=True)
        assert death_of(channel) == ("idle", "delivery_limit", "poison")


def test_dead_letter_queue_has_no_delivery_limit(broker: Broker) -> None:
    with broker.connection("operator") as connection:
        channel = connection.channel()
        publish("celery.dead", "idle", "inspected")(channel)
        for _ in range(25):
            channel.basic_reject(take(channel, "celery.dead").delivery_tag, requeue=True)
        assert take(channel, "celery.dead").body == "inspected"
        channel.queue_purge("celery.dead")


def test_worker_runs_immediate_and_delayed_tasks(broker: Broker, worker: Path) -> None:
    producer = broker.app("producer")
    now = producer.send_task("app.add", (1, 2))
    started = time.monotonic()
    later = producer.send_task("app.add", (3, 4), countdown=2)
    assert result_of(broker, now.id, worker) == 3
    assert result_of(broker, later.id, worker) == 7
    assert time.monotonic() - started >= 1.0


def test_a_worker_publishes_retries_and_chords(broker: Broker, worker: Path) -> None:
    producer = broker.app("producer")
    retried = producer.send_task("app.third_time")
    delayed_and_retried = producer.send_task("app.third_time", countdown=1)
    from_a_task = producer.send_task("app.chord_of", (3,))
    from_a_client = chord(
        [producer.signature("app.add", (i, 1)) for i in range(3)],
        producer.signature("app.total"),
        app=producer,
    ).apply_async()
    assert result_of(broker, retried.id, worker) == 2
    assert result_of(broker, delayed_and_retried.id, worker) == 2
    assert result_of(broker, result_of(broker, from_a_task.id, worker), worker) == 6
    assert result_of(broker, from_a_client.id, worker) == 6


def test_scheduler_publishes_due_tasks(broker: Broker, worker: Path) -> None:
    (broker.home / "beat_app.py").write_text(
        "from app import app\n"
        "app.conf.beat_schedule = {'sum': {'task': 'app.add', 'schedule': 1.0, 'args': (20, 22)}}\n"
        "app.conf.beat_scheduler = 'celery.beat:PersistentScheduler'\n"
        f"app.conf.beat_schedule_filename = {str(broker.home / 'schedule')!r}\n"
    )
    log, ran = broker.home / "beat.log", worker.read_text().count(": 42")
    with broker.celery("scheduler", "-A", "beat_app", "beat", "-l", "INFO", log=log):
        wait_until("a scheduled task ran", lambda: worker.read_text().count(": 42") > ran, log=log)


def test_flower_reads_nodes_events_and_queue_metrics(broker: Broker, worker: Path) -> None:
    flower = broker.app("flower")
    inspect = flower.control.inspect(timeout=WAIT_TIMEOUT, limit=1)
    assert inspect.ping() == {"all@here": {"ok": "pong"}}
    queues = flower.control.inspect(timeout=WAIT_TIMEOUT, limit=1).active_queues()
    assert {queue["name"] for queue in queues["all@here"]} == {"default", "cpu"}
    events: list[dict[str, Any]] = []
    receiver = flower.events.Receiver(flower.connection_for_read(), handlers={"*": events.append})
    with receiver.consumer_context() as (connection, _, _):
        sent = broker.app("producer").send_task("app.add", (5, 6))
        wait_until("the event of the task", lambda: seen(connection, events, sent.id), log=worker)
    status, metrics = broker.api("flower", "queues/%2F")
    assert status == 200
    assert "cpu" in {queue["name"] for queue in metrics}


def seen(connection: Any, events: list[dict[str, Any]], task_id: str) -> bool:
    with contextlib.suppress(TimeoutError):
        connection.drain_events(timeout=1)
    return any(event["type"] == "task-succeeded" and event["uuid"] == task_id for event in events)


def test_worker_log_has_no_permission_or_declaration_errors(worker: Path) -> None:
    lines = worker.read_text().splitlines()
    # These tests run no result store.
    text = "\n".join(line for line in lines if "result store" not in line.lower())
    for word in ("ACCESS_REFUSED", "PRECONDITION_FAILED", "NOT_FOUND", "CRITICAL", "Traceback", "WARNING"):
        assert word not in text, text


@pytest.mark.parametrize(
    ("role", "act"), [(role, act) for role, works in WORKS.items() for act in ACTS if act not in works]
)
def test_acl_denies_commands_outside_the_role(broker: Broker, worker: Path, role: str, act: str) -> None:
    del worker  # needed only for its control queue
    with broker.connection(role) as connection:
        channel = connection.channel()
        with pytest.raises(amqp.AccessRefused):
            ACTS[act](channel)


@pytest.mark.parametrize(
    ("options", "queue"),
    [({}, "default"), ({"countdown": 9}, "default"), ({"queue": "cqu"}, "cqu")],
    ids=["now", "delayed", "misspelt"],
)
def test_producer_error_names_the_forbidden_queue(
    broker: Broker, options: dict[str, Any], queue: str
) -> None:
    app = broker.app("producer-web")
    for send in (app.send_task, partial(submit_many, iterable=[()], app=app)):
        with pytest.raises(NotAllowedError, match=f"producer 'web' may not send to queue '{queue}'"):
            send("app.total", **options)
    assert app.send_task("app.add", (1, 1)).id, "the connection serves on"


def test_outdated_password_error_suggests_a_new_export(broker: Broker) -> None:
    old = replace(
        broker.cluster_file("producer-web"), broker_url=f"amqp://producer-web:old@127.0.0.1:{broker.port}//"
    )
    app = join(configure(Celery("old", set_as_current=False)), old)
    with pytest.raises(NotAllowedError, match="rejected the password of producer 'web'") as refused:
        app.send_task("app.add", (1, 1), ignore_result=True)
    assert "clusterkit producer export web" in refused.value.next_step


@pytest.mark.parametrize("role", ["producer", "producer-web", "revoker", "scheduler"])
def test_a_publishing_role_can_publish(broker: Broker, worker: Path, role: str) -> None:
    app = broker.app(role)
    sent = [app.send_task("app.add", (1, 1)), app.send_task("app.add", (1, 1), countdown=1)]
    assert [result_of(broker, result.id, worker) for result in sent] == [2, 2]


def test_a_producer_pings_and_inspects_workers(broker: Broker, worker: Path) -> None:
    del worker
    watch = broker.app("producer-watch")
    assert watch.control.ping(timeout=WAIT_TIMEOUT, limit=1) == [{"all@here": {"ok": "pong"}}]
    inspect = watch.control.inspect(["all@here"], timeout=WAIT_TIMEOUT)
    assert {queue["name"] for queue in inspect.active_queues()["all@here"]} == {"default", "cpu"}
    assert "app.add" in inspect.registered()["all@here"]


@pytest.mark.long
def test_a_producer_inspects_workers_only_with_the_permission(broker: Broker, worker: Path) -> None:
    del worker
    watch = broker.app("producer-watch")
    inspect = watch.control.inspect(["all@here"], timeout=WAIT_TIMEOUT)
    assert [name for name in COMMANDS if "error" in getattr(inspect, name)()["all@here"]] == []
    assert watch.control.inspect(["other@here"], timeout=0.2).ping() is None
    assert watch.control.ping(timeout=0.2, pattern="other@*", matcher="glob") == []
    for refused in (inspect.conf, inspect.report, watch.control.shutdown):
        with pytest.raises(NotAllowedError, match="may not send control commands"):
            refused()
    with pytest.raises(NotAllowedError, match="producer 'web' may not ask about workers") as error:
        broker.app("producer-web").control.ping()
    assert "`inspect: true`" in error.value.next_step


def test_inspection_shows_a_producer_no_secret(broker: Broker, worker: Path, tmp_path: Path) -> None:
    watch, gate = broker.app("producer-watch"), tmp_path / "gate"
    inspect = watch.control.inspect(["all@here"], timeout=WAIT_TIMEOUT)
    send = partial(watch.send_task, "app.hold", [str(gate)], {"card": "secret"}, queue="cpu")
    try:
        hidden = send(kwargsrepr="(hidden)")
        (task,) = wait_until("the task runs", lambda: inspect.active()["all@here"], log=worker)
        assert (task["id"], task["args"], task["kwargs"]) == (hidden.id, [str(gate)], "(hidden)")
        assert "secret" not in repr([inspect.query_task(hidden.id), inspect.registered("token")])
        # A second message with the id must not make the arguments of the first count as visible.
        watch.send_task("app.hold", [str(gate)], queue="cpu", task_id=hidden.id, headers={"kwargsrepr": None})
        wait_until("both tasks run", lambda: len(inspect.active()["all@here"]) == 2, log=worker)
        assert "secret" not in repr(inspect.active())
        assert "secret" in repr(broker.app("flower").control.inspect(timeout=WAIT_TIMEOUT, limit=1).active())
    finally:
        gate.touch()
    stats = inspect.stats()["all@here"]
    assert ("uptime" in stats, "broker" in stats) == (True, False)


#: Commands that change a worker or show its secrets, some of them registered as `inspect` commands.
FORBIDDEN: list[tuple[str, dict[str, Any]]] = [
    *((name, {}) for name in ("shutdown", "pool_grow", "disable_events", "conf", "dump_conf", "report")),
    *((name, {}) for name in ("objgraph", "memsample", "dump_active", PAUSES_COMMAND, OUTCOMES_COMMAND)),
    ("revoke", {"task_id": "victim"}),
    ("hello", {"from_node": "other", "revoked": ["victim"]}),
    ("rate_limit", {"task_name": "app.add", "rate_limit": "1/h"}),
    ("cancel_consumer", {"queue": "cpu"}),
    ("registered", {"taskinfoitems": ["token"]}),
]


def command(method: str, arguments: Any, key: str, **headers: Any) -> amqp.Message:
    """Return a control command that asks for a reply under ``key``."""
    body = {"method": method, "arguments": arguments, "destination": None, "reply_key": key}
    return amqp.Message(json.dumps(body), content_type="application/json", application_headers=headers)


def reply_queue(channel: amqp.Channel, **arguments: Any) -> tuple[str, str]:
    """Declare a queue for replies; return its name and its key."""
    name, key = channel.queue_declare(exclusive=True, arguments=arguments).queue, uuid().replace("-", "")
    channel.queue_bind(name, REPLIES, key)
    return name, key


def assert_unchanged(broker: Broker, log: Path) -> None:
    """Check, after the commands that were sent so far, that none of `FORBIDDEN` took effect."""
    inspect = broker.app("producer-watch").control.inspect(["all@here"], timeout=WAIT_TIMEOUT)
    assert inspect.revoked() == {"all@here": []}
    assert "app.add" in inspect.registered()["all@here"], "it would be shown with its rate limit"
    assert {queue["name"] for queue in inspect.active_queues()["all@here"]} == {"default", "cpu"}
    assert log.read_text().count("Connected to") == 1


def test_a_worker_refuses_all_other_commands_of_a_producer(broker: Broker, worker: Path) -> None:
    with broker.connection("producer-watch") as connection:
        channel = connection.channel()
        queue, key = reply_queue(channel)
        for method, arguments in FORBIDDEN:
            channel.basic_publish_confirm(command(method, arguments, key), "celery", ROUTING_KEY)
            reply = json.loads(take(channel, queue).body)
            assert reply["all@here"]["error"].startswith(f"a producer may not send {method!r}")
    assert_unchanged(broker, worker)


@pytest.mark.parametrize(
    "route", [("celery", "cpu"), ("celery_delayed_27", "0." * 28 + "cpu")], ids=["direct", "delayed"]
)
def test_more_routing_keys_in_a_header_grant_no_permission(
    broker: Broker, worker: Path, route: tuple[str, str]
) -> None:
    for method, arguments in FORBIDDEN[-5:]:
        # A broker that checks the header refuses the message itself.
        with broker.connection("producer-web") as connection, contextlib.suppress(amqp.AccessRefused):
            message = command(method, arguments, "0" * 32, BCC=[REVOKES, ROUTING_KEY])
            connection.channel().basic_publish_confirm(message, *route)
    assert_unchanged(broker, worker)


def test_a_producer_gets_only_its_own_replies(broker: Broker, worker: Path) -> None:
    del worker
    with broker.connection("producer-watch") as first, broker.connection("producer-watch") as second:
        caller, other = first.channel(), second.channel()
        (queue, key), (spy, _) = reply_queue(caller), reply_queue(other)
        for pattern in ("#", "*", ""):
            other.queue_bind(spy, REPLIES, pattern)
        caller.basic_publish_confirm(command("ping", {}, key), "celery", ROUTING_KEY)
        assert "pong" in take(caller, queue).body
        assert other.basic_get(spy) is None
        with pytest.raises(amqp.ResourceLocked):
            other.basic_get(queue)


def test_a_worker_goes_on_after_unanswerable_commands(broker: Broker, worker: Path) -> None:
    with broker.connection("producer-watch") as connection:
        channel = connection.channel()
        _, full = reply_queue(channel, **{"x-max-length": 0, "x-overflow": "reject-publish"})
        for message in (
            command("ping", {}, full),
            command("ping", {}, "cpu"),
            command("ping", [1], full),
            *(amqp.Message(body, content_type="application/json") for body in ("[]", "{")),
        ):
            channel.basic_publish_confirm(message, "celery", ROUTING_KEY)
        assert_unchanged(broker, worker)
    assert result_of(broker, broker.app("producer").send_task("app.add", (1, 2)).id, worker) == 3


def test_monitor_user_has_read_only_access(broker: Broker) -> None:
    assert broker.api("monitor", "queues/%2F")[0] == 200
    assert broker.api("monitor", "health/checks/alarms")[0] == 200
    assert broker.api("monitor", "queues/%2F/cpu/contents", method="DELETE")[0] in (401, 403)
    assert broker.api("monitor", "users/monitor", method="DELETE")[0] in (401, 403)


@pytest.mark.parametrize("role", ["worker", "producer", "revoker", "scheduler"])
def test_the_http_api_is_closed_to_roles_that_do_not_need_it(broker: Broker, role: str) -> None:
    assert broker.api(role, "overview")[0] == 401


def test_guest_user_cannot_log_in(broker: Broker) -> None:
    with pytest.raises(amqp.AccessRefused), login(broker.port, "guest", "guest"):
        pass


def test_broker_permissions_match_the_matrix(broker: Broker) -> None:
    exported = broker.exported()
    stored = {
        permission["user"]: (permission["configure"], permission["write"], permission["read"])
        for permission in exported["permissions"]
    }
    assert stored == {
        permissions.role: (permissions.configure, permissions.write, permissions.read)
        for permissions in matrix(broker.cluster)
    }
