"""Find a repository's Celery app, queues and Python version.

The code is parsed, not imported: its dependencies are not installed, and an import may need secrets.
"""

import ast
import os
import re
import warnings
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain, filterfalse
from pathlib import Path
from typing import Any, Final, Literal
lazy from collections.abc import Collection, Iterable, Iterator

from pydantic import TypeAdapter, ValidationError

from clusterkit.ops.build import plain_folder, project
from clusterkit.ops.build.declared.services import Project
from clusterkit.ops.init import django, installs, pythons, sources
from clusterkit.ops.init.translate import Translation
from clusterkit.ops.inventory.model.app import checked_source, locations
from clusterkit.ops.inventory.model.fields import AppName, queue_name
from clusterkit.ops.inventory.paths import PROJECT_FILES
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.release.checks.rules import every
from clusterkit.runtime.release.checks.rules.settings import is_followed

_NOT_THE_APP: Final = re.compile(r"\..*|tests?|migrations|(test_.*|tests|conftest)\.py")
_SAMPLES: Final = re.compile(r"docs?|examples?")
#: Files without these words are not parsed, which saves most of the time in a large repository.
_RELEVANT: Final = re.compile(rb"celery|queue|\.task\b", re.IGNORECASE)
_QUEUE_SETTING: Final = re.compile(
    r"(celery_|task_)+(default_queue|queues|routes)|.*beat_schedule", re.IGNORECASE
)
_FINDS_TASKS: Final = re.compile(
    r"autodiscover_tasks|config_from_\w+|(celery_)?(imports|include)", re.IGNORECASE
)
_SERIALIZER: Final = re.compile(r"(celery_)?(task|result)_serializer", re.IGNORECASE)
#: An inventory key -> the names of the Celery setting that it follows.
_CHOICES: Final = frozendict(
    {
        "result_backend": re.compile(r"(celery_)?result_backend", re.IGNORECASE),
        "beat_scheduler": re.compile(r"(celery_?)?beat_scheduler", re.IGNORECASE),
    }
)
_BROKER: Final = re.compile(r"(\w+_)?broker(_url)?", re.IGNORECASE)
_PRIORITIES: Final = re.compile(r"(celery_|task_)+default_priority|priority_steps", re.IGNORECASE)
_AMQP_PRIORITIES: Final = re.compile(r"(celery_|task_)+queue_max_priority", re.IGNORECASE)
_ADDRESS: Final = re.compile(r"://|host|server", re.IGNORECASE)
_SENDERS: Final = {"apply_async", "apply_async_on_commit", "send_task", "signature", "set", "retry"}

type Modules = dict[Path, ast.Module]


@dataclass(frozen=True)
class Detected:
    """The Celery app, queues and Python version that `detect` found in a repository."""

    app: str
    """The value for `celery_app`."""
    folder: Path
    """The app's project, which has its requirements."""
    queues: tuple[str, ...]
    """Queues in settings and task options. A deployment finds these too."""
    sent_to: tuple[str, ...]
    """Queues that only calls such as ``apply_async(queue=...)`` name. A deployment cannot find these."""
    python: str
    """The value for `python`, or "" if each release should decide."""
    python_note: str
    """The Python version and where it was found, for the user."""
    default_queue: str = "celery"
    declared: Translation = field(default_factory=Translation)
    """What the Compose files or the Procfile say about `local` and `compose`."""
    production: Translation = field(default_factory=Translation)
    hook: str = ""
    """The command for `before_release`, or ""."""
    warnings: tuple[str, ...] = ()
    serializers: tuple[str, ...] = ()
    """The serializers other than JSON that the app's settings choose."""
    choices: dict[str, str] = field(default_factory=dict)
    """The inventory keys that keep the app's result backend, scheduler and order of priorities."""

    def lines(self, label: Literal["taken", "omitted"]) -> list[str]:
        """Return the lines that say where each key came from, or what was left out."""
        common = getattr(self.declared, label)
        own = [f"production: {line}" for line in getattr(self.production, label) if line not in common]
        return list(dict.fromkeys(common + own))

    def all_queues(self) -> list[str]:
        """Return the queues that the code or a worker's command names."""
        listed = (
            queue for node in self.declared.nodes + self.production.nodes for queue in node.get("queues", ())
        )
        return sorted({*self.queues, *self.sent_to, *listed})

    def nodes(self, *, production: bool = False) -> list[dict[str, Any]]:
        """Return the `worker_nodes`: the declared workers, and one for the queues that those leave out."""
        nodes = (self.production if production else self.declared).nodes or [{"name": "default"}]
        remaining = list(self.sent_to)
        if listed := {queue for node in nodes for queue in node.get("queues", ())}:
            remaining = sorted({self.default_queue, *self.queues, *self.sent_to} - listed)
            if not all("queues" in node for node in nodes):
                # Unlike a worker without -Q, a node without `queues` would take the other nodes' tasks too.
                queues = sorted({self.default_queue, *remaining})
                return [node | {"queues": node.get("queues", queues)} for node in nodes]
        extra = {"name": "extra", "pool": "prefork", "concurrency": 1, "queues": remaining}
        return [*nodes, extra] if remaining else nodes


def detect(root: Path, app: str = "", named: sources.Named | None = None) -> Detected:
    """Inspect the repository ``root``. ``app`` is the Celery app's name, if the user has given it.

    ``named`` are the Compose files, or the Procfile, that the user has chosen.

    Raises:
        BadInputError: ``app`` is invalid, or it is empty and there is not exactly one app.
        ReleaseError: a `pyproject.toml` is invalid.
    """
    files = sorted(
        path
        for path in project.files(root, plain_folder.ignored(root))
        if path.suffix == ".py" and not _is_skipped(path.relative_to(root), root)
    )
    modules = {path: tree for path in files if (tree := _parse(path))}
    services = Project(root)
    declared, production = sources.translate_both(services, app, named or sources.Named())
    worker = declared.worker
    if declared.app:
        built = [path for path in files if worker and path.is_relative_to(worker.folder)]
        app, folder = _named_app(declared.app, built or files, root)
    else:
        app, folder = _only_app(modules, root, services.warnings, declared)
    nodes = [node for path, tree in modules.items() if path.is_relative_to(folder) for node in ast.walk(tree)]
    queues = _valid(queue for node in nodes for queue in _configured_queues(node))
    sent_to = _valid(queue for node in nodes for queue in _option(node, _SENDERS) if queue not in queues)
    defaults = _valid(
        queue
        for node in nodes
        for setting, value in _pairs(node)
        if _QUEUE_SETTING.fullmatch(setting) and setting.lower().endswith("default_queue")
        for queue in _strings([value])
    )
    images = [each for each in (production.worker, worker) if each and each.image.python]
    python = (
        pythons.supported(images[0].image.python, images[0].image_place)
        if images
        else pythons.find(folder, root)
    )
    own_files = [path for path in files if path.is_relative_to(folder)]
    installs.add(declared, folder)
    installs.add(production, folder)
    django.add_settings(production, folder)
    migrations = production.migrations | declared.migrations
    hook, place = django.release_hook(root, folder, own_files, migrations)
    if hook:
        declared.taken.append(f"{place}: `{hook}`, as a hook that runs before each release")
    elif not migrations:
        migrations = django.usual_migration(root, folder)
    for text, origin in migrations.items():
        if text not in hook and origin != place:
            declared.omitted.append(f"{origin}: `{text}`; run it yourself, or in `hooks`")
    unread = production.worker.warnings if production.worker and not production.is_borrowed else ()
    problems = tuple(
        dict.fromkeys([*services.warnings, *unread, *_left_behind(services, declared, own_files)])
    )
    default_queue = min(defaults, default="celery")
    serializers = _serializers(modules, folder)
    declared.taken += [
        f"{path.relative_to(root)}: {name}, in `serializers`" for name, path in serializers.items()
    ]
    choices = _choices(modules, folder, declared, production)
    declared.taken += [f"the app's settings: {key}: {value}" for key, value in choices.items()]
    found = Detected(
        app,
        folder,
        queues,
        sent_to,
        *python,
        default_queue,
        declared,
        production,
        hook,
        problems,
        (*serializers,),
        choices,
    )
    if extra := found.nodes()[len(declared.nodes) or 1 :]:
        declared.taken.append(f"the app's code: the worker node extra; queues {','.join(extra[0]['queues'])}")
    return found


def _deployed_nodes(modules: Modules, folder: Path) -> Iterator[tuple[Path, ast.AST]]:
    for path, tree in modules.items():
        if path.is_relative_to(folder) and not installs.FOR_DEVELOPERS.search(str(path.relative_to(folder))):
            yield from ((path, node) for node in ast.walk(tree))


def _choices(
    modules: Modules, folder: Path, declared: Translation, production: Translation
) -> dict[str, str]:
    """Return the keys that follow the app. A doubtful case gives none, and a deployment then decides."""
    nodes = [node for _, node in _deployed_nodes(modules, folder)]
    settings = [pair for node in nodes for pair in _pairs(node)]
    apps = (node for node in nodes if _is_app(node, {"Celery"}))
    settings += [("result_backend", value) for app in apps for key, value in _pairs(app) if key == "backend"]
    choices = {}
    for key, pattern in _CHOICES.items():
        values = [value for name, value in settings if pattern.fullmatch(name)]
        if values and all(
            isinstance(value, ast.Constant) and is_followed(key, _name(value)) for value in values
        ):
            choices[key] = "app"
    if declared.runs_redbeat and "django_celery_beat" in _strings(nodes):  # whose scheduler would run instead
        choices["beat_scheduler"] = "redbeat:RedBeatScheduler"
    if declared.scheduler:  # beat's --scheduler has precedence over the setting
        choices.pop("beat_scheduler", None)
    urls = [url for name, value in settings if _BROKER.fullmatch(name) for url in _strings(ast.walk(value))]
    for worker in filter(None, (declared.worker, production.worker)):
        urls += [str(given.value) for name, given in worker.variables.items() if _BROKER.fullmatch(name)]
    schemes = {url.partition("://")[0] for url in urls if "://" in url}
    if schemes and schemes <= {"redis", "rediss", "sentinel"} and _has_redis_priorities(nodes):
        choices["priority_order"] = "redis"
    return choices


def _has_redis_priorities(nodes: list[ast.AST]) -> bool:
    """Return whether the code uses priorities, and does not configure them for RabbitMQ."""
    names = {name for node in nodes for name, _ in _pairs(node)}
    takers = {*_SENDERS, "task", "shared_task"} - {"set"}  # many other objects have that method
    calls = (node for node in nodes if isinstance(node, ast.Call) and _name(node.func) in takers)
    is_used = any(map(_PRIORITIES.fullmatch, names)) or any(
        "priority" in dict(_pairs(call)) for call in calls
    )
    return is_used and not any(map(_AMQP_PRIORITIES.fullmatch, names))


def _serializers(modules: Modules, folder: Path) -> dict[str, Path]:
    """Return the serializers that the settings choose, each with its file.

    Pickle is unsafe, so a doubtful case gives nothing. `check` then asks for the key if the app needs it.
    """
    chosen = {
        _name(value) if isinstance(value, ast.Constant) else "unknown": path
        for path, node in _deployed_nodes(modules, folder)
        for setting, value in _pairs(node)
        if _SERIALIZER.fullmatch(setting)
    }
    return chosen if chosen.keys() <= {"pickle", "msgpack", "yaml"} else {}


def _left_behind(services: Project, declared: Translation, files: list[Path]) -> Iterator[str]:
    """Yield warnings about what the workers have only in Compose. ``files`` are the app's modules."""
    if not declared.worker:
        return
    yield from declared.worker.warnings
    values = {name: variable.value for name, variable in declared.worker.variables.items()}
    uses = services.host_uses(values)
    for path in files:
        text = path.read_text(errors="replace") if services.hosts and os.access(path, os.R_OK) else ""
        for number, line in enumerate(text.splitlines(), 1):
            is_candidate = _ADDRESS.search(line) and not line.lstrip().startswith("#")
            # A default in the code does not count if the line's variable is set.
            if is_candidate and values.keys().isdisjoint(re.findall(r"""[(\[]["'](\w+)""", line)):
                host = services.host_in(line)
                uses += [f"{path.relative_to(services.root)}:{number} names the host {host}"] if host else []
    rules = {rule.id: rule for rule in every()}
    for name, subjects in (("compose-host", uses), ("shared-volume", list(services.shared_volumes()))):
        if subjects:
            yield "\n  ".join([f"{rules[name].title}:", *subjects, f"fix: {rules[name].fix}"])


def of_package(root: Path, app: str, package: str) -> Detected:
    """Describe the Celery app ``app`` in ``package``, a requirement. A deployment finds its queues.

    Raises:
        BadInputError: ``app`` is missing or invalid, or ``package`` is not a requirement with a version.
    """
    example = 'name both, as in --package "shop[worker]==1.2" --app shop.celery'
    try:
        paths = locations(checked_source(package))
    except ValueError as error:
        raise BadInputError(f"--package: {error}", next_step=example) from None
    if paths:
        raise BadInputError(f"--package {package} is not a package name with a version", next_step=example)
    if not app:
        raise BadInputError("--package needs --app, the name that you use with celery -A", next_step=example)
    return Detected(*_named_app(app, [], root), (), (), *pythons.find(root, root))


def _is_skipped(file: Path, root: Path) -> bool:
    """Return whether ``file``, relative to ``root``, belongs to tests, documentation or examples."""

    def is_nested_package(folder: Path) -> bool:  # such as a Django app named docs
        inside = any((root / candidate / "__init__.py").exists() for candidate in (folder, folder.parent))
        return inside and len(folder.parts) > 1

    return any(map(_NOT_THE_APP.fullmatch, file.parts)) or any(
        _SAMPLES.fullmatch(folder.name) and not is_nested_package(folder) for folder in file.parents
    )


def _parse(path: Path) -> ast.Module | None:
    try:
        code = path.read_bytes()
        with warnings.catch_warnings(action="ignore"):
            return ast.parse(code) if _RELEVANT.search(code) else None
    except OSError, SyntaxError, ValueError:  # such as a template, or the syntax of a newer Python
        return None


def _named_app(app: str, files: list[Path], root: Path) -> tuple[str, Path]:
    try:
        TypeAdapter(AppName).validate_python(app)
    except ValidationError as error:
        raise BadInputError(str(error.errors()[0]["ctx"]["error"])) from None
    module = app.partition(":")[0].replace(".", "/")
    # The last part may be an attribute, as in `main.celery`.
    for name in (module, module.rpartition("/")[0]):
        if paths := [path for path in files if path.match(f"{name}.py") or path.match(f"{name}/__init__.py")]:
            return app, _project_of(min(paths, key=lambda path: len(path.parts)), root, name.split("/")[:1])
    return app, root


def _only_app(modules: Modules, root: Path, unread: list[str], result: Translation) -> tuple[str, Path]:
    nodes = [node for tree in modules.values() for node in ast.walk(tree)]
    makers = _makers(nodes)
    imports = [node for node in nodes if isinstance(node, ast.ImportFrom) and not node.level]
    imported = {(node.module or "").partition(".")[0] for node in imports}
    found = {}
    for path, tree in modules.items():
        for variable in _app_variables(tree, makers):
            folder = _project_of(path, root, imported)
            found[path, variable] = (f"{_module_name(path, folder, imported)}:{variable}", folder)
    if len(found) == 1:
        (((path, variable), (app, folder)),) = found.items()
        unlisted = _unlisted_tasks(modules, path)
        tasks = [_module_name(file, folder, imported) for file in unlisted if file.is_relative_to(folder)]
        if len(tasks) == len(unlisted) == 1 and (alias := _imported_as(modules[unlisted[0]], variable)):
            result.taken.append(
                f"{unlisted[0].relative_to(root)}: `celery_app`, because it defines the tasks"
            )
            return f"{tasks[0]}:{alias}", folder
        if tasks:
            result.omitted.append(
                f"the tasks in {', '.join(tasks)}, unless {app} imports them; if it does not, set"
                " `celery_app` to a module that imports the app and all its tasks"
            )
        return app, folder
    names = ", ".join(f"{name} ({path.relative_to(root)})" for (path, _), (name, _) in found.items())
    problem = f"found several Celery apps: {names}" if found else f"found no Celery app in {root}"
    raise BadInputError(
        "\n  ".join([problem, *unread]),
        next_step="pass the name that you use with celery -A, as in --app mycompany.worker:app;"
        " for an app from PyPI, add --package NAME==VERSION",
    )


def _unlisted_tasks(modules: Modules, app: Path) -> list[Path]:
    """Return the modules with tasks, if the app in the file ``app`` has no visible way to find any."""
    files = []
    for path, tree in modules.items():
        for node in ast.walk(tree):
            if any(_FINDS_TASKS.fullmatch(name) for name in (_name(node), *(key for key, _ in _pairs(node)))):
                return []
            decorators = (getattr(each, "func", each) for each in getattr(node, "decorator_list", ()))
            if {"task", "shared_task"} & {*map(_name, decorators)} and path not in files:
                files.append(path)
    imported = {part for name in _imported_names(ast.walk(modules[app])) for part in name.split(".")}
    is_loaded = any(path == app or imported & {path.stem, path.parent.name} - {*app.parts} for path in files)
    return [] if is_loaded else files


def _imported_as(module: ast.Module, name: str) -> str:
    """Return the variable in which ``module`` has imported ``name`` from another module, or ""."""
    aliases = (alias for node in module.body if isinstance(node, ast.ImportFrom) for alias in node.names)
    return next((alias.asname or name for alias in aliases if alias.name == name), "")


def _imported_names(nodes: Iterable[ast.AST]) -> set[str]:
    imports = [node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)]
    names = {alias.asname or alias.name for node in imports for alias in node.names}
    return names | {getattr(node, "module", None) or "" for node in imports}


def _name(node: ast.AST | None) -> str:
    """Return the name in an expression: "x" for `x`, `a.x`, `"x"` and `a["x"]`, or "" if there is none."""
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name) | ast.Constant(value=str(name)):
            return name
        case ast.Subscript():
            return _name(node.slice)
    return ""


def _makers(nodes: list[ast.AST]) -> set[str]:
    """Return the names of callables that create a Celery app: `Celery`, aliases, subclasses and factories."""
    makers = {"Celery"}
    makers |= {
        node.asname for node in nodes if isinstance(node, ast.alias) and node.name == "Celery" and node.asname
    }
    makers |= {
        node.name for node in nodes if isinstance(node, ast.ClassDef) and makers & {*map(_name, node.bases)}
    }
    for function in nodes:
        if isinstance(function, ast.FunctionDef):
            apps = set(_app_variables(function, makers))
            results = [node.value for node in ast.walk(function) if isinstance(node, ast.Return)]
            if any(_name(result) in apps or _is_app(result, makers) for result in results):
                makers.add(function.name)
    return makers


def _is_app(value: ast.AST | None, makers: set[str]) -> bool:
    if isinstance(value, ast.Subscript):  # the pattern in Flask's documentation
        return (_name(value.value), _name(value)) == ("extensions", "celery")
    return isinstance(value, ast.Call) and _name(value.func) in makers


def _app_variables(scope: ast.AST, makers: set[str]) -> Iterator[str]:
    for node in ast.iter_child_nodes(scope):
        match node:
            case ast.Assign(targets=[ast.Name(id=name), *_]) | ast.AnnAssign(target=ast.Name(id=name)):
                if _is_app(node.value, makers):
                    yield name
            case ast.If() | ast.Try() | ast.With():
                yield from _app_variables(node, makers)


def _project_of(file: Path, root: Path, imported: Collection[str]) -> Path:
    """Return the project that has ``file``. ``imported`` are the top-level names of the app's imports."""

    def is_package(folder: Path) -> bool:  # which may have a module named setup.py
        return (folder / "__init__.py").exists()

    projects = [
        folder
        for folder in file.parents
        if folder.is_relative_to(root) and any((folder / name).exists() for name in PROJECT_FILES)
    ]
    # Some projects have a stray __init__.py at their top, but no module imports them by that name.
    strays = (folder for folder in projects if folder.name not in imported and not is_package(folder.parent))
    return next(chain(filterfalse(is_package, projects), strays), root)


def _module_name(file: Path, folder: Path, imported: set[str]) -> str:
    """Return the dotted module name of ``file`` in the project ``folder``.

    The top-level directory is omitted if it is not a package (such as `src`), or is a Django project's own
    directory, with manage.py. A package that the code imports may have such a module too.
    """
    first, *rest = file.relative_to(folder).with_suffix("").parts
    is_package = first in imported or (folder / first / "__init__.py").exists()
    is_imported = first in imported and not (folder / first / first).is_dir()
    is_root = ((folder / first / "manage.py").exists() and not is_imported) or not is_package
    return ".".join(rest if rest and is_root else [first, *rest]).removesuffix(".__init__")


def _pairs(node: ast.AST) -> list[tuple[str, ast.expr]]:
    """Return the names and values of an assignment, a dictionary or a call's keyword arguments."""
    match node:
        case ast.Assign():
            return [(_name(target), node.value) for target in node.targets]
        case ast.AnnAssign(value=ast.expr() as value):
            return [(_name(node.target), value)]
        case ast.Dict():
            return list(zip(map(_name, node.keys), node.values, strict=True))
        case ast.Call():
            return [(keyword.arg or "", keyword.value) for keyword in node.keywords]
    return []


def _strings(nodes: Iterable[ast.AST]) -> list[str]:
    return [_name(node) for node in nodes if isinstance(node, ast.Constant)]


def _option(node: ast.AST, functions: set[str]) -> list[str]:
    """Return ``[queue]`` if ``node`` calls one of ``functions`` with a literal ``queue=``, else ``[]``."""
    if isinstance(node, ast.Call) and _name(node.func) in functions:
        return _strings(value for key, value in _pairs(node) if key == "queue")
    return []


def _configured_queues(node: ast.AST) -> Iterator[str]:
    yield from _option(node, {"task", "shared_task"})
    for setting, value in _pairs(node):
        if not _QUEUE_SETTING.fullmatch(setting):
            continue
        if setting.lower().endswith("default_queue"):
            yield from _strings([value])
        for inner in ast.walk(value):
            yield from _strings(pair for key, pair in _pairs(inner) if key == "queue")
            if isinstance(inner, ast.Call) and _name(inner.func) == "Queue":
                yield from _strings(inner.args[:1])


def _valid(queues: Iterable[str]) -> tuple[str, ...]:
    names = set()
    for queue in queues:
        with suppress(ValueError):
            names.add(queue_name(queue))
    return tuple(sorted(names))
