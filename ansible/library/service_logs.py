#!/usr/bin/python
"""Ansible module: read the logs of the cluster's services on a host."""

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

DOCUMENTATION = r"""
---
module: service_logs
short_description: Read service logs
description:
  - Returns the last lines of each service's log or, given a cursor, the lines that follow it, without gaps.
  - Reads the journal under systemd, including systemd's own messages, and log files under supervisord.
options:
  backend:
    description: The service manager.
    type: str
    choices: [supervisor, systemd]
    required: true
  services:
    description: Service names, or empty for all. Names that this host does not have are ignored. A name
      without a slot suffix selects all slots of that service.
    type: list
    elements: str
    default: []
  lines:
    description: Maximum lines per service. The last lines or, with a cursor, the first lines after it.
    type: int
    default: 50
  cursors:
    description: The RV(logs[].cursor) of an earlier call, by service name.
    type: dict
    default: {}
  task_id:
    description: Search the whole retained log and return only the entries that mention this task ID.
    type: str
    default: ""
  log_directory:
    description: Directory of the log files, with supervisor.
    type: path
    default: ""
attributes:
  check_mode:
    support: full
author:
  - clusterkit
"""

EXAMPLES = r"""
- name: Read the last lines of one worker node
  service_logs:
    backend: systemd
    services: [worker-cpu]
    lines: 100

- name: Read the entries of one task
  service_logs:
    backend: systemd
    task_id: 849ee2fc-1a95-4140-8d6a-596abcd32a19

- name: Read the lines logged since the last call
  service_logs:
    backend: systemd
    services: [worker-cpu]
    cursors: {worker-cpu: "s=0b6a;i=8d2;b=11b3;m=1f00;t=62a1;x=7c9e"}
"""

RETURN = r"""
logs:
  description:
    - The lines of each service and a cursor to continue from. If the limit was reached, more may follow.
    - With O(task_id), C(entries) instead, each with C(time) in seconds since the epoch and C(lines).
  type: list
  elements: dict
  returned: always
  sample:
    - service: worker-cpu
      lines: ["[2026-01-01 00:00:00,000: INFO/MainProcess] cpu@h4 ready."]
      cursor: s=0b6a;i=8d2;b=11b3;m=1f00;t=62a1;x=7c9e
services:
  description: Names of all services that have a log on this host, regardless of O(services).
  type: list
  elements: str
  returned: always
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
        known = sorted(journal_services() if options["task_id"] else installed_units())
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
        return {"entries": entries_of(options["task_id"], everything, count)}
    lines, cursor = file.read(cursor, count) if file else journal_from(service, cursor, count)
    return {"lines": lines, "cursor": cursor}


if __name__ == "__main__":
    main()
