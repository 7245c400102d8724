"""A program on another machine submits tasks using only the files from `clusterkit producer export`."""

from __future__ import annotations

import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import amqp
import kombu
import pytest
import redis
from celery import Celery

from clusterkit.ops.health import rotation
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.monitor.catalogue import Facts, diagnose
from tests.support.clients import nodeclient
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually
from tests.support.stock import stockcelery

#: Typical Celery calls of a web application, followed by one that a producer is not permitted to make.
WORK = """
from celery import chord, group
from clusterkit.runtime import client
from clusterkit.runtime.errors import NotAllowedError

app = client.connect()
echo = app.signature("tasks.probes.echo", queue="io")
print(client.wait(echo.clone([1]).apply_async(countdown=1), timeout=300))
print(client.wait(group([echo.clone([2]), echo.clone([3])]).apply_async(), timeout=300))
print(client.wait(chord([echo.clone([4]), echo.clone([5])], echo.clone())(), timeout=300))
late = echo.clone([6]).apply_async(countdown=3600)
late.revoke()
try:
    echo.clone([7]).apply_async(queue="nowhere")
except NotAllowedError as error:
    print(error, error.next_step, sep="; ")
"""
EXPECTED_OUTPUT = """\
1
[2, 3]
[4, 5]
producer 'web' may not send to queue 'nowhere'. Queues: default, cpu, io; to create the queue, add it to \
`queues` (and to those of producer 'web', if it lists any) in the inventory, then run clusterkit up \
(an operator runs clusterkit on the control machine)
"""


@dataclass
class Machine:
    """Simulates another machine: a separate virtual environment and a folder of exported files."""

    cluster: LocalCluster
    home: Path

    def export(self, folder: str) -> Path:
        """Export the files of `web` to a new folder."""
        self.cluster.make("producer-export", "NAME=web", f"OUT={self.home / folder}")
        return self.home / folder

    def install(self, wheel: Path) -> None:
        """Install the wheel, with pip, in a new virtual environment."""
        new, pip = (
            ["venv", "--without-pip", "venv"],
            ["pip", "--python", "venv", "install", "--quiet", str(wheel)],
        )
        for module in (new, pip):
            subprocess.run([sys.executable, "-m", *module], cwd=self.home, check=True, timeout=WAIT_TIMEOUT)

    def run(self, program: str, folder: Path) -> subprocess.CompletedProcess[str]:
        """Run Python code with the cluster file in ``folder``."""
        return subprocess.run(
            [self.home / "venv/bin/python", "-c", program],
            cwd=self.home,
            env={"CLUSTERKIT_CONFIG": str(folder / "cluster.json")},
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT,
            check=False,
        )


@pytest.fixture(scope="module")
def elsewhere(cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Machine:
    return Machine(cluster, tmp_path_factory.mktemp("elsewhere"))


def test_exported_producer_works_until_its_passwords_are_rotated(
    elsewhere: Machine, cluster: LocalCluster, app: Celery
) -> None:
    first = elsewhere.export("first")
    assert (first / "cluster.json").stat().st_mode & 0o777 == 0o600
    elsewhere.install(next(first.glob("*.whl")))
    examples = re.findall("```python\n(.+?)```", (first / "README.md").read_text(), re.DOTALL)
    tried = elsewhere.run(examples[0], first)
    assert "{'node': " in tried.stdout, tried.stderr
    worked = elsewhere.run(WORK, first)
    assert worked.stdout == EXPECTED_OUTPUT, worked.stderr

    before = cluster.pids()
    cluster.make("producer-rotate", "NAME=web")
    old = ClusterFile.load(first / "cluster.json")
    store = store_client(old, retry_for=0)
    with kombu.Connection(old.broker_url) as connection:
        connection.connect()
        outdated = "producer web on 127.0.0.1 still uses an old export"
        eventually(lambda: outdated in str(cluster.status()["remarks"]), what="the status names it")
        assert outdated in cluster.make("producer-rotate", "NAME=web", "FINISH=yes", code=4).stderr
        store.ping()
    model = cluster.model
    eventually(lambda: not rotation.outdated(model, cluster.broker(), ["producer-web"]), what="it has left")
    assert "rotation of producer web is unfinished" in str(*diagnose(Facts(rotation.observe(model, None))))
    cluster.make("producer-rotate", "NAME=web", "FINISH=yes")
    assert not rotation.observe(model, None).unfinished
    with pytest.raises(redis.ConnectionError):
        store.ping()
    with pytest.raises(amqp.AccessRefused):
        kombu.Connection(old.broker_url).connect()
    refused = elsewhere.run(examples[0], first)
    assert "clusterkit producer export web" in refused.stderr
    again = elsewhere.run(examples[0], elsewhere.export("second"))
    assert "{'node': " in again.stdout, again.stderr
    assert app.send_task("tasks.probes.echo", ["others go on"]).get(timeout=WAIT_TIMEOUT) == "others go on"
    assert cluster.pids() == before


#: Each app is configured for another broker, in one of the ways that Celery offers.
UNCHANGED = """
from celery import Celery, chord, signals
from kombu import Exchange, Queue

own = {
    "broker_url": "redis://127.0.0.1:1",
    "broker_transport_options": {"visibility_timeout": 60},
    "result_backend_transport_options": {"global_keyprefix": "mine"},
    "task_send_sent_event": True,
    "task_queues": [Queue("io", Exchange("media", "topic"), "feed.#")],
}
django, late = Celery(), Celery()
django.config_from_object({f"CELERY_{name.upper()}": v for name, v in own.items()}, namespace="CELERY")
late.conf.timezone
late.conf.update(own)
old = Celery(config_source={"BROKER_URL": own["broker_url"], "CELERY_QUEUES": own["task_queues"]})
for app in (Celery(config_source=own), django, late, old):
    result = app.send_task("tasks.probes.echo", [1], exchange="media", routing_key="feed.rss")
    print(result.get(), result.queue, app.connection_for_write().connection.confirm_publish)

app = Celery()
echo = app.signature("tasks.probes.echo")
print(chord([echo.clone([2]), echo.clone([3])], echo.clone())().get())
keys = []
signals.after_task_publish.connect(lambda routing_key, **_: keys.append(routing_key), weak=False)
result = app.send_task("tasks.compute.fibonacci", [10], countdown=0.5)
print(result.get(), keys[0][-7:], result.queue)
try:
    echo.apply_async([4], queue="nowhere")
except KeyError as error:
    print(str(error).partition(".")[0])
"""
WITH_MODULE = """
from celery import Celery, signals

app = Celery(config_source="cluster_celery.settings")
keys = []
signals.after_task_publish.connect(lambda routing_key, **_: keys.append(routing_key), weak=False)
result = app.send_task("tasks.compute.fibonacci", [10], countdown=1)
print(result.get(), keys[0][-7:], result.queue)
"""


@pytest.fixture(scope="module")
def folder(elsewhere: Machine) -> Path:
    return elsewhere.export("stock")


@pytest.mark.gate
def test_stock_celery_submits_tasks_with_the_exported_variables_or_module(folder: Path) -> None:
    for name in ("celery.env", "cluster.json"):
        assert (folder / name).stat().st_mode & 0o777 == 0o600
    delayed = "55 0.1.cpu cpu"  # the routing key shows that the task waited in the broker
    assert stockcelery.run(UNCHANGED, folder) == [
        *["1 io True"] * 4,
        "[2, 3]",
        delayed,
        "producer 'web' may not send to queue 'nowhere'",
    ]
    assert stockcelery.run(WITH_MODULE, folder, variables=False) == [delayed]


DJANGO = """
import os
from celery import Celery

os.environ["DJANGO_SETTINGS_MODULE"] = "__main__"
CELERY_BROKER_URL = "redis://127.0.0.1:1"
app = Celery()
app.config_from_object("django.conf:settings", namespace="CELERY")
print(app.Task.__base__.__name__, app.send_task("tasks.probes.echo", [1]).get())
"""


def test_stock_celery_submits_tasks_from_a_django_project(folder: Path) -> None:
    assert stockcelery.run(DJANGO, folder) == ["DjangoTask 1"]


REVOKE = """
from celery import Celery

running = Celery().send_task("tasks.probes.sleep", [600])
try:
    running.revoke(terminate=True)
    running.get()
except Exception as error:
    print(type(error).__name__)
"""
REFUSED = """
from amqp import AccessRefused
from celery import Celery

try:
    Celery().control.revoke("some-id")
except AccessRefused as error:
    print(error)
"""


def test_stock_celery_revokes_only_with_the_permission(
    folder: Path, cluster: LocalCluster, tmp_path: Path
) -> None:
    assert stockcelery.run(REVOKE, folder) == ["TaskRevokedError"]
    cluster.make("producer-export", "NAME=client", f"OUT={tmp_path}/client")
    assert "may not revoke" in stockcelery.run(REFUSED, tmp_path / "client")[0]
    assert "`inspect: true`" in stockcelery.run(PING, tmp_path / "client")[0]


PING = """
from amqp import AccessRefused
from celery import Celery

try:
    Celery().control.ping()
except AccessRefused as error:
    print(error.next_step)
"""
DECLARE = """
from amqp import AccessRefused
from celery import Celery

with Celery().connection_or_acquire() as connection:
    print(connection.default_channel.queue_declare(queue="io", durable=True).consumer_count > 0)
    try:
        connection.default_channel.queue_declare("new", durable=True)
    except AccessRefused:
        print("refused")
"""


def test_stock_celery_reads_the_counts_of_a_queue_by_declaring_it(folder: Path) -> None:
    assert stockcelery.run(DECLARE, folder) == ["True", "refused"]


INSPECT = """
from celery import Celery

control = Celery().control
print(len(control.ping(timeout=300, limit=3)))
print(*sorted(own[0]["name"] for own in control.inspect(timeout=300, limit=3).active_queues().values()))
try:
    control.inspect().conf()
except Exception as error:
    print(type(error).__name__)
"""


def test_stock_celery_inspects_workers_but_not_their_settings(folder: Path) -> None:
    assert stockcelery.run(INSPECT, folder) == ["3", "cpu default io", "ProducerRefusedError"]


NODE = """
const call = async (...task) => wait(cluster, await send(cluster, ...task), { timeout: 200_000 });
await show(call("tasks.probes.echo", [{ text: "\u20ac", list: [1.5, null] }]));
await show(call("tasks.compute.fibonacci", [], { unknown: 1 }));
await show(call("tasks.probes.echo", [1], {}, { queue: "nowhere" }));
await show(wait(cluster, "never-sent", { timeout: 300 }));
cluster.broker_url = `amqp://127.0.0.1:1;${cluster.broker_url}`;
await show(call("tasks.probes.echo", ["the next broker"]));
"""


@pytest.mark.long
def test_the_node_example_sends_tasks_and_reads_their_results(folder: Path) -> None:
    file = folder / "cluster.json"
    assert nodeclient.node(file, "submit.mjs", "tasks.compute.fibonacci", "[30]") == ["832040"]
    echoed, failed, refused, missing, failed_over = nodeclient.run(NODE, file)
    assert echoed == '{"text":"\u20ac","list":[1.5,null]}'
    assert "FAILURE: ValueError" in failed
    assert "ACCESS_REFUSED" in refused
    assert missing == "task never-sent has no result after 300 ms"
    assert failed_over == '"the next broker"'
