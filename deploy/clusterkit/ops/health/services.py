"""Query each host for the state of its services, its clock and its free disk space.

The status is requested often and must be fast, so hosts run only a shell command, through Ansible
(``status.yml``). If the cluster runs on this machine under supervisord, supervisord is queried directly.
"""

import contextlib
import errno
import os
import re
import shutil
import time
import xmlrpc.client
from collections import defaultdict
from configparser import RawConfigParser
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final
lazy from collections.abc import Iterable, Iterator

import httpx

from clusterkit.ops.health import unit_states
from clusterkit.ops.health.models import RETIRING, TIMED_OUT, UNREACHABLE, Hosts, ServiceStatus
from clusterkit.ops.health.problems import GROUP_SERVICES
from clusterkit.ops.remote.outcomes import Outcome, Task
from clusterkit.ops.state import dev_session
from clusterkit.runtime.monitor.broker_phase import Phase
from clusterkit.runtime.monitor.catalogue.broker_phases import Phases
from clusterkit.runtime.monitor.catalogue.healing import Boots
from clusterkit.runtime.monitor.catalogue.hosts import (
    KernelKill,
    KernelKills,
    LostNames,
    NoInodes,
    Suspended,
    WriteErrors,
)
from clusterkit.runtime.monitor.queues.dead_message import readable
from clusterkit.runtime.util import host_capacity
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.remote.timings import TaskRun

#: Seconds that a host or supervisord has to reply.
TIMEOUT: Final = 3
#: A worker node's `start_seconds`, plus supervisord's polling interval and rounding.
_START_TIMEOUT: Final = 5
#: The last line of a host's output: its Unix time.
_CLOCK: Final = re.compile(r"now=(\d{10})")
#: A `grep` line with one of the kit's own keys in a unit file: service, key, value.
_UNIT_TAG: Final = re.compile(r"clusterkit-(.+)\.service:X-Clusterkit(\w+)=(.*)")
#: A `grep` line from the record that each start of a service writes (clusterkit_checksums.py): service, file.
_EDITED: Final = re.compile(r"/([^/\s]+)\.edited:(.+): ")
#: The healer's record (`broker_phase.RUNTIME_DIRECTORY`), and the seconds for which it counts.
_PHASE: Final = re.compile(rf"^phase=(\d+) ({'|'.join(Phase)})", re.MULTILINE)
_PHASE_LIFETIME: Final = 90
#: A `grep` line for a process in the state T, and the same state in the process's `status` file.
_SUSPENDED: Final = re.compile(r"^/proc/(\d+)/status", re.MULTILINE)
_STATE_T: Final = b"\nState:\tT"
#: A line of `df -Pk`: size and free space in KiB, and the mount point.
_DISK: Final = re.compile(r"^\S+ +(\d+) +\d+ +(\d+) +\d+% +(/[^\r\n]*)", re.MULTILINE)
#: An error of `touch` that only a broken file system causes: the path, and the reason. The mount options are
#: no evidence, because ext4 still lists `rw` after an error has made it read-only.
_WRITE_ERROR: Final = re.compile(
    r"^touch: .*'(/.*)': (Read-only file system|Input/output error)", re.MULTILINE
)
#: A line of `stat`: the free and all inodes, and the path. Btrfs has no limit, and reports 0 of 0.
_INODES: Final = re.compile(r"^inodes=(\d+)/([1-9]\d*) (/[^\r\n]*)", re.MULTILINE)
_FEW_INODES: Final = 10
_LOST_NAMES: Final = re.compile(r"^names=lost", re.MULTILINE)
_BOOT: Final = re.compile(r"^UserspaceTimestamp=@(\d+)", re.MULTILINE)
#: The kernel's lines about a kill for lack of memory (mm/oom_kill.c). The first has a rate limit.
_KILLED_SERVICE: Final = re.compile(r" oom-kill:.*task_memcg=\S*/clusterkit-([\w.-]+)\.service.*,pid=(\d+)")
_KILL: Final = re.compile(r"^(\d+)\.\d+ .*: Killed process (\d+) \((.*)\) .*anon-rss:(\d+)kB", re.MULTILINE)
#: What ssh and Ansible report when a host accepted the connection and then took too long.
_SLOW: Final = re.compile(r"timed out during banner exchange|waiting for privilege escalation")
#: The slot mark of a replaced service (clusterkit_slots.py), and its possible states after it exits.
_RETIRED: Final = "retired"
_EXITED: Final = {"STOPPED", "EXITED", "FATAL", "UNKNOWN"}


@dataclass(frozen=True)
class _Service:
    """The state of one service on a host, such as a worker node.

    ``mark`` is "retired" if this instance of the service is being shut down or has been replaced.
    """

    set_name: str
    name: str
    mark: str
    state: str = "STOPPED"
    pid: int = 0
    uptime: int = 0


def _statuses(host: str, services: Iterable[_Service]) -> tuple[ServiceStatus, ...]:
    return tuple(
        ServiceStatus(
            host,
            service.name,
            RETIRING if service.mark == _RETIRED else service.state.lower(),
            service.pid,
            service.uptime,
        )
        for service in sorted(services, key=lambda service: service.set_name)
        if service.mark != _RETIRED or service.state not in _EXITED
    )


def timed_out(outcome: Outcome) -> list[str]:
    """Return the hosts that were too slow to finish the `status` playbook, but may still be up."""
    answers = outcome.of(Task.QUERY_UNITS)
    return [
        *(host for host, result in answers.items() if not _CLOCK.search(result["stdout"])),
        *(
            failure.host
            for failure in outcome.failures
            if failure.result.get("timedout") or _SLOW.search(str(failure.result))
        ),
    ]


def of_systemd(cluster: Cluster, outcome: Outcome) -> Hosts:
    """Parse the `status` playbook's results into each host's services, clock offset and disk state."""
    answers = {host: result["stdout"] for host, result in outcome.of(Task.QUERY_UNITS).items()}
    complete = {host: text for host, text in answers.items() if _CLOCK.search(text)}
    slow = timed_out(outcome)
    services = tuple(
        service
        for host in cluster.hosts
        for service in (
            _with_missing(cluster, host, of_units(host, complete[host]))
            if host in complete
            else (ServiceStatus(host, "host", TIMED_OUT if host in slow else UNREACHABLE, 0, 0),)
        )
    )
    return Hosts(
        services,
        {
            ran.host: _clock_offset(_clock(complete[ran.host]), ran)
            for ran in outcome.ran
            if ran.host in complete
        },
        {
            (host, path): int(free) * 1024
            for host, text in complete.items()
            for size, free, path in _DISK.findall(text)
            if host_capacity.is_full(int(free) * 1024, int(size) * 1024)
        },
        _edited(services, complete),
        observed=(
            Phases({host: _phase(complete.get(host, "")) for host in cluster.group("brokers")}),
            WriteErrors(
                {
                    host: f"{error[1]}: {error[2]}"
                    for host, text in complete.items()
                    if (error := _WRITE_ERROR.search(text))
                }
            ),
            Suspended(
                tuple((host, int(pid)) for host, text in complete.items() for pid in _SUSPENDED.findall(text))
            ),
            *_of_systems(complete, has_names=cluster.has_ca),
        ),
    )


def _of_systems(outputs: dict[str, str], *, has_names: bool) -> Iterator[object]:
    """Yield the facts about each host's operating system."""
    boots = {host: _BOOT.search(text) for host, text in outputs.items()}
    ages = {host: _clock(outputs[host]) - int(boot[1]) for host, boot in boots.items() if boot}
    yield Boots({host: age for host, age in ages.items() if age >= 0})  # the clock may have been set back
    yield LostNames(tuple(host for host, text in outputs.items() if has_names and _LOST_NAMES.search(text)))
    yield NoInodes(
        {
            host: path
            for host, text in outputs.items()
            for free, _, path in reversed(_INODES.findall(text))
            if int(free) < _FEW_INODES
        }
    )
    yield KernelKills(tuple(kill for host, text in outputs.items() for kill in _kills(host, text)))


def _kills(host: str, output: str) -> Iterator[KernelKill]:
    services = {pid: name for name, pid in _KILLED_SERVICE.findall(output)}
    for at, pid, program, kib in _KILL.findall(output):
        age = max(_clock(output) - int(at), 0)
        yield KernelKill(host, readable(program), services.get(pid, ""), int(kib) // 1024, age)


def _phase(output: str) -> Phase:
    """Return the broker's phase in a host's ``output``. It is unknown unless its record is recent."""
    record = _PHASE.search(output)
    if record and abs(_clock(output) - int(record[1])) <= _PHASE_LIFETIME:
        return Phase(record[2])
    return Phase.UNKNOWN


def _edited(services: Iterable[ServiceStatus], records: dict[str, str]) -> dict[tuple[str, str], list[str]]:
    """Return the edited files of the running ``services``. ``records`` has each host's `_EDITED` lines."""
    running = {(service.host, service.name) for service in services if service.state == "running"}
    found: dict[tuple[str, str], list[str]] = {}
    for host, text in records.items():
        for name, path in _EDITED.findall(text):
            if (host, name) in running:
                found.setdefault((host, name), []).append(path)
    return found


def _with_missing(
    cluster: Cluster, host: str, services: tuple[ServiceStatus, ...]
) -> tuple[ServiceStatus, ...]:
    installed = {service.name for service in services}
    missing = (
        ServiceStatus(host, name, "missing", 0, 0)
        for group, name in GROUP_SERVICES.items()
        if host in cluster.group(group) and name not in installed
    )
    return (*services, *missing)


def _clock_offset(now: int, ran: TaskRun) -> int:
    """Return how many seconds a host's clock is ahead of this machine's clock (negative if behind).

    ``now`` is the Unix time that the host reported during the Ansible task ``ran``.
    """
    return round(now - min(max(now, ran.start - 1), ran.end))  # `now` is rounded down to whole seconds


def of_units(host: str, output: str) -> tuple[ServiceStatus, ...]:
    """Parse a host's services from the shell output of the `status` playbook."""
    output = output.replace("\r", "")  # ssh may have allocated a terminal
    tags: dict[str, dict[str, str]] = defaultdict(dict)
    for name, key, value in _UNIT_TAG.findall(output):
        tags[name][key] = value
    return _statuses(
        host, _units(tags, [_properties(block) for block in output.split("\n\n")], _clock(output))
    )


def _units(tags: dict[str, dict[str, str]], units: list[dict[str, str]], now: int) -> Iterator[_Service]:
    for unit in units:
        name = unit.get("Id", "").removeprefix("clusterkit-").removesuffix(".service")
        if name not in tags:  # not one of the kit's units
            continue
        state = unit_states.supervisor_state(unit)
        # `@` and a Unix time; empty if the unit never ran.
        since = int(unit["ActiveEnterTimestamp"].lstrip("@") or now)
        uptime = max(now - since, 0) if state == "RUNNING" else 0
        yield _Service(
            tags[name]["Set"], name, tags[name].get("Slot", ""), state, int(unit["MainPID"]), uptime
        )


def _clock(output: str) -> int:
    return int(_CLOCK.findall(output)[-1])


def _properties(text: str) -> dict[str, str]:
    return dict(line.partition("=")[::2] for line in text.splitlines())


def of_supervisor(cluster: Cluster) -> Hosts:
    """Return the services of a cluster that runs on this machine, by querying its supervisord."""
    (host,) = cluster.hosts
    directory = Path(cluster.home, "supervisor")
    installed = [
        _Service(path.stem, section.removeprefix("program:"), options.get("clusterkit_slot", ""))
        for path in sorted(directory.glob("sets/*.conf"))
        for section, options in _options(path).items()
        if section.startswith("program:")
    ]
    if not installed:
        return Hosts(())
    address = _options(directory / "supervisord.conf")["supervisorctl"]["serverurl"]
    try:
        known = _settled_programs(address.removeprefix("unix://").replace("%%", "%"))
    except httpx.ConnectError:  # supervisord is not running, so no service is
        known = {}
    except httpx.HTTPError:
        return Hosts((ServiceStatus(host, "supervisord", TIMED_OUT, 0, 0),))
    disk = shutil.disk_usage(cluster.home)
    found = [replace(service, **known.get(service.name, {})) for service in installed]
    session = dev_session.load(cluster)
    services = _statuses(host, _with_dev(found, session) if session else found)
    return Hosts(
        services,
        edited=_edited(services, {host: "".join(_records(directory))}),
        dev_source=session.source if session else "",
        full_disks={(host, str(cluster.home)): disk.free}
        if host_capacity.is_full(disk.free, disk.total)
        else {},
        observed=(
            Suspended(tuple((host, each.pid) for each in services if _is_suspended(each.pid))),
            _write_errors(host, cluster.home),
        ),
    )


def _write_errors(host: str, directory: Path) -> WriteErrors:
    try:
        os.utime(directory)
    except OSError as error:
        if error.errno in {errno.EROFS, errno.EIO}:
            return WriteErrors({host: f"{directory}: {error.strerror}"})
    return WriteErrors({})


def _is_suspended(pid: int) -> bool:
    with contextlib.suppress(OSError):
        return _STATE_T in Path(f"/proc/{pid}/status").read_bytes()
    return False


def _records(directory: Path) -> Iterator[str]:
    for path in directory.glob("run/*.edited"):
        with contextlib.suppress(FileNotFoundError):  # a deployment has just removed the service
            yield from (f"{path}:{line}\n" for line in path.read_text(encoding="utf-8").splitlines())


def _with_dev(deployed: list[_Service], session: dev_session.DevSession) -> Iterator[_Service]:
    """Yield the ``deployed`` services, followed by the processes of the running `clusterkit dev` session.

    A deployed service is marked as replaced if the session runs its own process for that service.
    """
    for service in deployed:
        yield replace(service, mark=_RETIRED) if service.name in session.replaced else service
    for process in session.processes:
        mark = _RETIRED if process.stopping else ""
        state, uptime = ("RUNNING", int(time.time() - process.started)) if process.pid else ("EXITED", 0)
        yield _Service("~dev", process.name, mark, state, process.pid, uptime)  # "~" sorts last


def _settled_programs(socket: str) -> dict[str, dict[str, Any]]:
    """Return `_programs` once none is starting, or after `_START_TIMEOUT`.

    A release returns when its services are ready. supervisord calls them starting until `start_seconds` have
    passed, as it does a service that is about to crash again.
    """
    deadline = time.monotonic() + _START_TIMEOUT
    while True:
        programs = _programs(socket)
        if time.monotonic() > deadline or all(
            program["state"] != "STARTING" for program in programs.values()
        ):
            return programs
        time.sleep(0.2)


def _programs(socket: str) -> dict[str, dict[str, Any]]:
    call = xmlrpc.client.dumps((), "supervisor.getAllProcessInfo")
    with httpx.Client(transport=httpx.HTTPTransport(uds=socket, verify=False)) as supervisor:
        answer = supervisor.post(
            "http://localhost/RPC2", content=call, headers={"Content-Type": "text/xml"}, timeout=TIMEOUT
        )
    programs: Any = xmlrpc.client.loads(answer.raise_for_status().content)[0][0]
    return {
        program["name"]: {
            "state": program["statename"],
            "pid": program["pid"],
            "uptime": max(program["now"] - program["start"], 0)
            if program["statename"] in {"STARTING", "RUNNING"}
            else 0,
        }
        for program in programs
    }


def _options(path: Path) -> dict[str, dict[str, str]]:
    parser = RawConfigParser()
    parser.read(path, encoding="utf-8")
    return {name: dict(parser.items(name)) for name in parser.sections()}
