"""Translate the services that a project declares into inventory keys, and record each source and omission."""

import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final  # noqa: TID251
lazy from collections.abc import Callable

from pydantic import TypeAdapter

from clusterkit.ops.inventory import env_files, rules
from clusterkit.ops.inventory.app_variables import REMAP_SIGTERM_EFFECT, Environment
from clusterkit.ops.inventory.loader import SECRETS_FILE
from clusterkit.ops.inventory.model.cluster import LOCAL_STOP_TIMEOUT
from clusterkit.ops.inventory.model.fields import AppName, Scheduler, queue_name
from clusterkit.ops.inventory.model.workers import WorkerNode
from clusterkit.runtime.errors import BadInputError
lazy from clusterkit.ops.build.declared.shell import Command

if TYPE_CHECKING:  # a dataclass would resolve these imports if they were lazy
    from clusterkit.ops.build.declared.services import Service, Variable


def _bounds(autoscale: str) -> dict[str, int]:
    sizes = [int(size) for size in autoscale.split(",")]
    return {"min": max(min(sizes), 1) if len(sizes) > 1 else 1, "max": max(sizes)}


#: An option of `celery worker` -> the worker node's key, and the conversion. Later ones depend on the pool.
_KEYS: Final[frozendict[str, tuple[str, Callable[[str], Any]]]] = frozendict(
    {
        "queues": ("queues", lambda text: list(dict.fromkeys(map(queue_name, text.split(","))))),
        "pool": ("pool", lambda text: text.replace("processes", "prefork")),
        "concurrency": ("concurrency", lambda text: "auto" if text in {"auto", "0"} else int(text)),
        "autoscale": ("concurrency", _bounds),
        "max_memory_per_child": ("max_memory_per_child", "{}K".format),
        **{
            key: (key, int)
            for key in ("prefetch_multiplier", "time_limit", "soft_time_limit", "max_tasks_per_child")
        },
    }
)
#: Options that are read elsewhere, or whose job the cluster does by itself.
_COVERED: Final = {
    "app",
    "scheduler",
    "beat",
    "hostname",
    "task_events",
    "pidfile",
    "broker",
    "result_backend",
}
#: The cluster's own scheduler does the job of these, and has more guarantees than a class that is named.
_BUILT_IN: Final = re.compile(r"django|(celery\.beat|django_celery_beat|redbeat)[.:].*")


@dataclass
class Translation:
    """The inventory keys that a project's files yield. ``worker`` is the first worker, or its `stand_in`."""

    app: str = ""
    worker: Service | None = None
    nodes: list[dict[str, Any]] = field(default_factory=list)
    scheduler: str = ""
    runs_redbeat: bool = False
    stop_timeout: int = 0
    networks: list[str] = field(default_factory=list)
    env_files: list[str] = field(default_factory=list)
    environment: dict[str, str] = field(default_factory=dict)
    secrets: dict[str, str] = field(default_factory=dict, repr=False)
    """The values of the secrets of the cluster and of its nodes."""
    common_secrets: list[str] = field(default_factory=list)
    node_variables: dict[str, dict[str, Any]] = field(default_factory=dict)
    """The keys `environment` and `secrets` of each node that has its own variables."""
    dependencies: dict[str, list[str]] = field(default_factory=dict)
    """The keys `dependency_groups` and `dependency_files`, and the extras for `app_source`."""
    migrations: dict[str, str] = field(default_factory=dict)
    """Each migration command of any service -> its place."""
    is_borrowed: bool = False
    """Whether the keys are for production, but come from a file that may be for development."""
    unset: list[str] = field(default_factory=list)
    """The variables that production does not get, because their values may be meant for development."""
    taken: list[str] = field(default_factory=list)
    omitted: list[str] = field(default_factory=list)


def translate(declared: list[Service], app: str) -> Translation:
    """Translate the ``declared`` services of one file. ``app`` is the user's choice, or "".

    Raises:
        BadInputError: the workers run several apps, and ``app`` is empty.
    """
    result = Translation(app)
    result.migrations = {text: place for service in declared for text, place in service.migrations.items()}
    commands = [(service, command) for service in declared for command in service.commands]
    result.omitted += unread(declared)
    apps = {
        _app(service, command): command.place for service, command in commands if command.name == "worker"
    }
    apps.pop("", None)
    packages = {_package(name) for name in apps}
    if apps and not app:
        if len(packages) > 1:
            names = ", ".join(f"{name} ({place})" for name, place in apps.items())
            raise BadInputError(
                f"the workers run several Celery apps: {names}", next_step="choose one with --app"
            )
        result.app = next(iter(apps))
        result.taken.append(f"{apps[result.app]}: the app {result.app}")
    services = []
    workers: dict[str, Service] = {}
    for service, command in sorted(commands, key=lambda pair: pair[1].name != "worker"):
        if len(packages) > 1 and _package(_app(service, command)) != _package(result.app):
            result.omitted.append(f"{command.place}: {service.name} runs another app")
        elif doubt := _doubt(service, command, commands):
            result.omitted.append(
                f"{command.place}: {doubt}; if you need it, add it and its variables by hand"
            )
        elif command.name != "flower":
            _add_command(result, service, command)
            workers |= {node["name"]: service for node in result.nodes[len(workers) :]}
            services.append(service)
            result.omitted += service.omitted
    if not services and (web := stand_in(declared)):
        services.append(web)
        result.omitted += web.omitted
    _add_stop_timeout(result, services)
    # The workers reach the database on their own networks, and the producers reach the broker on its.
    brokers = [each for each in declared if re.search("rabbitmq|redis|valkey", each.image.base)]
    result.networks = sorted({name for each in (*services, *brokers) for name in each.networks} - {"default"})
    if services:
        result.worker = services[0]
        _add_variables(result, workers or {"": services[0]}, services)
    result.omitted = list(dict.fromkeys(result.omitted))
    return result


def stand_in(declared: list[Service]) -> Service | None:
    """Return the likeliest worker among the services that build a Python image, unless one runs a worker."""
    if any(service.is_worker for service in declared):
        return None
    built = [each for each in declared if each.is_enabled and each.image.python and each.image.runs]
    return min(built, key=lambda each: "worker" not in each.name.lower(), default=None)


def unread(declared: list[Service]) -> list[str]:
    """Describe the commands that seem to run Celery, but gave no worker node."""
    return [
        f"{place}: cannot tell whether `{service.name}` starts a worker; if so, add it to `worker_nodes`"
        for service in declared
        # Flower's services often wait with `celery inspect`.
        if all(command.name != "flower" for command in service.commands)
        for place in service.unread
    ]


def _add_stop_timeout(result: Translation, services: list[Service]) -> None:
    if periods := [each.grace_period for each in services if each.is_worker and each.grace_period]:
        seconds, place = max(periods)
        if seconds > LOCAL_STOP_TIMEOUT:
            result.stop_timeout = seconds
            result.taken.append(f"{place}: the longest grace period, as `stop_timeout: {seconds}`")
        else:
            result.omitted.append(f"{place}: `stop_grace_period`; tasks get {LOCAL_STOP_TIMEOUT} s to finish")


def _doubt(service: Service, command: Command, commands: list[tuple[Service, Command]]) -> str:
    """Return why ``service`` may not run ``command``, or "". ``commands`` are those of all services."""
    if not service.is_enabled:
        return f"{service.name}, whose Compose profile is not in the COMPOSE_PROFILES of .env"
    if command.name == "worker" and command.is_conditional:
        queues = {each.options.get("queues") for each in service.commands if each.name == "worker"}
        users = {user.name for user, each in commands if each.place == command.place and user.is_enabled}
        if len(queues) > 1 or len(users) > 1:
            names = " or ".join(f"`{name}`" for name in sorted(users))
            return f"a Celery worker behind a shell condition; cannot tell if the service {names} starts it"
    return ""


def _is_valid(kind: Any, value: object) -> bool:
    try:
        TypeAdapter(kind).validate_python(value)
    except ValueError:
        return False
    return True


def _app(service: Service, command: Command) -> str:
    variable = service.variables.get("CELERY_APP")
    name = command.options.get("app") or (variable.value if variable else "")
    return name if _is_valid(AppName, name) else ""


def _package(app: str) -> str:
    return re.split("[.:]", app)[0]


def _add_command(result: Translation, service: Service, command: Command) -> None:
    options = command.options
    unused = options.keys() - _COVERED
    if str(options.get("loglevel")).lower() == "info":  # the level of the cluster's services
        unused.remove("loglevel")
    if scheduler := options.get("scheduler"):
        if _BUILT_IN.fullmatch(scheduler):
            result.taken.append(f"{command.place}: the scheduler {scheduler}, which needs no key")
            result.runs_redbeat |= scheduler.startswith("redbeat")
        elif _is_valid(Scheduler, scheduler):
            result.scheduler = scheduler
            result.taken.append(f"{command.place}: the scheduler {scheduler}")
        else:
            unused.add("scheduler")
    if command.name == "worker":
        name = re.sub(r"[^a-z0-9_-]", "-", service.name.lower()).lstrip("0123456789_-")[:36] or "worker"
        node, used = _node(options)
        namesakes = [other for other in result.nodes if other["name"] == name]
        if any(other.get("queues") == node.get("queues") for other in namesakes):  # as in an `else` branch
            result.omitted.append(f"{command.place}: another worker of {service.name} for the same queues")
            return
        unused -= used
        name = f"{name}-{len(result.nodes) + 1}" if namesakes else name
        result.nodes.append({"name": name, **node})
        if "autoscale" in used:
            result.omitted.append(
                f"{command.place}: --autoscale for `compose`, which runs the maximum instead"
            )
        details = [f"{option.replace('_', ' ')} {options[option]}" for option in _KEYS if option in used]
        result.taken.append(f"{command.place}: " + "; ".join([f"the worker node {name}", *details]))
    if unused:
        names = (
            "options in a variable" if env_files.UNKNOWN in key else f"--{key.replace('_', '-')}"
            for key in sorted(unused)
        )
        result.omitted.append(f"{command.place}: {', '.join(names)}")


def _node(options: dict[str, Any]) -> tuple[dict[str, Any], set[str]]:
    """Return a worker node's keys, and the ``options`` that they came from. Invalid values are left out."""
    node: dict[str, Any] = {}
    used = set()
    for option, (key, convert) in _KEYS.items():
        try:
            candidate = node | {key: convert(options[option] or "")}
        except KeyError, ValueError:
            continue
        if _is_valid(WorkerNode, {"name": "node", **candidate}) and not rules.node_problems(candidate):
            node = candidate
            used.add(option)
    return node, used


def _add_variables(result: Translation, workers: dict[str, Service], services: list[Service]) -> None:
    """Give the cluster the variables that all ``workers`` (by node name) share, and each node its own."""
    worker = services[0]
    result.env_files = [
        name for name in worker.env_files if all(name in each.env_files for each in workers.values())
    ]
    result.taken += [f"{name}: all its variables, as `env_file`" for name in result.env_files]
    in_files = {name: value for file in result.env_files for name, value in worker.env_files[file].items()}
    shared = set.intersection(*map(_values, workers.values()))
    common = {name: each for name, each in worker.variables.items() if (name, each.value) in shared}
    for service in workers.values():  # a value is private if it is private in any service
        common |= {
            name: each for name, each in service.variables.items() if name in common and not each.is_public
        }
    result.environment, result.common_secrets = _sort_variables(result, common, in_files, "")
    for node, service in workers.items():
        own = {name: variable for name, variable in service.variables.items() if name not in common}
        environment, secrets = _sort_variables(result, own, in_files, f", only for the node {node}")
        keys = {"environment": environment, "secrets": {name: {"file": SECRETS_FILE} for name in secrets}}
        if environment or secrets:
            result.node_variables[node] = {key: value for key, value in keys.items() if value}
    for service in services:
        if service not in workers.values() and (
            names := sorted(name for name, _ in _values(service) - shared)
        ):
            result.omitted.append(
                f"{service.name}: its own values of {', '.join(names)}; the scheduler gets only the top-level"
                " `environment` and, for passwords and tokens, `secrets`"
            )
    if result.secrets:
        result.taken.append(f"{SECRETS_FILE} has copies of the secrets; it does not follow later changes")
    if worker.image.installs_packages:
        result.omitted.append(
            f"{worker.image_place}: the system packages that it installs; list those that tasks need"
            " in `system_packages`"
        )


def _values(service: Service) -> set[tuple[str, str]]:
    return {(name, variable.value) for name, variable in service.variables.items()}


def _sort_variables(
    result: Translation, variables: dict[str, Variable], in_files: dict[str, str], scope: str
) -> tuple[dict[str, str], list[str]]:
    """Return the plain ``variables`` and the names of the secret ones, except what ``in_files`` provides."""
    environment = {}
    secrets = []
    taken: dict[str, list[str]] = {}
    for name, (value, place, is_public) in variables.items():
        if in_files.get(name) == value and env_files.is_passed(name):
            continue
        if name == "REMAP_SIGTERM":
            result.omitted.append(f"{place}: {name}, which {REMAP_SIGTERM_EFFECT}")
        elif env_files.UNKNOWN in value:
            result.omitted.append(f"{place}: {name}, whose value is not known without running the project")
        elif not (env_files.is_passed(name) and _is_valid(Environment, {name: value})):
            result.omitted.append(f"{place}: {name}, which is reserved or invalid")
        elif env_files.SWITCH.fullmatch(value) or (is_public and not env_files.looks_secret(name, value)):
            environment[name] = value
            taken.setdefault(place, []).append(name)
        elif result.secrets.setdefault(name, value) == value:
            secrets.append(name)
            taken.setdefault(place, []).append(f"{name} (as a secret)")
        else:
            result.omitted.append(
                f"{place}: {name}{scope}; {SECRETS_FILE} has another node's value, so name another source in"
                " this node's `secrets`"
            )
    result.taken += [f"{place}: {', '.join(names)}{scope}" for place, names in taken.items()]
    return environment, secrets
