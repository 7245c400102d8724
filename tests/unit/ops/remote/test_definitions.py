"""Selecting the broker definitions that a restore declares again."""

from __future__ import annotations

from typing import Any

from clusterkit.ops.remote.definitions import additions, obsolete_bindings

OWN: dict[str, list[dict[str, Any]]] = {
    "users": [{"name": "worker"}],
    "queues": [{"vhost": "/", "name": "cpu"}],
    "exchanges": [{"vhost": "/", "name": "celery"}],
    "bindings": [
        {
            "vhost": "/",
            "source": "celery",
            "destination": "cpu",
            "destination_type": "queue",
            "routing_key": "cpu",
            "arguments": {},
        }
    ],
    "policies": [{"vhost": "/", "name": "cpu", "definition": {"max-length": 5}}],
}
AUDIT = {"vhost": "/", "name": "audit", "durable": True, "auto_delete": False}


def test_ignores_managed_definitions() -> None:
    changed = {**OWN, "policies": [{"vhost": "/", "name": "cpu", "definition": {"max-length": 9}}]}
    assert additions(changed, OWN) == ({}, [])


def test_restores_added_queues_but_not_users() -> None:
    found = {
        **OWN,
        "queues": [*OWN["queues"], AUDIT],
        "users": [*OWN["users"], {"name": "eve"}],
        "permissions": [{"vhost": "/", "user": "eve"}],
    }
    assert additions(found, OWN) == ({"queues": [AUDIT]}, ["user eve", "permission eve"])


def test_restores_a_removed_queue_with_its_policy() -> None:
    policy = {"vhost": "/", "name": "audit", "definition": {"max-length": 5}}
    found = {**OWN, "queues": [*OWN["queues"], AUDIT], "policies": [*OWN["policies"], policy]}
    assert additions(found, OWN) == ({"queues": [AUDIT], "policies": [policy]}, [])


def test_drops_the_delay_chain_only_where_shortcuts_replace_it() -> None:
    ends = {"vhost": "/", "source": "celery_delayed_27", "destination": "celery_delayed_26"}
    chain = ends | {"destination_type": "exchange", "routing_key": "0.#"}
    shortcut = ends | {"destination_type": "queue", "routing_key": "0.1.#"}
    of_app = chain | {"vhost": "app"}
    assert additions({"bindings": [chain, of_app]}, {"bindings": [shortcut]}) == ({"bindings": [of_app]}, [])
    # `broker restart` applies the host's definitions file, which may still be that of 0.6.
    assert obsolete_bindings({"bindings": [chain]}, {"bindings": [chain]}) == []


def test_ignores_objects_created_by_rabbitmq_and_workers() -> None:
    automatic = [
        {"vhost": "/", "name": name}
        for name in ("amq.gen-1", "celeryev", "celeryev.123", "cpu@h1.celery.pidbox", "reply.celery.pidbox")
    ]
    temporary = {"vhost": "/", "name": "mine", "auto_delete": True}
    binding = {**OWN["bindings"][0], "source": "celery.pidbox", "destination": "cpu@h1.celery.pidbox"}
    found = {
        **OWN,
        "queues": [*OWN["queues"], *automatic, temporary],
        "bindings": [*OWN["bindings"], binding],
    }
    assert additions(found, OWN) == ({}, [])
