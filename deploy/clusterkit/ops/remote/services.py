"""How the services of every host are, as its service manager sees them, and what its clock says.

People and tests look at a cluster all the time, and want to know at once. So nothing runs on hosts but what
every host has: a shell, through Ansible (``status.yml``). The supervisor of a private cluster is on this
machine, and is asked itself.
"""

from __future__ import annotations

import re
import shutil
import time
import xmlrpc.client
from collections import defaultdict
from configparser import RawConfigParser
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import httpx

from clusterkit.ops.remote import unit_states
from clusterkit.ops.remote.playbook import Task
from clusterkit.ops.remote.problems import OF_GROUP, RETIRING, TIMED_OUT, UNREACHABLE
from clusterkit.ops.remote.status import ServiceStatus
from clusterkit.ops.state import dev_session
from clusterkit.runtime._util import host_capacity

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.remote.playbook import Outcome
    from clusterkit.ops.remote.timings import Ran

#: Seconds that a host has to answer, or a supervisor.
ANSWER: Final = 3
#: The end of all that a host says: its clock, in seconds since 1970.
_CLOCK: Final = re.compile(r"now=(\d{10})")
#: What the kit notes in a unit, as `grep` shows it: the service, the key, the value.
_NOTE: Final = re.compile(r"clusterkit-(.+)\.service:X-Clusterkit(\w+)=(.*)")
#: What the role `logs` notes while the inventory's collector takes none, as `grep` shows it.
_TROUBLE: Final = re.compile(r"/logs/state/trouble:(.+)")
#: A line of `df -Pk`: size and free space in KiB, and the mount point.
_DISK: Final = re.compile(r"^\S+ +(\d+) +\d+ +(\d+) +\d+% +(/[^\r\n]*)", re.MULTILINE)
#: What ssh and Ansible report when a host accepted the connection and then took too long.
_SLOW: Final = re.compile(r"timed out during banner exchange|waiting for privilege escalation")
#: The mark of a service that was replaced (clusterkit_slots.py), and its states once it has ended.
_RETIRED: Final = "retired"
_ENDED: Final = {"STOPPED", "EXITED", "FATAL", "UNKNOWN"}


@dataclass(frozen=True)
class Hosts:
    """What the hosts say of themselves: their services, and how many seconds their clocks are ahead.

    ``unsent`` is what the collector does instead of taking their logs, for those of which it takes none.
    ``full_disks`` maps (host, mount point) to the free bytes of each filesystem that counts as full.
    ``dev_source`` is the folder from which `make dev` runs the app; empty when `make dev` is not running.
    """

    services: tuple[ServiceStatus, ...]
    clocks: dict[str, int] = field(default_factory=dict)
    unsent: dict[str, str] = field(default_factory=dict)
    full_disks: dict[tuple[str, str], int] = field(default_factory=dict)
    dev_source: str = ""


@dataclass(frozen=True)
class _Service:
    """A service with the set that it is of, and the mark of its slot; ``state`` is supervisor's word."""

    set_name: str
    name: str
    mark: str
    state: str = "STOPPED"
    pid: int = 0
    uptime: int = 0


def _listed(host: str, services: Iterable[_Service]) -> tuple[ServiceStatus, ...]:
    """Return the services by set, without those that were replaced and have ended."""
    return tuple(
        ServiceStatus(
            host, one.name, RETIRING if one.mark == _RETIRED else one.state.lower(), one.pid, one.uptime
        )
        for one in sorted(services, key=lambda one: one.set_name)
        if one.mark != _RETIRED or one.state not in _ENDED
    )


def timed_out(outcome: Outcome) -> list[str]:
    """Return the hosts that gave the playbook ``status`` no complete answer, and are not known to be down."""
    answers = outcome.of(Task.ASK_FOR_UNITS)
    return [
        *(host for host, result in answers.items() if not _CLOCK.search(result["stdout"])),
        *(one.host for one in outcome.failures if one.result.get("timedout") or _SLOW.search(one.said)),
    ]


def of_systemd(cluster: Cluster, outcome: Outcome) -> Hosts:
    """Return what the hosts said to the playbook ``status``; one that did not, or not all, is one line."""
    answers = {host: result["stdout"] for host, result in outcome.of(Task.ASK_FOR_UNITS).items()}
    said = {host: text for host, text in answers.items() if _CLOCK.search(text)}
    slow = timed_out(outcome)
    return Hosts(
        tuple(
            service
            for host in cluster.hosts
            for service in (
                _complete(cluster, host, of_units(host, said[host]))
                if host in said
                else (ServiceStatus(host, "host", TIMED_OUT if host in slow else UNREACHABLE, 0, 0),)
            )
        ),
        {ran.host: _ahead(_clock(said[ran.host]), ran) for ran in outcome.ran if ran.host in said},
        # Of a collector that the inventory had before, the last word stays on hosts.
        {
            host: why[1].strip()
            for host, text in said.items()
            if cluster.logs and (why := _TROUBLE.search(text))
        },
        {
            (host, path): int(free) * 1024
            for host, text in said.items()
            for size, free, path in _DISK.findall(text)
            if host_capacity.is_full(int(free) * 1024, int(size) * 1024)
        },
    )


def _complete(cluster: Cluster, host: str, services: tuple[ServiceStatus, ...]) -> tuple[ServiceStatus, ...]:
    """Return the services with those that a host lacks: it is new, or was set up anew."""
    there = {service.name for service in services}
    lacking = (
        ServiceStatus(host, name, "missing", 0, 0)
        for group, name in OF_GROUP.items()
        if host in cluster.group(group) and name not in there
    )
    return (*services, *lacking)


def _ahead(now: int, ran: Ran) -> int:
    """Return how many seconds a clock is ahead that said ``now`` while the playbook asked."""
    return round(now - min(max(now, ran.began - 1), ran.ended))  # it says whole seconds


def of_units(host: str, said: str) -> tuple[ServiceStatus, ...]:
    """Return the services of a host from what the shell of the playbook ``status`` said."""
    said = said.replace("\r", "")  # ssh may have given it a terminal
    notes: dict[str, dict[str, str]] = defaultdict(dict)
    for name, key, value in _NOTE.findall(said):
        notes[name][key] = value
    return _listed(host, _units(notes, [_pairs(block) for block in said.split("\n\n")], _clock(said)))


def _units(notes: dict[str, dict[str, str]], shown: list[dict[str, str]], now: int) -> Iterator[_Service]:
    for one in shown:
        name = one.get("Id", "").removeprefix("clusterkit-").removesuffix(".service")
        if name not in notes:  # somebody else's unit, or none
            continue
        state = unit_states.word(one)
        # `@` and seconds since 1970; nothing when it never ran.
        since = int(one["ActiveEnterTimestamp"].lstrip("@") or now)
        uptime = max(now - since, 0) if state == "RUNNING" else 0
        yield _Service(
            notes[name]["Set"], name, notes[name].get("Slot", ""), state, int(one["MainPID"]), uptime
        )


def _clock(said: str) -> int:
    """Return what a host's clock said, in seconds since 1970."""
    return int(_CLOCK.findall(said)[-1])


def _pairs(text: str) -> dict[str, str]:
    return dict(line.partition("=")[::2] for line in text.splitlines())


def of_supervisor(cluster: Cluster) -> Hosts:
    """Return the services of a private cluster, whose one host is this machine."""
    (host,) = cluster.hosts
    place = Path(cluster.home, "supervisor")
    installed = [
        _Service(path.stem, section.removeprefix("program:"), options.get("clusterkit_slot", ""))
        for path in sorted(place.glob("sets/*.conf"))
        for section, options in _options(path).items()
        if section.startswith("program:")
    ]
    if not installed:
        return Hosts(())
    address = _options(place / "supervisord.conf")["supervisorctl"]["serverurl"]
    try:
        known = _programs(address.removeprefix("unix://").replace("%%", "%"))
    except httpx.ConnectError:  # it does not run, and so nothing does
        known = {}
    except httpx.HTTPError:
        return Hosts((ServiceStatus(host, "supervisord", "does not answer", 0, 0),))
    disk = shutil.disk_usage(cluster.home)
    found = [replace(one, **known.get(one.name, {})) for one in installed]
    session = dev_session.load(cluster)
    return Hosts(
        _listed(host, _with_dev(found, session) if session else found),
        dev_source=session.source if session else "",
        full_disks={(host, str(cluster.home)): disk.free}
        if host_capacity.is_full(disk.free, disk.total)
        else {},
    )


def _with_dev(deployed: list[_Service], session: dev_session.DevSession) -> Iterator[_Service]:
    """Yield the services, with the processes of `make dev` in place of those that it has stopped."""
    for one in deployed:
        yield replace(one, mark=_RETIRED) if one.name in session.replaced else one
    for process in session.processes:
        mark = _RETIRED if process.stopping else ""
        state, uptime = ("RUNNING", int(time.time() - process.started)) if process.pid else ("EXITED", 0)
        yield _Service("~dev", process.name, mark, state, process.pid, uptime)  # "~" sorts last


def _programs(socket: str) -> dict[str, dict[str, Any]]:
    """Return name -> state, pid and uptime, of all programs that the supervisor at ``socket`` has."""
    call = xmlrpc.client.dumps((), "supervisor.getAllProcessInfo")
    with httpx.Client(transport=httpx.HTTPTransport(uds=socket, verify=False)) as supervisor:
        answer = supervisor.post(
            "http://localhost/RPC2", content=call, headers={"Content-Type": "text/xml"}, timeout=ANSWER
        )
    found: Any = xmlrpc.client.loads(answer.raise_for_status().content)[0][0]
    return {
        one["name"]: {
            "state": one["statename"],
            "pid": one["pid"],
            "uptime": max(one["now"] - one["start"], 0) if one["statename"] in {"STARTING", "RUNNING"} else 0,
        }
        for one in found
    }


def _options(path: Path) -> dict[str, dict[str, str]]:
    """Return section -> its options, of a file of supervisor's."""
    parser = RawConfigParser()
    parser.read(path, encoding="utf-8")
    return {name: dict(parser.items(name)) for name in parser.sections()}
