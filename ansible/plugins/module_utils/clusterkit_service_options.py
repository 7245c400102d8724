"""The options of the modules `services` and `service_control`: types, defaults and descriptions.

Their documentation is made from these tables (plugins/doc_fragments/clusterkit.py). This file imports nothing
of the kit, so that it can be read there.
"""

from __future__ import annotations

from typing import Any


def _default(value: object, description: str | list[str], **more: Any) -> dict[str, Any]:
    """Return an option that need not be given; its type is that of its default."""
    return {"type": type(value).__name__, "default": value, "description": description, **more}


def _required(kind: str, description: str, **more: Any) -> dict[str, Any]:
    return {"type": kind, "required": True, "description": description, **more}


# A service. A value that systemd gets as it is given has the name of that option of [Service]: `unit_option`.
SERVICE: dict[str, dict[str, Any]] = {
    "name": _required(
        "str", "Name, unique in the cluster; a letter first, then letters, digits, C(-) and C(_)."
    ),
    "command": _required(
        "str", "Command line with the absolute path of a program; not run by a shell. No secrets."
    ),
    "environment": _default({}, "Environment variables. They may show up in messages."),
    "secret_environment": _default({}, "Environment variables whose values are never shown.", no_log=True),
    "working_directory": _default("", "Directory in which it starts; the cluster's home when empty."),
    "user": _default(
        "", "User it runs as; the set's when empty. Made when there is none. Only with systemd."
    ),
    "stop_signal": _default(
        "TERM",
        "Signal that asks the main process, and only that one, to end.",
        choices=["TERM", "INT", "QUIT", "HUP", "USR1", "USR2"],
    ),
    "stop_timeout": _default(10, "Seconds it may take to end before all of its processes are killed."),
    "watchdog": _default(
        0,
        "Seconds after which its main process, which says that it is alive (sd_notify), counts as standing"
        " still and is ended; 0 when it says nothing. Then O(services[].stop_timeout) is the service's own"
        " to keep. Only with systemd.",
    ),
    "start_seconds": _default(1, "Seconds it has to stay up to count as started."),
    "priority": _default(500, "Services start in ascending order of this, and stop in descending order."),
    "fingerprint": _default(
        "", "Any text that changes when a file which the service reads has changed. It is then restarted."
    ),
    "after": _default(
        [],
        "Services, also of other sets, that it starts after when the host boots. Only with systemd.",
        elements="str",
    ),
    "writable": _default(
        [],
        "Paths that exist and that it may write, besides those of O(directories) that are its user's. Only"
        " with systemd; the rest of the system it can only read.",
        elements="path",
    ),
    "capabilities": _default(
        [], "Capabilities it has, such as C(CAP_NET_BIND_SERVICE). Only with systemd.", elements="str"
    ),
    "groups": _default(
        "",
        "Groups it is in besides its user's, such as C(systemd-journal). Only with systemd.",
        unit_option="SupplementaryGroups",
    ),
    "own_journal": _default(
        False,  # noqa: FBT003 - the default is what it says
        "Whether its log is kept apart from the host's, in the journal's namespace C(clusterkit), as it may"
        " log any amount. Only with systemd.",
    ),
    "cpu_quota": _default(
        "",
        "Share of processor time it may use; V(200%) are two cores. Only with systemd.",
        unit_option="CPUQuota",
    ),
    "cpu_affinity": _default(
        "", "Processor cores it may use, such as V(0-3). Only with systemd.", unit_option="CPUAffinity"
    ),
    "memory_high": _default(
        "",
        "Memory above which it is slowed down and its memory reclaimed, such as V(1G). Only with systemd.",
        unit_option="MemoryHigh",
    ),
    "memory_max": _default(
        "",
        "Memory above which the kernel ends one of its processes, such as V(2G). Only with systemd.",
        unit_option="MemoryMax",
    ),
    "handover": _default(
        False,  # noqa: FBT003 - the default is what it says
        "Whether it is replaced by handing over instead of by a restart. What is new then runs in another"
        " slot, under a name such as V(worker-cpu.b), beside what is old, until it is promoted or discarded."
        " C({slot}) stands for the slot in the command and the environment.",
    ),
}

# What both modules need to know.
_COMMON: dict[str, dict[str, Any]] = {
    "backend": _required("str", "What runs the services.", choices=["supervisor", "systemd"]),
    "home": _required(
        "path",
        "Absolute path of the cluster's home. Every process has it in its variable C(CLUSTERKIT_HOME).",
    ),
    "timeout": _default(
        30, "Seconds a service may need to come up, in addition to the time it has to stay up."
    ),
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
        "User who runs the services that name none, and who owns the directories and files that name no"
        " owner. Made when there is none. Only with systemd; else all is the user's who runs the module.",
    ),
    "restart": _default(
        True,  # noqa: FBT003 - the default is what it says
        "Whether services that run and have changed are restarted. If not, they are returned as"
        " RV(pending), also by later runs, until something restarts them.",
    ),
    "keep_serving": _default(
        False,  # noqa: FBT003 - the default is what it says
        "Whether services with O(services[].handover) that run and are no longer listed keep running, as"
        " RV(leaving), until a run without this option. A service that was not in the set is then returned in"
        " RV(joining), too. If a service replaces another, none is waited for: the caller checks"
        " that they serve.",
    ),
    "wait": _default(
        True,  # noqa: FBT003 - the default is what it says
        "Whether to wait until the services have stayed up. If not, check them later with the state"
        " C(started) of M(service_control).",
    ),
    "supervisor_bin": _default(
        "",
        "Directory that holds the C(supervisord) command, of an environment that has the kit. Needed with"
        " supervisor.",
        type="path",
    ),
    "log_directory": _default(
        "",
        "Directory of the logs, one C(<service>.log) each. Needed with supervisor; systemd has its journal.",
        type="path",
    ),
}

# What `service_control` can be asked for, and what it then does.
_STATES = {
    "listed": "changes nothing.",
    "started": "waits until services that were started with C(wait=false) have stayed up.",
    "stopped": (
        "stops services, those of the highest priority number first. When everything is stopped, nothing"
        " comes back when the host boots either, until the services are run again."
    ),
    "restarted": (
        "restarts services one after the other in the order of their priorities, each as it is described by"
        " now, and waits until each is up."
    ),
    "removed": "stops services and removes what the back end knows them by.",
    "promoted": (
        "makes services that run beside others take over from them. The others are asked to end, which is"
        " not waited for, and never come back."
    ),
    "discarded": "ends services that run beside others, which go on.",
}

# The module `service_control`.
CONTROL: dict[str, dict[str, Any]] = {
    **_COMMON,
    "state": _default(
        "listed", [f"V({state}) {does}" for state, does in _STATES.items()], choices=list(_STATES)
    ),
    "services": _default(
        [],
        "Names of services; one that runs in slots may be named without its slot. With an empty O(set) too,"
        " all are meant.",
        elements="str",
    ),
    "set": _default("", "Name of a set; all of its services."),
    "log_starts": _default(
        {},
        "C(log_starts) as M(services) returned it. For V(discarded): what was logged since is wanted.",
    ),
}
