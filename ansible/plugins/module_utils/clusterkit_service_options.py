"""Argument specifications of the `services` and `service_control` modules.

Do not import clusterkit code here: plugins/doc_fragments/clusterkit.py runs this file on its own.
"""

from __future__ import annotations

from typing import Any


def _default(value: object, description: str | list[str], **more: Any) -> dict[str, Any]:
    return {"type": type(value).__name__, "default": value, "description": description, **more}


def _required(kind: str, description: str, **more: Any) -> dict[str, Any]:
    return {"type": kind, "required": True, "description": description, **more}


# The options of one service. `unit_option` names the [Service] option that receives the value unchanged.
SERVICE: dict[str, dict[str, Any]] = {
    "name": _required(
        "str", "Name, unique in the cluster; a letter first, then letters, digits, C(-) and C(_)."
    ),
    "command": _required(
        "str", "Command line with the absolute path of a program; not run by a shell. No secrets."
    ),
    "environment": _default({}, "Environment variables. They may appear in messages."),
    "secret_environment": _default({}, "Environment variables whose values are never shown.", no_log=True),
    "working_directory": _default("", "Working directory. If empty, the cluster's home."),
    "user": _default("", "User to run as, created if missing. If empty, O(user). Only with systemd."),
    "stop_signal": _default(
        "TERM",
        "Signal that stops the service, sent only to its main process.",
        choices=["TERM", "INT", "QUIT", "HUP", "USR1", "USR2"],
    ),
    "stop_timeout": _default(10, "Seconds to wait after the stop signal before killing all its processes."),
    "watchdog": _default(
        0,
        "Seconds without an sd_notify keep-alive after which the main process is killed as hung, or 0 for no"
        " watchdog. The service must then enforce O(services[].stop_timeout) itself. Only with systemd.",
    ),
    "start_seconds": _default(1, "Seconds the service must stay up to count as started."),
    "priority": _default(500, "Services start in ascending and stop in descending order of priority."),
    "fingerprint": _default(
        "", "Any text, such as a hash of the service's files. A change restarts the service."
    ),
    "after": _default(
        [],
        "Services, from any set, that must start first at boot. Only with systemd.",
        elements="str",
    ),
    "writable": _default(
        [],
        "Existing paths that the service may write to, besides the O(directories) that its user owns. All"
        " other paths are read-only. Only with systemd.",
        elements="path",
    ),
    "capabilities": _default(
        [], "Linux capabilities, such as C(CAP_NET_BIND_SERVICE). Only with systemd.", elements="str"
    ),
    "groups": _default(
        "",
        "Supplementary groups, such as C(systemd-journal). Only with systemd.",
        unit_option="SupplementaryGroups",
    ),
    "own_journal": _default(
        value=False,
        description="Whether to log to the separate journal namespace C(clusterkit), for a service with"
        " unbounded log volume. Only with systemd.",
    ),
    "cpu_quota": _default(
        "",
        "CPU time limit. V(200%) is two cores. Only with systemd.",
        unit_option="CPUQuota",
    ),
    "cpu_affinity": _default(
        "", "Allowed CPU cores, such as V(0-3). Only with systemd.", unit_option="CPUAffinity"
    ),
    "memory_high": _default(
        "",
        "Memory use above which the service is throttled, such as V(1G). Only with systemd.",
        unit_option="MemoryHigh",
    ),
    "memory_max": _default(
        "",
        "Memory use above which the kernel kills one of its processes, such as V(2G). Only with systemd.",
        unit_option="MemoryMax",
    ),
    "handover": _default(
        value=False,
        description="Whether to replace the service by a handover instead of a restart. The new version runs"
        " next to the old one in another slot, such as V(worker-cpu.b), until it is promoted or discarded."
        " C({slot}) in the command and the environment is replaced by the slot suffix.",
    ),
}

# Options of both modules.
_COMMON: dict[str, dict[str, Any]] = {
    "backend": _required("str", "The service manager.", choices=["supervisor", "systemd"]),
    "home": _required(
        "path",
        "Absolute path of the cluster's home, passed to every process as C(CLUSTERKIT_HOME).",
    ),
    "timeout": _default(30, "Seconds a service may take to start, in addition to its C(start_seconds)."),
}

# The module `services`; its `directories` and `files` are those of clusterkit_files.
SERVICES: dict[str, dict[str, Any]] = {
    **_COMMON,
    "set": _required(
        "str", "Name of the set. Services that were in it and are no longer listed are stopped and removed."
    ),
    "services": _required("list", "The services of the set.", elements="dict", options=SERVICE),
    "environment": _default({}, "Environment variables of all services; those of a service win."),
    "user": _default(
        "",
        "Default user of the services and default owner of the directories and files, created if missing."
        " Only with systemd. With supervisor, everything belongs to the user who runs the module.",
    ),
    "restart": _default(
        value=True,
        description="Whether to restart running services that have changed. If false, this and later runs"
        " return them in RV(pending) until they are restarted.",
    ),
    "keep_serving": _default(
        value=False,
        description="Whether unlisted services with O(services[].handover) keep running, as RV(leaving),"
        " until a run without this option. New services are then also returned in RV(joining). If any"
        " service replaces another, the module does not wait, and the caller must check that they are ready.",
    ),
    "wait": _default(
        value=True,
        description="Whether to wait until the services have stayed up. If false, check them later with the"
        " state C(started) of M(service_control).",
    ),
    "supervisor_bin": _default(
        "",
        "Directory of C(supervisord), in an environment that has the kit. Required with supervisor.",
        type="path",
    ),
    "log_directory": _default(
        "",
        "Directory for the C(<service>.log) files. Required with supervisor. systemd uses the journal.",
        type="path",
    ),
}

# The states of `service_control` and their descriptions.
_STATES = {
    "listed": "changes nothing.",
    "started": "waits until services that were started with C(wait=false) have stayed up.",
    "stopped": (
        "stops services in descending order of priority. If all are stopped, they also stay stopped after a"
        " reboot, until they are started again."
    ),
    "restarted": "restarts services one at a time, by priority, with their current definitions, and waits.",
    "removed": "stops services and removes their definitions.",
    "promoted": "makes new slots active, and stops the slots they replace for good, without waiting.",
    "discarded": "stops new slots. The slots they would have replaced keep running.",
}

# The module `service_control`.
CONTROL: dict[str, dict[str, Any]] = {
    **_COMMON,
    "state": _default(
        "listed", [f"V({state}) {does}" for state, does in _STATES.items()], choices=list(_STATES)
    ),
    "services": _default(
        [],
        "Service names. The slot suffix is optional. If both this and O(set) are empty, all services.",
        elements="str",
    ),
    "set": _default("", "Select the services of this set."),
    "ready_files": _default(
        {},
        "Service name to file. V(started) stops waiting for a service once its file has its process ID.",
    ),
    "log_starts": _default(
        {},
        "C(log_starts) from M(services). V(discarded) returns the log output since those positions.",
    ),
}
