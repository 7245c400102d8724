"""Generate the list of the public surface: `make reference`. Refuse to drop or change an entry silently."""

from __future__ import annotations

import ast
import importlib
import inspect
import json
import re
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any, Final

from clusterkit.entry import make
from clusterkit.ops.cli.console import print_json
from clusterkit.ops.cli.headings import SHORT
from clusterkit.ops.inventory import schema
from clusterkit.ops.inventory.model import Settings
from clusterkit.runtime import __version__
from clusterkit.runtime.compute import calls
from clusterkit.runtime.core.asyncio import django_threads
from clusterkit.runtime.core.config import task_keys
from clusterkit.runtime.monitor.metrics import METRICS
from clusterkit.runtime.release import check
from clusterkit.runtime.scheduler.schedule_reporter import Reporter
from clusterkit.runtime.services import command as worker_command
from tests.tools import jsonfields, stablejson
from tests.tools.reference import FOLDER, ROOT, errors

LIST: Final = ROOT / "deploy" / "surface.txt"
#: The public modules, relative to `clusterkit.runtime`.
MODULES: Final = (
    *("", ".aio", ".bulk", ".client", ".errors", ".executor", ".joblib_backend"),
    *(".script", ".testing"),
)
#: Entry -> the properties that users rely on. Gaining one is compatible, except for `required`.
Surface = dict[str, set[str]]
Entries = Iterator[tuple[str, list[str]]]
_HEADER: Final = """\
# The public surface (docs/support.md#stability). `make reference` generates this file; do not edit it.
# A Python name that is not listed here is internal, with or without a leading underscore.
# A line has an entry, then its properties. `[]` is a list's item, and `*` a key that is data.
# A JSON field may be null or absent, and has no type here if the code does not show one.
"""
#: Only clusterkit uses these members.
_INTERNAL: Final = {
    "Completions.__init__",
    "Submission.__init__",
    "Submission.begin",
    "Submission.note",
    "TaskQueue.__init__",
    "CallFuture.cancel_requested",
    "CallFuture.revoke",
}
_PROVISIONAL: Final = re.compile(
    r"stalled_after"
    r"|clusterkit_db_connections|clusterkit_run_returns|loop_blocked"  # async tasks
    r"|^task option clusterkit_(concurrency|debounce|rate_limit|unique)|tasks_(deferred|deduplicated)"  # keys
    r"|defer_calls_by_name|unknown_task_timeout|tasks_incompatible"  # deferral
    r"|^command task stack"
)


@cache
def current() -> Surface:
    """Return the surface that the code has now."""
    surface: Surface = {}
    for name, properties in (*_commands(), *_worker_commands(), *_inventory(), *_python(), *_others()):
        surface.setdefault(name, {"provisional"} if _is_provisional(name) else set()).update(properties)
    # The list has no provisional values, so it omits the provisional pools.
    surface["key worker_nodes[].pool"] -= {'"asyncio"', '"eventlet"'}
    return surface


def _is_provisional(name: str) -> bool:
    if name.startswith("json "):
        return not stablejson.is_stable(name)
    return bool(_PROVISIONAL.search(name))


def _commands() -> Entries:
    yield from ((f"command {name}", []) for name in SHORT)
    for target, command in make.targets().items():
        name = target.replace("-", " ", 1)
        yield f"command {name}", []
        arguments = [parameter for parameter in command.params if parameter.param_type_name != "option"]
        for parameter, variable in zip(command.params, make.variables(command).values(), strict=True):
            flags = {"flag": variable.is_flag, "value": not variable.is_flag}
            flags |= {"many": variable.many, "required": variable.required}
            properties = [word for word, applies in flags.items() if applies] + _default(parameter.default)
            properties += [f"${variable.environment}"] if variable.environment else []
            if parameter in arguments:
                yield (
                    f"command {name} {variable.name}",
                    [*properties, f"position={arguments.index(parameter)}"],
                )
            for option in (*parameter.opts, *parameter.secondary_opts) if variable.words else ():
                yield f"command {name} {option}", properties
        yield from _json(name, jsonfields.printed(command.callback, print_json))
    # That command passes on what the scheduler has stored.
    yield from _json("schedule list", jsonfields.printed(Reporter._report, json.dumps, Reporter))
    yield "json schedule list .entries[].missed", ["boolean"]  # `monitor.timetable` adds it


def _worker_commands() -> Entries:
    for name in re.findall(r"^  (\w+)", worker_command._USAGE, re.MULTILINE):
        yield f"command clusterkit-worker {name}", []
    for option in re.findall(r"--[\w-]+", check.argument_parser().format_usage()):
        yield f"command clusterkit-worker check {option}", []
    # The other fields are the app's manifest, which is only for --previous.
    fields = jsonfields.printed(check.main, json.dumps)
    yield from _json(
        "clusterkit-worker check", {path: fields[path] for path in fields if ".findings" in path}
    )


def _json(command: str, fields: dict[str, set[str]]) -> Entries:
    named = {path.rpartition(".")[0] for path in fields if path[-1:].isalpha()}
    for path, kinds in fields.items():
        owner, star, _ = path.rpartition(".*")
        if path and not (star and (owner in named or (path.endswith("*") and "any" in kinds))):
            yield f"json {command} {path}", sorted(kinds - {"any"})


def _default(value: Any) -> list[str]:
    return [] if value in (None, "", (), [], {}) else [f"default={json.dumps(value, default=str)}"]


def _inventory() -> Entries:
    settings, hosts = map(json.loads, schema.documents(FOLDER).values())
    for name, key in settings["properties"].items():
        is_required = (
            Settings.model_fields[name].is_required() and name != "ports"
        )  # the loader fills them in
        yield f"key {name}", ["required"] if is_required else []
        yield from _keys(f"key {name}", key, settings["definitions"])
    variables = hosts["definitions"]["Group"]["properties"]["hosts"]["additionalProperties"]["properties"]
    yield from ((f"host group {name}", []) for name in hosts["properties"])
    yield from ((f"host variable {name}", []) for name in variables)


def _keys(name: str, key: dict[str, Any], definitions: dict[str, Any]) -> Entries:
    """Yield the inventory key ``name`` and the keys inside it, from its JSON Schema."""
    key = definitions.get(key.get("$ref", "").rpartition("/")[2], {}) | key
    kinds = [key["type"]] if isinstance(key.get("type"), str) else key.get("type", [])
    choices = [key["const"]] if "const" in key else key.get("enum", [])
    yield name, [json.dumps(choice) for choice in choices] or [kind for kind in kinds if kind != "null"]
    yield name, [] if isinstance(key.get("default"), dict) else _default(key.get("default"))
    yield from ((f"{name}.{inner}", ["required"]) for inner in key.get("required", ()))
    parts = [("[]", key.get("items")), (".*", key.get("additionalProperties"))]
    parts += [(".*", inner) for inner in key.get("patternProperties", {}).values()]
    parts += [("", inner) for inner in (*key.get("anyOf", ()), *key.get("oneOf", ()))]
    parts += [(f".{field}", inner) for field, inner in key.get("properties", {}).items()]
    for suffix, inner in parts:
        if isinstance(inner, dict):
            yield from _keys(name + suffix, inner, definitions)


def _python() -> Entries:
    for suffix in MODULES:
        module = importlib.import_module(f"clusterkit.runtime{suffix}")
        for export in module.__all__:
            name, value = f"python runtime{suffix}.{export}", getattr(module, export)
            yield name, []
            home = getattr(value, "__module__", "")
            public_home = home.removeprefix("clusterkit.runtime").removeprefix(".compute")
            is_alias = public_home != suffix and public_home in MODULES
            if (inspect.isclass(value) or inspect.isfunction(value)) and not is_alias:
                for node in _statements(inspect.getfile(sys.modules[home])):
                    if getattr(node, "name", "") == export:
                        yield from _definition(name, node)
    # Importing this module needs Docker's client.
    for node in _statements(str(ROOT / "deploy/clusterkit/runtime/testing/containers.py")):
        if isinstance(node, ast.FunctionDef) and not node.name.startswith("_"):
            yield f"python runtime.testing.containers.{node.name}", []


@cache
def _statements(file: str) -> list[ast.stmt]:
    return ast.parse(Path(file).read_bytes()).body


def _definition(name: str, node: ast.stmt) -> Entries:
    """Yield members and parameters from the source, which unlike `inspect` is the same on every Python."""
    yield name, ["async"] if isinstance(node, ast.AsyncFunctionDef) else []
    if isinstance(node, ast.ClassDef):
        yield name, [f"base={ast.unparse(base).partition('[')[0]}" for base in node.bases]
        for member in node.body:
            own = (
                ast.unparse(member.target)
                if isinstance(member, ast.AnnAssign)
                else getattr(member, "name", "_")
            )
            if (own.endswith("__") or not own.startswith("_")) and f"{node.name}.{own}" not in _INTERNAL:
                yield from _definition(f"{name}.{own}", member)
        for attribute in ast.walk(node):
            match attribute:
                case ast.Attribute(ast.Name("self"), own, ast.Store()) if not own.startswith("_"):
                    if f"{node.name}.{own}" not in _INTERNAL:
                        yield f"{name}.{own}", []
    elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        yield from _parameters(name, node.args)


def _parameters(function: str, arguments: ast.arguments) -> Entries:
    positional = [
        part for part in (*arguments.posonlyargs, *arguments.args) if part.arg not in {"self", "cls"}
    ]
    defaults: dict[ast.arg, ast.expr | None] = dict(
        zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True)
    )
    defaults.update(zip(reversed(positional), reversed(arguments.defaults), strict=False))
    for parameter in (*positional, *arguments.kwonlyargs):
        default = defaults.get(parameter)
        properties = [f"default={ast.unparse(default)}" if default else "required"]
        properties += [f"position={positional.index(parameter)}"] if parameter in positional else []
        properties += [] if parameter in arguments.posonlyargs else ["keyword"]
        yield f"{function}({parameter.arg})", properties
    for stars, rest in (("*", arguments.vararg), ("**", arguments.kwarg)):
        if rest:
            yield f"{function}({stars})", []


def _others() -> Entries:
    yield from ((f"exit code {code}", [error.__name__]) for code, error in errors().items())
    yield from ((f"task option {task_keys.PREFIX}{name}", []) for name in task_keys.ALL_OPTIONS)
    yield from ((f"setting {module.SETTING}", []) for module in (calls, django_threads))
    for name, metric in METRICS.items():
        yield f"metric {name}", [metric.kind, *(f"label={label}" for label in metric.labels)]


def document(surface: Surface) -> str:
    """Return the text of the list."""
    return _HEADER + "".join("  ".join([name, *sorted(surface[name])]) + "\n" for name in sorted(surface))


def parse(text: str) -> Surface:
    """Return the surface that `document` wrote as ``text``."""
    rows = (line.split("  ") for line in text.splitlines() if not line.startswith("#"))
    return {name: set(properties) for name, *properties in rows}


def breaks(old: Surface, new: Surface, change_log: str, version: str) -> list[str]:
    """Describe each incompatible change that ``change_log`` does not permit in clusterkit ``version``."""
    sections = dict(re.findall(r"^## (\S+)(.*?)(?=^## |\Z)", change_log, re.MULTILINE | re.DOTALL))
    major = int(version.partition(".")[0])
    deprecated = "".join(
        text.partition("### Deprecated")[2].partition("\n### ")[0]
        for release, text in sections.items()
        if release.startswith(f"{major - 1}.") and f"{major}.0.0" not in sections
    )
    problems = []
    for name, change in _changes(old, new):
        if "1.0.0" not in sections or "provisional" in (old[name] if name in old else new[name]):
            notice, step = sections["Unreleased"], "name it under Unreleased in CHANGELOG.md"
        else:
            notice, step = deprecated, "deprecate it first (CONTRIBUTING.md)"
        if f"`{name}`" not in " ".join(notice.split()):
            problems.append(f"`{name}` {change}: undo that, or {step}")
    return problems


def _changes(old: Surface, new: Surface) -> Iterator[tuple[str, str]]:
    added_or_removed, restrictions = old.keys() ^ new.keys(), {"required", "provisional", "async"}
    for name in sorted(old | new):
        parents = {name[: end.start()] for end in re.finditer(r"[ .(\[]", name)}
        parents |= {re.sub(r"^json", "command", parent) for parent in parents}
        if parents & added_or_removed:  # the parent's change covers this entry
            continue
        if name not in new:
            yield name, "was removed"
        elif name not in old:
            if "required" in new[name]:
                yield name, "is new and required"
        elif lost := old[name] - new[name] - {"required", "provisional"}:
            yield name, f"has lost {', '.join(sorted(lost))}"
        elif gained := (new[name] - old[name]) & restrictions:
            yield name, f"has become {', '.join(sorted(gained))}"


def unannounced() -> list[str]:
    """Return the `breaks` between the checked-in list and the code."""
    change_log = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    return breaks(parse(LIST.read_text(encoding="utf-8")), current(), change_log, __version__)


def main() -> None:
    """Update the list, or exit with the changes that break it."""
    if problems := unannounced():
        sys.exit("\n".join([f"{LIST.name} was not updated:", *problems]))
    LIST.write_text(document(current()), encoding="utf-8")


if __name__ == "__main__":
    main()
