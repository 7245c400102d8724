"""Service states, and the interface that the systemd and supervisord back ends implement."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from ansible.module_utils.clusterkit_slots import ACTIVE, NEW, base

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from ansible.module_utils.clusterkit_files import FileSet

# Priority of a service that is not installed.
_UNKNOWN_PRIORITY = 999
# Seconds to wait for a discarded service to exit, so that its definition can be removed.
_DISCARD_GRACE = 5.0
# A start has failed once the service has exited this many times.
_ATTEMPTS = 3


class ServiceManagerError(Exception):
    """A request to systemd or supervisord failed."""


class ServiceFailedError(ServiceManagerError):
    """`service` failed to start or to stop. The message includes its log output."""

    def __init__(self, service: str, message: str) -> None:
        super().__init__(message)
        self.service = service


@dataclass(frozen=True)
class State:
    """The state of a service. `word` is a supervisord state such as RUNNING; `uptime` is in seconds."""

    word: str = "STOPPED"
    pid: int = 0
    uptime: float = 0.0
    exit_status: int = 0
    # Why the last start attempt failed, if it did.
    error: str = ""

    @property
    def running(self) -> bool:
        """Whether the service is starting or running. False while it waits to be restarted after a crash."""
        return self.word in {"STARTING", "RUNNING"}

    @property
    def stopping(self) -> bool:
        """Whether the service is shutting down on request."""
        return self.word == "STOPPING"

    @property
    def alive(self) -> bool:
        """Whether the service still has a process, or will be restarted automatically."""
        return self.running or self.stopping or self.word == "BACKOFF"

    def up_for(self, seconds: float) -> bool:
        """Return whether the service has been running for at least `seconds`."""
        return self.word == "RUNNING" and self.uptime >= seconds


@dataclass(frozen=True)
class Installed:
    """A service that has a systemd unit or a supervisord program section on this host."""

    name: str
    set_name: str
    priority: int
    # Seconds it must stay up to count as started.
    start_seconds: int
    # State of its slot (see clusterkit_slots). Empty for a service without slots.
    mark: str
    # Path of its log, or the command that shows the log.
    log: str


class Backend(Protocol):
    """The interface to a service manager: systemd or supervisord.

    A `service` argument is a dict from `clusterkit_service_plan.full_definition`. In Ansible's check mode,
    `write`, `shut_down` and `erase` must change nothing; the other modifying methods are not called.
    """

    # The cluster's home, as services see it.
    home: str
    # Records the paths that `write` changed.
    files: FileSet

    def installed(self) -> dict[str, Installed]:
        """Return all installed services of the cluster on this host, by name."""

    def states(self, names: Iterable[str]) -> Mapping[str, State]:
        """Return the state of each named service. A service that is not installed is STOPPED."""

    def runs_as(self, service: Mapping[str, Any]) -> bool:
        """Return whether the running service was started with the definition and the files of `service`."""

    def write(self, services: list[dict[str, Any]]) -> bool:
        """Write the services' files and their systemd or supervisord definitions, without starting them.

        Return whether anything other than a file changed, for example because a user was created. Installed
        services that are missing from `services` stay installed until `forget` is called.
        """

    def start(self, names: Iterable[str], restart: set[str], timeout: float, *, wait: bool = True) -> None:
        """Start or restart the services named in `restart`, a subset of `names`.

        If `wait` is true, wait until all services in `names` are running. Raise ServiceFailedError if a
        service does not keep running.
        """

    def stop(self, names: Iterable[str]) -> None:
        """Stop services in descending order of priority, and wait for them to exit."""

    def log_end(self, name: str, *, recent: bool = False) -> float:
        """Return the end position of a service's log: a byte offset (file) or a Unix time (journal).

        With `recent`, return an earlier position, before a traceback that has just been logged.
        """

    def log_since(self, name: str, start: float) -> list[str]:
        """Return a service's log lines after `start`, a position from `log_end`."""

    def last_exit(self, name: str, start: float) -> str:
        """Return how a service that has exited since `start` ended, such as "exit status 3"; "" if unknown.

        The answer comes from the service manager's log, because a restart clears the status in `states`.
        """

    def promote(self, names: Iterable[str]) -> None:
        """Record that the new service instances `names` have taken over from the old instances."""

    def retire(self, names: Iterable[str]) -> None:
        """Signal services to stop and keep them from restarting. Do not wait for them to exit."""

    def forget(self, names: Iterable[str]) -> None:
        """Remove the definitions of stopped services."""

    def shut_down(self) -> bool:
        """Prevent stopped services from starting again automatically. Return whether anything changed."""

    def erase(self) -> bool:
        """Delete the service manager's leftover files for the cluster. Return whether any existed."""


def priority_groups(names: Iterable[str], installed: Mapping[str, Installed]) -> list[list[str]]:
    """Group `names` by ascending priority. Services that are not installed come last."""
    groups: dict[int, list[str]] = {}
    for name in sorted(names):
        priority = installed[name].priority if name in installed else _UNKNOWN_PRIORITY
        groups.setdefault(priority, []).append(name)
    return [groups[priority] for priority in sorted(groups)]


def attempts(service: Installed) -> int:
    """Return how often to try starting `service`: once if it replaces a running instance, else 3 times."""
    return 1 if service.mark == NEW else _ATTEMPTS


def wait_until(condition: Callable[[], bool], timeout: float) -> bool:
    """Poll `condition` for up to `timeout` seconds and return whether it became true."""
    started = time.monotonic()
    while not condition():
        if (waited := time.monotonic() - started) > timeout:
            return False
        # Back off: 20 queries of supervisord a second take CPU time from the services that are starting.
        time.sleep(max(0.05, min(waited / 20, 0.3)))
    return True


def discard(backend: Backend, names: Iterable[str], timeout: float, leaving: Iterable[str]) -> list[str]:
    """Stop the new service instances `names`. Uninstall each instance that exits within 5 seconds.

    Then start the instances that were stopped for them (`stop_first`), also among `leaving`, and return their
    names. Raise ServiceFailedError if one of those does not run within `timeout` seconds.
    """
    names = set(names)
    if not names:
        return []
    backend.retire(names)
    services = set(map(base, (*names, *leaving)))
    active = [
        n for n, service in backend.installed().items() if service.mark == ACTIVE and base(n) in services
    ]
    stopped = sorted(name for name, state in backend.states(active).items() if not state.alive)

    def left() -> set[str]:
        return {name for name, state in backend.states(names).items() if state.alive}

    if stopped:
        # An instance whose predecessor still runs may finish its work.
        serving = {base(name) for name in active if name not in stopped}
        backend.stop(name for name in left() if base(name) not in serving)
        backend.start(stopped, set(stopped), timeout)
    wait_until(lambda: not left(), _DISCARD_GRACE)
    backend.forget(names - left())
    return stopped
