"""The events that tell the task history what no worker node reports, above all that a task was sent.

`compat.monitoring.announcer` publishes them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

#: The exchange of producers and the scheduler. From it, the history accepts only `task-sent`.
EXCHANGE: Final = "clusterkit.sent"
#: Celery's exchange for events, which workers and operators use.
TRUSTED_EXCHANGE: Final = "celeryev"
#: The transport option that names one of these exchanges. A connection without it announces nothing.
OPTION: Final = "clusterkit_notices"


def membership(headers: Mapping[str, Any], body: Any) -> dict[str, Any]:
    """Return the field of `task-sent` that names the group or chord of which the task is a member, if any."""
    group_id, position = headers.get("group"), headers.get("group_index")
    embed = body[-1] if isinstance(body, (list, tuple)) and body else None
    if not group_id or position is None or not isinstance(embed, dict):
        return {}
    return {"member": ["chord" if embed.get("chord") else "group", group_id, "", 0, position]}
