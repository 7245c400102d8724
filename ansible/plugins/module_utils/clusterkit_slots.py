"""Tracks service instances, so that a new version can start while the old version is still running.

Each instance is called a slot: `worker-cpu`, `worker-cpu.b` and `worker-cpu.c` are slots of one service. A
slot's `mark` is its state: `active` (serving), `new` (not verified yet) or `retired` (stopped permanently).
The mark is stored, so that the next Ansible run can resume or clean up an interrupted replacement.
"""

from __future__ import annotations

import string
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

ACTIVE, NEW, RETIRED = "active", "new", "retired"

# Replaced by the slot suffix in a service's command and environment.
PLACEHOLDER = "{slot}"

_SLOTS = ("", *(f".{letter}" for letter in string.ascii_lowercase[1:]))


def base(name: str) -> str:
    """Return the service name without its instance suffix: worker-cpu for worker-cpu.b."""
    return name.partition(".")[0]


def slot(name: str) -> str:
    """Return the suffix that identifies a service instance: ".b" for worker-cpu.b, "" for worker-cpu."""
    return name.removeprefix(base(name))


def in_slot(service: Mapping[str, Any], suffix: str) -> dict[str, Any]:
    """Return the options for one instance of `service`, identified by a `suffix` such as ".b".

    The suffix is appended to the name, and replaces "{slot}" in the command and the environment.
    """
    return {
        **service,
        "name": service["name"] + suffix,
        "command": service["command"].replace(PLACEHOLDER, suffix),
        "environment": {
            name: str(value).replace(PLACEHOLDER, suffix) for name, value in service["environment"].items()
        },
    }


@dataclass(frozen=True)
class Member:
    """The state of one instance of a service, such as worker-cpu.b."""

    name: str
    mark: str
    # Starting or running, but not stopping.
    running: bool
    # Still has a process, or will be restarted.
    alive: bool
    # Runs with the wanted definition.
    current: bool


def decide(service: str, members: Iterable[Member]) -> tuple[str, str]:
    """Choose which instance should run `service`, given the service's existing instances in `members`.

    Return two names: the chosen instance, and the running instance that it replaces ("" if there is none).
    The caller must stop all other instances. Raise ValueError if a new instance is needed but all instance
    names (worker-cpu, worker-cpu.b, ...) are in use.
    """
    members = list(members)
    serving = [member for member in members if member.mark == ACTIVE]
    fresh = [member for member in members if member.mark == NEW]
    # Two slots are active if a handover was interrupted between promoting one and retiring the other.
    active = max(
        serving or fresh, key=lambda member: (member.current and member.running, member.running), default=None
    )
    if active is None:
        return _free(service, members), ""
    if not active.running or active.current:
        return active.name, ""
    others = (member for member in (*serving, *fresh) if member is not active)
    replacement = next((member.name for member in others if member.current and member.running), "")
    return replacement or _free(service, members), active.name


def _free(service: str, members: Iterable[Member]) -> str:
    # A retired slot is free once its process has exited.
    taken = {member.name for member in members if member.alive or member.mark != RETIRED}
    for suffix in _SLOTS:
        if service + suffix not in taken:
            return service + suffix
    raise ValueError(f"the service {service} has too many instances; wait for a stopping instance to exit")


def named(wanted: Iterable[str], marks: Mapping[str, str], *, exact: bool = False) -> list[str]:
    """Return the installed service instances that match the names in `wanted`, or all if `wanted` is empty.

    worker-cpu also matches the instance worker-cpu.b, unless `exact` is set. `marks` maps each instance to
    its state. Instances in the state `retired` (stopped permanently) are never returned.

    Raises:
        ValueError: A name matches no service.
    """
    known = {name: base(name) for name, mark in marks.items() if mark != RETIRED}
    selected = []
    for name in wanted:
        matches = [
            instance for instance, of in known.items() if name in ({instance} if exact else {instance, of})
        ]
        if not matches:
            available = ", ".join(sorted(set(known.values()))) or "none"
            raise ValueError(f"there is no service {name}; available services: {available}")
        selected += matches
    return list(dict.fromkeys(selected)) or list(known)
