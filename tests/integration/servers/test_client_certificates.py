"""A RabbitMQ node with the role's files for `client_certificates: required` admits only its clients."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import yaml
from celery import Celery
from kombu.utils.json import dumps

from clusterkit.ops.config import client_certificates, cluster_files
from clusterkit.ops.config.roles import rabbitmq
from clusterkit.ops.config.servers import CA_FILE
from clusterkit.ops.health import certificates
from clusterkit.ops.inventory import loader
from clusterkit.ops.inventory.model import GROUPS, Cluster
from clusterkit.ops.operations.deploy.credentials import Credentials
from clusterkit.runtime import client
from clusterkit.runtime.configuration import configure, join
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.errors import ClusterUnreachableError
from tests.support.clients import nodeclient
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.servers import testservers
from tests.support.servers.ports import free_ports
from tests.support.stock import stockcelery

pytestmark = pytest.mark.alone
Broker = tuple[Cluster, Credentials]


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Broker]:
    """A broker on loopback that runs without a deployment, because a local cluster has no TLS."""
    root = tmp_path_factory.mktemp("tls")
    (root / "tls/group_vars").mkdir(parents=True)
    ports = dict(zip(("amqp", "management", "epmd", "distribution"), free_ports(4), strict=True))
    settings = {"celery_app": "a:app", "client_certificates": "required", "ports": ports}
    (root / "tls/group_vars/all.yml").write_text(yaml.safe_dump(settings | {"queues": {"default": {}}}))
    hosts = {group: {"hosts": {"h1": {"ansible_host": "192.0.2.1"}}} for group in GROUPS}
    (root / "tls/hosts.yml").write_text(yaml.safe_dump(hosts))
    cluster = loader.load(str(root / "tls"), root)
    here = {"h1": cluster.hosts["h1"].model_copy(update={"address": "127.0.0.1"})}
    cluster = cluster.model_copy(update={"home": root / "home", "hosts": here})
    cluster.state_dir.mkdir(parents=True)
    keys, programs = Credentials.load(cluster), testservers.programs()
    assert keys.pki
    (cluster.state_dir / CA_FILE).write_text(keys.pki.ca)
    server = str(programs.rabbitmq / "rabbitmq-server")
    wanted = rabbitmq.entries(cluster, keys.secrets, keys.pki, server)["h1"]["service_set"]
    for file in wanted["files"]:
        Path(file["path"]).parent.mkdir(parents=True, exist_ok=True)
        Path(file["path"]).write_text(file["content"])
        Path(file["path"]).chmod(0o600)
    (root / "home/rabbitmq/conf.d/members.conf").unlink()  # the node's real name does not resolve here
    environment = wanted["services"][1]["environment"] | {
        "PATH": programs.path,
        "RABBITMQ_NODENAME": "tls@localhost",
        "RABBITMQ_USE_LONGNAME": "false",
    }
    commands = (["epmd", "-address", "127.0.0.1", "-port", str(ports["epmd"])], [server])
    log = root / "log"
    with log.open("w") as output:
        processes = [
            subprocess.Popen(
                command, env=environment, cwd=root, stdout=output, stderr=output, start_new_session=True
            )
            for command in commands
        ]
    try:
        eventually(
            lambda: "Server startup complete" in log.read_text() or processes[1].poll() is not None,
            what="the broker has started",
        )
        assert processes[1].poll() is None, log.read_text()
        yield cluster, keys
    finally:
        for process in processes:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def connect(file: ClusterFile) -> None:
    app = join(configure(Celery(set_as_current=False)), file)
    with client.connect_broker(app, file, WAIT_TIMEOUT) as connection:
        assert "PRIVATE KEY" not in dumps(connection.info()), "a worker's reply to `inspect stats` has this"


@pytest.mark.parametrize("role", ["producer", "operator"])
def test_accepts_an_account_with_its_certificate(broker: Broker, role: str) -> None:
    cluster, keys = broker
    connect(cluster_files.cluster_file(cluster, keys.secrets, role))


def test_refuses_the_right_password_without_a_certificate_of_the_client_ca(broker: Broker) -> None:
    cluster, keys = broker
    assert keys.pki
    file, host = cluster_files.cluster_file(cluster, keys.secrets, "producer"), keys.pki.hosts["h1"]
    foreign = client_certificates.of(replace(keys.secrets, erlang_cookie="x" * 32), "producer")
    for certificate in ("", foreign, host.certificate + host.key):
        with pytest.raises(ClusterUnreachableError):
            connect(replace(file, client_certificate=certificate))


def test_verifies_the_broker_with_the_systems_cas_without_a_ca_file(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, keys = broker
    file = cluster_files.cluster_file(cluster, keys.secrets, "producer")
    with pytest.raises(ClusterUnreachableError, match=r"certificate verify failed.*cause: a TLS certificate"):
        connect(replace(file, ca_file="", broker_name=""))
    monkeypatch.setenv("SSL_CERT_FILE", file.ca_file)
    connect(replace(file, ca_file="", broker_name=""))


def test_an_external_node_connects_to_the_clusters_virtual_host(broker: Broker) -> None:
    cluster, keys = broker
    connect(replace(cluster_files.cluster_file(cluster, keys.secrets, "producer"), node="box"))


def test_accepts_stock_celery_with_the_exported_files(broker: Broker, tmp_path: Path) -> None:
    cluster, keys = broker
    assert keys.pki
    file = cluster_files.cluster_file(cluster, keys.secrets, "producer")
    stockcelery.export(cluster.all_producers[0], replace(file, ca_file="ca.pem"), tmp_path)
    (tmp_path / "ca.pem").write_text(keys.pki.ca)
    connection = f"celery.Celery().connection_for_write(connect_timeout={WAIT_TIMEOUT})"
    assert stockcelery.run(f"import celery; print({connection}.connect().connected)", tmp_path) == ["True"]


@pytest.mark.long
def test_the_node_example_succeeds_only_if_a_queue_has_its_task(broker: Broker, tmp_path: Path) -> None:
    cluster, keys = broker
    file = tmp_path / "cluster.json"
    cluster_files.write(cluster_files.cluster_file(cluster, keys.secrets, "producer"), file)
    operator = cluster_files.cluster_file(cluster, keys.secrets, "operator")

    def send() -> str:
        return nodeclient.run('await show(send(cluster, "add", [1], {}, { timeout: 200_000 }))', file)[0]

    app = join(configure(Celery(set_as_current=False)), operator)
    with client.connect_broker(app, operator, WAIT_TIMEOUT) as connection, connection.channel() as channel:
        channel.exchange_declare("celery", "topic", durable=True, auto_delete=False)
        channel.queue_declare("default", exclusive=True)
        channel.queue_bind("default", "celery", "default")
        task_id = send()
        message = channel.basic_get("default", no_ack=True)
        assert (dumps(message.headers["id"]), message.properties["delivery_mode"]) == (task_id, 2)
        channel.queue_unbind("default", "celery", "default")
        assert send() == "the cluster has no queue default"
        full = {"x-max-length": 0, "x-overflow": "reject-publish"}
        channel.queue_bind(channel.queue_declare(exclusive=True, arguments=full).queue, "celery", "default")
        assert send() == "message nacked"


def test_the_status_reads_the_brokers_certificate_without_one_of_its_own(broker: Broker) -> None:
    def expiry() -> object:
        found = certificates.check(broker[0])
        return found and next(
            certificate.expiry for certificate in found.served if certificate.server == "amqp"
        )

    eventually(expiry, what="the broker presents its certificate")


def test_certificates_are_the_same_in_every_deployment(broker: Broker) -> None:
    secrets = broker[1].secrets
    assert client_certificates.of(secrets, "worker") == client_certificates.of(secrets, "worker")
