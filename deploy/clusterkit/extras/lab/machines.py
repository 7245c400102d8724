"""Manage a lab's Docker containers and network."""

import contextlib
import ipaddress
import json
import os
import re
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, Final
lazy from collections.abc import Callable, Iterable

from clusterkit.extras.lab import plan
from clusterkit.ops.build.images import docker
from clusterkit.ops.common.errors import DeployError, PreflightError
from clusterkit.runtime.errors import BadInputError

#: Memory limit per host, so that a leak cannot exhaust the real machine.
MEMORY: Final = "4g"

_LAB_LABEL: Final = "clusterkit.lab"
_HOST_LABEL: Final = "clusterkit.host"
_RELEASE_LABEL: Final = "clusterkit.debian"
_CHECKOUT_LABEL: Final = "clusterkit.checkout"

#: Each systemd uses 5 or 6 inotify instances, and all hosts share root's limit. With the Linux default of
#: 128, units on the 20th host fail without a clear error.
_INOTIFY_INSTANCES: Final = 1024
_INOTIFY_LIMIT = Path("/proc/sys/fs/inotify/max_user_instances")

_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,18}[a-z0-9])?")
#: What systemd needs to run as PID 1. `--privileged` would expose the whole machine, and fails where the
#: machine itself lacks some capabilities.
_BOOTS_SYSTEMD: Final = (
    *("--env=container=docker", "--cap-add=SYS_ADMIN", "--cap-add=NET_ADMIN", "--cgroupns=private"),
    # Preflight needs this to find the process that holds a port.
    "--cap-add=SYS_PTRACE",
    *("--security-opt=seccomp=unconfined", "--security-opt=apparmor=unconfined"),
    *("--tmpfs=/run", "--tmpfs=/run/lock", "--tmpfs=/tmp:exec"),
    # Loop devices and their control device, for the host's disk (labinit).
    *("--device-cgroup-rule=b 7:* rwm", "--device-cgroup-rule=c 10:237 rwm"),
)


@dataclass(frozen=True)
class Lab:
    """The name and file paths of a lab: a group of containers used as test hosts. It need not exist yet."""

    name: str
    root: Path

    def __post_init__(self) -> None:
        if not _NAME.fullmatch(self.name):
            raise BadInputError(
                f"invalid lab name {self.name!r}: use at most 20 lower-case letters, digits and dashes"
            )

    @property
    def directory(self) -> Path:
        """The directory with the lab's SSH keys, readable only by its owner."""
        return self.root / ".cluster" / self.name / "lab"

    @property
    def key(self) -> Path:
        """The private SSH key for logging in to the hosts."""
        return self.directory / "key"

    @property
    def known_hosts(self) -> Path:
        """The known_hosts file with the hosts' SSH keys."""
        return self.directory / "known_hosts"

    @property
    def inventory(self) -> Path:
        """The directory of the Ansible inventory that is generated for the lab."""
        return self.root / "deploy" / "clusters" / self.name

    @property
    def network(self) -> str:
        """Name of the lab's Docker network."""
        return f"clusterkit-{self.name}"

    def container(self, host: str) -> str:
        """Return the container name of ``host``."""
        return f"clusterkit-{self.name}-{host}"


@dataclass(frozen=True)
class Container:
    """The container of one host, as reported by `docker inspect`."""

    host: str
    name: str
    release: str
    checkout: str
    state: str
    """The Docker state: created, running, paused, exited or dead."""
    connected: bool
    """Whether it is on the lab's network."""
    started: datetime

    @property
    def healthy(self) -> bool:
        """Whether the container is running and connected to the lab's network."""
        return self.state == "running" and self.connected


def raise_limits(report: Callable[[str], None]) -> None:
    """Raise the kernel's inotify limit until reboot. Without permission, tell the user how to raise it."""
    now = int(_INOTIFY_LIMIT.read_text(encoding="ascii"))
    if now >= _INOTIFY_INSTANCES:
        return
    setting = f"fs.inotify.max_user_instances={_INOTIFY_INSTANCES}"
    try:
        _INOTIFY_LIMIT.write_text(str(_INOTIFY_INSTANCES), encoding="ascii")
    except OSError:
        report(f"many hosts need more inotify instances than {now}: sudo sysctl {setting}")
    else:
        report(f"sysctl {setting}, was {now}")


def containers(lab: Lab) -> dict[str, Container]:
    """Return the lab's containers by host name, sorted by host number.

    Raises:
        PreflightError: The containers were created from another clone of the repository.
    """
    ids = docker("ps", "--all", "--quiet", "--filter", f"label={_LAB_LABEL}={lab.name}").split()
    if not ids:
        return {}
    found = [_container(lab, inspected) for inspected in json.loads(docker("inspect", *ids))]
    for each in found:
        if each.checkout != str(lab.root) and Path(each.checkout).exists():
            raise PreflightError(
                f"the lab {lab.name!r} belongs to the checkout {each.checkout}",
                next_step="choose another name with --lab, or run clusterkit lab destroy in that checkout",
            )
    return {each.host: each for each in sorted(found, key=lambda each: plan.number(each.host))}


def _container(lab: Lab, inspected: dict[str, Any]) -> Container:
    labels = inspected["Config"]["Labels"]
    return Container(
        host=labels[_HOST_LABEL],
        name=inspected["Name"].removeprefix("/"),
        release=labels[_RELEASE_LABEL],
        checkout=labels[_CHECKOUT_LABEL],
        state=inspected["State"]["Status"],
        connected=lab.network in inspected["NetworkSettings"]["Networks"],
        started=datetime.fromisoformat(inspected["State"]["StartedAt"]),
    )


def subnet(lab: Lab) -> ipaddress.IPv4Network | None:
    """Return the subnet of the lab's network, or None if the network does not exist."""
    names = docker("network", "ls", "--quiet", "--filter", f"label={_LAB_LABEL}={lab.name}").split()
    return _subnets(names)[0] if names else None


def _subnets(networks: list[str]) -> list[ipaddress.IPv4Network]:
    described = json.loads(docker("network", "inspect", *networks))
    configured = [config.get("Subnet", "") for each in described for config in each["IPAM"]["Config"] or ()]
    return [ipaddress.IPv4Network(subnet) for subnet in configured if "." in subnet]


def ensure_network(lab: Lab) -> ipaddress.IPv4Network:
    """Return the subnet of the lab's network, creating the network if needed.

    Raises:
        PreflightError: no subnet is free.
    """
    if found := subnet(lab):
        return found
    routes = Path("/proc/net/route").read_text(encoding="ascii")
    taken = _subnets(docker("network", "ls", "--quiet").split()) + plan.routed_networks(routes)
    label = f"{_LAB_LABEL}={lab.name}"
    for network in plan.free_networks(lab.name, taken):
        try:
            docker("network", "create", "--subnet", str(network), "--label", label, lab.network)
        except DeployError as error:
            if "overlaps" not in str(error):  # another lab took it just now
                raise
        else:
            return network
    raise DeployError(
        f"could not create a Docker network for lab {lab.name!r}: every subnet is in use",
        next_step="list the networks with `docker network ls`, remove an unused one, and try again",
    )


def create(lab: Lab, host: str, ip: str, image: str, release: str) -> None:
    """Create and start the container for ``host``: a fresh Debian system that accepts the lab's SSH key."""
    labels = {
        _LAB_LABEL: lab.name,
        _HOST_LABEL: host,
        _RELEASE_LABEL: release,
        _CHECKOUT_LABEL: lab.root,
    }
    name = lab.container(host)
    docker(
        *("run", "--detach", f"--name={name}", f"--hostname={host}"),
        *(f"--network={lab.network}", f"--ip={ip}"),
        *(f"--label={label}={value}" for label, value in labels.items()),
        *(f"--memory={MEMORY}", "--restart=no", *_BOOTS_SYSTEMD, image),
        # Arguments of the image's entry point, labinit:
        *(name, lab.key.with_suffix(".pub").read_text(encoding="ascii").strip(), *_nameservers()),
    )


def _nameservers() -> list[str]:
    for file in (Path("/etc/resolv.conf"), Path("/run/systemd/resolve/resolv.conf")):
        if file.exists() and (servers := plan.nameservers(file.read_text(encoding="utf-8"))):
            return servers
    return []


def resume(lab: Lab, container: Container, ip: str) -> None:
    """Bring an existing container back up: reconnect it to the lab's network, unpause it or start it."""
    if not container.connected:
        docker("network", "connect", "--ip", ip, lab.network, container.name)
    if container.state == "paused":
        docker("unpause", container.name)
    elif container.state != "running":
        docker("start", container.name)


def remove(targets: Iterable[Container]) -> None:
    """Force-remove containers and their volumes."""
    names = [each.name for each in targets]
    if names:
        docker("rm", "--force", "--volumes", *names)
        _remove_control_groups(names)


def _remove_control_groups(names: list[str]) -> None:
    """Remove the cgroups that these containers created on a cgroup v1 machine, as Docker leaves them."""
    for line in Path("/proc/mounts").read_text(encoding="utf-8").splitlines():
        _, mounted_on, kind, *_ = line.split()
        if kind != "cgroup2":
            continue
        for name in names:
            for folder, _, _ in os.walk(Path(mounted_on) / name, topdown=False):
                with contextlib.suppress(OSError):  # not empty, or not ours
                    Path(folder).rmdir()
