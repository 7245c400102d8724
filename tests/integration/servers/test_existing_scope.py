"""A cluster stays inside its virtual host and database on existing servers. No service is deployed."""

from __future__ import annotations

import io
import json
import secrets as random
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml
from rich.console import Console

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config import cluster_files
from clusterkit.ops.config.servers import Servers
from clusterkit.ops.health import checks
from clusterkit.ops.health.doctor import doctor
from clusterkit.ops.inventory import loader
from clusterkit.ops.inventory.model import Cluster
from clusterkit.ops.operations.deploy import existing_servers
from clusterkit.ops.operations.deploy.credentials import Credentials
from clusterkit.ops.remote import session
from clusterkit.ops.state.credentials import secrets
from clusterkit.ops.state.records.releases import Record
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.store_keys import OWNER
from clusterkit.runtime.errors import ClusterkitError, ClusterUnreachableError
from clusterkit.runtime.monitor import exporter
from tests.support.harness import eventually
from tests.support.servers import provider
from tests.support.stock import stockcelery

pytestmark = pytest.mark.alone
SEND = """
from celery import Celery

app = Celery()
print(app.send_task("add").state)
"""
FULL = dict.fromkeys(("configure", "write", "read"), ".*")


@dataclass
class Site:
    """A provider's servers, and a folder for the projects that use them."""

    broker: provider.Broker
    store: provider.Store
    folder: Path

    def login(self, tag: str) -> dict[str, str]:
        return self.broker.settings(f"scope-{random.token_hex(4)}", tag)

    def cluster(self, project: str, **keys: Any) -> Cluster:
        """Write and load the cluster `production` of ``project``."""
        directory = self.folder / project / "deploy" / "clusters" / "production"
        (directory / "group_vars").mkdir(parents=True, exist_ok=True)
        groups = ["workers", "schedulers", "monitors"]
        groups += [f"{server}s" for server in ("broker", "result") if f"{server}_url" not in keys]
        (directory / "hosts.yml").write_text("".join(f"{group}: {{hosts: {{h: }}}}\n" for group in groups))
        settings = {"celery_app": "shop", "service_backend": "supervisor", "queues": {"default": {}}} | keys
        (directory / "group_vars" / "all.yml").write_text(yaml.safe_dump(settings))
        return loader.load("production", self.folder / project)

    def refusal(self, cluster: Cluster, kind: type[ClusterkitError] = PreflightError) -> str:
        with pytest.raises(kind) as caught:
            existing_servers.resolved(cluster)
        text = f"{caught.value} {caught.value.next_step}"
        assert not [
            password for password in (*self.broker.passwords, *self.store.passwords) if password in text
        ]
        return text

    def names(self, kind: str) -> set[str]:
        """Return the names of the newest virtual host's objects, except RabbitMQ's own."""
        found = self.broker.api.request("GET", f"{kind}/{self.broker.vhosts[-1]}")
        return {item["name"] for item in found if item["name"] and not item["name"].startswith("amq.")}


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[provider.Broker, provider.Store]]:
    folder = tmp_path_factory.mktemp("provider")
    with provider.shared_broker(folder) as broker, provider.store(folder, replica=False) as store:
        yield broker, store


@pytest.fixture
def site(servers: tuple[provider.Broker, provider.Store], tmp_path: Path) -> Site:
    return Site(*servers, tmp_path)


def up(cluster: Cluster, *, force: bool = False) -> tuple[int, str]:
    """Do what a deployment does on the servers and to the state. Return the changes and the output."""
    cluster = existing_servers.resolved(cluster, force=force)
    with Progress("up", [], Console(file=(output := io.StringIO()))) as progress:
        existing_servers.converge(cluster, progress)
        progress.notify(*map(str, checks.of_servers(cluster, own=False).flaws))
    Credentials.load(cluster).write_cluster_files(cluster, {})
    Record.load(cluster).deployed("0123456789ab", "up", ".", {})
    return progress.changes, output.getvalue()


def diagnosis(cluster: Cluster) -> set[str]:
    return {finding.rule for finding in doctor.judge(doctor.collect(cluster, dict, dict))}


def destroy(cluster: Cluster) -> str:
    with Progress("destroy", [], Console(file=(output := io.StringIO()))) as progress:
        existing_servers.remove(cluster, progress)
    return output.getvalue()


def test_an_administrator_creates_users_and_its_virtual_host_and_removes_them(site: Site) -> None:
    keys, api = site.login("administrator"), site.broker.api
    site.broker.vhosts.append(vhost := f"{site.broker.vhosts[-1]}-new")
    keys |= site.store.settings(5) | {"broker_url": keys["broker_url"] + "-new"}
    cluster = site.cluster("shop", **keys, producers=[{"name": "web"}])
    assert "queue default in" in "".join(existing_servers.pending(existing_servers.resolved(cluster)))
    assert vhost not in {vhost["name"] for vhost in api.request("GET", "vhosts")}
    assert "no administrator" not in up(cluster)[1]
    own = Servers(cluster, secrets.of(cluster))

    def users() -> dict[str, list[str]]:
        prefix = own.secrets.scope.user_prefix
        return {user["name"]: user["tags"] for user in api.request("GET", "users") if prefix in user["name"]}

    assert own.user("producer-web") in users()
    assert not any("administrator" in tags for tags in users().values())
    assert session.monitor(cluster).nodes()[0].usage
    assert up(cluster)[0] == 0
    assert "foreign-permissions" not in diagnosis(cluster)  # although the broker has other users

    api.request("PUT", f"permissions/{vhost}/{own.user('producer')}", FULL)
    assert "foreign-permissions" in diagnosis(cluster)
    restricted = {"exchange": "celery.failed", "write": "", "read": ""}
    api.request("PUT", f"topic-permissions/{vhost}/{own.user('scheduler')}", restricted)
    cluster = site.cluster("shop", **keys)
    assert len(existing_servers.pending(existing_servers.resolved(cluster))) >= 3
    up(cluster)
    assert not existing_servers.pending(cluster)
    assert own.user("producer-web") not in users()
    assert api.request("GET", f"permissions/{vhost}/{own.user('producer')}")["read"] == "^$"

    destroy(cluster)
    assert not users()
    assert vhost not in {vhost["name"] for vhost in api.request("GET", "vhosts")}


def test_one_login_serves_every_role_and_destroy_keeps_what_others_have_added(site: Site) -> None:
    keys, api = site.login("policymaker") | site.store.settings(1), site.broker.api
    vhost, store, tenant = site.broker.vhosts[-1], site.store.admin(1), site.store.tenant()
    api.request("PUT", f"policies/{vhost}/theirs", {"pattern": "^x$", "definition": {"max-length": 1}})
    store.set("cache:1", "theirs")
    cluster = site.cluster("shop", **keys, queues={"default": {}, "old": {}})
    output = up(cluster)[1]
    assert "the login of broker_url is no administrator" in output
    assert "share the login of result_url" in output

    file, export = ClusterFile.load(cluster_files.path_of(cluster, "client")), site.folder / "export"
    stockcelery.export(cluster.all_producers[0], file, export)
    assert stockcelery.run(SEND, export) == ["PENDING"]
    endpoint = Servers(cluster, secrets.of(cluster)).api("flower")
    down = endpoint.url.replace(str(site.broker.api_port), "1")
    metrics = exporter.Broker(f"{down};{endpoint.url}", vhost, 30, endpoint.ca_file)
    eventually(lambda: [node.running for node in metrics.nodes()] == [True], what="the metrics have a node")
    assert [node.running for node in session.monitor(cluster).nodes()] == [True]
    assert session.monitor(cluster).alarms() == ()
    assert "foreign-permissions" not in diagnosis(cluster)

    for key, part in (("broker", "virtual host"), ("result", "database")):
        other = site.cluster("blog", **{name: value for name, value in keys.items() if name.startswith(key)})
        assert f"another cluster, called 'production', uses the {part}" in site.refusal(other)

    api.request("PUT", f"policies/{vhost}/new", {"pattern": "^y$", "definition": {"max-length": 1}})
    with pytest.raises(PreflightError, match=f"policy new in {vhost} has a different pattern"):
        up(site.cluster("shop", **keys, queues={"default": {}, "new": {}}))
    up(cluster := site.cluster("shop", **keys))
    api.request("PUT", f"queues/{vhost}/reports", {"durable": True})
    store.mset({"celery-task-meta-1": "{}", "clusterkit:revoked": ""})
    assert "keeps what clusterkit has not created: queue reports" in destroy(cluster)
    assert [site.names(kind) for kind in ("queues", "exchanges", "policies")] == [
        {"reports"},
        set(),
        {"theirs", "new"},
    ]
    assert (store.keys(), site.store.tenant()) == ([b"cache:1"], tenant)


def test_reports_another_programs_key_among_many_results(site: Site) -> None:
    cluster, store = site.cluster("shop", **site.store.settings(12)), site.store.admin(12)
    up(cluster)
    store.mset({f"celery-task-meta-{number}": "{}" for number in range(30_000)})
    assert "another program" not in " ".join(up(cluster)[1].split())
    store.set(":1:sessions.secret-id", "theirs")
    assert "another program's key that starts with ':1:sessions.';" in " ".join(up(cluster)[1].split())
    store.flushdb()


def test_refuses_a_virtual_host_or_database_that_is_in_use(site: Site) -> None:
    cluster = site.cluster("shop", **site.login("policymaker"))
    classic = {"durable": True, "arguments": {"x-queue-type": "classic"}}
    site.broker.api.request("PUT", f"queues/{site.broker.vhosts[-1]}/celery", classic)
    text = site.refusal(cluster)
    assert "it has classic queue celery" in text
    assert "clusterkit cluster import --from URL" in text
    assert (site.names("queues"), site.names("exchanges")) == ({"celery"}, set())
    cluster = site.cluster("blog", **site.store.settings(provider.TENANT_DATABASE))
    assert "it has the key 'celery-task-meta-1'" in site.refusal(cluster)


def test_refuses_a_weak_or_wrong_login_and_an_unverified_server(site: Site) -> None:
    assert "cannot set policies" in site.refusal(site.cluster("a", **site.login("management")))
    keys = site.login("policymaker")
    for text, url in {
        "RabbitMQ refuses the login": keys["broker_url"].replace("@", "x@"),
        "has no virtual host": keys["broker_url"] + "x",
    }.items():
        assert text in site.refusal(site.cluster("a", **keys | {"broker_url": url}))
    store = site.store.settings(2)
    for wrong in (
        keys | {"broker_ca_file": store["result_ca_file"]},
        keys | {"broker_ca_file": ""},
        keys | {"broker_api_url": keys["broker_api_url"].replace("localhost", "127.0.0.1")},
        store | {"result_ca_file": keys["broker_ca_file"]},
        store | {"result_url": store["result_url"].replace("localhost", "127.0.0.1")},
    ):
        assert "certificate" in site.refusal(site.cluster("a", **wrong), ClusterUnreachableError)


def test_a_deployed_cluster_does_not_leave_its_data_behind(site: Site) -> None:
    own = site.cluster("own")
    secrets.of(own)
    Record.load(own).deployed("0123456789ab", "up", ".", {})
    assert "was deployed on its own server" in site.refusal(site.cluster("own", **site.store.settings(3)))

    up(cluster := site.cluster("shop", **site.store.settings(3)))
    store = site.store.admin(3)
    marker = store.getdel(OWNER)  # as after a restart without persistence, while the workers go on
    store.set("celery-task-meta-1", "{}")
    up(cluster)
    assert store.get(OWNER) == marker
    assert "no longer has the result_url" in site.refusal(site.cluster("shop"))
    cluster = site.cluster("shop", **site.store.settings(4))
    assert "clusterkit up --force" in site.refusal(cluster)
    up(cluster, force=True)

    site.store.admin(4).mset({OWNER: json.dumps({"id": "another"}), "clusterkit:revoked": ""})
    assert "nothing was removed there" in destroy(cluster)
    assert site.store.admin(4).dbsize() == 2
