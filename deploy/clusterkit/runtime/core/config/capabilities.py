"""Describes what each RabbitMQ version supports, so that other modules need not compare versions.

Pass the version that the broker reports: during an upgrade, it can differ from the inventory's version.

This file must not import clusterkit, because Ansible modules also use it on its own, through a symlink in
``module_utils``.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Any

_VERSION = re.compile(r"(?:\d+:)?(\d+)\.(\d+)(?:\.(\d+))?")


@dataclass(frozen=True)
class Capabilities:
    """How one RabbitMQ version behaves in the areas where the supported versions differ."""

    khepri: bool = False
    """Whether the metadata store is always Khepri instead of Mnesia.

    With Khepri, partitions heal by themselves and the API's ``partitions`` is always empty. A node in the
    minority is not paused, and there is no ``cluster_nodes.config``.
    """
    forget_shrinks: bool = False
    """Whether ``forget_cluster_node`` also removes the node's quorum queue members.

    ``rabbitmq-queues shrink`` then fails for a stopped node (exit code 69).
    """
    priorities: int = 0
    """Priority levels of a quorum queue: 0, 2 (normal up to 4, high above) or 32 (strict)."""
    priorities_with_delays: bool = False
    """Whether a message expires on time behind a message of higher priority.

    If not, a delayed task waits for a later urgent one, up to twice its own delay (4.0.5).
    """
    policy_keys: frozenset[str] = frozenset()
    """Queue policy keys that earlier versions reject."""
    keeps_deleted_members: bool = False
    """Whether the directory of a deleted queue member that never started stays registered under its name.

    A new member of that queue then works only until the node's next start (`enoent`, 3.10.8).
    """
    compacts_logs: bool = False
    """Whether a quorum queue frees the disk space of finished messages behind an unacknowledged one."""


_SINCE_4_3 = Capabilities(
    khepri=True,
    forget_shrinks=True,
    priorities=32,
    priorities_with_delays=True,
    compacts_logs=True,
    policy_keys=frozenset({"consumer-disconnected-timeout", "consumer-timeout"}),
)
#: 4.3.0 has delayed retries, but rejects their keys in a policy (rabbitmq-server #16395).
_DELAYED_RETRY_KEYS = frozenset({"delayed-retry-max", "delayed-retry-min", "delayed-retry-type"})

#: Minimum version and capabilities, newest first. Tested on 3.10.8, 4.0.5, 4.2.5 and 4.3.6.
TABLE: tuple[tuple[tuple[int, int, int], Capabilities], ...] = (
    ((4, 3, 1), replace(_SINCE_4_3, policy_keys=_SINCE_4_3.policy_keys | _DELAYED_RETRY_KEYS)),
    ((4, 3, 0), _SINCE_4_3),
    ((4, 0, 0), Capabilities(priorities=2, policy_keys=frozenset({"consumer-timeout"}))),
    ((3, 12, 0), Capabilities(policy_keys=frozenset({"consumer-timeout"}), keeps_deleted_members=True)),
    ((0, 0, 0), Capabilities(keeps_deleted_members=True)),
)


def of(version: str) -> Capabilities:
    """Return the capabilities of a RabbitMQ ``version``. Raise ValueError if the version cannot be parsed."""
    numbers = parts(version)
    return next(capabilities for since, capabilities in TABLE if numbers >= since)


def fitted(definitions: dict[str, Any], version: str) -> dict[str, Any]:
    """Return RabbitMQ ``definitions`` without the policy keys that RabbitMQ ``version`` would reject."""
    refused = TABLE[0][1].policy_keys - of(version).policy_keys
    policies = [
        {
            **policy,
            "definition": {key: policy["definition"][key] for key in policy["definition"].keys() - refused},
        }
        for policy in definitions.get("policies", [])
    ]
    return {**definitions, "policies": policies}


def parts(version: str) -> tuple[int, int, int]:
    """Parse a server or package version such as ``4.0.5-6+deb13u2``. Raise ValueError if it is invalid."""
    match = _VERSION.match(version)
    if not match:
        raise ValueError(f"{version!r} is not a RabbitMQ version: expected a number such as 4.0.5")
    major, minor, patch = match.groups(default="0")
    return int(major), int(minor), int(patch)
