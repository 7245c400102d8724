"""What the broker can do, by its version: the only place that compares versions for that.

Ask the node for its version, never the inventory: after an upgrade, or in the midst of one, only the node
knows. Workers and the operator's command import this module; Ansible's modules have it as
``ansible.module_utils.clusterkit_capabilities``, a link to this file. So it imports nothing of the kit.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any

# The numbers of a version of RabbitMQ, or of its package.
_VERSION = re.compile(r"(?:\d+:)?(\d+)\.(\d+)(?:\.(\d+))?")


@dataclass(frozen=True)
class Capabilities:
    """What differs between the versions of RabbitMQ that the kit runs."""

    khepri: bool = False
    """Whether it always keeps its cluster in Khepri, not in Mnesia.

    With Khepri no partition outlives the network failure, and the API's ``partitions`` is always empty; a
    node in the minority is not paused; the node's folder has no ``cluster_nodes.config``.
    """
    forget_shrinks: bool = False
    """Whether ``forget_cluster_node`` also takes the node's members off all quorum queues.

    ``rabbitmq-queues shrink`` then fails for a node that is stopped (exit code 69).
    """
    priorities: int = 0
    """Priorities that a quorum queue tells apart: 0 is none, 2 are 0 to 4 and above, 32 are strict."""
    priorities_with_delays: bool = False
    """Whether a message that is over its time leaves a queue also behind one of a higher priority.

    Before, a queue looks only at the message that is next: a delayed task waits as long as an urgent one that
    came later, up to twice its time (4.0.5).
    """
    policy_keys: frozenset[str] = frozenset()
    """Keys of a queue's policy that earlier versions refuse."""
    keeps_deleted_members: bool = False
    """Whether the directory of a deleted queue member that never started stays registered under its name.

    A new member of that queue then works only until the node's next start (`enoent`, 3.10.8).
    """


#: From each version on, the newest first. Tried on 3.10.8, 4.0.5 and 4.3.6.
TABLE: tuple[tuple[tuple[int, int, int], Capabilities], ...] = (
    (
        (4, 3, 0),
        Capabilities(
            khepri=True,
            forget_shrinks=True,
            priorities=32,
            priorities_with_delays=True,
            policy_keys=frozenset(
                {
                    "consumer-disconnected-timeout",
                    "consumer-timeout",
                    "delayed-retry-max",
                    "delayed-retry-min",
                    "delayed-retry-type",
                }
            ),
        ),
    ),
    ((4, 0, 0), Capabilities(priorities=2)),
    ((0, 0, 0), Capabilities(keeps_deleted_members=True)),
)


def of(version: str) -> Capabilities:
    """Return what RabbitMQ of this version can do; ``version`` is as the node says it, or its package.

    Raises:
        ValueError: it is no version.
    """
    numbers = parts(version)
    return next(found for since, found in TABLE if numbers >= since)


def fitted(definitions: dict[str, Any], version: str) -> dict[str, Any]:
    """Return a definitions document without the keys of policies that RabbitMQ of this version refuses."""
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
    """Return the numbers of a version of RabbitMQ, or of its package (``4.0.5-6+deb13u2``).

    Raises:
        ValueError: it begins with none.
    """
    match = _VERSION.match(version)
    if not match:
        raise ValueError(f"{version!r} is no version")
    major, minor, patch = match.groups(default="0")
    return int(major), int(minor), int(patch)
