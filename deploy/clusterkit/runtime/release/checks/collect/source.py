"""Searches the app's own code for calls that a cluster treats differently from stock Celery.

The search is a heuristic: it finds the usual spellings, and skips tests and packages without tasks.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import os
import re
import sys
import warnings
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime.core.asyncio import django_threads
from clusterkit.runtime.core.config.app_setup import APP_FOLDER, working_directory

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from clusterkit.runtime.contract.manifest import Source

#: Only a file with one of these is parsed, which saves most of the time in a large app.
_WORDS: Final = re.compile(
    rb"llen\(|\._size\(|\.client\b|[Cc]ontrol\b|\.revoke|\.forget\(|\.abort\(|queue ?=|(?i:broker\w*url)"
    rb"|\.backend\.|store_result|redbeat|scheduler\.add\(|Reject\(|sqlite3|open\([^)]*['\"][wax]"
    rb"|priority"
)
_SKIPPED: Final = re.compile(r"\..*|tests?|testing|test_.*|.*_tests?|conftest|migrations|node_modules|docs")
_LIBRARIES: Final = {"celery", "clusterkit"}
_STORE: Final = r"\.backend\.(client|set|incr|expire)$"
#: Kind of call -> a pattern for the end of the called name, in which each inner call or index is omitted.
_CALLS: Final = {
    "redis": re.compile(r"(\.llen|channel\.client|channel\._size)$"),
    "inspect": re.compile(r"(?i)\bcontrol\.(inspect|ping)$"),
    "revoke": re.compile(r"(?i)(control|result|task)\w*\.(revoke\w*|abort)$|\bcontrol\.terminate$"),
    "forget": re.compile(r"(?i)(result|task)\w*\.forget$"),
    "store": re.compile(rf"(?i)(app|celery)\w*{_STORE}"),
    "entry": re.compile(r"\.scheduler\.add$"),
    "control": re.compile(
        r"\bcontrol\.(purge|discard_all|broadcast|shutdown|(add|cancel)_consumer|(rate|time)_limit|autoscale"
        r"|pool_(grow|shrink|restart)|(en|dis)able_events)$"
    ),
}
_REDIS_CLIENT: Final = re.compile(r"(?i)redis\w*$|\bfrom_url$")
_BROKER_URL: Final = re.compile(r"(?i)broker\w*url")
#: A condition that may tell Redis from another broker.
_BROKER_TEST: Final = re.compile(r"'(redis|amqp)s?[:/]*'|hasattr\(.*, 'client'\)")
_TASK_METHODS: Final = re.compile(r"run|__call__|before_start|on_(success|retry|failure)|after_return")
#: The methods of tasks, signatures and apps that take a queue.
_SENDS: Final = re.compile(r"\.(apply_async\w*|send_task|signature|subtask|retry|set)$")


def of(modules: Iterable[str]) -> Source:
    """Search the packages of ``modules``, which must be imported, and the folder of an unpackaged app."""
    calls: dict[str, list[str]] = {}
    queues: dict[str, str] = {}
    for path, name in _files(modules):
        nodes = _nodes_in(path)
        for line in _priority_lines(nodes):
            calls.setdefault("priority", []).append(f"{name}:{line}")
        for node, in_task in _uses_in(nodes):
            place = f"{name}:{node.lineno}"
            if isinstance(node, ast.stmt):
                calls.setdefault("redbeat", []).append(f"{place} imports redbeat")
                continue
            called = _dotted(node)
            shown = ".".join(called.split(".")[-2:]) + ("()" if isinstance(node, ast.Call) else "")
            for kind in _kinds(node, called, in_task=in_task):
                for key in _in_context(kind, node, nodes, in_task=in_task):
                    calls.setdefault(key, []).append(f"{place}: {shown}")
            for keyword in node.keywords if isinstance(node, ast.Call) and _SENDS.search(called) else ():
                if keyword.arg == "queue" and (queue := _constant(keyword.value, path)):
                    queues.setdefault(queue, place)
    data: list[str] = []
    with contextlib.suppress(AttributeError, TypeError, ValueError, OSError):  # settings of another shape
        data.extend(_data_in_release())
    return {"calls": calls, "queues": queues, "data": data}


def _files(modules: Iterable[str]) -> list[tuple[Path, str]]:
    """Return each Python file of the app, with its name relative to the import path."""
    found: dict[Path, str] = {}
    for top in sorted({name.partition(".")[0] for name in modules} - _LIBRARIES):
        own = vars(sys.modules[top]) if top in sys.modules else {}
        for root in map(Path, own.get("__path__") or filter(None, [own.get("__file__")])):
            # The web code of an unpackaged app may be in a package without tasks.
            folder = next((parent for parent in root.parents if parent.name == APP_FOLDER), None)
            found |= {path: str(path.relative_to(folder or root.parent)) for path in _walk(folder or root)}
    return sorted(found.items())


@functools.cache
def _walk(top: Path) -> list[Path]:
    paths = [top] if top.suffix == ".py" else []
    for folder, folders, files in os.walk(top):
        folders[:] = [name for name in folders if not _SKIPPED.fullmatch(name)]
        paths += [
            Path(folder, file) for file in files if file.endswith(".py") and not _SKIPPED.fullmatch(file[:-3])
        ]
    return paths


def _nodes_in(path: Path) -> list[ast.AST]:
    with contextlib.suppress(OSError, SyntaxError, ValueError, RecursionError), warnings.catch_warnings():
        warnings.simplefilter("ignore")  # such as for an invalid escape sequence
        text = path.read_bytes()
        if _WORDS.search(text):
            return list(ast.walk(ast.parse(text)))
    return []


def _priority_lines(nodes: list[ast.AST]) -> list[int]:
    """Return the lines that send a task with `priority=`."""
    sends = (node for node in nodes if isinstance(node, ast.Call) and _SENDS.search(_dotted(node)))
    return sorted(send.lineno for send in sends if any(option.arg == "priority" for option in send.keywords))


def _in_context(kind: str, use: ast.expr, nodes: list[ast.AST], *, in_task: bool) -> list[str]:
    """Return the ``kind`` of the call ``use``, or narrower kinds if the code around it matters."""
    if kind == "inspect" and in_task:
        return ["inspect_in_task"]
    if kind == "inspect" and use in _reached_by_tasks(nodes):
        return [kind, "inspect_in_task"]  # a producer may call the same function
    if kind == "redis" and _follows_broker_test(use.lineno, nodes):
        return ["redis_branch"]
    if kind == "entry" and _receives_beat_init(use.lineno, nodes):
        return ["entry_at_beat_init"]
    return [kind]


def _reached_by_tasks(nodes: list[ast.AST]) -> set[ast.AST]:
    """Return the code of a file's tasks, and of the functions and methods there whose names they call."""
    functions = [node for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    reached: set[ast.AST] = set()
    added = _tasks(nodes)
    while added:
        reached.update(*map(ast.walk, added))
        called = {_dotted(node).rpartition(".")[2] for node in reached if isinstance(node, ast.Call)}
        added = [function for function in functions if function.name in called and function not in reached]
    return reached


def _follows_broker_test(line: int, nodes: list[ast.AST]) -> bool:
    """Return whether the function around ``line`` has tested the kind of its broker before that line."""
    return any(
        isinstance(branch, ast.If) and branch.lineno <= line and _BROKER_TEST.search(ast.unparse(branch.test))
        for function in nodes
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef)
        and function.lineno <= line <= (function.end_lineno or 0)
        for branch in ast.walk(function)
    )


def _receives_beat_init(line: int, nodes: list[ast.AST]) -> bool:
    """Return whether the function around ``line`` is connected to the signal `beat_init` in its file."""

    def connects(node: ast.expr) -> bool:
        return _dotted(node).endswith("beat_init.connect")

    calls = (node for node in nodes if isinstance(node, ast.Call) and connects(node))
    connected = {_dotted(receiver) for call in calls for receiver in call.args[:1]}
    return any(
        function.name in connected or any(map(connects, function.decorator_list))
        for function in nodes
        if isinstance(function, ast.FunctionDef) and function.lineno <= line <= (function.end_lineno or 0)
    )


def _uses_in(nodes: list[ast.AST]) -> list[tuple[ast.expr | ast.stmt, bool]]:
    """Return each call, attribute `client` and import of RedBeat in a file, and whether it is in a task."""
    in_tasks = {inner for task in _tasks(nodes) for inner in ast.walk(task)}
    uses = (node for node in nodes if isinstance(node, ast.expr | ast.stmt) and _is_use(node))
    return [(node, node in in_tasks) for node in sorted(uses, key=lambda use: use.lineno)]


def _is_use(node: ast.AST) -> bool:
    if isinstance(node, ast.Import | ast.ImportFrom):
        modules = (
            [node.module or ""] if isinstance(node, ast.ImportFrom) else [name.name for name in node.names]
        )
        return any(name.partition(".")[0] == "redbeat" for name in modules)
    return isinstance(node, ast.Call) or (isinstance(node, ast.Attribute) and node.attr == "client")


def _tasks(nodes: list[ast.AST]) -> list[ast.AST]:
    """Return a file's tasks, and the methods of its task classes that a worker calls."""
    methods = (
        method
        for node in nodes
        if isinstance(node, ast.ClassDef) and any(_dotted(base).endswith("Task") for base in node.bases)
        for method in node.body
        if _TASK_METHODS.fullmatch(getattr(method, "name", ""))
    )
    return [*filter(_is_task, nodes), *methods]


def _is_task(node: ast.AST) -> bool:
    is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    return is_function and any(
        _dotted(decorator).endswith("task") for decorator in vars(node)["decorator_list"]
    )


def _dotted(node: ast.expr) -> str:
    """Return the names in an expression such as `a.b(c).d`, as `a.b.d`. Literals may be secret."""
    names = []
    while isinstance(node, ast.Attribute | ast.Call | ast.Subscript):
        if isinstance(node, ast.Attribute):
            names.append(node.attr)
        node = node.func if isinstance(node, ast.Call) else node.value
    return ".".join([node.id if isinstance(node, ast.Name) else "", *reversed(names)])


def _kinds(use: ast.expr, called: str, *, in_task: bool) -> list[str]:
    if re.fullmatch(f"self{_STORE}", called) if in_task else called.endswith("backend.store_result"):
        return ["store"]
    if isinstance(use, ast.Call) and called.rpartition(".")[2] == "Reject":
        return [] if _argument(use, 1, "requeue") in {None, False} else ["requeue"]
    if isinstance(use, ast.Call) and (called == "sqlite3.connect" or (in_task and called == "open")):
        file, mode = _argument(use, 0, "file"), _argument(use, 1, "mode")
        writes = called != "open" or (isinstance(mode, str) and mode.startswith(("w", "a", "x")))
        return ["relative"] if writes and isinstance(file, str) and re.match(r"(?!file:)[\w.]", file) else []
    if isinstance(use, ast.Call) and _REDIS_CLIENT.search(called):
        parts = (node for argument in (*use.args, *use.keywords) for node in ast.walk(argument))
        words = (vars(node).get(field) for node in parts for field in ("id", "attr", "value"))
        return ["redis"] if any(isinstance(word, str) and _BROKER_URL.search(word) for word in words) else []
    return [kind for kind, pattern in _CALLS.items() if pattern.search(called)]


def _argument(call: ast.Call, position: int, name: str) -> object:
    """Return an argument of ``call``: its value if it is a literal, its node if not, or None if omitted."""
    given = [
        *call.args[position : position + 1],
        *(keyword.value for keyword in call.keywords if keyword.arg == name),
    ]
    return next(
        (argument.value if isinstance(argument, ast.Constant) else argument for argument in given), None
    )


def _constant(node: ast.expr, path: Path) -> str:
    """Return the value of a string literal, or of a constant such as `settings.MAIL_QUEUE`, or else ""."""
    value: Any = node.value if isinstance(node, ast.Constant) else None
    names = _dotted(node).split(".")
    if isinstance(node, ast.Name | ast.Attribute) and names[-1].isupper():
        with contextlib.suppress(Exception):  # a lazy object may raise anything
            value = functools.reduce(getattr, names, _imported()[str(path)])
    return str.__str__(value) if isinstance(value, str) else ""  # the value of an enumeration's member


@functools.cache
def _imported() -> dict[str, Any]:
    # Not `getattr`, which makes some modules import others.
    return {
        getattr(module, "__dict__", {}).get("__file__", ""): module for module in list(sys.modules.values())
    }


def _data_in_release() -> Iterator[str]:
    """Yield the Django settings that name a file or folder inside the release."""
    top = Path(sys.prefix).resolve().parent
    if top.name != os.environ.get("CLUSTERKIT_RELEASE") or not django_threads.is_in_use():
        return
    settings = sys.modules["django.conf"].settings
    paths = {
        f"DATABASES[{name!r}]": database.get("NAME")
        for name, database in settings.DATABASES.items()
        if "sqlite" in database.get("ENGINE", "") and "memory" not in str(database.get("NAME"))
    }
    paths["MEDIA_ROOT"] = settings.MEDIA_ROOT
    for name, handler in (settings.LOGGING or {}).get("handlers", {}).items():
        paths[f"the LOGGING handler {name!r}"] = handler.get("filename")
    # The import runs in the release, but a service may run in its own directory.
    folder = working_directory() or Path("/")
    for what, path in paths.items():
        if path and (folder / str(path)).resolve().is_relative_to(top):
            yield f"{what}: {Path(str(path)).name}"
