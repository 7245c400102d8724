"""What has to be done so that exactly the services of a set run, and doing it, whatever runs them."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ansible.module_utils.clusterkit_processes import MARKER
from ansible.module_utils.clusterkit_services import ServiceFailedError, discard
from ansible.module_utils.clusterkit_slots import ACTIVE, NEW, RETIRED, Member, base, decide, in_slot, slot

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from ansible.module_utils.clusterkit_services import Backend, Installed, State

# Names that need no quoting in any file, and that supervisor does not take for a group.
_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_-]*")


@dataclass
class Changes:
    """What was, or would be, done to services, by their names."""

    started: set[str] = field(default_factory=set)
    restarted: set[str] = field(default_factory=set)
    removed: set[str] = field(default_factory=set)
    # These run on as they were started, although they changed since.
    pending: set[str] = field(default_factory=set)
    # These run beside the one that they shall replace: new name -> old name, empty if there is none.
    joining: dict[str, str] = field(default_factory=dict)
    # Of these: new name -> its process, and how far its log had come before.
    pids: dict[str, int] = field(default_factory=dict)
    log_starts: dict[str, float] = field(default_factory=dict)
    # These were asked to end, and are not waited for.
    retired: set[str] = field(default_factory=set)
    # These are no longer listed, and keep running until the listed ones serve.
    leaving: set[str] = field(default_factory=set)

    def result(self) -> dict[str, Any]:
        """Return what the module returns of it."""
        names = ("started", "restarted", "removed", "pending", "retired", "leaving")
        return {
            **{name: sorted(getattr(self, name)) for name in names},
            "joining": [{"name": new, "replaces": old} for new, old in sorted(self.joining.items())],
            "pids": self.pids,
            "log_starts": self.log_starts,
            "changed": any((self.started, self.restarted, self.removed, self.joining, self.retired)),
        }


def check(set_name: str, services: Iterable[Mapping[str, Any]], installed: Mapping[str, Installed]) -> None:
    """Refuse a service that cannot be run, and a name that is there twice.

    Raises:
        ValueError: naming the service, what is wrong with it, and the other set.
    """
    seen: set[str] = set()
    for service in services:
        name = service["name"]
        if not _NAME.fullmatch(name):
            raise ValueError(f"the name {name!r} is not a letter and then letters, digits, - and _")
        if not service["command"].startswith("/"):
            raise ValueError(f"the command of {name} does not begin with an absolute path")
        if name in seen:
            raise ValueError(f"the service {name} is listed twice in the set {set_name}")
        if name in installed and installed[name].set_name != set_name:
            raise ValueError(f"the service {name} of the set {set_name} is in {installed[name].set_name} too")
        seen.add(name)


def described(
    service: Mapping[str, Any], options: Mapping[str, Any], home: str, where: str = "", mark: str = ACTIVE
) -> dict[str, Any]:
    """Return one of the module's `services` with all that it gets from its set, for the slot `where`."""
    if service["handover"]:
        service = in_slot(service, where)
    user = service["user"] or options["user"]
    variables = {**options["environment"], **service["environment"], **service["secret_environment"]}
    return {
        **service,
        "set": options["set"],
        "mark": mark if service["handover"] else "",
        "user": user,
        "working_directory": service["working_directory"] or home,
        # The last one tells whose process it is.
        "environment": {name: str(value) for name, value in {**variables, MARKER: home}.items()},
        "start_timeout": options["timeout"],
        "writable": _writable(service, user, options),
    }


def _writable(service: Mapping[str, Any], user: str, options: Mapping[str, Any]) -> list[str]:
    """Return what a service may write: its user's own directories, and those that it asks for."""
    own = [
        item["path"]
        for item in options["directories"]
        if (item["owner"] or options["user"]) == user and not item.get("keep")
    ]
    wanted = sorted({*own, *service["writable"]})
    # Those inside of another one are its already.
    return [p for p in wanted if not any(p != q and Path(p).is_relative_to(q) for q in wanted)]


class Run:
    """One run over one set. What it is to do is in `changes` and `services`; `apply` does it."""

    def __init__(self, backend: Backend, options: Mapping[str, Any]) -> None:
        self._backend = backend
        self._options = options
        self.changes = Changes()
        installed = backend.installed()
        check(options["set"], options["services"], installed)
        self._own = {name: one for name, one in installed.items() if one.set_name == options["set"]}
        self._states: dict[str, State] = {}
        self._ask({*self._own, *(service["name"] for service in options["services"])})
        self.services = [self._place(service) for service in options["services"]]
        self._ask({service["name"] for service in self.services} - self._states.keys())
        self._plan_those_that_leave()
        self._plan_those_that_stay()

    def _ask(self, names: set[str]) -> None:
        self._states.update(self._backend.states(sorted(names)))

    def _described(self, service: Mapping[str, Any], where: str = "", mark: str = ACTIVE) -> dict[str, Any]:
        return described(service, self._options, self._backend.home, where, mark)

    def _place(self, service: Mapping[str, Any]) -> dict[str, Any]:
        """Return a service as it is to run: one that is replaced by handing over, in its slot."""
        if not service["handover"]:
            return self._described(service)
        members = [
            self._member(one, service) for one in self._own.values() if base(one.name) == service["name"]
        ]
        name, replaces = decide(service["name"], members)
        unproved = self._options["keep_serving"] and all(member.mark != ACTIVE for member in members)
        if replaces or unproved:
            self.changes.joining[name] = replaces
        return self._described(service, slot(name), NEW if name in self.changes.joining else ACTIVE)

    def _member(self, one: Installed, service: Mapping[str, Any]) -> Member:
        state = self._states[one.name]
        return Member(
            name=one.name,
            # One that ends serves no more, whoever asked it to. The kit knew no slots once.
            mark=RETIRED if state.ends else one.mark or ACTIVE,
            runs=state.runs,
            there=state.there,
            current=state.runs and self._backend.runs_as(self._described(service, slot(one.name))),
        )

    def _plan_those_that_leave(self) -> None:
        """Plan the end of what is wanted no more: a service with slots may take its time."""
        wanted = {service["name"] for service in self.services} | set(self.changes.joining.values())
        with_slots = {service["name"] for service in self._options["services"] if service["handover"]}
        for name in self._own.keys() - wanted:
            state, mark = self._states[name], self._own[name].mark
            if not state.there or not (mark or base(name) in with_slots):
                self.changes.removed.add(name)
            elif (
                self._options["keep_serving"]
                and mark == ACTIVE
                and state.runs
                and base(name) not in with_slots
            ):
                self.changes.leaving.add(name)
            elif mark != RETIRED or not state.ends:
                # Asked again: the run that marked it may have been interrupted before it asked.
                self.changes.retired.add(name)

    def _plan_those_that_stay(self) -> None:
        for service in self.services:
            name = service["name"]
            if name in self.changes.joining:
                continue
            if not self._states[name].runs:
                self.changes.started.add(name)
            elif not self._backend.runs_as(service):
                (self.changes.restarted if self._options["restart"] else self.changes.pending).add(name)

    def apply(self, *, check_mode: bool) -> dict[str, Any]:
        """Bring the set into the wanted state and return what was, or in check mode would be, done.

        Raises:
            ServiceFailedError: a service does not stay up. What should have replaced others is gone again.
            ServiceManagerError, ValueError, OSError: the services cannot be written down.
        """
        other = self._backend.write(self.services)
        if not check_mode:
            self._end()
            self._start()
        result = self.changes.result()
        paths = self._backend.files.changed
        return {**result, "changed": result["changed"] or other or bool(paths), "changed_paths": paths}

    def _end(self) -> None:
        """End what leaves; before anything starts, which may want its ports."""
        if self.changes.removed:
            self._backend.stop(name for name in self.changes.removed if self._states[name].there)
            self._backend.forget(self.changes.removed)
        if self.changes.retired:
            self._backend.retire(self.changes.retired)

    def _start(self) -> None:
        new = {name for name in self.changes.joining if not self._states[name].runs}
        again = self.changes.started | self.changes.restarted | new
        names = [service["name"] for service in self.services]
        self.changes.log_starts = {name: self._backend.log_end(name) for name in self.changes.joining}
        # The caller waits until replacements serve, which is sooner than `start_seconds` and proves more.
        handing_over = self._options["keep_serving"] and any(self.changes.joining.values())
        try:
            wait = self._options["wait"] and not handing_over
            self._backend.start(names, again, self._options["timeout"], wait=wait)
        except ServiceFailedError:
            # The old ones go on.
            discard(self._backend, self.changes.joining)
            raise
        found = self._backend.states(self.changes.joining)
        self.changes.pids = {name: state.pid for name, state in found.items()}
