"""The URLs, credentials and CA in each role's cluster file."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from clusterkit.ops.config import cluster_files
from clusterkit.ops.config.servers import ROLES_ON_HOSTS
from clusterkit.ops.inventory import loader
from clusterkit.ops.state.credentials import secrets
from clusterkit.ops.state.credentials.secrets import RESULT_ROLES, ROLES, Secrets
from clusterkit.runtime.contract.cluster_file import ClusterFile

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory

ROOT = Path(__file__).resolve().parents[4]
SECRETS = Secrets(
    broker={role: f"b-{role}" for role in ROLES},
    results={role: f"r-{role}" for role in RESULT_ROLES},
    flower={"admin": "f"},
    erlang_cookie="c",
    metrics={},
)


def test_private_cluster_uses_loopback_without_tls() -> None:
    file = cluster_files.cluster_file(loader.load("local", ROOT), SECRETS, "worker")
    assert file.broker_url == "amqp://worker:b-worker@127.0.0.1:24672//"
    assert file.result_url == "redis://worker:r-worker@127.0.0.1:24379/0"
    assert (file.ca_file, file.broker_name, file.result_master) == ("", "", "")


def test_hosts_use_one_broker_name_and_sentinel() -> None:
    file = cluster_files.cluster_file(loader.load("example", ROOT), SECRETS, "worker")
    assert file.broker_url == "amqps://worker:b-worker@brokers.example.internal:5671//"
    assert file.result_url == ";".join(
        f"sentinel://worker:r-worker@192.0.2.{number}:26379/0" for number in (1, 2, 3)
    )
    assert (file.broker_name, file.result_master) == ("brokers.example.internal", "results")
    assert file.ca_file == "/opt/clusterkit/ca.pem"


def test_control_machine_gets_every_broker_address() -> None:
    cluster = loader.load("example", ROOT)
    file = cluster_files.cluster_file(cluster, SECRETS, "producer")
    assert file.broker_url.split(";") == [
        f"amqps://producer:b-producer@192.0.2.{number}:5671//" for number in (1, 2, 3)
    ]
    assert file.ca_file == str(cluster.state_dir / "ca.pem")


def test_one_result_host_needs_no_sentinel(inventory: Inventory) -> None:
    file = cluster_files.cluster_file(inventory.load(), SECRETS, "scheduler")
    assert file.result_url == "rediss://scheduler:r-scheduler@h1:6379/0"
    assert file.result_master == ""


@pytest.mark.parametrize("role", ROLES_ON_HOSTS)
def test_no_role_on_a_host_has_the_operators_password(role: str) -> None:
    file = cluster_files.cluster_file(loader.load("example", ROOT), SECRETS, role)
    text = str(file.to_json())
    assert "operator" not in text


def test_producer_file_is_deleted_when_it_leaves_the_inventory(inventory: Inventory) -> None:
    inventory.settings(producers="producers: [{name: web, queues: [cpu]}]")
    cluster = inventory.load()
    cluster_files.write_here(cluster, secrets.of(cluster), {"tasks.add": "cpu"})
    path = cluster_files.path_of(cluster, "web")
    file = ClusterFile.load(path)
    assert (file.producer, file.tasks, path.stat().st_mode & 0o777) == ("web", {"tasks.add": "cpu"}, 0o600)
    assert file.broker_url.startswith("amqps://test.producer-web:")
    assert file.result_url.startswith("rediss://producer-web:")
    inventory.settings(producers="producers: []")
    cluster = inventory.load()
    cluster_files.write_here(cluster, secrets.of(cluster), {})
    assert not path.exists()
    assert ClusterFile.load(cluster_files.path_of(cluster, "client")).producer == "client"


def test_copied_file_uses_the_ca_in_its_directory(tmp_path: Path) -> None:
    file = cluster_files.cluster_file(loader.load("example", ROOT), SECRETS, "producer")
    cluster_files.write(replace(file, ca_file="ca.pem"), tmp_path / "cluster.json")
    assert ClusterFile.load(tmp_path / "cluster.json").ca_file == str(tmp_path / "ca.pem")


@pytest.mark.parametrize("name", ["local", "example"])
def test_every_setting_is_read_as_written(name: str, tmp_path: Path) -> None:
    file = cluster_files.cluster_file(loader.load(name, ROOT), SECRETS, "worker")
    file = replace(file, serializers=("pickle",), traces="https://user@collector:4318/a;b?c=d&e#f")
    cluster_files.write(file, tmp_path / "cluster.json")
    assert ClusterFile.load(tmp_path / "cluster.json") == file


def test_settings_of_a_newer_kit_are_ignored(tmp_path: Path) -> None:
    file = replace(
        cluster_files.cluster_file(loader.load("local", ROOT), SECRETS, "worker"), traces="http://a"
    )
    content = file.to_json()
    newer = {**content, "future": 1}
    (tmp_path / "cluster.json").write_text(json.dumps(newer))
    assert ClusterFile.load(tmp_path / "cluster.json") == file


def test_scope_sets_the_virtual_host_the_broker_user_and_the_database() -> None:
    scoped = replace(SECRETS, scope=secrets.Scope("my shop", "shop.", 3))
    file = cluster_files.cluster_file(loader.load("local", ROOT), scoped, "worker")
    assert file.broker_url == "amqp://shop.worker:b-worker@127.0.0.1:24672/my%20shop"
    assert (file.vhost, file.role, file.result_url[-2:]) == ("my shop", "worker", "/3")
