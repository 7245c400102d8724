#!/usr/bin/python
"""Ansible module: replicate each quorum queue to every RabbitMQ node, and rebalance the queue leaders.

Run it on one node while all nodes are running. It first enables any disabled feature flags, and rebalances
only if the leaders are unevenly distributed. `commands` is the directory of the CLI tools. Returns `changes`.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.clusterkit_rabbitmq import Api, disabled_flags, path_of
from ansible.module_utils.clusterkit_rabbitmq_member import MEMBER, run, wait_until
from ansible.module_utils.clusterkit_rabbitmq_queues import Queues, add_missing_members

DOCUMENTATION = """
module: rabbitmq_queues
short_description: Replicate each quorum queue to every RabbitMQ node
description:
  - Enables feature flags, adds missing replicas, and rebalances the queue leaders.
  - Internal to clusterkit. The docstring of its source file has the details.
"""

# Seconds to wait for a rebalance, which moves one leader at a time.
_REBALANCE_TIMEOUT = 20.0


def enable_flags(api: Api, *, check_mode: bool) -> list[str]:
    """Enable the disabled feature flags and return the changes."""
    left = disabled_flags(api)
    for name in left if not check_mode else ():
        api.request("PUT", path_of("feature-flags", name, "enable"), {"name": name})
    return [f"feature flag {name} enabled" for name in left]


def rebalance_leaders(api: Api, nodes: list[str], *, check_mode: bool) -> list[str]:
    """Rebalance the queue leaders if they are unevenly distributed, and return the changes."""
    if not Queues(api).skewed(nodes):
        return []
    if not check_mode:
        api.request("POST", "rebalance/queues", {})
        # Remaining skew is not an error: a queue whose followers lag keeps its leader.
        wait_until(lambda: ["skewed"] if Queues(api).skewed(nodes) else [], _REBALANCE_TIMEOUT)
    return ["leaders of quorum queues are spread over the nodes"]


def main() -> None:
    """Run the module."""
    arguments = {**MEMBER, "commands": {"type": "path", "required": True}}
    module = AnsibleModule(arguments, supports_check_mode=True)
    check_mode = module.check_mode

    def settle(options: Mapping[str, Any], api: Api) -> dict[str, Any]:
        changes = enable_flags(api, check_mode=check_mode)
        deadline = time.monotonic() + options["timeout"]
        changes += add_missing_members(options, api, check_mode=check_mode, deadline=deadline)
        changes += rebalance_leaders(api, sorted(options["members"]), check_mode=check_mode)
        return {"changes": changes}

    run(module, settle)


if __name__ == "__main__":
    main()
