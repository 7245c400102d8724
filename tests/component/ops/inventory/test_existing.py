"""The keys of existing servers, and what follows from them without a connection."""

from __future__ import annotations

import contextlib
import json
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from celery import Celery
from typer.testing import CliRunner

from clusterkit.entry.main import app
from clusterkit.extras.drills import runs
from clusterkit.extras.drills.faults import Fault
from clusterkit.ops.cli import options
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config import addresses, cluster_files
from clusterkit.ops.inventory.model.existing import Existing, Url, parse
from clusterkit.ops.operations.access import producers
from clusterkit.ops.operations.deploy import extra_vars
from clusterkit.ops.operations.deploy.credentials import Credentials
from clusterkit.ops.state.clone import Clone
from clusterkit.ops.state.credentials import existing, pki
from clusterkit.ops.state.credentials.vault import PASSWORD_VARIABLE
from clusterkit.ops.state.lock import cluster_lock
from clusterkit.ops.state.sharing import quorum
from clusterkit.runtime.configuration import configure, join
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.errors import BadInputError
from tests.component.ops.state.credentials.test_keystore import clone, read
from tests.support.harness import WAIT_TIMEOUT
from tests.unit.ops.conftest import HOSTS, SETTINGS

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory

PASSWORD = "hunter2"
BROKER = f"broker_url: amqps://shop:{PASSWORD}@mq.example/shop\n"
STORE = f"result_url: valkeys://:{PASSWORD}@kv.example:6380/3\n"


def write(inventory: Inventory, keys: str) -> None:
    """Add ``keys`` to the settings, and remove the groups that they replace."""
    gone = tuple(group for group in ("broker", "result") if f"{group}_url" in keys)
    inventory.hosts("".join(line for line in HOSTS.splitlines(keepends=True) if not line.startswith(gone)))
    inventory.write(SETTINGS + keys)


def deployed(inventory: Inventory, monkeypatch: pytest.MonkeyPatch, keys: str) -> Cluster:
    """Make a deployment's changes to the state. The inventory has the CAs `mq.pem` and `kv.pem`."""
    monkeypatch.setenv(PASSWORD_VARIABLE, "of the team")
    write(inventory, keys)
    for name in ("mq.pem", "kv.pem"):
        ca = pki._new_ca(datetime.now(UTC))
        inventory.write(ca.certificate + ca.key, name)
    cluster = inventory.load()
    with cluster_lock(cluster):
        found = existing.read(cluster)
        cluster = cluster.model_copy(update={"existing": found})
        credentials = Credentials.load(cluster)
        existing.save(cluster, found)
        credentials.write_cluster_files(cluster, {})
    return inventory.load()


@pytest.mark.parametrize(
    ("key", "text", "url"),
    [
        ("broker_url", "amqps://u:p%2F%40@mq", Url("amqps", ("mq:5671",), "u", "p/@", "/")),
        ("broker_url", "amqp://u:p@a/%2F;amqp://u:p@b:1//", Url("amqp", ("a:5672", "b:1"), "u", "p", "/")),
        ("broker_api_url", "https://mq/rabbit/api/", Url("https", ("mq:443/rabbit",))),
        ("result_url", "valkeys://:p@[::1]/2\n", Url("rediss", ("[::1]:6379",), "", "p", "2")),
        ("result_url", "valkey://kv", Url("redis", ("kv:6379",), "", "", "0")),
    ],
)
def test_parses_a_url(key: str, text: str, url: Url) -> None:
    assert parse(key, text) == url


def test_the_api_defaults_to_the_standard_port_with_the_brokers_encryption() -> None:
    assert Existing("amqps://u:p@mq").api == Url("https", ("mq:15671",))
    assert Existing("amqp://u:p@mq").api.is_exposed
    assert not Existing("amqp://u:p@127.0.0.1").api.is_exposed


@pytest.mark.parametrize(
    ("keys", "problem"),
    [
        (f"broker_url: amqps://u:{PASSWORD}/x@mq/shop", "broker_url: is not a valid URL"),
        (f"broker_url: redis://u:{PASSWORD}@mq", "broker_url: is not a valid URL"),
        ("broker_url: amqps://mq/shop", "broker_url: needs a user and a password"),
        (f"broker_url: amqps://u:{PASSWORD}@a/x;amqps://u:{PASSWORD}@b/y", "differ in more than host"),
        (f"broker_url: [{PASSWORD}]", "broker_url: must be a URL, or the source of a secret"),
        (f"broker_url: {{fiel: {PASSWORD}}}", "broker_url.fiel: unknown key. Did you mean 'file'?"),
        (f"{BROKER}broker_api_url: https://u:{PASSWORD}@mq", "broker_api_url: must have no login"),
        (f"result_url: rediss://:{PASSWORD}@kv/0?ssl_cert_reqs=none", "TLS is always verified"),
        (f"result_url: sentinel://:{PASSWORD}@kv", "cannot use an existing Sentinel"),
        (f"result_url: rediss://:{PASSWORD}@kv/results", "must end with the number of a database"),
        ("result_ca_file: kv.pem", "result_ca_file: requires result_url"),
        ("max_message_size: 524288", "max_message_size: requires broker_url"),
        (f"{BROKER}client_certificates: required", "does not work with broker_url"),
        (f"{STORE}celery_settings: stock\ndrills: true", "does not work with celery_settings: stock"),
    ],
)
def test_refuses_a_setting_without_quoting_its_password(
    inventory: Inventory, keys: str, problem: str
) -> None:
    write(inventory, keys)
    (found,) = inventory.problems
    assert problem in found
    assert PASSWORD not in found


def test_refuses_hosts_for_an_existing_server_and_compose(inventory: Inventory) -> None:
    inventory.write(SETTINGS + BROKER)
    assert inventory.problems == [
        "group_vars/all.yml:7: broker_url: replaces the group brokers: remove that group from hosts.yml"
    ]
    inventory.write(SETTINGS.replace("systemd", "compose") + STORE)
    assert "result_url: does not work with service_backend: compose" in inventory.problems[0]


def test_a_plain_password_is_reported_and_stays_out_of_the_shared_state(inventory: Inventory) -> None:
    digests = []
    for keys in (BROKER, BROKER.replace(PASSWORD, "another")):
        write(inventory, keys)
        (checked := Clone(cluster := inventory.load())).check_inventory()
        digests.append(checked._checked["inventory"].content)
        assert "has a password, which is committed" in cluster.warnings[0]
        assert PASSWORD not in repr(cluster)
    assert digests[0] == digests[1]


@pytest.mark.parametrize(
    ("keys", "problem"),
    [
        ("result_url: {variable: UNSET_URL}", "all.yml:7: result_url: the environment variable UNSET_URL"),
        ("result_url: {command: cat url}", "all.yml:7: result_url: the secret is not a valid URL"),
        (f"{STORE}result_ca_file: kv.pem", "kv.pem cannot be read"),
        (f"{STORE}result_ca_file: url", "url has no certificate"),
        (
            "result_url: redis://kv\nresult_ca_file: url",
            "all.yml:8: result_ca_file: has no effect without TLS",
        ),
    ],
)
def test_reports_a_secret_or_ca_that_cannot_be_used(inventory: Inventory, keys: str, problem: str) -> None:
    write(inventory, keys)
    (inventory.root / "url").write_text(f"rediss://u:{PASSWORD}/x@kv")
    with pytest.raises(PreflightError, match=problem) as caught:
        existing.read(inventory.load())
    assert PASSWORD not in str(caught.value)


def test_other_hosts_hold_the_lock_without_brokers(inventory: Inventory) -> None:
    write(inventory, BROKER)
    assert quorum.members(inventory.load()) == (("h1",), ("h1", "h2"))
    write(inventory, BROKER + STORE)
    inventory.hosts("workers: {hosts: {'w[1:4]': }}\nschedulers: {hosts: {w4: }}\nmonitors: {hosts: {m: }}")
    assert quorum.members(inventory.load()) == (("m", "w4", "w1"),) * 2


@pytest.mark.parametrize(
    ("keys", "cas"),
    [
        (f"{BROKER}{STORE}broker_ca_file: mq.pem\nresult_ca_file: kv.pem", ("mq.pem", "kv.pem")),
        (BROKER, ("", "own")),
        ("result_url: redis://kv.example", ("own", "")),
    ],
)
def test_each_server_has_its_own_trust_in_a_clone_on_hosts_and_in_an_export(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch, keys: str, cas: tuple[str, str]
) -> None:
    first = deployed(inventory, monkeypatch, keys)
    file = read(second := clone(first), "client.json")
    assert existing.of(second) == existing.of(first)
    assert (file.broker_tls, file.store_tls) == (True, "redis://kv" not in keys)
    hosts = {
        name: host.model_copy(update={"address": f"192.0.2.{name[1]}"}) for name, host in second.hosts.items()
    }
    second = addresses.resolved(second.model_copy(update={"hosts": hosts}))
    credentials = Credentials.load(second)
    roles = extra_vars.for_servers(second, credentials, {})["cluster_roles"]
    assert (bool(roles["rabbitmq"]), bool(roles["valkey"])) == (second.own_broker, second.own_store)
    assert ("upstream brokers" in json.dumps(roles["proxy"])) == second.own_broker
    on_host = {file["path"]: file["content"] for file in roles["host"]["h2"]["files"]}
    worker = cluster_files.cluster_file(second, credentials.secrets, "worker")
    texts = producers.connection_texts(file)
    for key, ca in zip(("ca_file", "store_ca_file"), cas, strict=True):
        here, there = getattr(file, key), getattr(worker, key)
        exported = json.loads(texts["cluster.json"])[key]
        if not ca:
            assert here == there == exported == ""
            continue
        source = first.state_dir / "ca.pem" if ca == "own" else first.directory / ca
        certificate = source.read_text().partition("-----BEGIN PRIVATE")[0].partition("-----BEGIN EC")[0]
        assert Path(here).parent == second.state_dir
        assert Path(here).read_text() == on_host[there] == texts[exported] == certificate


@pytest.mark.parametrize(
    "command",
    [
        "broker restart",
        "broker upgrade",
        "broker remove h1",
        "cluster takeover --yes",
        "producer rotate client",
    ],
)
def test_commands_for_own_servers_refuse(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    deployed(inventory, monkeypatch, BROKER + STORE)
    monkeypatch.setattr(options, "ROOT", inventory.root)
    monkeypatch.setattr(addresses, "resolved", lambda cluster: cluster)  # the hosts do not exist
    error = CliRunner().invoke(app, [*command.split(), "--cluster", "test"]).exception
    assert isinstance(error, BadInputError)
    assert "needs servers that clusterkit has installed, but cluster 'test' sets broker_url" in str(error)


def test_drills_leave_an_existing_server_alone(inventory: Inventory) -> None:
    write(inventory, BROKER)
    found = runs.obstacles(inventory.load())
    assert all("sets broker_url" in found[fault] for fault in (Fault.BROKER_NODE, Fault.MEMORY_ALARM))
    assert not found.keys() & {Fault.STORE_MASTER, Fault.WORKER_NODE}


@pytest.mark.parametrize("name", ["127.0.0.2", "127.0.0.1"])
def test_each_broker_of_a_list_needs_its_own_name_in_its_certificate(tmp_path: Path, name: str) -> None:
    ca = pki._new_ca(now := datetime.now(UTC))
    issued = pki._issue("mq", pki.Identity(("mq",), (name,)), ca, now)
    (tmp_path / "ca.pem").write_text(ca.certificate)
    (tmp_path / "mq.pem").write_text(issued.certificate + issued.key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "mq.pem")

    def greeting() -> bytes:
        with contextlib.suppress(OSError), context.wrap_socket(server.accept()[0], server_side=True) as peer:
            return peer.recv(4)
        return b""

    with socket.create_server(("127.0.0.2", 0)) as server, ThreadPoolExecutor() as pool:
        server.settimeout(WAIT_TIMEOUT)
        urls = [f"amqps://u:p@{host}:{server.getsockname()[1]}/v" for host in ("127.0.0.1", "127.0.0.2")]
        file = ClusterFile("test", "operator", ";".join(urls), "redis://kv", ("default",), "default", "x")
        celery = join(configure(Celery()), replace(file, ca_file=str(tmp_path / "ca.pem")))
        received = pool.submit(greeting)
        with celery.connection_for_write(urls[1]) as connection, pytest.raises(OSError):
            connection.transport.establish_connection()
        assert received.result() == (b"AMQP" if name == "127.0.0.2" else b"")
