"""The broker definitions match what Celery declares, and permissions are minimal.

tests/integration/servers/test_permissions.py tests them against a real broker.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
from dataclasses import replace
from typing import TYPE_CHECKING, Any
from unittest.mock import MagicMock

import pytest
from kombu.transport.native_delayed_delivery import (
    bind_queue_to_native_delayed_delivery_exchange,
    calculate_routing_key,
    declare_native_delayed_delivery_exchanges_and_queues,
)

from clusterkit.ops.config.servers import Servers
from clusterkit.ops.config.topology import consumer_timeout_ms, definitions, matrix, password_hash
from clusterkit.ops.state.credentials.secrets import ROLES, Scope, Secrets
from clusterkit.runtime.contract.queues import DUE_EXCHANGE, EXCHANGE, OTHER_DUE, REVOKES, due_queue, queues

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory

SECRETS = Secrets(
    broker={role: f"password-of-{role}" for role in ROLES},
    results={},
    flower={},
    erlang_cookie="c",
    metrics={},
)
UUID = "0b6c7fd2-3a44-3f0e-9f3a-1d2c3b4a5e6f"


@pytest.fixture
def cluster(inventory: Inventory) -> Cluster:
    inventory.settings(queues="queues: {default: {}, cpu: {delivery_limit: 3, max_length: 7}, io: {}}")
    return inventory.load()


@pytest.fixture
def document(cluster: Cluster) -> dict[str, Any]:
    return definitions(cluster, SECRETS)


def declared_by_celery(names: list[str]) -> dict[str, set[Any]]:
    """Return what a worker with the queues ``names`` declares."""
    channel = MagicMock()
    channel.prepare_queue_arguments = lambda arguments, **_: arguments
    connection = MagicMock()
    connection.channel.return_value = channel
    declare_native_delayed_delivery_exchanges_and_queues(connection, "quorum")
    for queue in queues(names, declare=True):
        queue(channel).declare()
        bind_queue_to_native_delayed_delivery_exchange(connection, queue)
    return {
        "exchanges": {
            (call.kwargs["exchange"], call.kwargs["type"], call.kwargs["durable"])
            for call in channel.exchange_declare.call_args_list
        },
        "queues": {
            (
                call.kwargs["queue"],
                call.kwargs["durable"],
                json.dumps(call.kwargs["arguments"], sort_keys=True),
            )
            for call in channel.queue_declare.call_args_list
        },
        "bindings": {
            ("queue", call.kwargs["exchange"], call.kwargs["queue"], call.kwargs["routing_key"])
            for call in channel.queue_bind.call_args_list
        }
        | {
            ("exchange", call.kwargs["source"], call.kwargs["destination"], call.kwargs["routing_key"])
            for call in channel.exchange_bind.call_args_list
        },
    }


def test_matches_celery_declarations_plus_dead_lettering(document: dict[str, Any]) -> None:
    ours: dict[str, set[Any]] = {
        "exchanges": {
            (exchange["name"], exchange["type"], exchange["durable"]) for exchange in document["exchanges"]
        },
        "queues": {
            (queue["name"], queue["durable"], json.dumps(queue["arguments"], sort_keys=True))
            for queue in document["queues"]
        },
        "bindings": {
            (binding["destination_type"], binding["source"], binding["destination"], binding["routing_key"])
            for binding in document["bindings"]
        },
    }
    names = ["default", "cpu", "io"]
    celery = declared_by_celery(names)
    ours["queues"] = {queue for queue in ours["queues"] if not queue[0].startswith((DUE_EXCHANGE, OTHER_DUE))}
    assert {kind: celery[kind] - ours[kind] for kind in celery} == {
        "exchanges": set(),
        "queues": set(),
        "bindings": {
            ("exchange", "celery_delayed_27", "celery_delayed_26", "0.#"),
            *(("exchange", "celery_delayed_delivery", "celery", f"#.{name}") for name in names),
        },
    }
    # Kombu's key for the shortest delay of each level, up to its only 1.
    starts = {level: calculate_routing_key(2**level, "cpu").partition("1")[0] for level in range(27)}
    assert {kind: ours[kind] - celery[kind] for kind in celery} == {
        "exchanges": {
            ("celery.dead", "topic", True),
            ("celery.failed", "topic", True),
            (DUE_EXCHANGE, "topic", True),
            ("clusterkit.sent", "topic", True),
            ("clusterkit.replies", "direct", True),
        },
        "queues": {
            (name, True, '{"x-queue-type": "quorum"}')
            for name in ("celery.dead", "celery.dead.notices", "celery.failed")
        },
        "bindings": {
            *(("queue", "celery.dead", name, "#") for name in ("celery.dead", "celery.dead.notices")),
            ("queue", "celery.failed", "celery.failed", "celery.failed"),
            *(
                ("queue", "celery_delayed_27", f"celery_delayed_{level}", f"{start}1.#")
                for level, start in starts.items()
            ),
            ("exchange", "celery_delayed_27", "celery_delayed_delivery", "0." * 28 + "#"),
            *(("queue", DUE_EXCHANGE, due_queue(name), f"#.{name}") for name in names),
            ("queue", "amq.match", OTHER_DUE, "#"),
        },
    }
    assert EXCHANGE in {exchange["name"] for exchange in document["exchanges"]}


def test_has_no_duplicates(document: dict[str, Any]) -> None:
    for name, entries in document.items():
        texts = [json.dumps(entry, sort_keys=True) for entry in entries]
        assert len(set(texts)) == len(texts), name


def test_definitions_are_deterministic(cluster: Cluster, document: dict[str, Any]) -> None:
    assert json.dumps(definitions(cluster, SECRETS)) == json.dumps(document)


def test_each_task_queue_has_one_policy_with_its_limits(document: dict[str, Any]) -> None:
    policies = {policy["name"]: policy for policy in document["policies"] if policy["apply-to"] == "queues"}
    assert set(policies) == {"default", "cpu", "io", "celery.dead", "celery.dead.notices", "celery.failed"}
    assert policies["celery.failed"]["definition"].items() >= {
        ("message-ttl", 14 * 24 * 3600 * 1000),
        ("max-length", 131_072),
        ("max-length-bytes", 2**30),
        ("overflow", "reject-publish"),
    }
    assert policies["cpu"]["definition"] == {
        "dead-letter-exchange": "celery.dead",
        "dead-letter-strategy": "at-least-once",
        "overflow": "reject-publish",
        "delivery-limit": 3,
        "max-length": 7,
        "consumer-timeout": (21 * 86_400 + 300) * 1_000,
        "delayed-retry-type": "failed",
        "delayed-retry-min": 250,
        "delayed-retry-max": 5_000,
        "consumer-disconnected-timeout": 0,
    }
    assert policies["io"]["definition"]["delivery-limit"] == 20
    assert "dead-letter-exchange" not in policies["celery.dead"]["definition"]
    matches = {
        queue["name"]: [
            name for name, policy in policies.items() if re.search(policy["pattern"], queue["name"])
        ]
        for queue in document["queues"]
    }
    for queue, names in matches.items():
        assert names == ([] if queue.startswith("celery_delayed_") else [queue])


def test_definitions_contain_no_plaintext_password(document: dict[str, Any]) -> None:
    assert "password-of" not in json.dumps(document)
    assert {user["name"] for user in document["users"]} == set(ROLES)
    assert "guest" not in json.dumps(document)


def test_password_hash_matches_rabbitmq() -> None:
    hashed = base64.b64decode(password_hash("worker", "secret"))
    assert hashed[4:] == hashlib.sha256(hashed[:4] + b"secret").digest()
    assert password_hash("worker", "secret") == password_hash("worker", "secret")
    assert password_hash("worker", "secret") != password_hash("producer", "secret")
    assert password_hash("worker", "secret")[:6] != password_hash("worker", "other")[:6]


ALLOWED = {
    ("worker", "configure"): [
        "celery",
        "cpu",
        "celeryev",
        "celery.pidbox",
        "cpu.b@h1.celery.pidbox",
        "removed-node.b@h1.celery.pidbox",
    ],
    ("worker", "write"): [
        "celery",
        "celery.dead",
        "celery_delayed_27",
        "celeryev",
        "reply.celery.pidbox",
        "cpu@a.b-c.celery.pidbox",
    ],
    ("worker", "read"): [
        "cpu",
        "celery_delayed_delivery",
        "celery_delayed_0",
        "celery.pidbox",
        "celery.dead.notices",
    ],
    ("producer", "write"): ["celery", "celery_delayed_27"],
    ("revoker", "write"): ["celery", "celery_delayed_27"],
    ("scheduler", "write"): ["celery", "celery_delayed_27"],
    ("flower", "configure"): ["celeryev", f"celeryev.{UUID}", "celery.pidbox", f"{UUID}.reply.celery.pidbox"],
    ("flower", "write"): ["celery.pidbox", f"celeryev.{UUID}"],
    ("flower", "read"): ["celeryev", "reply.celery.pidbox", f"{UUID}.reply.celery.pidbox"],
    ("retry", "write"): ["celery"],
    ("retry", "read"): ["celery.dead", "celery.failed"],
    ("operator", "configure"): ["anything"],
}
FORBIDDEN = {
    ("worker", "configure"): [
        "celery.dead",
        "amq.default",
        "other",
        "celery_delayed_28",
        "other.celery.pidbox",
        "cpu.bc@h1.celery.pidbox",
    ],
    ("worker", "write"): ["celery.dead.notices", "celery.pidbox", "amq.default", "amq.topic"],
    ("worker", "read"): [
        "celery.dead",
        "celery.failed",
        "celeryev",
        "xcpu",
        "cpux",
        "cpu@h1.celery.pidbox.x",
    ],
    ("producer", "configure"): ["celery", "cpu", "amq.gen-1"],
    ("producer", "write"): ["amq.default", "celery.pidbox", "celery.dead", "cpu", "celery_delayed_2"],
    ("producer", "read"): ["cpu", "celery", "amq.gen-1"],
    ("revoker", "configure"): ["celery", "celery.pidbox", "amq.gen-1"],
    ("revoker", "write"): ["amq.default", "celery.pidbox", "celery.dead", "cpu", "cpu@h1.celery.pidbox"],
    ("revoker", "read"): ["cpu", "celery", "reply.celery.pidbox"],
    ("scheduler", "read"): ["cpu"],
    ("flower", "configure"): ["cpu", "celery", "celery.dead"],
    ("flower", "write"): ["celery", "celery_delayed_27", "celeryev", "amq.default", "reply.celery.pidbox"],
    ("flower", "read"): ["cpu", "celery.dead", "celery.failed", "celery.dead.notices", "celery.pidbox"],
    ("retry", "configure"): ["cpu", "celery.failed"],
    ("retry", "write"): ["amq.default", "celery.pidbox", "celery.failed", "celery_delayed_27"],
    ("retry", "read"): ["cpu", "celeryev"],
    ("monitor", "configure"): ["cpu", "amq.gen-1"],
    ("monitor", "write"): ["celery", "amq.default"],
    ("monitor", "read"): ["cpu", "celery.dead"],
}


@pytest.mark.parametrize(("role", "act"), [*dict.fromkeys([*ALLOWED, *FORBIDDEN])])
def test_permissions_match_only_the_names_a_role_needs(cluster: Cluster, role: str, act: str) -> None:
    (permissions,) = [permissions for permissions in matrix(cluster) if permissions.role == role]
    pattern = getattr(permissions, act)
    assert pattern.startswith("^") or role == "operator"
    assert [name for name in ALLOWED.get((role, act), []) if not re.search(pattern, name)] == []
    assert [name for name in FORBIDDEN.get((role, act), []) if re.search(pattern, name)] == []


def test_publishers_are_restricted_to_queue_routing_keys(cluster: Cluster) -> None:
    for permissions in matrix(cluster):
        if permissions.role == "retry":
            assert permissions.routing_keys == {"celery": "^((default|cpu|io))$"}
            continue
        if permissions.role not in {"producer", "revoker", "scheduler"}:
            assert not any(
                re.search(keys, key) for keys in permissions.routing_keys.values() for key in ("", "cpu")
            )
            continue
        now, later = permissions.routing_keys["celery"], permissions.routing_keys["celery_delayed_27"]
        assert re.search(now, "cpu")
        assert re.search(later, "0." * 25 + "1.0.1.cpu")
        for key in ("", "spare", "x.cpu", "cpu.x", "celery.pidbox"):
            assert not re.search(now, key)
            assert not re.search(later, "0." * 28 + key)
        assert bool(re.search(now, REVOKES)) == (permissions.role == "revoker")
        assert not re.search(later, "0." * 27 + "cpu")


def test_producer_is_restricted_to_its_own_queues(inventory: Inventory) -> None:
    inventory.settings(producers="producers: [{name: web, queues: [cpu]}, {name: desk, revoke: true}]")
    permissions = {user.role: user for user in matrix(inventory.load())}
    web, desk = (permissions[f"producer-{name}"].routing_keys for name in ("web", "desk"))
    assert (permissions["producer-web"].configure, permissions["producer-web"].read) == ("^$", "^$")
    for keys, allowed in ((web, {"cpu"}), (desk, {"cpu", "io", "default"})):
        for queue in ("cpu", "io", "default"):
            assert bool(re.search(keys["celery"], queue)) == (queue in allowed)
            assert bool(re.search(keys["celery_delayed_27"], "0." * 27 + f"1.{queue}")) == (queue in allowed)
    assert [bool(re.search(keys["celery"], REVOKES)) for keys in (web, desk)] == [False, True]


def test_only_administrators_and_monitors_may_use_the_http_api(cluster: Cluster) -> None:
    assert {permissions.role: permissions.tags for permissions in matrix(cluster)} == {
        "operator": ("administrator",),
        "worker": (),
        "producer": (),
        "revoker": (),
        "scheduler": (),
        "flower": ("monitoring",),
        "retry": (),
        "monitor": ("monitoring",),
    }


@pytest.mark.parametrize(
    ("node", "milliseconds"),
    [
        ("queues: [cpu], time_limit: 60", 1_800_000),  # RabbitMQ's default
        ("queues: [cpu], time_limit: 3600", 3_900_000),
        ("queues: [cpu], time_limit: 3600, prefetch_multiplier: 4", 14_700_000),
        ("queues: [cpu, io, default], time_limit: 3600", 11_100_000),
    ],
)
def test_consumer_timeout_covers_all_prefetched_tasks(
    inventory: Inventory, node: str, milliseconds: int
) -> None:
    inventory.nodes(f"name: long, {node}", "name: short, queues: [io, default], time_limit: 1")
    cluster = inventory.load()
    assert consumer_timeout_ms(cluster) == milliseconds
    policies = {policy["name"]: policy["definition"] for policy in definitions(cluster, SECRETS)["policies"]}
    assert policies["cpu"]["consumer-timeout"] == milliseconds


def test_consumer_timeout_is_per_queue(inventory: Inventory) -> None:
    inventory.nodes(
        "name: long, queues: [cpu], time_limit: 86400", "name: short, queues: [io, default], time_limit: 60"
    )
    assert consumer_timeout_ms(inventory.load(), "io") == 1_800_000


def test_definitions_stay_inside_the_scope(cluster: Cluster) -> None:
    found = definitions(cluster, replace(SECRETS, scope=Scope.named("shop")))
    assert found.pop("vhosts") == [{"name": "shop"}]
    assert {user["name"] for user in found.pop("users")} == {f"shop.{role}" for role in ROLES}
    assert {item["vhost"] for items in found.values() for item in items} == {"shop"}


@pytest.mark.parametrize(("scope", "owned"), [(Scope(), "node-a"), (Scope.named("node-b"), "node-b.node-a")])
def test_owns_no_user_of_another_cluster(cluster: Cluster, scope: Scope, owned: str) -> None:
    pattern = Servers(cluster, replace(SECRETS, scope=scope)).owned_users
    users = ("guest", "node-a", "node-b.node-a", "node-b2.worker")
    assert [user for user in users if re.fullmatch(pattern, user)] == [owned]
    for retired in (f"{owned}~2", f"{scope.user_prefix}producer", f"{scope.user_prefix}revoker~2"):
        assert re.fullmatch(pattern, retired)
