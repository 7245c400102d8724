"""The stable `--json` fields: those that a script for deployment or monitoring needs.

Every other field, including a new one, is provisional (docs/support.md#stability).
"""

from __future__ import annotations

import re
from typing import Final

_FINDINGS: Final = {".findings[]": "accepted fix id severity subjects title"}
_RELEASE: Final = {"": "before release seconds"}
_DEPLOYMENT: Final = {"": "changed_hosts changes cluster release seconds urls"}
_PAUSE: Final = {"": "changed paused queue"}
_STATUS: Final = {
    "": "broker_version cluster dead_letters delayed healthy problems unknown urls",
    ".brokers[]": "disk_alarm memory_alarm name running",
    ".certificates.ca": "days_left expires",
    ".certificates.hosts[]": "days_left expires host",
    ".drained[]": "host",
    ".findings[]": "id severity subject",
    ".nodes[]": "concurrency name pool problem queues running",
    ".queues[]": "consumers name ready unacknowledged",
    ".services[]": "host name state",
}
#: Command -> the path of an object in its output -> the names of that object's stable fields.
FIELDS: Final = {
    "bundle": {"": "path"},
    "check": {"": "cluster release", **_FINDINGS},
    "cluster audit": {"[]": "code command error hosts id outcome release seconds since who"},
    "cluster backup": {"": "bytes cluster file"},
    "cluster doctor": {"": "cluster", ".findings[]": "fix rule severity what"},
    "cluster metrics": {"[]": "labels name value"},
    "cluster plan": {"": "cluster release", ".changes[]": "action detail hosts kind name"},
    "cluster release": _RELEASE,
    "cluster releases": {"[]": "current hosts", "[].entry": "complete id when who"},
    "cluster restart": {"": "restarted"},
    "cluster restore": {"": "cluster not_restored release"},
    "cluster rollback": _RELEASE,
    "cluster status": {**_STATUS, "": f"{_STATUS['']} complete missing probes_ms"},
    "cluster up": _DEPLOYMENT,
    "clusterkit-worker check": _FINDINGS,
    "compose up": {"": "changes cluster project release seconds"},
    "failed drop": {"": "dropped file"},
    "failed list": {
        "": "incomplete matched shown total",
        ".failed[]": "error id kind node queue reason release task time",
    },
    "failed retry": {"": "chords left retried"},
    "host drain": {"": "nodes requeued seconds"},
    "host undrain": _DEPLOYMENT,
    "queue list": {
        "": "delayed problems",
        ".queues[]": "consumers in_rate name out_rate paused problem ready running unacknowledged wait",
    },
    "queue pause": _PAUSE,
    "queue resume": _PAUSE,
    "schedule list": {".entries[]": "enabled last_run last_success missed name next_run task"},
    "schedule run": {"": "id name"},
    "task show": {"": "error id name queue result state"},
    "worker scale": {"": "complete", ".nodes[]": "after before node"},
}
#: The same fields, named as in `deploy/surface.txt`.
ENTRIES: Final = frozenset(
    f"json {command} {path}.{name}"
    for command, objects in FIELDS.items()
    for path, names in objects.items()
    for name in names.split()
)


def is_stable(entry: str) -> bool:
    """Return whether the JSON ``entry`` is one of `ENTRIES`, contains one, or is an item of one."""
    collection = re.sub(r"(\[\]|\.\*)+$", "", entry)
    return collection in ENTRIES or any(field.startswith((f"{entry}.", f"{entry}[")) for field in ENTRIES)
