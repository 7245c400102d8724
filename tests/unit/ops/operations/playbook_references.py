"""Find the variables that a playbook reads but nobody defines, without running the playbook."""

from __future__ import annotations

import functools
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

import jinja2
import yaml
from jinja2 import nodes

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.ops.inventory.model import Cluster

ANSIBLE = Path(__file__).parents[4] / "ansible"
_JINJA = jinja2.Environment(undefined=jinja2.StrictUndefined)  # noqa: S701 - nothing is rendered
_CONDITIONS = {"when", "until", "that", "changed_when", "failed_when"}
_PROVIDED = re.compile(r"ansible_\w+|hostvars|groups|item|omit|role_path|playbook_dir|lookup|now|dict|range")
#: The value of a variable that is known only at run time.
_UNKNOWN = object()
Scope = dict[str, Any]


class _Template(str):
    """A string from a YAML file. Unlike one from the extra variables, Ansible evaluates it."""

    __slots__ = ()


@functools.cache
def _load(path: Path) -> Any:
    return yaml.load(path.read_text(encoding="utf-8"), yaml.CSafeLoader) if path.exists() else {}


def _variables(found: Scope) -> Scope:
    return {name: _Template(value) if isinstance(value, str) else value for name, value in found.items()}


def _plays(name: str) -> Iterator[dict[str, Any]]:
    for play in _load(ANSIBLE / "playbooks" / f"{name}.yml"):
        imported = play.get("ansible.builtin.import_playbook")
        yield from _plays(imported.removesuffix(".yml")) if imported else [play]


@functools.cache
def _parse(text: str) -> nodes.Template:
    return _JINJA.parse(text)


def _keys(node: nodes.Node, scope: Scope) -> list[Any]:
    """Return ["a", "b", "h1"] for `a.b[inventory_hostname]`, and [] for any other kind of expression."""
    match node:
        case nodes.Name(name=name, ctx="load"):
            return [name]
        case nodes.Getattr(node=parent, attr=key) | nodes.Getitem(node=parent, arg=nodes.Const(value=key)):
            return [*keys, key] if (keys := _keys(parent, scope)) else []
        case nodes.Getitem(node=parent, arg=nodes.Name(name="inventory_hostname")):
            return [*keys, scope["inventory_hostname"]] if (keys := _keys(parent, scope)) else []
    return []


def _value(keys: list[Any], scope: Scope) -> Any:
    """Return the value at ``keys``. Raise LookupError if it, or a variable that it reads, is undefined."""
    value = _UNKNOWN if _PROVIDED.fullmatch(keys[0]) else scope[keys[0]]
    if isinstance(value, _Template) and "{{" in value:
        tree = _parse(value)
        _check(tree, scope)
        first, *others = next(tree.find_all(nodes.Output)).nodes
        value = _value(alias, scope) if not others and (alias := _keys(first, scope)) else _UNKNOWN
    for key in keys[1:]:
        if value is _UNKNOWN or hasattr(value, str(key)):
            return _UNKNOWN
        value = value[key]  # type: ignore[index]
    return value


def _check(node: nodes.Node, scope: Scope) -> None:
    """Raise LookupError if the expression ``node`` reads an undefined variable or key."""
    if keys := _keys(node, scope):
        _value(keys, scope)
        return
    optional = isinstance(node, nodes.Filter | nodes.Test) and node.name in {"default", "defined"}
    for child in node.iter_child_nodes(exclude=("node",) if optional else None):
        _check(child, scope)


def _texts(value: Any, key: str = "") -> Iterator[str]:
    """Yield the templates in a task, with its conditions as templates."""
    if isinstance(value, dict):
        for name, item in value.items():
            yield from _texts(item, name)
    elif isinstance(value, list):
        for item in value:
            yield from _texts(item, key)
    elif isinstance(value, str):
        yield f"{{{{ {value} }}}}" if key in _CONDITIONS else value


def _is_skipped(task: dict[str, Any], scope: Scope) -> bool:
    """Return whether the extra variables alone make one of the task's conditions false.

    A condition that depends on the host's state is taken to keep a role from the hosts that have no entry.
    """
    role = task.get("ansible.builtin.include_role", {}).get("name")
    entries = scope.get("cluster_roles", {}).get(role)
    is_stranger = entries is not None and scope["inventory_hostname"] not in entries
    known = {
        name: value
        for name, value in scope.items()
        if value is not _UNKNOWN and not isinstance(value, _Template)
    }
    conditions = task.get("when", [])
    for condition in conditions if isinstance(conditions, list) else [conditions]:
        names = {node.name for node in _parse(f"{{{{ {condition} }}}}").find_all(nodes.Name)}
        if not _JINJA.compile_expression(condition)(known) if names <= known.keys() else is_stranger:
            return True
    return False


def _walk(tasks: list[dict[str, Any]], outer: Scope, facts: Scope, role: Path) -> Iterator[str]:
    """Yield the undefined variables of ``tasks``. Add the variables that the tasks set to ``facts``."""
    for task in tasks:
        action = {key.removeprefix("ansible.builtin."): value for key, value in task.items()}
        facts.update(dict.fromkeys([*action.get("set_fact", ()), task.get("register", "")], _UNKNOWN))
        scope = {**facts, **outer, **_variables(task.get("vars", {}))}
        if _is_skipped(task, scope):
            continue
        for text in _texts({key: task[key] for key in task.keys() - {"block", "rescue", "always", "vars"}}):
            try:
                _check(_parse(text), scope)
            except LookupError as error:
                yield f"{role.name}: {task['name']}: {error} is undefined"
        scope = {**outer, **_variables(task.get("vars", {}))}
        for part in ("block", "rescue", "always"):
            yield from _walk(task.get(part, []), scope, facts, role)
        if file := action.get("include_tasks") or action.get("import_tasks"):
            yield from _walk(_tasks(role, file), scope, facts, role)
        if called := action.get("include_role") or action.get("import_role"):
            other = ANSIBLE / "roles" / called["name"]
            own = _variables(_load(other / "defaults/main.yml") | _load(other / "vars/main.yml"))
            yield from _walk(
                _tasks(other, f"{called.get('tasks_from', 'main')}.yml"), own | scope, facts, other
            )


def _tasks(role: Path, name: str) -> list[dict[str, Any]]:
    tasks: list[dict[str, Any]] = _load(role / "tasks" / name)
    assert tasks, f"the role {role.name} has no tasks in {name}"
    return tasks


def complaints(cluster: Cluster, name: str, given: Scope) -> list[str]:
    """Return the variables and keys that the playbook ``name`` reads on some host, but ``given`` lacks.

    Every task is checked, unless the extra variables ``given`` alone show that it is skipped.
    """
    found = []
    for host in cluster.hosts.values():
        facts: Scope = {}
        for play in _plays(name):
            words = set(re.findall(r"(?<!!)\b\w+", play["hosts"]))
            if not words & {"all", *host.groups} and words & {"all", *cluster.members}:
                continue
            scope = {**_variables(play.get("vars", {})), **given}
            scope |= {"inventory_hostname": host.name, "group_names": host.groups}
            roles = [
                {
                    "name": "",
                    "import_role": {"name": role["role"]},
                    "vars": role,
                    "when": role.get("when", []),
                }
                for role in play.get("roles", ())
            ]
            problems = _walk([*roles, *play.get("tasks", ())], scope, facts, ANSIBLE / "playbooks")
            found += [f"{name}: {play['name']} on {host.name}: {problem}" for problem in problems]
    return found
