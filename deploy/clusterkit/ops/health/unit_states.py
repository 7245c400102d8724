"""Translate the state of a systemd unit into supervisord's state names.

Ansible modules import this file as ``ansible.module_utils.clusterkit_unitstates``, so it must not import
any other clusterkit module.
"""

from __future__ import annotations

from collections.abc import Mapping

_STATES = {
    "active": "RUNNING",
    "reloading": "RUNNING",
    "activating": "STARTING",
    "deactivating": "STOPPING",
    "inactive": "STOPPED",
    "failed": "FATAL",
}


def supervisor_state(properties: Mapping[str, str]) -> str:
    """Return supervisord's name for the ActiveState and SubState that ``systemctl show`` reports."""
    if properties["SubState"].startswith("auto-restart"):
        return "BACKOFF"
    return _STATES.get(properties["ActiveState"], "UNKNOWN")
