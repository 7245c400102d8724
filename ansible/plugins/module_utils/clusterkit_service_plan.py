"""Plans and applies the changes to a set of services, independently of the service manager."""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ansible.module_utils.clusterkit_processes import MARKER
from ansible.module_utils.clusterkit_services import Backend, Installed, ServiceManagerError, State, discard
from ansible.module_utils.clusterkit_slots import ACTIVE, NEW, RETIRED, Member, base, decide, in_slot, slot

# Names that need no quoting in any file, and that supervisord does not mistake for a group.
_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_-]*")


@dataclass
class Changes:
    """The services that one run of the `services` Ansible module starts, restarts or removes."""

    started: set[str] = field(default_factory=set)
    restarted: set[str] = field(default_factory=set)
    removed: set[str] = field(default_factory=set)
    # Replaced slots that have exited since. Deleting their definitions does not count as a change.
    leftovers: set[str] = field(default_factory=set)
    pending: set[str] = field(default_factory=set)
    # New slot -> the slot it replaces, or an empty string.
    joining: dict[str, str] = field(default_factory=dict)
    pids: dict[str, int] = field(default_factory=dict)
    log_starts: dict[str, float] = field(default_factory=dict)
    retired: set[str] = field(default_factory=set)
    leaving: set[str] = field(default_factory=set)

    def result(self) -> dict[str, Any]:
        """Return the changes as the module's result."""
        names = ("started", "restarted", "removed", "pending", "retired", "leaving")
        return {
            **{name: sorted(getattr(self, name)) for name in names},
            "joining": [{"name": new, "replaces": old} for new, old in sorted(self.joining.items())],
            "pids": self.pids,
            "log_starts": self.log_starts,
            "changed": any((self.started, self.restarted, self.removed, self.joining, self.retired)),
        }


def check(set_name: str, services: Iterable[Mapping[str, Any]], installed: Mapping[str, Installed]) -> None:
    """Raise ValueError if a service has an invalid name, an invalid command or a duplicate name."""
    seen: set[str] = set()
    for service in services:
        name = service["name"]
        if not _NAME.fullmatch(name):
            raise ValueError(
                f"the service name {name!r} must be a letter followed by letters, digits, - or _"
            )
        if not service["command"].startswith("/"):
            raise ValueError(f"the command of {name} must start with an absolute path")
        if name in seen:
            raise ValueError(f"the service {name} is listed twice in the set {set_name}")
        if name in installed and installed[name].set_name != set_name:
            raise ValueError(
                f"the service {name} of the set {set_name} is already in the set {installed[name].set_name}"
            )
        seen.add(name)


def full_definition(
    service: Mapping[str, Any], options: Mapping[str, Any], home: str, suffix: str = "", mark: str = ACTIVE
) -> dict[str, Any]:
    """Return the options of `service`, completed with the defaults in the Ansible module's `options`.

    For a service whose old and new versions can run side by side, `suffix` (such as ".b") is added to the
    name, and `mark` is the state of that instance: "new" or "active".
    """
    if service["handover"]:
        service = in_slot(service, suffix)
    user = service["user"] or options["user"]
    variables = {**service["environment"], **service["secret_environment"]}
    return {
        **service,
        "set": options["set"],
        "mark": mark if service["handover"] else "",
        "user": user,
        "working_directory": service["working_directory"] or home,
        # MARKER identifies the cluster that a process belongs to.
        "environment": {name: str(value) for name, value in {**variables, MARKER: home}.items()},
        "start_timeout": options["timeout"],
        "writable": _writable(service, user, options),
    }


def started_before_repair(service: Mapping[str, Any], state: State) -> bool:
    """Return whether the release that runs `service` was installed again after the service had started.

    The process may then have imported a damaged module. `clusterkit_venv` writes the index at each repair.
    """
    directory, is_in_venv, _ = service["command"].partition("/venv/bin/")
    try:
        installed = Path(directory, "wheels.index").stat().st_mtime if is_in_venv else 0
    except OSError:
        return False
    # supervisord counts whole seconds.
    return bool(0 <= time.time() - installed < state.uptime - 1)


def _writable(service: Mapping[str, Any], user: str, options: Mapping[str, Any]) -> list[str]:
    own = [
        item["path"]
        for item in options["directories"]
        if (item["owner"] or options["user"]) == user and not item.get("keep")
    ]
    wanted = sorted({*own, *service["writable"]})
    # Omit paths that are inside another one.
    return [p for p in wanted if not any(p != q and Path(p).is_relative_to(q) for q in wanted)]


class Run:
    """One run of the `services` module. The constructor plans the changes, and `apply` makes them."""

    def __init__(self, backend: Backend, options: Mapping[str, Any]) -> None:
        self._backend = backend
        self._options = options
        self.changes = Changes()
        installed = backend.installed()
        check(options["set"], options["services"], installed)
        self._own = {
            name: service for name, service in installed.items() if service.set_name == options["set"]
        }
        self._states: dict[str, State] = {}
        self._load_states({*self._own, *(service["name"] for service in options["services"])})
        self.services = [self._place(service) for service in options["services"]]
        self._load_states({service["name"] for service in self.services} - self._states.keys())
        self._plan_removals()
        self._plan_starts()

    def _load_states(self, names: set[str]) -> None:
        self._states.update(self._backend.states(sorted(names)))

    def _definition(self, service: Mapping[str, Any], suffix: str = "", mark: str = ACTIVE) -> dict[str, Any]:
        return full_definition(service, self._options, self._backend.home, suffix, mark)

    def _place(self, service: Mapping[str, Any]) -> dict[str, Any]:
        """Return a service's full definition. With `handover`, also choose which instance runs it."""
        if not service["handover"]:
            return self._definition(service)
        members = [
            self._member(own, service) for own in self._own.values() if base(own.name) == service["name"]
        ]
        name, replaces = decide(service["name"], members)
        unverified = self._options["keep_serving"] and all(member.mark != ACTIVE for member in members)
        if replaces or unverified:
            self.changes.joining[name] = replaces
        return self._definition(service, slot(name), NEW if name in self.changes.joining else ACTIVE)

    def _member(self, installed: Installed, service: Mapping[str, Any]) -> Member:
        state = self._states[installed.name]
        return Member(
            name=installed.name,
            # A stopping service no longer serves, whoever stopped it. Without `handover`, it has no mark.
            mark=RETIRED if state.stopping else installed.mark or ACTIVE,
            running=state.running,
            alive=state.alive,
            current=state.running and self._runs_as(self._definition(service, slot(installed.name))),
        )

    def _runs_as(self, service: Mapping[str, Any]) -> bool:
        state = self._states[service["name"]]
        return self._backend.runs_as(service) and not started_before_repair(service, state)

    def _plan_removals(self) -> None:
        """Plan to remove unwanted services. Those with the `handover` option may finish their work first."""
        wanted = {service["name"] for service in self.services} | set(self.changes.joining.values())
        with_slots = {service["name"] for service in self._options["services"] if service["handover"]}
        for name in self._own.keys() - wanted:
            state, mark = self._states[name], self._own[name].mark
            if mark == RETIRED and not state.alive:
                self.changes.leftovers.add(name)
            elif not state.alive or not (mark or base(name) in with_slots):
                self.changes.removed.add(name)
            elif (
                self._options["keep_serving"]
                and mark == ACTIVE
                and state.running
                and base(name) not in with_slots
            ):
                self.changes.leaving.add(name)
            elif mark != RETIRED or not state.stopping:
                # Retire it again: the run that marked it may have been interrupted before sending the signal.
                self.changes.retired.add(name)

    def _plan_starts(self) -> None:
        for service in self.services:
            name = service["name"]
            if name in self.changes.joining:
                continue
            if not self._states[name].running:
                self.changes.started.add(name)
            elif not self._runs_as(service):
                (self.changes.restarted if self._options["restart"] else self.changes.pending).add(name)

    def summary(self) -> dict[str, str]:
        """Return service name -> add, start, restart, replace or remove. Ignore retired slots."""
        changes = self.changes
        known = {base(name) for name, service in self._own.items() if service.mark != RETIRED}
        actions = dict.fromkeys(known - {base(service["name"]) for service in self.services}, "remove")
        for name in map(base, {*changes.started, *changes.joining}):
            actions[name] = "start" if name in known else "add"
        actions |= {base(name): "replace" for name, old in changes.joining.items() if old}
        actions |= {base(name): "restart" for name in changes.restarted | changes.pending}
        return dict(sorted(actions.items()))

    def apply(self, *, check_mode: bool) -> dict[str, Any]:
        """Apply the planned changes, except in check mode, and return the module's result.

        Raises:
            ServiceFailedError: A service did not stay up. Replacement instances have been stopped again.
            ServiceManagerError, ValueError, OSError: The service definitions cannot be written.
        """
        other = self._backend.write(self.services)
        if not check_mode:
            self._stop_outgoing()
            self._start()
        result = {**self.changes.result(), "summary": self.summary(), "new": not self._own}
        paths = self._backend.files.changed
        return {**result, "changed": result["changed"] or other or bool(paths), "changed_paths": paths}

    def _stop_outgoing(self) -> None:
        """Stop the services that are no longer wanted, because new services may need their ports."""
        if self.changes.removed:
            self._backend.stop(name for name in self.changes.removed if self._states[name].alive)
        if gone := self.changes.removed | self.changes.leftovers:
            self._backend.forget(gone)
        if self.changes.retired:
            self._backend.retire(self.changes.retired)

    def _start(self) -> None:
        new = {name for name in self.changes.joining if not self._states[name].running}
        restart = self.changes.started | self.changes.restarted | new
        names = [service["name"] for service in self.services]
        # A process that was already running may be about to exit, after it has logged the reason.
        self.changes.log_starts = {n: self._backend.log_end(n, recent=n not in restart) for n in names}
        # The caller's readiness check is faster and more thorough than waiting for `start_seconds`.
        handing_over = self._options["keep_serving"] and any(self.changes.joining.values())
        alone = set(map(base, restart)).intersection(self._options["stop_first"])
        if alone - set(map(base, self._own)):  # it may be a renamed service
            alone |= set(map(base, self._own.keys() - names)) - set(map(base, names))
        try:
            if old := [n for n in self._own.keys() - names if base(n) in alone and self._states[n].alive]:
                self._backend.stop(old)
            wait = self._options["wait"] and not handing_over
            self._backend.start(names, restart, self._options["timeout"], wait=wait)
        except ServiceManagerError:
            discard(self._backend, self.changes.joining, self._options["timeout"], self.changes.leaving)
            raise
        if self._options["keep_serving"] or self.changes.joining or not wait:  # the caller checks them later
            self._load_states(restart)
            self.changes.pids = {name: self._states[name].pid for name in names}
