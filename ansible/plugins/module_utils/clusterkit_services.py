"""The kit's services, whatever runs them: how they are told of, and what a back end can do with them."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from ansible.module_utils.clusterkit_slots import NEW

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from ansible.module_utils.basic import AnsibleModule
    from ansible.module_utils.clusterkit_files import FileSet

# The priority of a service that nothing is known of.
_LAST = 999

# Seconds a new service that failed is given to end, so that nothing of it is left behind.
_DISCARD_GRACE = 5.0


# A service that ended this often while its start was waited for is given up on.
_ATTEMPTS = 3


class ServiceManagerError(Exception):
    """systemd or supervisord did not do what it was asked."""


class ServiceFailedError(ServiceManagerError):
    """`service` did not come up, or did not stop. The message ends with what it logged."""

    def __init__(self, service: str, message: str) -> None:
        super().__init__(message)
        self.service = service


@dataclass(frozen=True)
class State:
    """How a service is; `word` is supervisor's for it, `uptime` is in seconds."""

    word: str = "STOPPED"
    pid: int = 0
    uptime: float = 0.0
    exit_status: int = 0
    # Why the last attempt ended; empty when nothing went wrong.
    error: str = ""

    @property
    def runs(self) -> bool:
        """True while it runs or is about to; not between two attempts."""
        return self.word in {"STARTING", "RUNNING"}

    @property
    def ends(self) -> bool:
        """True while it ends because it was asked to."""
        return self.word == "STOPPING"

    @property
    def there(self) -> bool:
        """True until it has ended and does not come back by itself."""
        return self.runs or self.ends or self.word == "BACKOFF"


@dataclass(frozen=True)
class Installed:
    """A service that the back end has."""

    name: str
    set_name: str
    priority: int
    # How long it has to stay up to count as started.
    start_seconds: int
    # The mark of its slot; empty when it has none (clusterkit_slots).
    mark: str
    # Where its log is: a path, or the command that shows it.
    log: str


class Backend(Protocol):
    """Runs services. A `service` is one that `clusterkit_service_plan.described` returned.

    In check mode the methods that return a bool only tell; the others are not called.
    """

    # The cluster's home, as services see it.
    home: str
    # Has the paths that `write` changed.
    files: FileSet

    def installed(self) -> dict[str, Installed]:
        """Return name -> service, for all sets."""

    def states(self, names: Iterable[str]) -> Mapping[str, State]:
        """Return name -> state, also for services that are not installed."""

    def runs_as(self, service: Mapping[str, Any]) -> bool:
        """Tell whether a service that runs was started as it is described."""

    def write(self, services: list[dict[str, Any]]) -> bool:
        """Write the set's files and its services, and start none; tell whether anything but files changed.

        Services that are in the set no more stay until they are forgotten.
        """

    def start(self, names: Iterable[str], again: set[str], timeout: float, *, wait: bool = True) -> None:
        """Start or restart those in `again`, in the order of priorities; `wait` until all `names` stay up.

        Raises:
            ServiceFailedError: one does not stay up.
        """

    def stop(self, names: Iterable[str]) -> None:
        """Stop services that are there, the highest priority number first, and wait until they have ended."""

    def log_end(self, name: str) -> float:
        """Return how far the log of a service has come: in bytes, or in seconds since the epoch."""

    def log_since(self, name: str, start: float) -> list[str]:
        """Return what a service has logged since `log_end` was `start`."""

    def promote(self, names: Iterable[str]) -> None:
        """Mark services as the ones that serve."""

    def retire(self, names: Iterable[str]) -> None:
        """Ask services to end, once and for all, and do not wait: each may take its whole stop time-out."""

    def forget(self, names: Iterable[str]) -> None:
        """Remove services that have ended."""

    def shut_down(self) -> bool:
        """See that nothing comes back by itself once all is stopped; tell whether anything would have."""

    def erase(self) -> bool:
        """Remove what is left when all services are forgotten; tell whether there was anything."""


def waves(names: Iterable[str], installed: Mapping[str, Installed]) -> list[list[str]]:
    """Return `names` grouped by priority, the lowest number first; a name that is unknown comes last."""
    groups: dict[int, list[str]] = {}
    for name in sorted(names):
        priority = installed[name].priority if name in installed else _LAST
        groups.setdefault(priority, []).append(name)
    return [groups[priority] for priority in sorted(groups)]


def attempts(service: Installed) -> int:
    """Return how often a service may end before its start has failed.

    Once if it is to take over from another, which goes on: nothing is gained by more of the same.
    """
    return 1 if service.mark == NEW else _ATTEMPTS


def wait_until(condition: Callable[[], bool], timeout: float, pause: float = 0.1) -> bool:
    """Ask for `condition` until it holds or `timeout` seconds have passed; tell which."""
    deadline = time.monotonic() + timeout
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(pause)
    return True


def discard(backend: Backend, names: Iterable[str]) -> None:
    """Retire services that did not prove themselves, and remove those that end soon."""
    names = set(names)
    if not names:
        return
    backend.retire(names)

    def left() -> set[str]:
        return {name for name, state in backend.states(names).items() if state.there}

    wait_until(lambda: not left(), _DISCARD_GRACE)
    backend.forget(names - left())


def backend_of(module: AnsibleModule) -> Backend:
    """Return the back end that the option `backend` names."""
    # Imported here, for a host has to compile all that is imported, each time.
    if module.params["backend"] == "systemd":
        from ansible.module_utils.clusterkit_systemd import Systemd  # noqa: PLC0415

        backend: Backend = Systemd(module)
    else:
        from ansible.module_utils.clusterkit_supervisor import Supervisor  # noqa: PLC0415

        backend = Supervisor(module)
    return backend
