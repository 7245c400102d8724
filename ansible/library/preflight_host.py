#!/usr/bin/python
"""Ansible module: check a host for problems that would prevent a cluster from starting.

Checks ports, processes, packages, Python, the file system and resource limits, and changes nothing. One
failure reports all `problems`, each with `what`, the inventory `variable` and the `next` step. The module
runs on Python 3.9, so that it can report that a newer version is needed.

Options:
    cluster: With systemd, a host that belongs to another cluster is rejected.
    memory_free_mb: Not checked if the cluster is running.
    clock_tolerance: The maximum clock skew in seconds, or 0 for no check. The action plugin measures the
        skew and passes it as `clock_ahead`.
    rabbitmq_platforms: If not empty, the host must be one of these, such as "trixie x86_64".
    variables_file, *_variable, *_command: Used only in messages. In `destroy_command`, `{cluster}` is
        replaced by the other cluster's name.

Returns:
    python, machine, cores: The host's Python version, architecture and usable cores.
    memory, disk: The host's memory, and the size of the file system of `home`, in MiB.
    queue_logs: The bytes in the log segments of the broker's quorum queues.
    running: Whether a process of the cluster (systemd) or its supervisord is running.
    packages, programs: The missing packages that can be installed; the paths, as in `distribution_packages`.
    servers: The version and the backported fixes of RabbitMQ and Valkey, if they are among `packages`.
    store: The result store's program that the host has or would get, or "" if it needs none.
    restart_reasons: With systemd, why the host needs a reboot, or its services a restart.
    ca: The CA certificates in `home` (PEM), or "".
    control_address: The control machine's address as this host sees it, or "" without SSH.
    operators: The addresses and networks that the cluster's firewall admits as operators.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import sys
from collections.abc import Iterator, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.clusterkit_capacity import cores_of, memory_of
from ansible.module_utils.clusterkit_firewall import admitted_operators, kernel_problem, rules_file
from ansible.module_utils.clusterkit_packages import PACKAGE, found, server_versions
from ansible.module_utils.clusterkit_preflight import MEGABYTE, Host, Problem, run
from ansible.module_utils.clusterkit_preflight_paths import (
    check_devices,
    check_home,
    check_writable,
    nearest_directory,
)
from ansible.module_utils.clusterkit_preflight_ports import check_ports
from ansible.module_utils.clusterkit_processes import belongs_to, cluster_processes, describe

DOCUMENTATION = """
module: preflight_host
short_description: Check that a host can run a cluster
description:
  - Checks ports, packages, Python, disks and limits, and reports all problems at once. Changes nothing.
  - Internal to clusterkit. The docstring of its source file has the details.
"""


_DISTRIBUTIONS = {"debian", "ubuntu"}
# The accepted releases for systemd hosts. Codenames, because an unreleased Debian has no version number.
_SUPPORTED_RELEASES = {"debian": ("bookworm", "trixie", "forky"), "ubuntu": ("noble", "resolute")}
# File in the cluster's home that names the cluster that owns the host.
CLUSTER_FILE = "cluster"

# Maximum number of leftover processes listed in a message.
_MAX_LISTED = 5


def supervisor_pid(home: str) -> int:
    """Return the PID of supervisord for the cluster installed in `home`, or 0 if it is not running."""
    try:
        pid = int(Path(home, "supervisor", "supervisord.pid").read_text(encoding="ascii"))
    except (OSError, ValueError):
        return 0
    return pid if describe(pid) and belongs_to(pid, home) else 0


def check_leftovers(host: Host) -> Iterator[Problem]:
    """Yield a problem if the cluster's supervisord has died but its services are still running."""
    if host.left:
        shown = host.left[:_MAX_LISTED]
        names = ", ".join(f"{process.pid} ({process.command[:40]})" for process in shown)
        more = f" and {len(host.left) - len(shown)} more" if host.left != shown else ""
        what = f"the cluster's supervisor is dead, but its processes are still running: {names}{more}"
        advice = f"run `{host.stop_command}` to stop them" if host.stop_command else "stop them"
        yield Problem(what, advice)


def distribution() -> str:
    """Return the host's distribution and version, for messages."""
    release = os_release()
    version = release.get("VERSION_ID") or release.get("VERSION_CODENAME", "")
    return f"{release.get('NAME', '')} {version}".strip() or sys.platform


def os_release() -> dict[str, str]:
    """Return the fields of /etc/os-release, or an empty dict if it is missing."""
    try:
        text = Path("/etc/os-release").read_text(encoding="utf-8")
    except OSError:
        return {}
    pairs = (line.strip().partition("=") for line in text.splitlines())
    return {name: value.strip("\"'") for name, sign, value in pairs if sign}


def can_become_root() -> bool:
    """Return whether this user is root or has passwordless sudo."""
    if os.geteuid() == 0:
        return True
    sudo = shutil.which("sudo")
    if not sudo:
        return False
    return not run([sudo, "-n", "true"]).returncode


def missing_packages(packages: list[Mapping[str, Any]], programs: Mapping[str, str]) -> list[str]:
    """Return the apt package name of each of `packages` that is not installed."""
    missing = [package["names"] for package in packages if not programs[package["names"][0]]]
    return [next((name for name in names if is_known(name)), names[-1]) for names in missing]


def is_known(package: str) -> bool:
    """Return whether apt's current package lists contain the package."""
    command = shutil.which("apt-cache")
    return command is not None and run([command, "show", package]).returncode == 0


def store_program(programs: Mapping[str, str]) -> str:
    """Return `valkey-server` or `redis-server`, whichever the result store would run here, or ""."""
    if "valkey-server" not in programs:
        return ""
    if programs["valkey-server"]:
        return Path(programs["valkey-server"]).name
    # A new host may have no package lists yet. Of the supported releases, only Debian 12 lacks Valkey.
    lacks_valkey = os_release().get("VERSION_CODENAME") == "bookworm" and not is_known("valkey-server")
    return "redis-server" if lacks_valkey else "valkey-server"


def check_packages(missing: list[str]) -> Iterator[Problem]:
    """Yield a problem when packages are missing and cannot be installed."""
    if not missing:
        return
    names = " ".join(missing)
    known = {os_release().get("ID", ""), *os_release().get("ID_LIKE", "").split()} & _DISTRIBUTIONS
    if not known:
        what = f"{names}: not installed. The kit installs on Debian and Ubuntu, not on {distribution()}"
        yield Problem(what, "install them with the package manager of this host, without starting them")
    elif not can_become_root():
        what = f"{names}: not installed, and this user is not root and has no passwordless sudo"
        yield Problem(what, f"as root: apt-get update && apt-get install --no-install-recommends {names}")


def check_python(wanted: str, actual: tuple[int, int]) -> Iterator[Problem]:
    """Yield a problem if the host's Python version, `actual`, is older than `wanted`."""
    if actual < tuple(int(part) for part in wanted.split(".")[:2]):
        what = f"Python {actual[0]}.{actual[1]} ({sys.executable}) is older than {wanted}"
        yield Problem(what, "use a host with a newer Python (Debian 12 or later has one)")


def check_systemd() -> Iterator[Problem]:
    """Yield a problem if systemd is not running, the user is not root, or the OS is not supported."""
    if not Path("/run/systemd/system").is_dir():
        what = "this host does not run systemd, but service_backend is systemd"
        yield Problem(
            what, "use a host that boots systemd, or a private cluster (service_backend: supervisor)"
        )
    if os.geteuid():
        what = f"the user with id {os.geteuid()} is not root, and sudo was not used"
        yield Problem(what, "give the user passwordless sudo, or set ansible_become in the inventory")
    release = os_release()
    known = _SUPPORTED_RELEASES.get(release.get("ID", ""), ())
    if release.get("VERSION_CODENAME") not in known:
        what = f"the kit supports Debian 12 to 14, Ubuntu 24.04 and 26.04, but this host is {distribution()}"
        yield Problem(what, "use a supported release")


def check_rabbitmq_platform(host: Host, supported: list[str]) -> Iterator[Problem]:
    """Yield a problem if RabbitMQ's repositories have no packages for this release and processor."""
    here = f"{os_release().get('VERSION_CODENAME')} {os.uname().machine}"
    if supported and here not in supported:
        what = f"`rabbitmq_packages: upstream` does not support {here}, only {', '.join(supported)}"
        advice = f"{host.set_variable('rabbitmq_packages')} to another source, or remove that key"
        yield Problem(what, advice, "rabbitmq_packages")


def check_firewall(host: Host) -> Iterator[Problem]:
    """Yield a problem if the kernel does not support nftables."""
    what = kernel_problem()
    if what:
        advice = f"{host.set_variable('firewall')} to false, and protect the ports another way"
        yield Problem(what, advice, "firewall")


def check_clock(ahead: float, tolerance: int) -> Iterator[Problem]:
    """Yield a problem if the host's and the control machine's clocks differ by over `tolerance` seconds."""
    if tolerance and abs(ahead) > tolerance:
        what = f"the clock is {abs(ahead):.0f} s {'ahead' if ahead > 0 else 'behind'}"
        yield Problem(what, "synchronize the clock: apt-get install systemd-timesyncd (or chrony)")


def check_owner(host: Host, cluster: str) -> Iterator[Problem]:
    """Yield a problem if a cluster other than `cluster` is already installed on the host."""
    try:
        owner = Path(host.home, CLUSTER_FILE).read_text(encoding="utf-8").strip()
    except OSError:
        return
    if owner != cluster:
        what = f"this host belongs to the cluster {owner!r} ({host.home}), and clusters cannot share a host"
        command = host.destroy_command.replace("{cluster}", owner) or "remove that cluster"
        yield Problem(what, f"{command}, or use another host")


def control_address() -> str:
    """Return the IP address from which Ansible connected over SSH, or an empty string if it is unknown."""
    process = os.getpid()
    while process > 1:
        try:
            environment = Path("/proc", str(process), "environ").read_bytes().split(b"\0")
            status = Path("/proc", str(process), "stat").read_text(encoding="utf-8", errors="replace")
        except OSError:
            return ""
        for entry in environment:
            if entry.startswith(b"SSH_CONNECTION="):
                return entry.partition(b"=")[2].split()[0].decode()
        process = int(status.rpartition(")")[2].split()[1])
    return ""


def read_number(path: str) -> int | None:
    """Return the integer in a /proc or /sys file, or None if the file is missing or has other text."""
    try:
        return int(Path(path).read_text(encoding="ascii"))
    except (OSError, ValueError):
        return None


def memory_available_mb() -> int | None:
    """Return the megabytes of memory available to new processes, or None if unknown."""
    try:
        lines = Path("/proc/meminfo").read_text(encoding="ascii").splitlines()
        values = {name: int(rest.split()[0]) for name, _, rest in (line.partition(":") for line in lines)}
    except (OSError, ValueError):
        return None
    available = values.get("MemAvailable", 0) // 1024
    # The container's own limit (cgroup v2, as it is seen from inside) may be lower.
    limit, used = read_number("/sys/fs/cgroup/memory.max"), read_number("/sys/fs/cgroup/memory.current")
    if limit is not None and used is not None:
        available = min(available, (limit - used) // MEGABYTE)
    return available


def check_limits(host: Host, memory_free_mb: int, processes_free: int) -> Iterator[Problem]:
    """Yield a problem if there is too little memory, or too low a process limit, to start the cluster."""
    if host.running:
        return
    available = memory_available_mb()
    if available is not None and available < memory_free_mb:
        what = f"{available} MB of memory are available, {memory_free_mb} MB are needed"
        yield Problem(what, "free memory, or use a larger host")
    limit, used = read_number("/sys/fs/cgroup/pids.max"), read_number("/sys/fs/cgroup/pids.current")
    if limit is not None and used is not None and limit - used < processes_free:
        what = f"{limit - used} more processes may be started, {processes_free} are needed"
        yield Problem(what, "raise the limit of this container or session (pids.max, TasksMax)")


def queue_logs(home: str) -> int:
    """Return the bytes in the log segments of the quorum queues of the broker in `home`, if there is one."""
    size = 0
    with contextlib.suppress(OSError):  # the broker has just deleted a queue
        for segment in Path(home).glob("rabbitmq/data/*/quorum/*/*/*.segment"):
            with contextlib.suppress(OSError):
                size += segment.stat().st_size
    return size


def restart_reasons(pids: list[int], root: Path = Path("/")) -> list[str]:
    """Return the signs of an update that is not in effect yet.

    These are a package's request for a reboot, and the replaced programs and libraries that `pids` still use.
    """
    replaced: set[str] = set()
    # Only executable mappings: replaced data, such as a locale, fixes nothing.
    pattern = rf" r-xp .* ({re.escape(str(root / 'usr'))}/.+) \(deleted\)$"
    for pid in pids:
        try:
            maps = Path(f"/proc/{pid}/maps").read_text(encoding="utf-8", errors="replace")
        except OSError:  # the process has exited
            continue
        replaced.update(Path(path).name for path in re.findall(pattern, maps, re.MULTILINE))
    reasons = [f"services still use the replaced {', '.join(sorted(replaced))}"] if replaced else []
    if (root / "run/reboot-required").exists():
        reasons.append("a package requests a reboot (/run/reboot-required)")
    return reasons


def find_problems(options: Mapping[str, Any], host: Host, missing: list[str]) -> list[Problem]:
    """Return every problem of the host."""
    return [
        *check_python(options["python_version"], sys.version_info[:2]),
        *check_packages(missing),
        *check_rabbitmq_platform(host, options["rabbitmq_platforms"]),
        *check_home(host, options["disk_free_mb"]),
        *check_writable(options["writable"], options["writable_user"]),
        *check_devices(host, options["devices"]),
        *check_leftovers(host),
        *check_ports(host, options["ports"]),
        *check_limits(host, options["memory_free_mb"], options["processes_free"]),
        *check_clock(options["clock_ahead"], options["clock_tolerance"]),
        *(check_firewall(host) if options["firewall"] else []),
        *(
            [*check_systemd(), *check_owner(host, options["cluster"])]
            if options["service_backend"] == "systemd"
            else []
        ),
    ]


def format_problems(problems: list[Problem]) -> str:
    """Format the problems as one numbered failure message."""
    count = "1 problem" if len(problems) == 1 else f"{len(problems)} problems"
    lines = [f"{count} found, nothing was changed:"]
    for number, problem in enumerate(problems, 1):
        lines += [f"{number}. {problem.what}", f"   next: {problem.next}"]
    return "\n".join(lines)


def main() -> None:
    """Run the module."""
    port = {
        "port": {"type": "int", "required": True},
        "address": {"type": "str", "required": True},
        "service": {"type": "str", "required": True},
        "variable": {"type": "str", "required": True},
    }
    module = AnsibleModule(
        argument_spec={
            "home": {"type": "path", "required": True},
            "ports": {"type": "list", "elements": "dict", "default": [], "options": port},
            "packages": {"type": "list", "elements": "dict", "default": [], "options": PACKAGE},
            "writable": {"type": "list", "elements": "path", "default": []},
            "writable_user": {"type": "str", "default": ""},
            "devices": {"type": "list", "elements": "path", "default": []},
            "variables_file": {"type": "str", "default": ""},
            "python_version": {"type": "str", "default": "3.11"},
            "disk_free_mb": {"type": "int", "default": 1024},
            "memory_free_mb": {"type": "int", "default": 1024},
            "processes_free": {"type": "int", "default": 300},
            "stop_command": {"type": "str", "default": ""},
            "destroy_command": {"type": "str", "default": ""},
            "service_backend": {"type": "str", "choices": ["supervisor", "systemd"], "default": "supervisor"},
            "address_variable": {"type": "str", "default": "bind_address"},
            "clock_tolerance": {"type": "int", "default": 0},
            "clock_ahead": {"type": "float", "default": 0},
            "cluster": {"type": "str", "default": ""},
            "rabbitmq_platforms": {"type": "list", "elements": "str", "default": []},
            "firewall": {"type": "bool", "default": False},
        },
        supports_check_mode=True,
    )
    options = module.params
    home = os.path.realpath(options["home"])
    supervised = options["service_backend"] == "supervisor"
    supervisor = supervisor_pid(home) if supervised else 0
    processes = tuple(cluster_processes(home)) if not supervisor else ()
    host = Host(
        home=home,
        variables_file=options["variables_file"],
        stop_command=options["stop_command"],
        destroy_command=options["destroy_command"],
        address_variable=options["address_variable"],
        running=supervisor != 0 if supervised else bool(processes),
        left=processes if supervised else (),
    )
    programs = found(options["packages"])
    missing = missing_packages(options["packages"], programs)
    problems = find_problems(options, host, missing)
    result = {
        "problems": [asdict(problem) for problem in problems],
        "running": host.running,
        "python": f"{sys.version_info.major}.{sys.version_info.minor}",
        "machine": os.uname().machine,
        "cores": cores_of(Path("/")),
        "memory": memory_of(Path("/"))[0],
        "control_address": control_address(),
        "operators": admitted_operators(rules_file(options["cluster"])),
    }
    if problems:
        module.fail_json(msg=format_problems(problems), **result)
    ca = Path(home, "ca.pem")
    result["ca"] = ca.read_text(errors="replace") if ca.exists() else ""
    result["servers"] = server_versions(programs)
    disk = os.statvfs(nearest_directory(Path(home)))
    result["disk"] = disk.f_blocks * disk.f_frsize // 2**20
    result["queue_logs"] = queue_logs(home)
    result["store"] = store_program(programs)
    result["restart_reasons"] = [] if supervised else restart_reasons([process.pid for process in processes])
    module.exit_json(changed=False, packages=missing, programs=programs, **result)


if __name__ == "__main__":
    main()
