"""Argument specifications of the `services` and `service_control` modules. Times are in seconds."""

from __future__ import annotations

from typing import Any


def _default(value: object, **more: Any) -> dict[str, Any]:
    return {"type": type(value).__name__, "default": value, **more}


def _required(kind: str, **more: Any) -> dict[str, Any]:
    return {"type": kind, "required": True, **more}


# The options of one service. `unit_option` names the [Service] option that receives the value unchanged.
SERVICE: dict[str, dict[str, Any]] = {
    "name": _required("str"),  # unique in the cluster
    "command": _required("str"),  # starts with an absolute path; not run by a shell; no secrets
    "environment": _default({}),  # may appear in messages
    "secret_environment": _default({}, no_log=True),
    "working_directory": _default(""),  # if empty, the cluster's home
    # Sent only to the main process. After `stop_timeout`, all processes are killed.
    "stop_signal": _default("TERM", choices=["TERM", "INT", "QUIT", "HUP", "USR1", "USR2"]),
    "stop_timeout": _default(10),
    "start_seconds": _default(1),  # how long the service must stay up to count as started
    "priority": _default(500),  # services start in ascending and stop in descending order
    "fingerprint": _default(""),  # any text; a change restarts the service
    # Paths among the set's `files`. If one had other content when the service started, it is restarted.
    "reads": _default([], elements="path"),
    # Instead of a restart, the new version runs next to the old one in another slot, such as worker-cpu.b,
    # until it is promoted or discarded. `{slot}` in the command and the environment becomes the suffix.
    "handover": _default(value=False),
    # The remaining options apply only with systemd.
    "user": _default(""),  # created if missing; if empty, the set's user
    # The main process is killed after this long without an sd_notify keep-alive; 0 turns that off. With a
    # watchdog, the service must enforce `stop_timeout` itself.
    "watchdog": _default(0),
    "after": _default([], elements="str"),  # services, from any set, that start first at boot
    "writable": _default([], elements="path"),  # existing paths, besides the `directories` that its user owns
    "capabilities": _default([], elements="str"),
    "devices": _default([], elements="path"),  # device nodes to add to the service's private /dev
    "own_journal": _default(value=False),  # the journal namespace `clusterkit`, for an unbounded log volume
    "cpu_quota": _default("", unit_option="CPUQuota"),
    "cpu_affinity": _default("", unit_option="CPUAffinity"),
    "memory_max": _default("", unit_option="MemoryMax"),
    "unit_settings": _default([], elements="str"),  # the last lines of [Service], so they override the others
}

# Options of both modules.
_COMMON: dict[str, dict[str, Any]] = {
    "backend": _required("str", choices=["supervisor", "systemd"]),
    "home": _required("path"),  # passed to every process as CLUSTERKIT_HOME
    "timeout": _default(30),  # for a start, in addition to `start_seconds`
}

# The module `services`; its `directories` and `files` are those of clusterkit_files.
SERVICES: dict[str, dict[str, Any]] = {
    **_COMMON,
    "set": _required("str"),  # services that were in the set and are no longer listed are removed
    "services": _required("list", elements="dict", options=SERVICE),
    "user": _default(""),  # with systemd, the default user and owner; created if missing
    "restart": _default(value=True),  # if false, changed services stay `pending` until they are restarted
    # Unlisted services with `handover` keep running (`leaving`) until a run without this option, and new ones
    # are `joining`. If a service replaces another, the caller must check that the new services are ready.
    "keep_serving": _default(value=False),
    # Services with `handover` whose old slot exits before the new one starts, and restarts if the new one is
    # discarded. If such a service is new on the host, the same goes for the `leaving` services.
    "stop_first": _default([], elements="str"),
    "wait": _default(value=True),  # if false, check later with the state `started` of `service_control`
    "urls": _default([], elements="str"),  # wait until each responds with HTTP 200
    # Both are required with supervisor. supervisord must be in an environment that has the kit.
    "supervisor_bin": _default("", type="path"),
    "log_directory": _default("", type="path"),
}

_STATES = [
    "listed",  # change nothing
    "started",  # wait until services that were started with `wait: false` have stayed up
    "stopped",  # if all services are stopped, they also stay stopped after a reboot
    "restarted",  # one at a time, by priority, with their current definitions
    "removed",  # stop the services and remove their definitions
    "promoted",  # make new slots active, and stop the slots they replace without waiting
    "discarded",  # stop new slots; the slots they would have replaced keep running, or start again
]

# The module `service_control`.
CONTROL: dict[str, dict[str, Any]] = {
    **_COMMON,
    "state": _default("listed", choices=_STATES),
    "services": _default([], elements="str"),  # the slot suffix is optional; all if `set` is empty too
    "set": _default(""),
    "ready_files": _default({}),  # service -> file; `started` waits for its process ID, up to `timeout`
    "pids": _default({}),  # from `services`; `started` fails as soon as one of these processes has exited
    "unchanged": _default([], elements="str"),  # were running already, so `started` lets each exit once
    "log_starts": _default({}),  # from `services`; a failed service's log is shown from these positions
    "exited": _default([], elements="str"),  # `discarded` adds their exit status to that output
    "leaving": _default([], elements="str"),  # from `services`; `discarded` starts those that were stopped
}
