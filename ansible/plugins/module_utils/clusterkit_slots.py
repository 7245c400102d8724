"""Slots for service handover, in which a new version runs next to the old one until it is ready.

`worker-cpu`, `worker-cpu.b` and `worker-cpu.c` are slots of one service. Each slot stores a mark,
so that the next run can resume or clean up an interrupted handover: `active` is serving, `new` has not been
verified yet, and `retired` has been stopped permanently.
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
    """Return the service that `name` is a slot of: worker-cpu for worker-cpu.b."""
    return name.partition(".")[0]


def slot(name: str) -> str:
    """Return the slot suffix of `name`: ".b" for worker-cpu.b, "" for worker-cpu."""
    return name.removeprefix(base(name))


def in_slot(service: Mapping[str, Any], suffix: str) -> dict[str, Any]:
    """Return a service's options with the slot `suffix` applied to its name, command and environment."""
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
    """The state of one slot of a service."""

    name: str
    mark: str
    # Starting or running, but not stopping.
    running: bool
    # Still has a process, or will be restarted.
    alive: bool
    # Runs with the wanted definition.
    current: bool


def decide(service: str, members: Iterable[Member]) -> tuple[str, str]:
    """Return the slot to run `service` in, and the slot that it replaces (empty if none).

    All other slots must be stopped, whatever state an interrupted run left them in.

    Raises:
        ValueError: No slot is free.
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
    raise ValueError(f"all slots of the service {service} are in use; wait for an old one to exit")


def named(wanted: Iterable[str], marks: Mapping[str, str], *, exact: bool = False) -> list[str]:
    """Resolve `wanted` (if empty, everything) to the names of installed slots that are not retired.

    worker-cpu matches all its slots, or with `exact` only the first slot, which has that name. `marks` maps
    each installed service to its mark.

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
