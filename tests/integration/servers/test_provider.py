"""Apps share a provider's RabbitMQ and Valkey with another tenant, and lose no task during maintenance.

The tasks write to a ledger on disk, which no fault touches. The long test has three brokers, releases, and a
second app with the same task and queue names.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import shutil
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
import yaml
from celery import chord

from clusterkit.ops.state import audit
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.errors import MessageTooLargeError
from clusterkit.runtime.executor import ClusterExecutor
from tests.support.clusters import load
from tests.support.harness import PORT_BASE, WAIT_TIMEOUT, LocalCluster, disown, eventually, kill_all
from tests.support.lab.labcluster import MEASUREMENTS
from tests.support.servers import provider

pytestmark = pytest.mark.alone
TASKS = """
import os

app.conf.clusterkit_callables = ["urllib.parse"]

@app.task(name="note")
def note(name):
    with open(os.environ["LEDGER"], "a") as ledger:
        ledger.write(f"{name} {VERSION}\\n")
    return name

@app.task(name="gather")
def gather(names, name):
    return [note.run(name), names]
"""
#: With six queues, each may have only one of the channel's ten consumers.
QUEUES = ["default", "a", "b", "c", "d", "e"]


@dataclass
class App(LocalCluster):
    """A cluster without servers of its own, with its commands' output and the calls that it has sent."""

    output: list[str] = field(default_factory=list)
    #: The id of each confirmed call -> its name in the ledger, and its result.
    sent: dict[str, tuple[str, Any]] = field(default_factory=dict)

    @property
    def source(self) -> Path:
        return self.directory.with_name(f"{self.name}-source")

    @property
    def ledger(self) -> Path:
        return self.directory.with_name(f"{self.name}.ledger")

    def make(self, target: str, *variables: str, **options: Any) -> subprocess.CompletedProcess[str]:
        done = super().make(target, *variables, **options)
        self.output += [done.stdout, done.stderr]
        return done

    def create(self, node: dict[str, Any], **keys: Any) -> None:
        """Write the app, and an inventory with ``keys`` and one worker ``node``."""
        disown(self.name)
        self.close()  # an interrupted run's servers are gone, so `destroy` could not reach them
        shutil.rmtree(self.home, ignore_errors=True)
        load.copy_source(self.source)
        load.new_version(self.source, "one", TASKS)
        self.ledger.touch()
        self.settings(
            celery_app="ledger.app:app",
            app_source=str(self.source),
            environment={"LEDGER": str(self.ledger)},
            queues={name: {} for name in node["queues"]},
            worker_nodes=[{"name": "main", "concurrency": 2, **node}],
            max_message_size=provider.AMAZON["max_message_size"],
            drills=False,
            canary={"tasks": 30},
            **keys,
        )
        local = {"ansible_connection": "local", "ansible_python_interpreter": "{{ ansible_playbook_python }}"}
        groups = ("workers", "schedulers", "monitors")
        hosts = {"all": {"vars": local, "children": {name: {"hosts": {"localhost": {}}} for name in groups}}}
        (self.directory / "hosts.yml").write_text(json.dumps(hosts))

    def close(self) -> None:
        kill_all(self.home)

    def send_until(self, stop: threading.Event, pause: float) -> None:
        """Send a chord, a delayed task and a plain task every ``pause`` seconds. No call may raise."""
        app: Any = self.producer()
        for number in itertools.count():
            name = f"{self.name}-{number}"
            names = [f"{name}-part{part}" for part in range(3)]
            header = [app.signature("note", [name]) for name in names]
            body = chord(header, app=app)(app.signature("gather", [f"{name}-chord"]))
            self.sent[body.id] = f"{name}-chord", [f"{name}-chord", names]
            for kind, options in (("delayed", {"countdown": 3}), ("plain", {})):
                self.sent[app.send_task("note", [f"{name}-{kind}"], **options).id] = (f"{name}-{kind}",) * 2
            if stop.wait(pause):
                return

    def runs(self) -> Counter[str]:
        return Counter(line.split()[0] for line in self.ledger.read_text().splitlines())

    def lost(self, store: Any) -> list[str]:
        """Return the confirmed calls that have not run, or whose correct result is not in ``store``."""
        runs, stored = self.runs(), store.mget([f"celery-task-meta-{task_id}" for task_id in self.sent])
        return [
            name
            for (name, result), found in zip(self.sent.values(), stored, strict=True)
            if not (runs[name] and found and json.loads(found)["result"] == result)
        ]

    def logged(self) -> str:
        """Return the commands' output and all log files so far."""
        files = [*self.home.rglob("*.log"), audit.path(self.model)]
        return "\n".join(
            [*self.output, *(file.read_text(errors="replace") for file in files if file.exists())]
        )


@contextlib.contextmanager
def sending(apps: list[App], pause: float) -> Iterator[None]:
    stop = threading.Event()
    with ThreadPoolExecutor(len(apps)) as threads:
        senders = [threads.submit(app.send_until, stop, pause) for app in apps]
        try:
            yield
        finally:
            stop.set()
            for sender in senders:
                sender.result()


def await_new_chords(apps: list[App]) -> None:
    """Wait until each app has finished a chord that is sent from now on."""
    for app, number in [(app, len(app.sent) // 3 + 1) for app in apps]:

        def has_finished(app: App = app, number: int = number) -> bool:
            return any(name.endswith("-chord") and int(name.split("-")[1]) >= number for name in app.runs())

        eventually(has_finished, what=f"{app.name} finishes a new chord", cluster=app, every=0.5)


def stays_within_the_limits(app: App, broker: provider.Broker) -> None:
    producer = app.producer()
    with pytest.raises(MessageTooLargeError, match="524,288"):
        producer.send_task("note", ["x" * 600_000])
    with ClusterExecutor(app=producer) as executor:
        texts = ["x" * 100_000] * 12
        assert list(executor.map(quote, texts, chunksize=12, timeout=WAIT_TIMEOUT)) == texts

    def prefetch_has_grown() -> bool:  # on its own broker, the node would add a consumer to each queue
        consumers = broker.api.request("GET", f"consumers/{app.name}")
        return any(
            consumer["queue"]["name"] == "e" and consumer["prefetch_count"] > 8 for consumer in consumers
        )

    with load.busy(producer, "default", "ledger.app.spare"):  # a node that is idle for 1 s prefetches less
        eventually(prefetch_has_grown, what="the node prefetches more", cluster=app, every=0.3)
    policy = broker.api.request("GET", f"queues/{app.name}/default")["effective_policy_definition"]
    assert policy["consumer-timeout"] > provider.AMAZON["consumer_timeout"]


def is_left_empty(app: App, broker: provider.Broker, store: Any) -> None:
    found = broker.api.request("GET", f"definitions/{app.name}")
    assert [item for kind in ("queues", "exchanges", "policies") for item in found[kind]] == []
    users = {permission["user"] for permission in broker.api.request("GET", f"vhosts/{app.name}/permissions")}
    assert (users, store.keys()) == ({"provider", f"login-{app.name}"}, [])


def create_shop(app: App, broker: provider.Broker, store: provider.Store) -> None:
    """Give the app an administrator's login in its inventory."""
    keys = broker.settings(app.name) | store.settings(0)
    app.create({"queues": QUEUES}, **keys, port_base=PORT_BASE + 1_000)


def create_blog(app: App, broker: provider.Broker, store: provider.Store) -> None:
    """Give the app a policymaker's login as a secret."""
    keys = broker.settings(app.name, "policymaker") | store.settings(1)
    hidden = {name: keys.pop(name) for name in ("broker_url", "result_url")}
    app.create(
        {"queues": ["default"], "pool": "threads"},
        **keys,
        **{name: {"file": "secrets.yml"} for name in hidden},
        port_base=PORT_BASE + 2_000,
    )
    (app.directory / "secrets.yml").touch(0o600)
    (app.directory / "secrets.yml").write_text(yaml.safe_dump(hidden))


def release(app: App) -> None:
    load.new_version(app.source, "two", TASKS)
    app.make("cluster-release")
    eventually(lambda: " two\n" in app.ledger.read_text(), what="the new release serves", cluster=app)


def has_lost_nothing(app: App, store: Any) -> None:
    started = time.monotonic()
    with contextlib.suppress(pytest.fail.Exception):  # the assertion names the tasks
        eventually(lambda: not app.lost(store), what="all have finished", every=1)
    assert app.lost(store) == [], app.logs()
    runs = app.runs()
    assert {name.partition("-")[0] for name in runs} == {app.name}
    MEASUREMENTS.append(
        f"{app.name} at a provider: {len(runs)} tasks, 0 lost, {runs.total() - len(runs)} ran again;"
        f" waited {time.monotonic() - started:.0f} s for the last one"
    )


@pytest.mark.gate
@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.long)])
def test_apps_lose_no_task_and_leave_the_other_tenant_alone(nodes: int, tmp_path: Path) -> None:
    is_full = nodes > 1
    shop, blog = (App(f"{name}{nodes}", tmp_path / f"{name}{nodes}") for name in ("shop", "blog"))
    apps = [shop, blog] if is_full else [shop]
    with (
        # With shop's six queues, the reply queues of a release and its new Flower can exceed Amazon's 100.
        provider.broker(tmp_path, nodes, slow_retries=False, cluster_queue_limit=112) as broker,
        provider.store(tmp_path) as store,
        contextlib.closing(shop),
        contextlib.closing(blog),
    ):
        create_shop(shop, broker, store)
        if is_full:
            create_blog(blog, broker, store)
        tenant = broker.tenant(), store.tenant()
        for app in apps:
            app.make("cluster-up")
            assert (broker.tenant(), store.tenant()) == tenant
        stays_within_the_limits(shop, broker)

        with sending(apps, pause=0.25 if is_full else 1):
            await_new_chords(apps)
            for node in range(nodes):
                broker.restart(node)
                await_new_chords(apps)
            with store.split(), store.admin() as deposed:
                eventually(
                    lambda: deposed.info()["blocked_clients"] >= len(apps), what="writes wait for a replica"
                )
            await_new_chords(apps)
            for app in apps if is_full else ():
                release(app)
        for app in apps if is_full else ():
            app.make("cluster-up", "FULL=1")
            assert (broker.tenant(), store.tenant()) == tenant
        logs = "".join(log.read_text() for log in broker.folder.glob("node*.log"))
        assert [text for text in ("consumers per channel", "larger than") if text in logs] == []

        for database, app in enumerate(apps):  # blog is checked after shop is gone
            with store.admin(database) as results:
                has_lost_nothing(app, results)
            app.healthy()
            for command in ("status", "preflight", "logs", "plan") if is_full else ("status",):
                app.make(f"cluster-{command}")
            passwords = [*broker.passwords, *store.passwords, *secrets.of(app.model).broker.values()]
            logged = app.logged() + str(app.command_lines().values())
            app.make("cluster-destroy", "YES=1")
            assert [password for password in passwords if password in logged + app.logged()] == []
            assert (broker.tenant(), store.tenant()) == tenant
            with store.admin(database) as results:
                is_left_empty(app, broker, results)
