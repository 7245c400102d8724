"""Convert the results of Ansible's check mode into the list of changes that `cluster plan` prints."""

import re
from dataclasses import dataclass, replace
from typing import Final
lazy from collections.abc import Iterable, Iterator, Mapping, Sequence

from clusterkit.ops.config.topology import DELAY_ENTRY, DELAY_EXCHANGE, OTHER_DUE_EXCHANGE
from clusterkit.runtime.contract.queues import DUE_EXCHANGE, OTHER_DUE, due_queue
lazy from clusterkit.ops.config.host_requirements import HostFacts
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.remote.outcomes import Outcome, Step

#: The plan has one line for these, not one for each of their bindings.
_DELAY_ROUTE: Final = (DELAY_ENTRY, DELAY_EXCHANGE, DUE_EXCHANGE, OTHER_DUE_EXCHANGE, OTHER_DUE)
#: The kinds of change, in the order of the output.
KINDS: Final = (
    *("host", "release", "hook", "variable", "broker", "result store", "worker node", "service", "queue"),
    *("broker user", "broker setting", "store setting", "certificate", "firewall", "package", "file", "step"),
)
_SERVERS: Final = frozendict({"rabbitmq": "broker", "valkey": "result store"})
#: A line of `changes` of the module `rabbitmq_definitions`.
_DEFINITION: Final = re.compile(
    r"(.+?)(?: in \S+)? (is missing|is not in the definitions|has a different .+)"
)
#: The service manager's own files, and those of the firewall's units.
_MANAGER_FILE: Final = re.compile(r"/etc/(systemd|clusterkit)|supervisor/")


@dataclass(frozen=True)
class Change:
    """One change that a deployment would make. ``hosts`` is empty for a cluster-wide change.

    Example: ``Change(action="replace", kind="worker node", name="cpu")``.
    """

    action: str
    kind: str
    name: str
    hosts: tuple[str, ...] = ()
    detail: str = ""


def merged(changes: Iterable[Change]) -> list[Change]:
    """Return ``changes`` sorted by kind and name, with one entry for the same change on several hosts."""
    hosts: dict[Change, set[str]] = {}
    for change in changes:
        hosts.setdefault(replace(change, hosts=()), set()).update(change.hosts)
    merged = (replace(change, hosts=tuple(sorted(names))) for change, names in hosts.items())
    return sorted(merged, key=lambda change: (KINDS.index(change.kind), change.name, change.action))


def compared_definitions(outcome: Outcome) -> bool:
    """Return whether an Ansible dry run compared RabbitMQ's queues and users, which needs a live broker."""
    return any(step.module == "rabbitmq_definitions" for step in outcome.steps)


def of_hosts(
    cluster: Cluster, hosts: Mapping[str, HostFacts], outcome: Outcome, operators: Sequence[str]
) -> Iterator[Change]:
    """Yield the changes that Ansible's check mode found on the hosts. A new app release is not listed.

    ``operators`` are the operators' IP addresses and networks, which the firewall would allow.
    """
    for host, facts in hosts.items():
        yield from (Change("add", "package", name, (host,)) for name, at in facts.programs.items() if not at)
    marker = str(cluster.home / "cluster")
    new = {step.host for step in outcome.steps if marker in step.result.get("changed_paths", ())}
    new -= {host for host, facts in hosts.items() if facts.running}
    yield from (Change("add", "host", host, detail=", ".join(cluster.hosts[host].groups)) for host in new)
    for step in outcome.steps:
        if step.module == "services":
            yield from _services(cluster, step)
        elif step.module == "server_trial":
            kind = "broker setting" if step.result["server"] == "rabbitmq" else "store setting"
            yield from (Change("add", kind, line, (step.host,)) for line in step.result["added"])
            yield from (Change("remove", kind, line, (step.host,)) for line in step.result["removed"])
        elif step.result.get("changed") and not (step.host in new and "changed_paths" in step.result):
            yield from _other(cluster, step, operators)


def _other(cluster: Cluster, step: Step, operators: Sequence[str]) -> Iterator[Change]:
    paths = step.result.get("changed_paths", [])
    if step.module == "rabbitmq_definitions":
        yield from definitions(cluster, step.result["changes"])
    elif step.module == "rabbitmq_queues":
        # Leaders move in normal operation, so rebalancing them is no difference from the inventory.
        lines = (line for line in step.result["changes"] if not line.startswith("leaders "))
        yield from (Change("change", "broker setting", line) for line in lines)
    elif step.module == "host_network" and step.result["loaded"]:
        yield Change(
            "change", "firewall", "rules", (step.host,), f"operators: {', '.join(operators) or 'none'}"
        )
        yield from (file for file in _files(cluster, step) if not _MANAGER_FILE.match(file.name))
    elif paths:
        yield from _files(cluster, step)
    elif step.module != "release_install":
        yield Change("run", "step", step.task, (step.host,))


def _services(cluster: Cluster, step: Step) -> Iterator[Change]:
    result = step.result
    summary: dict[str, str] = result["summary"]
    for name, action in summary.items():
        kind = "worker node" if name.startswith("worker-") else _SERVERS.get(name, "service")
        yield Change(action, kind, name.removeprefix("worker-"), (step.host,))
    if summary and result["new"]:
        return
    # The next deployment after a handover deletes the definitions of the old worker nodes.
    explained = bool(summary or result["removed"] or result["retired"])
    is_resized = f"{cluster.home}/valkey/memory.conf" in result["changed_paths"]  # also changes its checksum
    for change in _files(cluster, step):
        is_new_node = change.action == "resize" and summary.get(f"worker-{change.name}") == "add"
        if not is_new_node and not ((explained or is_resized) and _MANAGER_FILE.match(change.name)):
            yield change
    if result["changed"] and not explained and not result["changed_paths"]:
        yield Change("run", "step", step.task, (step.host,), "enables a unit or creates a user")


def _files(cluster: Cluster, step: Step) -> Iterator[Change]:
    for path in step.result["changed_paths"]:
        name = path.removeprefix(f"{cluster.home}/")
        if size := re.fullmatch(r"worker/sizes/([^.]+)(\.\w+)?\.json", name):
            yield Change("resize", "worker node", size[1], (step.host,))
        elif name == "valkey/memory.conf":
            yield Change("resize", "result store", "valkey", (step.host,))
        elif service := re.fullmatch(r"(\w+)/tls/\w+\.pem", name):
            yield Change("change", "certificate", service[1], (step.host,))
        else:
            yield Change("change", "file", name, (step.host,))


def definitions(cluster: Cluster, lines: Iterable[str]) -> Iterator[Change]:
    """Convert the output ``lines`` of the Ansible module `rabbitmq_definitions` into `Change` objects."""
    changes = [_definition(cluster, line) for line in lines]
    added = {(change.kind, change.name) for change in changes if change.action == "add"}
    yield from (
        change for change in changes if change.action == "add" or (change.kind, change.name) not in added
    )


def _definition(cluster: Cluster, line: str) -> Change:
    parts = _DEFINITION.fullmatch(line)
    subject, how = parts.groups() if parts else (line, "")
    action = {"is missing": "add", "is not in the definitions": "remove"}.get(how, "change")
    words = subject.split()
    match words:
        case ["queue", name] | ["binding", _, "->", name, *_] if name.startswith(due_queue("")):
            return Change("change", "queue", name.removeprefix(due_queue("")), detail="delayed tasks")
        case ["binding" | "policy" | "exchange" | "queue", name, *_] if name in _DELAY_ROUTE:
            action, subject = "change", "routing of delayed tasks"
        case ["queue", name]:
            return Change(action, "queue", name)
        case ["user", name]:
            return Change(action, "broker user", name)
        case ["permission", name] | ["topic", "permission", name]:
            return Change("change", "broker user", name, detail="permissions")
        case ["policy" as part, name] | ["binding" as part, _, "->", name, *_] if name in cluster.queues:
            return Change("change", "queue", name, detail=part)
    return Change(action, "broker setting", subject)
