"""What the role worker makes of a node of the inventory: a service with its options."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from clusterkit.ops.config.role_values import RoleValues
from clusterkit.ops.inventory import loader
from clusterkit.runtime._config import profiles

ROOT = Path(__file__).parents[3]


def service_of(environment: str = "", **changes: Any) -> dict[str, Any]:
    """Return the service of the first node of the cluster `example`, with ``changes`` to the node.

    ``environment`` has the app's variables, packed.
    """
    cluster = loader.load("example", ROOT)
    node = cluster.worker_nodes[0].model_copy(update=changes)
    given = cluster.model_copy(update={"worker_nodes": (node,)}).to_ansible()
    variables = {
        "cluster": given,
        "cluster_release": {"id": "r1"},
        "cluster_app_environments": {f"worker-{node.name}": environment},
        "service_home": "/opt/clusterkit",
    }
    own = {
        "worker_nodes": given["worker_nodes"],
        "worker_cluster_file": {},
        "worker_cores": 4,
    }
    (service,) = RoleValues(ROOT, variables).container("worker", node.hosts[0], **own)["services"]
    return dict(service)


@pytest.mark.parametrize("option", [{"memory_max": "2G"}, {"cpu_quota": "150%"}])
def test_a_limit_of_a_node_is_one_of_its_service(option: dict[str, Any]) -> None:
    assert service_of().keys().isdisjoint(option)
    assert {key: str(value) for key, value in option.items()}.items() <= service_of(**option).items()


def test_a_node_may_write_to_the_directories_that_the_inventory_gives_it() -> None:
    assert "writable" not in service_of()
    assert service_of(writable=("/srv/reports",))["writable"] == ["/srv/reports"]


def test_a_node_is_told_when_it_is_to_send_no_task_events() -> None:
    assert profiles.NO_EVENTS_VARIABLE not in service_of()["environment"]
    assert profiles.NO_EVENTS_VARIABLE in service_of(task_events=False)["environment"]


def test_a_node_is_told_how_long_tasks_may_wait_behind_others() -> None:
    assert profiles.WAIT_VARIABLE not in service_of()["environment"]
    assert service_of(max_wait=0.02)["environment"][profiles.WAIT_VARIABLE] == "0.02"


def test_celery_is_told_in_its_unit_how_much_memory_a_pool_process_may_have() -> None:
    assert "--max-memory-per-child" not in service_of()["command"]
    assert " --max-memory-per-child 204800 " in service_of(max_memory_per_child="200M")["command"]


def test_a_node_becomes_celery_with_the_apps_variables_when_there_are_any() -> None:
    without, with_some = service_of(), service_of(environment="eyJhIjoiYiJ9")
    assert "secret_environment" not in without
    assert with_some["secret_environment"] == {"CLUSTERKIT_ENVIRONMENT": "eyJhIjoiYiJ9"}
    program, *arguments = with_some["command"].split()
    assert program == "/opt/clusterkit/releases/r1/venv/bin/python"
    assert arguments[:3] == ["-I", "-m", "clusterkit.runtime.base.environment"]
    assert arguments[3:] == without["command"].split()
