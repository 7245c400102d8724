"""Parse the hosts and groups in hosts.yml (Ansible's YAML inventory format)."""

import re
from dataclasses import dataclass, field
from typing import Any, Final
lazy from collections.abc import Collection, Iterator

from clusterkit.ops.inventory.model import GROUPS, Group, Host
from clusterkit.ops.inventory.model.cluster import OPTIONAL_GROUPS
from clusterkit.ops.inventory.yaml_source import Document, KeyPath, Position, Problem
from clusterkit.runtime.util.suggest import did_you_mean

#: Allowed sizes of the groups that need a quorum. An even size tolerates no more failures than the odd size
#: below it, and RabbitMQ advises against more than 7 members in a quorum queue.
MAJORITY_GROUPS: Final[frozendict[str, tuple[int, ...]]] = frozendict(
    {"brokers": (1, 3, 5, 7), "results": (1, 3, 5)}
)

#: The only host variable that clusterkit defines.
ADDRESS_VARIABLE: Final = "cluster_address"

_SECTIONS = ("hosts", "children", "vars")
_HOST = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?")
_RANGE = re.compile(r"\[(\d+):(\d+)(?::(\d+))?\]")
#: A larger range is assumed to be a typo.
_MAX_RANGE = 1_000
_NEEDED = ", ".join(GROUPS)


@dataclass
class HostGroups:
    """The hosts and groups of an inventory, with any problems found while parsing."""

    members: dict[str, tuple[str, ...]] = field(default_factory=dict)
    hosts: dict[str, Host] = field(default_factory=dict)
    problems: list[Problem] = field(default_factory=list)
    variables: dict[str, dict[str, Any]] = field(default_factory=dict)
    """Host -> the variables that are written beside its name."""


def parse(document: Document, optional: Collection[str] = OPTIONAL_GROUPS) -> HostGroups:
    """Return the hosts and group memberships defined in hosts.yml. The ``optional`` groups may be empty."""
    if document.problems:
        return HostGroups(problems=list(document.problems))
    reader = _Reader(document)
    reader.read()
    return reader.resolve(optional)


def only_ansible_variables(
    document: Document, value: Any, path: KeyPath, place: str, besides: tuple[str, ...] = ()
) -> Iterator[Problem]:
    """Yield an error for each variable that is set where only `ansible_*` variables are allowed.

    ``value`` is the mapping of variables at ``path`` in ``document``. ``besides`` lists further allowed
    names. ``place`` describes the location in the error message, for example "in hosts.yml".
    """
    if value is None:
        return
    if not isinstance(value, dict):
        yield Problem(document.positions[path], path, "must be a mapping of variables")
        return
    for key in value:
        if not key.startswith("ansible_") and key not in besides:
            yield Problem(
                document.positions[*path, key],
                (*path, key),
                f"has no effect {place}: only ansible_* variables are allowed here."
                " Move it to group_vars/all.yml",
            )


def expand(pattern: str) -> list[str]:
    """Expand an Ansible host range such as `h[01:03]` into host names.

    Raises:
        ValueError: The pattern is invalid, or the range is empty or too large.
    """
    match = _RANGE.search(pattern)
    if not match:
        if not _HOST.fullmatch(pattern):
            raise ValueError(
                "invalid host name: use letters, digits, dots, - and _, or a range such as h[1:3]"
            )
        return [pattern]
    first, last, step = match[1], match[2], int(match[3] or 1)
    numbers = range(int(first), int(last) + 1, step) if step else range(0)
    if not 0 < len(numbers) <= _MAX_RANGE:
        raise ValueError(
            f"expands to {len(numbers)} hosts: use an ascending range of 1 to {_MAX_RANGE} hosts, like h[1:3]"
        )
    width = len(first) if first.startswith("0") else 0
    return [
        name
        for number in numbers
        for name in expand(f"{pattern[: match.start()]}{number:0{width}d}{pattern[match.end() :]}")
    ]


def _address(variables: dict[str, Any]) -> Any:
    return variables.get(ADDRESS_VARIABLE, variables.get("ansible_host"))


class _Reader:
    def __init__(self, document: Document) -> None:
        self.document = document
        self.problems: list[Problem] = list(document.problems)
        self.direct: dict[str, dict[str, None]] = {}
        self.children: dict[str, dict[str, None]] = {}
        self.places: dict[str, KeyPath] = {}
        self.used: set[str] = set()
        self.host_places: dict[str, KeyPath] = {}
        self.addresses: dict[str, str] = {}
        self.variables: dict[str, dict[str, Any]] = {}

    def read(self) -> None:
        data = self.document.data
        if not isinstance(data, dict):
            self._report((), "defines no groups" if data is None else "must be a mapping of groups")
            return
        for group, body in data.items():
            self._group(group, body, (group,))

    def _group(self, group: str, body: Any, path: KeyPath) -> None:
        if group == "retired":  # of the playbook `retire`
            self._report(path, "is a reserved name: rename the group")
        self.places.setdefault(group, path)
        self.direct.setdefault(group, {})
        self.children.setdefault(group, {})
        if body is None:
            return
        if not isinstance(body, dict):
            self._report(path, "must be a mapping with hosts, children or vars")
            return
        for section, content in body.items():
            self._section(group, section, content, (*path, section))

    def _section(self, group: str, section: str, content: Any, path: KeyPath) -> None:
        if section not in _SECTIONS:
            self._report(path, f"unknown key. {did_you_mean(section, _SECTIONS)}")
        elif section == "vars":
            self.problems += only_ansible_variables(self.document, content, path, "in hosts.yml")
        elif content is not None and not isinstance(content, dict):
            self._report(path, "must be a mapping: write each entry as `name:`, without a dash")
        elif section == "children":
            for child, body in (content or {}).items():
                self.children[group][child] = None
                self._group(child, body, (*path, child))
        else:
            for pattern, variables in (content or {}).items():
                self._hosts(group, pattern, variables, (*path, pattern))

    def _hosts(self, group: str, pattern: str, variables: Any, path: KeyPath) -> None:
        try:
            names = expand(pattern)
        except ValueError as error:
            self._report(path, str(error))
            return
        self.problems += only_ansible_variables(
            self.document, variables, path, "in hosts.yml", besides=(ADDRESS_VARIABLE,)
        )
        address = _address(variables) if isinstance(variables, dict) else None
        for name in names:
            if name in GROUPS:
                self._report(path, f"{name!r} is reserved as a group name: rename the host")
            self.direct[group][name] = None
            self.host_places.setdefault(name, path)
            self.variables.setdefault(name, {}).update(variables if isinstance(variables, dict) else {})
            if isinstance(address, str) and "{{" not in address:
                self.addresses[name] = address

    def resolve(self, optional: Collection[str]) -> HostGroups:
        members: dict[str, tuple[str, ...]] = {group: self._members(group, ()) for group in GROUPS}
        for group in self.places.keys() - {"all", *self.used}:
            hint = did_you_mean(group, GROUPS, otherwise="List it in the `children` of one of")
            self._report(self.places[group], f"unknown group. {hint}")
        if isinstance(self.document.data, dict):
            for group in GROUPS:
                if group not in optional:
                    self._check_size(group, members[group])
        hosts = {}
        for name, path in self.host_places.items():
            groups: tuple[Group, ...] = tuple(group for group in GROUPS if name in members[group])
            if not groups and not self.problems:
                self._report(path, f"is in none of the groups {_NEEDED}: nothing would run on it")
            hosts[name] = Host(name=name, groups=groups, address=self.addresses.get(name, name))
        return HostGroups(members, hosts, self.problems, variables=self.variables)

    def _members(self, group: str, parents: tuple[str, ...]) -> tuple[str, ...]:
        if group in parents:
            self._report(self.places[group], "is a child of itself")
            return ()
        self.used.add(group)
        members = dict(self.direct.get(group, {}))
        for child in self.children.get(group, {}):
            members |= dict.fromkeys(self._members(child, (*parents, group)))
        return tuple(members)

    def _check_size(self, group: str, hosts: tuple[str, ...]) -> None:
        if group not in self.places:
            message = f"the group {group} is missing; a cluster needs {_NEEDED}"
            self.problems.append(Problem(Position(self.document.file), (), message))
        elif not hosts and not self._has_problem_below(self.places[group]):
            self._report(self.places[group], "the group has no hosts")
        elif group in MAJORITY_GROUPS and len(hosts) not in MAJORITY_GROUPS[group]:
            *fewer, most = map(str, MAJORITY_GROUPS[group])
            allowed = f"{', '.join(fewer)} or {most}"
            self._report(
                self.places[group],
                f"has {len(hosts)} hosts ({', '.join(hosts)}), but a quorum needs {allowed}",
            )

    def _has_problem_below(self, path: KeyPath) -> bool:
        return any(problem.path[: len(path)] == path for problem in self.problems)

    def _report(self, path: KeyPath, message: str) -> None:
        self.problems.append(Problem(self.document.positions[path], path, message))
