"""Hosts that do not answer, their disks and clocks, and the services that do not run on them."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Final

from clusterkit.runtime.contract.counters import CLOCK_TOLERANCE
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.monitor.catalogue import alerts
from clusterkit.runtime.monitor.catalogue.model import Area, Entry, Facts, Finding, Severity, add, entry
from clusterkit.runtime.monitor.catalogue.observations import (
    NO_ANSWER,
    RETIRING,
    TIMED_OUT,
    UNREACHABLE,
    Services,
    ServiceStatus,
    Unreachable,
)
from clusterkit.runtime.monitor.durations import duration
from clusterkit.runtime.remedies import Manual, Remedy, Run
from clusterkit.runtime.util.plurals import counted

#: The services of each group of servers. With Compose, a server is named after its host instead.
_SERVERS: Final = {"brokers": ("rabbitmq",), "results": ("valkey", "valkey-sentinel")}
_OF_SERVICE: Final = (
    "broker-unreachable", "broker-down", "store-unreachable", "store-rejects-writes",
    "sentinel-cannot-fail-over", "node-silent", "scheduler-missing",
)  # fmt: skip
FREE_SPACE: Final = "free up space on the host; `df -h` and `du -xhd3 / | sort -h | tail` show what uses it"
_MISSING: Final = (alerts.BROKER_MISSING, alerts.STORE_REPLICA_MISSING, alerts.NODE_MISSING)


@dataclass(frozen=True)
class FullDisks:
    """The host, mount point and free bytes of each filesystem that counts as full."""

    all: tuple[tuple[str, str, int], ...]


@dataclass(frozen=True)
class WriteErrors:
    """Host -> the path and the error of a test write that its file system has refused."""

    by_host: dict[str, str]


@dataclass(frozen=True)
class NoInodes:
    """Host -> a path whose file system can create no more files."""

    by_host: dict[str, str]


@dataclass(frozen=True)
class LostNames:
    """The hosts whose /etc/hosts lacks the cluster's block."""

    hosts: tuple[str, ...]


@dataclass(frozen=True)
class KernelKill:
    """A process of ``mib`` MiB that the kernel killed ``age`` seconds ago. ``service`` is "" if unknown."""

    host: str
    program: str
    service: str
    mib: int
    age: int


@dataclass(frozen=True)
class KernelKills:
    """The last hour's kills for lack of memory, each host's oldest first."""

    all: tuple[KernelKill, ...]


@dataclass(frozen=True)
class StartErrors:
    """`service@host` -> the last error of the operating system in the log of a service that keeps exiting."""

    by_service: dict[str, str]


@dataclass(frozen=True)
class Clocks:
    """Host or worker node -> the seconds by which its clock is ahead of the observer's."""

    offsets: dict[str, int]


@dataclass(frozen=True)
class EditedFiles:
    """The host, name and files of each running service that started with other files than were deployed."""

    all: tuple[tuple[str, str, tuple[str, ...]], ...]


@dataclass(frozen=True)
class Suspended:
    """The host and ID of each process that a signal has stopped, so that only SIGCONT lets it continue."""

    all: tuple[tuple[str, int], ...]


def _is_down(service: ServiceStatus) -> bool:
    return service.state not in {"running", RETIRING}


def _takes_down(service: ServiceStatus, names: Collection[str]) -> bool:
    return _is_down(service) and (service.state in NO_ANSWER or service.name in {*names, service.host})


def _affected(facts: Facts, service: ServiceStatus) -> tuple[str, ...]:
    """Return the subjects that cannot work without ``service``. A group needs only a majority."""
    setup, services = facts.setup, facts[Services].all
    subjects = [node_of(service)] if service.name.startswith("worker-") else []
    if _takes_down(service, _SERVERS["brokers"]):
        subjects += [node for node, host in setup.broker_hosts.items() if host == service.host]
    for group, names in _SERVERS.items():
        hosts = set(setup.group(group))
        down = {other.host for other in services if other.host in hosts and _takes_down(other, names)}
        if service.host in hosts and _takes_down(service, names) and 2 * len(down) >= len(hosts):
            subjects.append(group)
    schedulers = [other for other in services if other.name == "scheduler"]
    if service.host in setup.group("schedulers") and (service in schedulers or service.state in NO_ANSWER):
        subjects += ["scheduler"] if all(map(_is_down, schedulers)) else []
    return tuple(subjects)


def _silent_hosts(facts: Facts, state: str, what: str, remedy: Remedy) -> Iterator[Finding]:
    for service in facts[Services].all:
        if service.state == state:
            yield Finding(
                f"host {service.host} {what}", remedy, service.host, affects=_affected(facts, service)
            )


@entry(Area.HOSTS, Manual, explains=_OF_SERVICE, alerts=_MISSING)
def host_unreachable(facts: Facts) -> Iterator[Finding]:
    """SSH cannot connect to a host."""
    preflight = facts.setup.run("cluster preflight")
    advice = Manual(
        f"start the host, or if it runs, run `{preflight}` to find the cause. If it is lost for good, see"
        " docs/howto/hosts.md#replace-a-lost-host"
    )
    return _silent_hosts(facts, UNREACHABLE, "is unreachable", advice)


@entry(Area.HOSTS, Manual, explains=_OF_SERVICE, alerts=_MISSING)
def host_timed_out(facts: Facts) -> Iterator[Finding]:
    """A host did not list its services in time."""
    advice = Manual(
        "the host or this machine is overloaded, or the host hangs; check their load and try again"
    )
    return _silent_hosts(facts, TIMED_OUT, f"gave {TIMED_OUT}", advice)


@entry(
    Area.HOSTS,
    Manual,
    explains=("broker-alarm", "queue-replicas-down", "store-rejects-writes"),
    alerts=(alerts.DISK_FULL, alerts.BROKER_ALARM),
)
def disk_full(facts: Facts) -> Iterator[Finding]:
    """A host's disk is full. Only a host with worker nodes or a broker has an alert."""
    for host, path, free in facts[FullDisks].all:
        what = f"the disk of {host} is full ({path + ' has ' if path else ''}{free // 10**6} MB free)"
        affects = ("results",) if host in facts.setup.group("results") else ()
        yield Finding(what, Manual(FREE_SPACE), host, affects=affects)


@entry(
    Area.HOSTS,
    Manual,
    explains=("service-down", "broker-database-stopped", "queue-replicas-down", "store-rejects-writes"),
    alerts=_MISSING,
)
def disk_read_only(facts: Facts) -> Iterator[Finding]:
    """A host cannot write to its disk, as after an I/O error."""
    advice = Manual(
        "find the error with `dmesg` on the host; check or replace the disk, then restart the host"
    )
    for host, error in facts[WriteErrors].by_host.items():
        affects = ("results",) if host in facts.setup.group("results") else ()
        yield Finding(f"host {host} cannot write to its disk ({error})", advice, host, affects=affects)


@entry(
    Area.HOSTS,
    Manual,
    explains=("service-down", "broker-database-stopped", "queue-replicas-down", "store-rejects-writes"),
    no_alert="Only the status checks it.",
)
def inodes_exhausted(facts: Facts) -> Iterator[Finding]:
    """A host cannot create files, because a file system has no free inodes."""
    for host, path in facts[NoInodes].by_host.items():
        advice = f"delete files on the host; `du --inodes -xd3 {path} | sort -n | tail` shows where most are"
        yield Finding(f"host {host} cannot create files in {path}: no inodes are left", Manual(advice), host)


@entry(
    Area.HOSTS,
    Run,
    explains=(*_OF_SERVICE, "service-down", "service-not-working", "broker-cut-off"),
    no_alert="It follows a change by hand.",
)
def host_names_lost(facts: Facts) -> Iterator[Finding]:
    """A host's /etc/hosts has lost the servers' names, so its services cannot reconnect."""
    remedy = facts.setup.up.worded(
        "turn off whatever rewrites it, such as cloud-init's `manage_etc_hosts`; run"
    )
    for host in facts[LostNames].hosts:
        what = f"/etc/hosts on {host} has lost the cluster's names, so its services cannot reconnect"
        yield Finding(what, remedy, host)


def _of_kill(kill: KernelKill) -> str:
    whose = f" of service {kill.service}" if kill.service else ""
    return f"{kill.program}{whose} at {kill.mib:,} MiB, {duration(kill.age)} ago"


@entry(Area.HOSTS, Manual, severity=Severity.REMARK)
def kernel_killed(facts: Facts) -> Iterator[Finding]:
    """A host's kernel has killed a process in the last hour, for lack of memory."""
    kills = facts[KernelKills].all
    advice = Manual("set `memory_max` on the host's worker nodes, lower their `concurrency`, or add memory")
    for host in dict.fromkeys(kill.host for kill in kills):
        own = [kill for kill in kills if kill.host == host]
        latest = {kill.service or kill.program: kill for kill in own}
        what = (
            f"the kernel of {host} killed {counted(len(own), 'process', 'processes')} for lack of memory in"
            f" the last hour: {'; '.join(map(_of_kill, latest.values()))}"
        )
        yield Finding(what, advice, host)


add(Entry("disk-fills", Area.HOSTS, "A disk will be full within 4 hours.", None, alerts=(alerts.DISK_FILLS,)))


@entry(Area.HOSTS, Manual, no_alert="NTP's own monitoring covers it.")
def clock_wrong(facts: Facts) -> Iterator[Finding]:
    """The clock of a host or an external node is more than 30 s off."""
    advice = Manual("synchronise it with NTP: apt-get install systemd-timesyncd (or chrony)")
    for host, offset in facts[Clocks].offsets.items():
        if abs(offset) > CLOCK_TOLERANCE:
            what = f"the clock of {host} is {abs(offset)} s {'ahead' if offset > 0 else 'behind'}"
            if offset > 0 and host in facts.setup.group("brokers"):
                warning = (
                    "Setting a broker's clock back holds up delayed tasks, so then check the status again"
                )
                yield Finding(what, Manual(f"{advice}. {warning}"), host)
            else:
                yield Finding(what, advice, host)


def node_of(service: ServiceStatus) -> str:
    """Return the worker node that the worker ``service`` runs, such as `cpu@h1` for `worker-cpu.b`."""
    return logical(f"{service.name.removeprefix('worker-')}@{service.host}")


def stopped_for_another(services: Collection[ServiceStatus]) -> list[ServiceStatus]:
    """Return the stopped worker services whose node runs as another instance, as `stop_first` leaves them."""
    workers = [service for service in services if service.name.startswith("worker-")]
    running = {node_of(service) for service in workers if service.state == "running"}
    return [service for service in workers if service.state == "stopped" and node_of(service) in running]


def _are_all_stopped(services: Collection[ServiceStatus]) -> bool:
    """Return whether ``services`` are as `cluster down` leaves them. One that it had to kill has failed."""
    stopped = sum(service.state == "stopped" for service in services)
    return all(map(_is_down, services)) and stopped > max(len(services) // 2, 1)


@entry(
    Area.SERVICES,
    Manual,
    explains=("broker-unreachable", "store-unreachable"),
    alerts=(alerts.SOURCE_MISSING,),
)
def server_suspended(facts: Facts) -> Iterator[Finding]:
    """The broker or the result store does not answer, because a signal has stopped its process."""
    setup, errors = facts.setup, facts[Unreachable].errors
    for service in facts[Services].all:
        group = next((group for group in errors if service.name in _SERVERS[group]), "")
        if group and (service.host, service.pid) in facts[Suspended].all:
            what = f"service {service.name} on {service.host} is suspended, as by SIGSTOP"
            resume = f"kill -CONT {service.pid}"
            where = f"`sudo {resume}` on {service.host}" if setup.on_hosts else f"`{resume}`"
            advice = Manual(f"to let it continue, run {where}")
            yield Finding(what, advice, f"{service.name}@{service.host}", service.host, (group,))


def _start(facts: Facts, service: ServiceStatus) -> Remedy:
    """Return the smallest remedy that starts ``service``. Unlike `up`, none deploys anything.

    A restart covers every host, so it must not apply to a service that runs elsewhere. That of `epmd` would
    include the broker. `host start` waits for the servers of the other hosts.
    """
    setup, services, name = facts.setup, facts[Services].all, service.name.partition(".")[0]
    first = f"check the log with `{setup.logs(name)}`, then start the service with"
    runs = any(other.name.partition(".")[0] == name and other.state == "running" for other in services)
    if name != "epmd" and not runs and not any(other.state in NO_ANSWER for other in services):
        return setup.run("cluster restart", service.name).worded(first)
    servers = ("epmd", *_SERVERS["brokers"], *_SERVERS["results"])
    if any(other.host != service.host and _takes_down(other, servers) for other in services):
        return Manual(f"{first} `sudo systemctl start clusterkit-{service.name}` on {service.host}")
    return setup.run("host start", service.host).worded(first)


def _why_down(facts: Facts, service: ServiceStatus) -> str:
    """Return what the logs say about the end of ``service``, in parentheses, or ""."""
    if error := (facts.get(StartErrors) or StartErrors({})).by_service.get(f"{service.name}@{service.host}"):
        return f" (its log says: {error})"
    for kill in reversed((facts.get(KernelKills) or KernelKills(())).all):
        if (kill.host, kill.service) == (service.host, service.name) and service.state != "stopped":
            return f" (for lack of memory, the kernel killed {_of_kill(kill)})"
    return ""


@entry(Area.SERVICES, Run, Manual, explains=_OF_SERVICE, alerts=_MISSING)
def service_down(facts: Facts) -> Iterator[Finding]:
    """A service is not running. Flower and a standby scheduler have no alert."""
    setup, services = facts.setup, facts[Services].all
    replaced = stopped_for_another(services)
    known = [service for service in services if service.state not in NO_ANSWER]
    if _are_all_stopped(known):
        affects = dict.fromkeys(subject for service in known for subject in _affected(facts, service))
        start = setup.up.worded("start it with")
        yield Finding("the cluster is down, and none of its services runs", start, "cluster", "", (*affects,))
        return
    for service in filter(_is_down, services):
        if service.state in NO_ANSWER or service in replaced:
            continue
        remedy: Remedy = setup.up
        if setup.backend != "compose" and service.state != "missing":
            remedy = _start(facts, service)
        elif service.state == "missing" and service.name == "rabbitmq" and len(setup.group("brokers")) > 1:
            remove = setup.run("broker remove", service.host)  # `up` refuses a member without its data
            remedy = setup.up.worded(f"if the host was reinstalled, first run `{remove}`. Install it with")
        what = f"service {service.name} on {service.host}: {service.state}{_why_down(facts, service)}"
        # Not the host alone as its subject: one service explains nothing about the host's others.
        yield Finding(what, remedy, f"{service.name}@{service.host}", service.host, _affected(facts, service))


@entry(Area.SERVICES, Run, no_alert="It follows a change by hand.", blocks=False)
def service_edited(facts: Facts) -> Iterator[Finding]:
    """A service was started with a file that differs from the deployed one."""
    remedy = facts.setup.up.worded(
        "add any change worth keeping to the inventory;", " then restores and restarts it"
    )
    for host, name, paths in facts[EditedFiles].all:
        what = f"service {name} on {host} was started with an edited {', '.join(paths)}"
        yield Finding(what, remedy, f"{name}@{host}", host)
