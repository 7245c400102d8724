"""An app with an inventory of its own runs on another cluster's servers, through TLS and the firewall."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from typing import Any

import load
import pytest
import yaml
from guestapps import Guest
from harness import WAIT_TIMEOUT
from labcluster import LAB, LabCluster, new_lab

pytestmark = pytest.mark.alone
COMMON = {"celery_app": "ledger.app:app", "queues": {"default": {}}}


def write_hosts(cluster: LabCluster, everything: dict[str, Any], host: str, *groups: str) -> None:
    own = {
        "hosts": {host: everything["hosts"][host]},
        "children": {group: {"hosts": {host: {}}} for group in groups},
    }
    (cluster.directory / "hosts.yml").write_text(yaml.safe_dump({"all": everything | own}))


@pytest.fixture
def clusters() -> Iterator[tuple[LabCluster, LabCluster, dict[str, Any]]]:
    """The owner of the servers, an app without an inventory, and the lab's hosts."""
    with new_lab(f"{LAB}-apps", 2) as owner:
        app = LabCluster(f"{LAB}-billing", owner.directory.with_name(f"{LAB}-billing"))
        hosts = (owner.directory / "hosts.yml").read_text()
        try:
            yield owner, app, yaml.safe_load(hosts)["all"]
        finally:
            (owner.directory / "hosts.yml").write_text(hosts)  # `lab destroy` deletes only what it wrote
            for folder in (app.directory, app.home):
                shutil.rmtree(folder, ignore_errors=True)


@pytest.mark.long
def test_app_runs_on_its_own_host_and_follows_a_new_ca(
    clusters: tuple[LabCluster, LabCluster, dict[str, Any]],
) -> None:
    owner, app, hosts = clusters
    servers, worker = (hosts["hosts"][host]["ansible_host"] for host in ("h1", "h2"))
    write_hosts(owner, hosts, "h1", "brokers", "results", "monitors")
    listed = [
        {"name": "billing", "results_port": 6380, "networks": [f"{worker}/32"]},
        {"name": "search", "results_port": 6381},
    ]
    external = {"worker_nodes": [{"name": "web", "external": True}], "external_scheduler": True}
    owner.variables.write_text(yaml.safe_dump(COMMON | external | {"apps": listed}))
    owner.up()
    for port, code in {5671: 0, 15671: 0, 6380: 0, 6381: 124, 6379: 124}.items():
        owner.on("h2", f"timeout 5 bash -c '</dev/tcp/{servers}/{port}'", code=code)
    owner.on("h1", "runuser -u clusterkit-app-search -- ls /opt/clusterkit/stores/app-billing", code=2)

    guest = Guest.export(owner, "billing", app.directory)
    app.variables.parent.mkdir()
    app.variables.write_text(yaml.safe_dump(COMMON | guest.settings | {"app_source": str(load.SOURCE)}))
    write_hosts(app, hosts, "h1", "workers", "schedulers", "monitors")
    assert "clusters cannot share a host" in app.make("cluster-preflight", code=4).stderr
    app.make("cluster-destroy", "YES=1", code=4)
    shutil.rmtree(app.home, ignore_errors=True)
    (app.directory / "vault.yml").unlink(missing_ok=True)
    write_hosts(app, hosts, "h2", "workers", "schedulers", "monitors")
    app.up()
    first = app.producer().send_task("ledger.app.spare", countdown=2)
    assert first.get(timeout=WAIT_TIMEOUT) == "one"

    owner.make("tls-renew", "NEW_CA=1")
    assert "app billing on" in owner.make("tls-renew", "FINISH=1", code=4).stderr
    assert Guest.export(owner, "billing", app.directory).servers != guest.servers
    app.up()
    owner.make("tls-renew", "FINISH=1", "REVOKE=1")  # this process still has a connection
    assert app.producer().send_task("ledger.app.spare").get(timeout=WAIT_TIMEOUT) == "one"
    assert app.producer().AsyncResult(first.id).result == "one"

    assert "app billing has" in owner.make("cluster-destroy", "YES=1", code=4).stderr
    app.make("cluster-destroy", "YES=1")
    owner.variables.write_text(yaml.safe_dump(COMMON | external | {"apps": listed[1:]}))
    owner.make("app-remove", "NAME=billing")
    assert owner.on("h1", "ls /opt/clusterkit/stores").split() == ["app-search"]
