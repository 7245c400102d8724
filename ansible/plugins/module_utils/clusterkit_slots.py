"""Slots: the instances of a service, which let a new version run next to the old version until it is ready.

`worker-cpu`, `worker-cpu.b` and `worker-cpu.c` are slots of one service. Each slot stores its state (`mark`),
so that the next Ansible run can resume or clean up an interrupted replacement: `active` is serving, `new` has
not been verified yet, and `retired` has been stopped permanently.
"""

from __future__ import annotations

import string
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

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
    """Return a service's options with `suffix` added to the name and substituted for "{slot}"."""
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
    """Return the names of the instance that should run `service` and of the instance it replaces, or "".

    `members` are the existing instances. The caller must stop every instance that is not returned.

    Raises:
        ValueError: All instance names (worker-cpu, worker-cpu.b, ...) are in use.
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
    found = []
    for name in wanted:
        matches = [one for one, of in known.items() if name in ({one} if exact else {one, of})]
        if not matches:
            available = ", ".join(sorted(set(known.values()))) or "none"
            raise ValueError(f"there is no service {name}; available services: {available}")
        found += matches
    return list(dict.fromkeys(found)) or list(known)
