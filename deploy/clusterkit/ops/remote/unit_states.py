"""How a unit of systemd is, in the words that supervisor has for it.

Ansible's modules import the same file as ``ansible.module_utils.clusterkit_unitstates``. So it imports
nothing of the kit.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping

# ActiveState -> the word that supervisor has for it.
_WORDS = {
    "active": "RUNNING",
    "reloading": "RUNNING",
    "activating": "STARTING",
    "deactivating": "STOPPING",
    "inactive": "STOPPED",
    "failed": "FATAL",
}


def word(shown: Mapping[str, str]) -> str:
    """Return the state of a unit, of which ``systemctl show`` says ActiveState and SubState."""
    if shown["SubState"].startswith("auto-restart"):
        return "BACKOFF"
    return _WORDS.get(shown["ActiveState"], "UNKNOWN")
