"""Create, inspect and delete labs: groups of Docker containers that run systemd and sshd as test hosts.

Containers and networks are found by their Docker labels. Only the SSH key pair, known_hosts and the inventory
are stored on disk.
"""

import contextlib
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final
lazy from collections.abc import Callable, Iterable

import yaml

from clusterkit.extras.lab import machines, plan, ssh
from clusterkit.extras.lab.machines import Container, Lab
from clusterkit.ops.build import images
from clusterkit.ops.build.images import docker
from clusterkit.ops.common.errors import DeployError, PreflightError
from clusterkit.ops.inventory.loader import VAULT_FILE
from clusterkit.ops.inventory.project_root import SHARED_SETTINGS, is_kit
from clusterkit.ops.state.sharing import snapshot
from clusterkit.runtime.errors import BadInputError, NoClusterError
lazy from clusterkit.ops.common.progress import Progress
lazy from clusterkit.ops.inventory.model import Group

__all__ = ["PHASES", "HostStatus", "Lab", "Up", "address", "down", "remove", "status", "up"]

#: The progress phases of `up`, in order.
PHASES: Final = ("engine", "image", "hosts", "ssh")
#: Hosts started in parallel. A higher number does not reduce the total time.
_PARALLEL: Final = 4


@dataclass(frozen=True)
class HostStatus:
    """The state of one test host, which is a local Docker container."""

    host: str
    address: str
    groups: list[Group]
    release: str
    state: str
    """The Docker state (running, paused, exited), or `disconnected` from the network, or `missing`."""
    systemd: str
    """The systemd state (running, degraded, starting); empty if it cannot be queried."""
    uptime: float
    """Seconds since the container started; 0 if it is stopped."""

    @property
    def healthy(self) -> bool:
        """Whether the container and all its systemd units are running."""
        return self.state == self.systemd == "running"


@dataclass(frozen=True)
class Up:
    """The result of starting a lab of test hosts. The field names are the keys of `lab up --json`."""

    addresses: dict[str, str]
    """IP address of every host."""
    added: list[str]
    """Newly created hosts."""
    started: list[str]
    """Existing hosts that were started, unpaused or reconnected."""
    excess: list[str]
    """Hosts in excess of the requested number; they are kept."""
    moved: list[str]
    """Existing hosts whose inventory groups changed."""
    seconds: float
    """Time until every host was reachable by SSH."""


def up(lab: Lab, hosts: int | None, release: str | None, progress: Progress) -> Up:
    """Create the lab's missing hosts (containers), start stopped hosts, and wait until all accept SSH.

    ``hosts`` is the number of hosts, and ``release`` is the Debian release of newly created hosts. Both
    default to the lab's current values; a new lab gets 7 hosts with Debian 13. A deleted host is recreated if
    it is still in the inventory.

    Raises:
        PreflightError: Docker is unavailable, or the lab's name is in use.
        DeployError: A host could not be created or reached. The message includes its log.
    """

    def report(what: str) -> None:
        progress.doing(what)
        progress.done(what, changed=True)

    if not sys.platform.startswith("linux"):
        raise PreflightError("a lab needs Linux: on other systems, container IP addresses are unreachable")
    _check_inventory_is_ours(lab)
    progress.start("engine")
    ssh.ensure_client(report)
    images.ensure_engine(lab.root / ".cluster" / "docker.log", report)
    existing = machines.containers(lab)
    _check_key_exists(lab, existing)
    before = _size(lab, existing)
    wanted = hosts or before or plan.DEFAULT_HOSTS
    names = plan.host_names(max(wanted, _highest(existing)))
    added = [host for host in names if host not in existing]
    release = _release(lab, existing, release, adds=bool(added))
    stopped = [host for host in existing if not existing[host].healthy]

    progress.start("image")
    image = images.ensure_image("host", release, report) if added else ""

    progress.start("hosts")
    machines.raise_limits(report)
    if not existing and not lab.directory.parent.exists():  # its hosts and its password were deleted
        (lab.inventory / VAULT_FILE).unlink(missing_ok=True)
    ssh.ensure_key(lab)
    network = machines.ensure_network(lab)
    addresses = {host: plan.address(network, host) for host in names}
    _each(added, lambda host: machines.create(lab, host, addresses[host], image, release), report)
    _each(stopped, lambda host: machines.resume(lab, existing[host], addresses[host]), report)
    _write_inventory(lab, addresses)

    progress.start("ssh")
    ssh.pin_host_keys(lab, addresses)
    _each(names, lambda host: ssh.wait(lab, host, addresses[host], boots=host in added), progress.done)
    return Up(
        addresses=addresses,
        added=added,
        started=stopped,
        excess=names[wanted:],
        moved=plan.moved(before, len(names)),
        seconds=progress.seconds,
    )


def status(lab: Lab) -> list[HostStatus]:
    """Return the state of each host, including hosts whose container was deleted.

    Raises:
        NoClusterError: the lab does not exist.
    """
    existing = _existing(lab)
    network = machines.subnet(lab)
    names = plan.host_names(_size(lab, existing))
    with ThreadPoolExecutor(_PARALLEL) as pool:
        systemd = dict(zip(existing, pool.map(_systemd_state, existing.values()), strict=True))
    return [
        HostStatus(
            host=host,
            address=plan.address(network, host) if network else "",
            groups=plan.groups_of(host, len(names)),
            release=existing[host].release if host in existing else "",
            state=_state(existing[host]) if host in existing else "missing",
            systemd=systemd.get(host, ""),
            uptime=_uptime(existing[host]) if host in existing else 0,
        )
        for host in names
    ]


def address(lab: Lab, host: str) -> str:
    """Return the IP address of ``host``.

    Raises:
        NoClusterError: the lab does not exist.
        BadInputError: the lab has no such host.
    """
    existing = _existing(lab)
    network = machines.subnet(lab)
    if host not in existing or not network:
        raise BadInputError(f"lab {lab.name!r} has no host {host!r}. Hosts: {', '.join(existing)}")
    return plan.address(network, host)


def down(lab: Lab) -> list[str]:
    """Delete the lab's containers, network, SSH keys and inventory. Return the deleted hosts' names.

    Raises:
        PreflightError: Docker is unreachable, or the lab was created from another clone of the repository.
    """
    _need_engine()
    _check_inventory_is_ours(lab)
    existing = machines.containers(lab)
    machines.remove(existing.values())
    if machines.subnet(lab):
        docker("network", "rm", lab.network)
    shutil.rmtree(lab.directory, ignore_errors=True)
    # This state describes the deleted hosts and must not apply to the next lab.
    for name in snapshot.FILES:
        (lab.directory.parent / name).unlink(missing_ok=True)
    if (lab.inventory / VAULT_FILE).exists():  # its password and the cached secrets are useless without it
        shutil.rmtree(lab.directory.parent, ignore_errors=True)
    _remove_inventory(lab)
    return list(existing)


def remove(lab: Lab, host: str) -> bool:
    """Delete the container of the test host ``host``. Return True if the host stays in the inventory.

    The host is removed from the inventory only if it is the last host (h7 of 7) and no other host would
    change inventory groups. Otherwise, the next `up` recreates the host.
    Raise NoClusterError if the lab does not exist, or BadInputError if the host is unknown.
    """
    address(lab, host)
    existing = machines.containers(lab)
    size, network = _size(lab, existing), machines.ensure_network(lab)
    machines.remove([existing[host]])
    if plan.number(host) < size or plan.moved(size, size - 1):
        return True
    _write_inventory(lab, {name: plan.address(network, name) for name in plan.host_names(size - 1)})
    return False


def _existing(lab: Lab) -> dict[str, Container]:
    _need_engine()
    existing = machines.containers(lab)
    if not existing:
        raise NoClusterError(
            f"lab {lab.name!r} does not exist", next_step=f"clusterkit lab up --lab {lab.name}"
        )
    return existing


def _need_engine() -> None:
    if problem := images.engine_problem():
        raise PreflightError(
            "cannot connect to Docker",
            [problem],
            next_step="start Docker, or run clusterkit lab up as root to start it",
        )


def _check_inventory_is_ours(lab: Lab) -> None:
    file = lab.inventory / "hosts.yml"
    if file.exists() and not file.read_text(encoding="utf-8").startswith(plan.GENERATED):
        raise PreflightError(
            f"the name {lab.name!r} belongs to a cluster of your own, not to a test lab:"
            f" its inventory {file} was not generated by `lab up`",
            next_step="choose another lab name with --lab",
        )


def _check_key_exists(lab: Lab, existing: dict[str, Container]) -> None:
    if existing and not lab.key.exists():
        raise PreflightError(
            f"lab {lab.name!r} has hosts, but their SSH key {lab.key} is missing",
            next_step=f"recreate the lab: clusterkit lab destroy --lab {lab.name},"
            f" then clusterkit lab up --lab {lab.name}",
        )


def _release(lab: Lab, existing: dict[str, Container], requested: str | None, *, adds: bool) -> str:
    installed = {each.release for each in existing.values()}
    if requested and not adds and installed != {requested}:
        raise PreflightError(
            f"the hosts of lab {lab.name!r} run Debian {', '.join(sorted(installed))}, not {requested}",
            next_step=f"run clusterkit lab destroy --lab {lab.name} first (--host for one host),"
            f" or create a second lab with --lab NAME --debian {requested}",
        )
    return requested or (existing[max(existing, key=plan.number)].release if existing else images.RELEASES[0])


def _size(lab: Lab, existing: dict[str, Container]) -> int:
    """Return the lab's size: the inventory's host count or the highest host number, whichever is larger."""
    file = lab.inventory / "hosts.yml"
    written = yaml.safe_load(file.read_text(encoding="utf-8"))["all"]["hosts"] if file.exists() else ()
    return max(len(written), _highest(existing))


def _highest(existing: dict[str, Container]) -> int:
    return max(map(plan.number, existing), default=0)


def _state(container: Container) -> str:
    return container.state if container.healthy or container.state != "running" else "disconnected"


def _systemd_state(container: Container) -> str:
    if container.state != "running":
        return ""
    try:
        # `degraded` has a non-zero exit code, but is a valid answer.
        return docker(
            "exec", container.name, "sh", "-c", "systemctl is-system-running || true", deadline=15
        ).strip()
    except DeployError:
        return ""


def _uptime(container: Container) -> float:
    if container.state not in {"running", "paused"}:
        return 0
    return round((datetime.now(UTC) - container.started).total_seconds(), 1)


def _write_inventory(lab: Lab, addresses: dict[str, str]) -> None:
    settings = lab.inventory / "group_vars" / "all.yml"
    settings.parent.mkdir(parents=True, exist_ok=True)
    (lab.inventory / "hosts.yml").write_text(plan.hosts_file(lab.name, addresses), encoding="utf-8")
    (lab.inventory / ".gitignore").write_text("*\n", encoding="ascii")  # the addresses are machine-specific
    if not settings.exists():
        shared = SHARED_SETTINGS.name if (lab.root / SHARED_SETTINGS).exists() else ""
        source = "tasks" if is_kit(lab.root) else "."
        settings.write_text(plan.settings_file(lab.name, shared, source), encoding="utf-8")


def _remove_inventory(lab: Lab) -> None:
    for name in ("hosts.yml", VAULT_FILE, "group_vars/all.yml", ".gitignore"):
        (lab.inventory / name).unlink(missing_ok=True)
    for folder in (lab.inventory / "group_vars", lab.inventory, lab.directory.parent):
        with contextlib.suppress(OSError):  # it contains user files, or does not exist
            folder.rmdir()


def _each(hosts: Iterable[str], work: Callable[[str], None], report: Callable[[str], None]) -> None:
    with ThreadPoolExecutor(_PARALLEL) as pool:
        started = {host: pool.submit(work, host) for host in hosts}
        for host, future in started.items():
            future.result()
            report(host)
