#!/usr/bin/python
"""Ansible module: read the logs of the cluster's services on a host.

Reads the journal under systemd, and the files in `log_directory` under supervisord. An empty `services`
selects all; a name without a slot suffix selects all its slots; unknown names are ignored.

Returns all the `services` that have a log on this host, and `logs`: for each selected `service`, its last
`lines` and a `cursor`. Pass those as `cursors` (service -> cursor) to get the following lines without a gap.
With `task_id`, the whole log is searched, and each item has the fields of `entries_of` instead.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.clusterkit_logs import FileLog, entries_of
from ansible.module_utils.clusterkit_services import ServiceManagerError
from ansible.module_utils.clusterkit_slots import base
from ansible.module_utils.clusterkit_systemd import (
    installed_units,
    journal_from,
    journal_lines,
    journal_services,
)

DOCUMENTATION = """
module: service_logs
short_description: Read the logs of a cluster's services
description:
  - Returns the last lines, the lines after a cursor, or the entries of one task.
  - Internal to clusterkit. The docstring of its source file has the details.
"""


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={
            "backend": {"type": "str", "choices": ["supervisor", "systemd"], "required": True},
            "services": {"type": "list", "elements": "str", "default": []},
            "lines": {"type": "int", "default": 50},
            "cursors": {"type": "dict", "default": {}},
            "task_id": {"type": "str", "default": ""},
            "log_directory": {"type": "path", "default": ""},
        },
        supports_check_mode=True,
    )
    options: dict[str, Any] = module.params
    files = {path.stem: FileLog(path) for path in Path(options["log_directory"]).glob("*.log")}
    known = sorted(files)
    if options["backend"] == "systemd":
        # The journal's list has the removed services, but can be incomplete after a power cut.
        known = sorted({*installed_units(), *(journal_services() if options["task_id"] else ())})
    logs = []
    for service in known:
        if not options["services"] or {service, base(service)}.intersection(options["services"]):
            try:
                logs.append({"service": service, **_read(service, files.get(service), options)})
            except (ServiceManagerError, OSError, ValueError) as error:
                module.fail_json(msg=f"cannot read the log of {service}: {error}")
    module.exit_json(changed=False, logs=logs, services=known)


def _read(service: str, file: FileLog | None, options: dict[str, Any]) -> dict[str, Any]:
    """Return the requested part of a service's log from `file`, or from the journal if `file` is None."""
    count, cursor = options["lines"], options["cursors"].get(service, "")
    if options["task_id"]:
        everything = file.lines() if file else journal_lines(service)
        return dict(entries_of(options["task_id"], everything, count))
    lines, cursor = file.read(cursor, count) if file else journal_from(service, cursor, count)
    return {"lines": lines, "cursor": cursor}


if __name__ == "__main__":
    main()
