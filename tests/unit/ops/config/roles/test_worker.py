"""Tests for how the `worker` role turns an inventory node into a service definition."""

from __future__ import annotations

import json
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any

import pytest

from clusterkit.ops.config import app_settings
from clusterkit.ops.config.roles import worker
from clusterkit.ops.inventory.model import QueueSettings, Sizes
from clusterkit.runtime.contract.node_name import pool_of
from clusterkit.runtime.core.config import profiles
from clusterkit.runtime.util import watchdog
from tests.unit.ops.config.roles.example import CLUSTER, app_of

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster


def set_of(variables: dict[str, str] | None = None, cluster: Cluster = CLUSTER, **changes: Any) -> Any:
    """Return the service set of a host with four cores and only the first node, with ``changes``."""
    node = cluster.worker_nodes[0].model_copy(update=changes)
    app = app_of(cluster.model_copy(update={"worker_nodes": (node,)}), variables)
    return worker.entries(app, dict.fromkeys(cluster.hosts, 4))[node.hosts[0]]["service_set"]


def service_of(variables: dict[str, str] | None = None, cluster: Cluster = CLUSTER, **changes: Any) -> Any:
    (service,) = set_of(variables, cluster, **changes)["services"]
    return service


@pytest.mark.parametrize(("option", "value"), [("memory_max", "2G"), ("cpu_quota", "150%")])
def test_node_resource_limits_apply_to_its_service(option: str, value: Any) -> None:
    assert service_of()[option] == ""
    assert service_of(**{option: value})[option] == value


@pytest.mark.parametrize(("pool", "gpus", "slots"), [("prefork", "2", 2), ("threads", None, 20)])
def test_gpus_bring_their_control_devices_and_size_a_prefork_pool(pool: str, gpus: str, slots: int) -> None:
    changes = {"devices": ("/dev/nvidia3", "/dev/nvidia1"), "pool": pool, "concurrency": "auto"}
    service = service_of(None, CLUSTER, **changes)
    assert service["devices"] == [
        f"/dev/nvidia{suffix}" for suffix in ("-uvm", "-uvm-tools", "1", "3", "ctl")
    ]
    assert service["environment"].get(profiles.GPUS_VARIABLE) == gpus
    assert CLUSTER.worker_nodes[0].model_copy(update=changes).concurrency_on(4) == slots


def test_another_device_brings_nothing() -> None:
    service = service_of(devices=("/dev/dri/renderD128",))
    assert service["devices"] == ["/dev/dri/renderD128"]
    assert service["environment"] == service_of()["environment"]


def test_node_writable_directories_apply_to_its_service() -> None:
    assert service_of()["writable"] == []
    found = set_of(writable=("/srv/reports",))
    assert found["services"][0]["writable"] == ["/srv/reports"]
    assert {"path": "/srv/reports", "mode": "0755", "keep": True} in found["directories"]


@pytest.mark.parametrize(
    ("concurrency", "size"), [("auto", 4), (7, 7), (Sizes(max=9), {"min": 1, "max": 9, "target_wait": 5})]
)
def test_concurrency_changes_the_size_file_but_not_the_service(concurrency: Any, size: Any) -> None:
    found = set_of(concurrency=concurrency)
    assert found["services"] == [service_of(concurrency=1)]
    files = {file["path"]: file["content"] for file in found["files"]}
    written = json.loads(files[found["services"][0]["environment"]["CLUSTERKIT_NODE_FILE"]])["concurrency"]
    assert written == size if isinstance(size, int) else size.items() <= written.items()


@pytest.mark.parametrize(
    ("old", "new"), [("prefork", "gevent"), ("prefork", "eventlet"), ("gevent", "prefork")]
)
def test_a_change_of_the_pool_does_not_resize_the_old_node(old: str, new: str) -> None:
    old_file = service_of(pool=old, concurrency=4)["environment"]["CLUSTERKIT_NODE_FILE"]
    assert old_file not in {file["path"] for file in set_of(pool=new, concurrency=200)["files"]}


def test_a_new_host_does_not_change_the_entries_of_other_hosts() -> None:
    nodes = tuple(node.model_copy(update={"hosts": (*node.hosts, "new")}) for node in CLUSTER.worker_nodes)
    members = {**CLUSTER.members, "workers": (*CLUSTER.group("workers"), "new")}
    grown = CLUSTER.model_copy(update={"worker_nodes": nodes, "members": members})
    cores = dict.fromkeys(members["workers"], 4)
    after = worker.entries(app_of(grown), cores)
    assert after.pop("new")["service_set"]["services"]
    assert after == worker.entries(app_of(CLUSTER), cores)


def test_node_gets_its_profile_and_stop_timeout() -> None:
    service = service_of()
    assert service["environment"][profiles.PROFILE_VARIABLE] == "default"
    assert service["stop_timeout"] == 3_630


def test_low_delivery_limit_fixes_the_prefetch() -> None:
    queues = {name: QueueSettings(delivery_limit=3) for name in CLUSTER.queues}
    assert profiles.FIXED_VARIABLE not in service_of()["environment"]
    limited = service_of(cluster=CLUSTER.model_copy(update={"queues": queues}))
    assert limited["environment"][profiles.FIXED_VARIABLE] == "1"


@pytest.mark.parametrize(
    ("manifest", "limit"),
    [
        ({}, None),
        ({"urgent": ["mail"]}, "4"),
        ({"source": {"calls": {"priority": ["shop/views.py:7"]}}}, "4"),
        ({"settings": {"task_default_priority": "5"}}, "4"),
    ],
)
def test_an_app_with_priorities_limits_the_automatic_prefetch(manifest, limit, monkeypatch):
    monkeypatch.setattr(app_settings, "_choices", lambda *_: {})
    service = service_of(cluster=app_settings.adopted(CLUSTER, manifest))
    assert service["environment"].get("CLUSTERKIT_PREFETCH_MAX") == limit


def test_nodes_that_send_no_keep_alives_have_no_watchdog() -> None:
    assert service_of()["watchdog"] == int(service_of()["environment"][watchdog.VARIABLE]) > 0
    stock = CLUSTER.model_copy(update={"celery_settings": "stock"})
    service = service_of(cluster=stock)
    assert service["watchdog"] == 0
    assert watchdog.VARIABLE not in service["environment"]


@pytest.mark.parametrize(
    ("pool", "default"), [("prefork", 40), ("gevent", 120), ("threads", 120), ("solo", 0)]
)
def test_the_watchdog_timeout_follows_the_pool_unless_it_is_set(pool: str, default: int) -> None:
    assert service_of(pool=pool)["environment"][watchdog.VARIABLE] == str(default)
    assert service_of(pool=pool, watchdog_timeout=300)["watchdog"] == 300


def test_disabling_task_events_sets_an_environment_variable() -> None:
    assert profiles.NO_EVENTS_VARIABLE not in service_of()["environment"]
    assert profiles.NO_EVENTS_VARIABLE in service_of(task_events=False)["environment"]


def test_the_asyncio_pool_is_celerys_custom_pool() -> None:
    service = service_of(pool="asyncio", concurrency=7)
    assert "--pool custom --concurrency 7" in " ".join(service["command"].split())
    assert pool_of(resolve_name(service["environment"]["CELERY_CUSTOM_WORKER_POOL"]).__module__) == "asyncio"


@pytest.mark.parametrize(("time_limit", "hold"), [(60, "1500"), (7_200, "14400")])
def test_a_node_knows_the_age_below_which_no_message_times_out(time_limit: int, hold: str) -> None:
    service = service_of(time_limit=time_limit, prefetch_multiplier=1)  # two queues
    assert service["environment"][profiles.HOLD_VARIABLE] == hold


def test_max_wait_sets_an_environment_variable() -> None:
    assert profiles.WAIT_VARIABLE not in service_of()["environment"]
    assert service_of(max_wait=0.02)["environment"][profiles.WAIT_VARIABLE] == "0.02"


def test_passes_max_memory_per_child_to_celery_in_kibibytes() -> None:
    assert "--max-memory-per-child" not in service_of()["command"]
    assert " --max-memory-per-child 204800 " in service_of(max_memory_per_child="200M")["command"]


def test_wraps_celery_command_only_when_the_app_has_environment_variables() -> None:
    without, with_some = service_of(), service_of({"a": "b"})
    assert "secret_environment" not in without
    assert with_some["secret_environment"] == {"CLUSTERKIT_ENVIRONMENT": "eyJhIjogImIifQ=="}
    program, *arguments = with_some["command"].split()
    assert program == "/opt/clusterkit/releases/r1/venv/bin/python"
    assert arguments[:3] == ["-I", "-m", "clusterkit.runtime.release.environment"]
    assert arguments[3:] == without["command"].split()


def test_creates_the_writable_directories_before_a_hook() -> None:
    cluster = CLUSTER.model_copy(update={"writable": ("/srv/reports",)})
    hook = worker.hook(cluster, "abc", "")
    assert {"path": "/srv/reports", "owner": hook["user"], "mode": "0755", "keep": True} in hook["file_set"][
        "directories"
    ]
