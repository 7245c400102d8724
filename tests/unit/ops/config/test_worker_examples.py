"""The examples of `worker export`. tests/cluster/test_external_examples.py runs them."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

import pytest
import yaml
from ansible.module_utils import clusterkit_unit_options as on_hosts

from clusterkit.ops.config import worker_examples
from clusterkit.ops.config.roles import scheduler, worker
from clusterkit.ops.config.servers import Servers
from clusterkit.ops.state.credentials.secrets import Scope, Secrets

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory


def examples(inventory: Inventory, keys: str | None = "", name: str = "web") -> dict[str, str]:
    """Return the examples of a node with the further ``keys``, or of the scheduler if ``keys`` is None."""
    inventory.nodes(
        "name: cpu, queues: [cpu]", f"name: {name}, queues: [io, default], external: true{keys or ''}"
    )
    cluster = inventory.load()
    node = None if keys is None else cluster.external[name]
    files = {
        "cluster.json": '{"url": "amqp://a:hunter2@b"}\n',
        "ca.pem": "one\ntwo\n",
        "node.json": (worker.node_file(cluster, node) if node else scheduler.node_file(cluster)).text(),
        "worker.env": "CLUSTERKIT_EXPORT=hunter2=\n",
    }
    secrets = Secrets({f"scaler-{name}": "hunter2"}, {}, {}, "", {}, Scope.named("shop"))
    texts = worker_examples.texts(Servers(cluster, secrets), node, files, "kit.whl")
    return {path.rpartition("/")[2]: text for path, text in texts.items()}


def last(text: str) -> Any:
    return list(yaml.safe_load_all(text))[-1]


def test_only_the_documented_examples_have_secrets_and_a_build_sees_only_the_wheel(
    inventory: Inventory,
) -> None:
    texts = examples(inventory)
    assert {name for name, text in texts.items() if "hunter2" in text} == {"cloud-init.yaml", "secret.yaml"}
    assert texts[".dockerignore"].split() == ["*", "!kit.whl"]
    variables, unit = last(texts["cloud-init.yaml"])["write_files"]
    assert (variables["content"], variables["permissions"]) == ("CLUSTERKIT_EXPORT=hunter2=\n", "0600")
    assert unit["content"] == texts["worker.service"]


def test_every_orchestrator_waits_for_the_grace_period(inventory: Inventory) -> None:
    texts = examples(inventory, ", grace_period: 77")
    (service,) = last(texts["compose.yaml"])["services"].values()
    (role,) = last(texts["kamal.yml"])["servers"].values()
    pod = last(texts["deployment.yaml"])["spec"]["template"]["spec"]
    assert service["stop_grace_period"] == "77s"
    assert role["stop_timeout"] == pod["terminationGracePeriodSeconds"] == 77
    assert "\nTimeoutStopSec=77\n" in texts["worker.service"]


def test_the_unit_has_the_common_options_of_the_units_on_hosts(inventory: Inventory) -> None:
    unit, _, service = examples(inventory)["worker.service"].partition("[Service]")
    assert f"\n{on_hosts.UNIT}\n" in unit
    assert f"\n{on_hosts.SERVICE}\n" in service


@pytest.mark.parametrize(("keys", "minimum"), [("", 1), (", scale_to_zero: true", 0)])
def test_keda_scales_to_zero_only_if_the_node_may(inventory: Inventory, keys: str, minimum: int) -> None:
    scaled = last(examples(inventory, f"{keys}, concurrency: 7")["keda.yaml"])["spec"]
    trigger = scaled["triggers"][0]["metadata"]
    assert (scaled["minReplicaCount"], trigger["value"]) == (minimum, "7")
    names = ["io", "default", "cpu", "radio", "io.x"]
    assert [name for name in names if re.search(trigger["queueName"], name)] == ["io", "default"]


def test_new_settings_replace_the_pods(inventory: Inventory) -> None:
    first, same, other = (
        examples(inventory, f", concurrency: {size}")["deployment.yaml"] for size in (1, 1, 2)
    )
    assert first == same != other


@pytest.mark.parametrize(
    ("keys", "extras"), [("", ""), (", pool: gevent", "[gevent]"), (None, "[scheduler]")]
)
def test_dockerfile_installs_the_extras_that_the_node_needs(
    inventory: Inventory, keys: str | None, extras: str
) -> None:
    texts = examples(inventory, keys)
    assert f'"/opt/kit.whl{extras}"' in texts["Dockerfile"]
    assert ("keda.yaml" in texts) == (keys is not None)


def test_node_name_becomes_a_valid_kubernetes_name(inventory: Inventory) -> None:
    name = last(examples(inventory, name="my_node_")["deployment.yaml"])["metadata"]["name"]
    assert re.fullmatch("[a-z0-9-]+-my-node", name)
