#!/usr/bin/python
"""Ansible module: list, stop, restart or remove services, or switch a service to its new version.

Manages the services that the module `services` has installed. `clusterkit_service_options.CONTROL` describes
the states and options.

Returns:
    services: Each service's `name` (with its slot), `service`, `set`, `state`, `pid`, `uptime`,
        `exit_status`, `error`, and where to find its `log`.
    affected: The names of the services that were stopped, restarted or removed.
    logged: For each service in `log_starts`, its log output since that position.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.clusterkit_backends import backend_of
from ansible.module_utils.clusterkit_logs import with_lines
from ansible.module_utils.clusterkit_service_options import CONTROL
from ansible.module_utils.clusterkit_services import (
    Backend,
    Installed,
    ServiceFailedError,
    ServiceManagerError,
    discard,
    wait_until,
)
from ansible.module_utils.clusterkit_slots import NEW, RETIRED, base, named

DOCUMENTATION = """
module: service_control
short_description: List, stop, restart or remove a cluster's services
description:
  - Works with systemd and supervisord. Also promotes or discards the new version of a service.
  - Internal to clusterkit. The docstring of its source file has the details.
"""


def listed(backend: Backend) -> list[dict[str, Any]]:
    """Return the state of all services for the module's result."""
    installed = backend.installed()
    states = backend.states(installed)
    return [
        {
            "name": service.name,
            "service": base(service.name),
            "set": service.set_name,
            "state": "RETIRING" if service.mark == RETIRED else states[service.name].word,
            "pid": states[service.name].pid,
            "uptime": int(states[service.name].uptime),
            "exit_status": states[service.name].exit_status,
            "error": states[service.name].error,
            "log": service.log,
        }
        for service in sorted(installed.values(), key=lambda service: service.set_name)
        # A retired service that has exited is only a file, which the next run of its set removes.
        if service.mark != RETIRED or states[service.name].alive
    ]


def selected(installed: Mapping[str, Installed], options: Mapping[str, Any]) -> list[str]:
    """Return the names of the services that the module's options select (by default all), in start order.

    Raises:
        ValueError: A service does not exist.
    """
    # Promoting one slot must not also promote the slots that it replaces.
    exact = options["state"] in {"promoted", "discarded"}
    marks = {name: service.mark for name, service in installed.items()}
    # The default selection includes retired services.
    names = named(options["services"], marks, exact=exact) if options["services"] else list(installed)
    names = [name for name in names if options["set"] in {"", installed[name].set_name}]
    return sorted(names, key=lambda name: (installed[name].priority, name))


def _pid_in(path: str) -> int | None:
    # The service's user owns the directory, and this module may run as root.
    try:
        with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
            return int(file.read(16) or b"")
    except (OSError, ValueError):
        return None


class Run:
    """Performs the action that the module's `state` option requests. There is one method per action."""

    def __init__(self, backend: Backend, options: Mapping[str, Any], *, check_mode: bool) -> None:
        self.backend = backend
        self.check_mode = check_mode
        self.timeout = options["timeout"]
        self.installed = backend.installed()
        self.names = selected(self.installed, options)
        self.everything = not options["services"] and not options["set"]
        # Whether anything besides the affected services changed.
        self.changed = False
        self.ready_files = options["ready_files"]
        self.pids = dict(options["pids"])
        self.unchanged = set(options["unchanged"])
        self.log_starts = options["log_starts"]
        self.exited = options["exited"]
        self.leaving = options["leaving"]
        # Log output of the discarded services.
        self.logged: list[str] = []

    def started(self) -> list[str]:
        """Wait until each selected service reports that it is ready, or has stayed up for `start_seconds`."""
        if not self.check_mode:
            names = [name for name in self.names if self.installed[name].mark != RETIRED]
            watched = [name for name in names if name in self.pids]
            wait_until(lambda: self._are_ready(watched), self.timeout)
            self.backend.start([name for name in names if name not in watched], set(), self.timeout)
        return []

    def _are_ready(self, names: list[str]) -> bool:
        """Return whether the services have started. Raise ServiceFailedError if one has exited."""
        states = self.backend.states(names)
        for name, state in states.items():
            if not state.running or state.pid != self.pids[name]:
                if name in self.unchanged:  # a scheduler exits if it has lost its lock in a server's restart
                    self.unchanged.remove(name)
                    self.backend.start([name], set(), self.timeout)
                    self.pids[name] = self.backend.states([name])[name].pid
                    return False
                raise ServiceFailedError(
                    name, f"{name} exited during start-up\n{self._log(name, exited=True)}"
                )
        return all(
            _pid_in(self.ready_files[name]) == state.pid
            if name in self.ready_files
            else state.up_for(self.installed[name].start_seconds)
            for name, state in states.items()
        )

    def _log(self, name: str, *, exited: bool) -> str:
        """Return a service's last traceback and log lines, after its exit status if it has `exited`."""
        lines = self.backend.log_since(name, self.log_starts[name])
        how = self.backend.last_exit(name, self.log_starts[name]) if exited else ""
        log: str = with_lines(f"{name}: {how}".strip(), self.installed[name].log, lines)
        return log

    def stopped(self) -> list[str]:
        """Stop the services."""
        states = self.backend.states(self.names)
        running = [name for name in self.names if states[name].alive]
        if running and not self.check_mode:
            self.backend.stop(running)
        if self.everything:
            self.changed = self.backend.shut_down()
        return running

    def restarted(self) -> list[str]:
        """Restart the services one at a time, so that the other worker nodes keep running."""
        names = [name for name in self.names if self.installed[name].mark != RETIRED]
        for name in names if not self.check_mode else ():
            self.backend.start([name], {name}, self.timeout)
        return names

    def removed(self) -> list[str]:
        """Stop the services and remove their definitions."""
        self.stopped()
        if not self.check_mode:
            self.backend.forget(self.names)
        if self.everything:
            self.changed |= self.backend.erase()
        return self.names

    def promoted(self) -> list[str]:
        """Switch the selected services to their new instances, which were started next to the old ones.

        Stop the old instances and return their names.
        """
        services = {base(name) for name in self.names}
        old = [
            name
            for name, service in self.installed.items()
            if name not in self.names and service.mark != RETIRED and base(name) in services
        ]
        if not self.check_mode:
            # Promote first. If the run is interrupted here, both serve and the next run retires the old one.
            self.backend.promote(self.names)
            self.backend.retire(old)
        self.changed = True
        return old

    def discarded(self) -> list[str]:
        """Cancel an update: stop the new service instances that are not active yet. Return their names."""
        new = [name for name in self.names if self.installed[name].mark == NEW]
        failed = [name for name in self.log_starts if name in self.installed]
        self.logged += [self._log(name, exited=name in self.exited) for name in failed]
        if not self.check_mode:
            again = discard(self.backend, new, self.timeout, self.leaving)
            self.logged += [f"{name} had been stopped, and was started again" for name in again]
        return new


def main() -> None:
    """Run the module."""
    module = AnsibleModule(argument_spec=CONTROL, supports_check_mode=True)
    state, affected, changed, logged = module.params["state"], [], False, []
    try:
        backend = backend_of(module)
        if state != "listed":
            run = Run(backend, module.params, check_mode=module.check_mode)
            affected = getattr(run, state)()
            changed, logged = run.changed or bool(affected), run.logged
        services = listed(backend)
    except ServiceFailedError as error:
        module.fail_json(msg=str(error), service=error.service)
    except (ServiceManagerError, ValueError, OSError) as error:
        module.fail_json(msg=f"cannot manage the services on this host: {error}")
    module.exit_json(changed=changed, affected=sorted(affected), logged=logged, services=services)


if __name__ == "__main__":
    main()
