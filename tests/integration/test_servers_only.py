"""A cluster of servers alone: the worker node and the scheduler are external, and no host has the app.

Two further apps share its servers. The last test removes one of them.
"""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from urllib.error import HTTPError

import amqp
import httpx
import load
import psutil
import pytest
import redis
import yaml
from guestapps import QUEUE, Guest
from harness import ENVIRONMENT, PORT_BASE, WAIT_TIMEOUT, LocalCluster, eventually, new_cluster, suspended
from rich.console import Console

from clusterkit.ops.config import urls
from clusterkit.ops.config.servers import Servers
from clusterkit.ops.health import checks, probes
from clusterkit.ops.inventory.model import Cluster
from clusterkit.ops.operations.recovery import backup
from clusterkit.ops.remote import session
from clusterkit.ops.state.credentials import secrets
from clusterkit.ops.state.credentials.vault import Vault
from clusterkit.runtime import client

pytestmark = pytest.mark.alone
HOST = {"hosts": {"localhost": {"ansible_connection": "local", "ansible_python_interpreter": sys.executable}}}
APPS = {"billing": PORT_BASE + 1_390, "search": PORT_BASE + 1_391}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    cluster = new_cluster("servers", tmp_path_factory.mktemp("clusters"))
    (cluster.directory / "hosts.yml").write_text(
        json.dumps(dict.fromkeys(("brokers", "results", "monitors"), HOST))
    )
    settings = {
        "celery_app": "ledger.app:app",
        "service_backend": "supervisor",
        "port_base": PORT_BASE + 1_000,
        "queues": {"default": {}},
        "worker_nodes": [{"name": "web", "external": True, "concurrency": 1}],
        "external_scheduler": True,
        "producers": [{"name": "shop"}],
        "apps": [{"name": name, "results_port": port} for name, port in APPS.items()],
    }
    cluster.variables.write_text(yaml.safe_dump(settings))
    cluster.remove_leftovers()
    try:
        assert "clusterkit worker export web DIR" in cluster.make("cluster-up").stdout
        yield cluster
    finally:
        cluster.make("cluster-destroy", "YES=1", "WITH_APPS=1")


@contextlib.contextmanager
def running(cluster: LocalCluster, node: str, folder: Path) -> Iterator[None]:
    cluster.make("worker-export", f"NODE={node}", f"OUT={folder / node}")
    command = [sys.executable, "-c", "from clusterkit.runtime.services.command import main; main()"]
    variables = {**ENVIRONMENT, "CLUSTERKIT_CONFIG": str(folder / node)}
    with subprocess.Popen(command, cwd=load.SOURCE, env=variables) as process:
        try:
            yield
        finally:
            process.terminate()


def outdated(model: Cluster) -> list[str]:
    """Return the replicas whose export differs from ``model``, according to the status."""
    return re.findall(r"of (\S+) differ from the inventory", str(checks.status_of(model).remarks))


def test_servers_alone_run_the_tasks_of_external_nodes(cluster: LocalCluster, tmp_path: Path) -> None:
    missing = ["worker node web@*: has no replica", "queue default has no consumer", "no scheduler is active"]

    def reports_the_missing() -> bool:
        found = cluster.status()["problems"]
        return len(found) == len(missing) and all(map(str.startswith, found, missing))

    eventually(reports_the_missing, what="the status misses the nodes, and nothing else", cluster=cluster)
    for refused in ("cluster-release", "cluster-rollback"):
        assert "all of its nodes are external" in cluster.make(refused, code=2).stderr
    with running(cluster, "web", tmp_path), running(cluster, "scheduler", tmp_path):
        [node] = cluster.healthy()["nodes"]
        assert node["name"].startswith("web@")
        assert cluster.make("submit", "TASK=ledger.app.spare").stdout == '"one"\n'
        cluster.make("producer-export", "NAME=shop", f"OUT={tmp_path / 'shop'}")
        shop = client.connect(path=tmp_path / "shop" / "cluster.json", timeout=WAIT_TIMEOUT)
        assert client.wait(shop.send_task("ledger.app.spare"), timeout=WAIT_TIMEOUT) == "one"
        url = f"{urls.pages(cluster.model)['flower']}workers?json=1"
        login = ("admin", secrets.of(cluster.model).flower["admin"])
        eventually(
            lambda: node["name"] in httpx.get(url, auth=login, timeout=WAIT_TIMEOUT, trust_env=False).text,
            what="Flower shows the replica",
        )
        assert node["name"] in cluster.make("cluster-status", "PROBE=1").stdout
        operator, unnamed = session.operator_app(cluster.model), cluster.model.absent(())
        assert probes.probe(operator, cluster.model, deadline=WAIT_TIMEOUT, nodes=unnamed).complete
        assert "not in the inventory" not in cluster.make("cluster-doctor").stdout
        assert cluster.plan(differs=False) == set()
        assert cluster.up()["changes"] == 0
        assert outdated(cluster.model) == []
        changed = cluster.model.model_copy(update={"environment": {"MODE": "new"}})
        eventually(
            lambda: outdated(changed) == [node["name"], "scheduler"], what="both are outdated", every=1
        )


def test_reports_a_frozen_store_of_a_further_app(cluster: LocalCluster) -> None:
    with suspended([psutil.Process(cluster.pid_of("valkey-app-search"))]):
        cluster.wait_for_problems("service valkey-app-search on localhost runs, but", absent="app-billing")


@pytest.fixture(scope="module")
def guests(cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> list[Guest]:
    """Billing and search, each with a waiting task and a result."""
    billing = new_cluster("billing", tmp_path_factory.mktemp("apps"))
    found = [Guest.export(cluster, name, billing.directory.with_name(name)) for name in APPS]
    (billing.directory / "hosts.yml").write_text(
        json.dumps(dict.fromkeys(("workers", "schedulers", "monitors"), HOST))
    )
    billing.settings(port_base=PORT_BASE + 1_100, **found[0].settings)
    try:
        billing.make("cluster-preflight")  # an ordinary inventory, whose login passes every probe
    finally:
        shutil.rmtree(billing.home, ignore_errors=True)
    for guest in found:
        guest.leave_work()
    return found


def test_app_reaches_neither_another_app_nor_the_owner(cluster: LocalCluster, guests: list[Guest]) -> None:
    before, own_store = [guest.holdings() for guest in guests], f"127.0.0.1:{cluster.model.ports.results}"
    for guest, other in (guests, guests[::-1]):
        assert guest.holdings()["results"] == {b"celery-task-meta-1": guest.vhost.encode()}
        assert {queue["vhost"] for queue in guest.api.request("GET", "queues")} == {guest.vhost}
        for vhost in (other.vhost, cluster.name):
            with pytest.raises(amqp.NotAllowed), guest.channel(vhost):
                pass
            for method, path, body in (
                ("POST", f"queues/{vhost}/{QUEUE}/get", {"count": 1, "ackmode": "ack", "encoding": "auto"}),
                ("DELETE", f"queues/{vhost}/{QUEUE}/contents", None),
                ("PUT", f"policies/{vhost}/all", {"pattern": "", "definition": {"max-length": 0}}),
                ("PUT", f"permissions/{vhost}/{guest.servers.broker.user}", {"read": ".*"}),
                ("DELETE", f"vhosts/{vhost}", None),
            ):
                with pytest.raises(HTTPError, match=r"40[13]") as refused:
                    guest.api.request(method, path, body)
                refused.value.close()
        for address in (other.servers.store.addresses[0], own_store):
            with guest.store(address) as store, pytest.raises(redis.AuthenticationError):
                store.ping()
        for command in ("CONFIG SET appendonly no", "REPLICAOF NO ONE", "ACL LIST", "CLIENT PAUSE 1"):
            with guest.store() as store, pytest.raises(redis.exceptions.NoPermissionError):
                store.execute_command(*command.split())
    with pytest.raises(amqp.NotAllowed), as_user(cluster, "worker", guests[0]).channel():
        pass
    assert [guest.holdings() for guest in guests] == before
    assert [queue["waiting"] for queue in before] == [1, 1]


def as_user(cluster: LocalCluster, role: str, guest: Guest) -> Guest:
    """Return ``guest`` with the owner's broker login of ``role``."""
    login = Servers(cluster.model, secrets.of(cluster.model)).broker(role)
    return replace(guest, servers=replace(guest.servers, broker_url=replace(login, path=guest.vhost).url))


def test_owner_leaves_the_apps_intact(cluster: LocalCluster, guests: list[Guest], tmp_path: Path) -> None:
    before, billing = [guest.holdings() for guest in guests], guests[0]
    cluster.make("app-rotate", "NAME=billing", "REVOKE=1")
    with pytest.raises(amqp.AccessRefused), billing.channel():
        pass
    with billing.store() as store, pytest.raises(redis.AuthenticationError):
        store.ping()
    guests[0] = Guest.export(cluster, "billing", tmp_path)
    vault, model = Vault(typed="of the backup"), cluster.model
    saved = backup.create(model, tmp_path / "backup", vault, Console(quiet=True)).definitions
    assert [vhost["name"] for vhost in saved["vhosts"] if vhost["name"] != "/"] == [cluster.name]
    assert "billing" not in json.dumps(saved), "a restore would reset the app's policies"
    assert [guest.holdings() for guest in guests] == before


def test_waiting_tasks_of_an_app_are_deleted_only_on_request(
    cluster: LocalCluster, guests: list[Guest]
) -> None:
    before, settings = [guest.holdings() for guest in guests], yaml.safe_load(cluster.variables.read_text())
    cluster.variables.write_text(yaml.safe_dump(settings | {"apps": settings["apps"][:1]}))
    assert "clusterkit app remove search" in cluster.make("cluster-up", code=4).stderr
    assert "app search has" in cluster.make("app-remove", "NAME=search", code=4).stderr
    refused = cluster.make("cluster-destroy", "YES=1", code=4).stderr
    assert all(f"app {name} has" in refused for name in APPS)
    assert [guest.holdings() for guest in guests] == before

    cluster.make("app-remove", "NAME=search", "DISCARD=1")
    search = guests.pop()
    assert "search" not in json.dumps(cluster.administrator().definitions())
    with search.store() as store, pytest.raises(redis.ConnectionError):
        store.ping()
    assert [path.name for path in (cluster.home / "stores").iterdir()] == ["app-billing"]
    assert secrets.apps(cluster.model) == {"billing"}
    cluster.make("cluster-up", "FULL=1")
    assert [guest.holdings() for guest in guests] == before[:1]
    with cluster.without("valkey-app-billing"):
        assert any("service valkey-app-billing" in problem for problem in cluster.status()["problems"])
