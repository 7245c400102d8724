"""Import an app as a worker would, and print its manifest as JSON: task names, queues and settings.

    python -m clusterkit.runtime.release.manifest mycompany.worker:app

A deployment runs this module on each new release, so an app that cannot be imported never reaches a worker.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import inspect
import itertools
import json
import os
import sys
import weakref
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final, TextIO

from celery import signals
from celery.app.defaults import DEFAULTS
from celery.app.trace import task_has_custom
from celery.utils.dispatch import Signal
from celery.worker.control import Panel
from kombu.utils.imports import symbol_by_name

from clusterkit.runtime.compat import versions
from clusterkit.runtime.compat.app import apps
from clusterkit.runtime.compat.app.bindings import DESTINATION, Bindings, UnboundKeyError, UnroutableError
from clusterkit.runtime.compat.worker import async_tasks
from clusterkit.runtime.compute import calls
from clusterkit.runtime.configuration import protect
from clusterkit.runtime.contract import queues
from clusterkit.runtime.core.asyncio import django_threads
from clusterkit.runtime.core.builtin.drill import DRILL
from clusterkit.runtime.core.config import task_keys
from clusterkit.runtime.core.config.app_choices import SCHEDULER_VARIABLE
from clusterkit.runtime.core.config.celery_settings import NO_LOSS
from clusterkit.runtime.core.publish.frames import captured
from clusterkit.runtime.core.publish.producer import CapturableAMQP
from clusterkit.runtime.core.store.connection import without_retries
from clusterkit.runtime.errors import BadInputError, ClusterkitError, report
from clusterkit.runtime.release import import_error
from clusterkit.runtime.release.checks import signatures
from clusterkit.runtime.release.checks.collect import access, choices, facts, processes, settings, source
from clusterkit.runtime.release.checks.collect.schedule import check as check_schedule
from clusterkit.runtime.release.checks.collect.schedule import describe as describe_schedulers
from clusterkit.runtime.release.user_app import load
from clusterkit.runtime.util.memory import resident

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from celery import Celery

    from clusterkit.runtime.contract.manifest import Defect, DefectKind, Manifest

#: A placeholder for the cluster's default queue.
DEFAULT = "(default)"
#: The module prefix of the built-in tasks.
_KIT: Final = "clusterkit.runtime."
_STDOUT, _STDERR = 1, 2
#: The methods that Celery calls on a task, on its `Request` class and on a bootstep.
_HANDLERS: Final = ("before_start", "on_success", "on_retry", "on_failure", "after_return", "on_replace")
_REQUEST_HANDLERS: Final = ("on_accepted", "on_success", "on_retry", "on_failure", "on_timeout")
_STEP_METHODS: Final = ("create", "start", "stop", "close", "terminate", "shutdown")


class _Defects:
    """Collects what cannot work, so that one report can list everything."""

    def __init__(self) -> None:
        self.found: dict[DefectKind, Defect] = {}

    def add(self, kind: DefectKind, subjects: Iterable[str], fix: str = "") -> None:
        for subject in subjects:
            entry = self.found.setdefault(kind, {"subjects": [], "fix": fix})
            entry["subjects"].append(subject)
            entry["fix"] += "" if fix in entry["fix"] else f"; {fix}"

    @contextlib.contextmanager
    def caught(self, kind: DefectKind) -> Iterator[None]:
        try:
            yield
        except BadInputError as error:
            self.add(kind, str(error).split("\n  "), error.next_step)


def manifest(app: Celery, *, with_schedule: bool = True) -> Manifest:
    """Import all task modules of `app`, and describe its tasks, their queues and their defects.

    ``with_schedule`` also checks that the scheduler can load the schedule. The rules of the compatibility
    report (`rules`) judge the result.
    """
    _import_modules(app)
    # The drill tasks depend on the inventory, which can change while the release and its manifest stay.
    names = [name for name in sorted(app.tasks) if not name.startswith(("celery.", DRILL))]
    known = facts.of(app, [name for name in names if not name.startswith("clusterkit.")])
    defects = _Defects()
    _check_tasks(app, defects)
    keyed: list[str] = []
    with defects.caught("options"):
        keyed = [name for name in task_keys.rules_of(app.tasks) if not name.startswith(DRILL)]
    cluster = app.conf.get("clusterkit_cluster_file")
    if with_schedule:
        choice = cluster.app_scheduler if cluster else os.environ.get(SCHEDULER_VARIABLE, "")
        known["schedulers"] = describe_schedulers(app, choice)
        with defects.caught("schedule"):
            check_schedule(app, choice)
    default = app.conf.task_default_queue
    if default in {DEFAULT, DEFAULTS["task_default_queue"]}:  # the second with `celery_settings: stock`
        default = None
    own = apps.own(app)
    bindings = Bindings(own, app.amqp.queues)

    def queue_of(what: str, options: Mapping[str, Any], route: Any) -> str | None:
        with defects.caught("routes"):
            return _queue(bindings, what, options, route)
        return None

    tasks = {name: queue_of(name, *_destination(app, name, {})) or default for name in names}
    entries = dict(_entries(app))
    schedule = {
        name: queue
        for name, entry in entries.items()
        if queues.named(entry.get("options") or {})
        and (queue := queue_of(entry["task"], *_destination(app, entry["task"], entry["options"])))
    }
    routes = {
        f"task_routes {name}": queue for name, route in _routes(app) if (queue := queue_of(name, {}, route))
    }
    scheduled_urgently = {
        entry["task"] for entry in entries.values() if "priority" in (entry.get("options") or {})
    }
    described: Manifest = {
        "tasks": tasks,
        "signatures": signatures.of(app, names, entries),
        "schedule": schedule,
        "named": routes,
        "declared": sorted(bindings.queues.keys() - {DEFAULT}) if own.task_queues else [],
        "default_queue": own.task_default_queue if own.task_default_queue != DEFAULT else None,
        "degraded": versions.degradation(),
        "untested_libraries": versions.untested_libraries(),
        "urgent": [name for name in tasks if _has_priority(app, name) or name in scheduled_urgently],
        "async": {name: queue for name, queue in tasks.items() if async_tasks.is_async(app.tasks[name])},
        "unprefixed": {name: found for name in names if (found := task_keys.unprefixed(app.tasks[name]))},
        "keyed": keyed,
        "defects": defects.found,
        "choices": choices.of(app, entries),
        "memory": resident(os.getpid()),
    }
    described["signatures"]["node_hooks"] = processes.node_hooks(app)
    return known | described


def _import_modules(app: Celery) -> None:
    """Set up Django, if ``app`` uses it, and import the task modules. No server of the cluster need run.

    Raises:
        BadInputError: the app has failed after it tried to use the cluster's result store.
    """
    unsent = captured(app) if isinstance(app.amqp, CapturableAMQP) else contextlib.nullcontext()
    with apps.broker_in_memory(app), unsent, without_retries() as store_errors:
        try:
            with import_error.without_repeats():
                app.loader.import_default_modules()
            app.finalize()  # whose receivers may send tasks too
        except (Exception, SystemExit) as error:
            if not store_errors:
                raise
            raise BadInputError(
                "the app needs the result store while it starts, but a release is imported without that"
                f" store, which also refuses an app's own keys: {import_error.place_of(error)}",
                next_step="give the app its own result backend, and set `result_backend: app`",
            ) from error


def _entries(app: Celery) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the entries of the schedule, except those too malformed to read. Those are a defect."""
    for name, given in app.conf.beat_schedule.items():
        with contextlib.suppress(TypeError, ValueError):
            entry = dict(given)
            if isinstance(entry.get("task"), str) and isinstance(entry.get("options") or {}, Mapping):
                yield name, entry


def _modules(app: Celery) -> set[str]:
    return {type(task).__module__ for name, task in app.tasks.items() if not name.startswith("celery.")}


def _check_tasks(app: Celery, defects: _Defects) -> None:
    """Add the tasks and handlers that are defined in a way that workers cannot run to ``defects``."""
    # A cluster of servers alone imports only Flower's app, and the executor calls plain functions.
    needs_tasks = not (hasattr(app, "clusterkit_tool") or app.conf.get(calls.SETTING))
    if needs_tasks and all(module.startswith(_KIT) for module in _modules(app)):
        defects.add("no_tasks", [f"Celery({app.main!r})"])
    for name, task in sorted(app.tasks.items()):
        if inspect.isasyncgenfunction(_entry_point(task)):
            defects.add("bodies", [f"{name}: async generator"])
        if inspect.isgeneratorfunction(_entry_point(task)):
            defects.add("bodies", [f"{name}: generator"])
        if inspect.iscoroutinefunction(type(task).__call__):
            defects.add("bodies", [f"{name}: async def __call__"])
        returns = getattr(task, async_tasks.RUN_RETURNS, None)
        if returns not in (None, async_tasks.RESULT, async_tasks.COROUTINE):
            defects.add(
                "options",
                [f"task {name} has an invalid {async_tasks.RUN_RETURNS}: {returns!r}"],
                f"use {async_tasks.RESULT!r} or {async_tasks.COROUTINE!r}; see docs/howto/pools.md",
            )
        elif not versions.DEGRADED and async_tasks.is_async(task) and not async_tasks.is_replaceable(task):
            defects.add("early_tasks", [name])
    defects.add("handlers", _async_handlers(app))
    with defects.caught("options"):
        django_threads.limit_of(app)


def _async_handlers(app: Celery) -> list[str]:
    """Return the `async def` functions of `app` that Celery would call but never await."""
    methods: list[tuple[str, Any, tuple[str, ...]]] = [
        (name, task, _HANDLERS) for name, task in app.tasks.items()
    ]
    methods += [
        (f"{name}.Request", symbol_by_name(task.Request), _REQUEST_HANDLERS)
        for name, task in app.tasks.items()
    ]
    methods += [
        (getattr(step, "name", step), step, _STEP_METHODS) for steps in app.steps.values() for step in steps
    ]
    functions = [
        (f"{owner}.{name}", getattr(method, name, None)) for owner, method, names in methods for name in names
    ]
    functions += [(f"control command {name}", command) for name, command in Panel.data.items()]
    for signal in (*vars(signals).values(), *vars(app).values()):
        for _, receiver in signal.receivers if isinstance(signal, Signal) else ():
            function = receiver() if isinstance(receiver, weakref.ref) else receiver
            functions.append(
                (f"{getattr(function, '__qualname__', function)}, a receiver of {signal.name}", function)
            )
    # The tasks of one base class share its method, which needs only one fix.
    places: dict[tuple[str, object], list[str]] = {}
    for name, function in sorted(functions, key=lambda pair: (pair[0].startswith("celery."), pair[0])):
        if inspect.iscoroutinefunction(function):
            code = getattr(inspect.unwrap(function), "__code__", None)
            place = (
                f"{code.co_filename.rpartition('site-packages/')[2]}:{code.co_firstlineno}: " if code else ""
            )
            places.setdefault((place, code or name), []).append(name)
    return [
        place + first + (f", and {len(others)} more" if others else "")
        for (place, _), (first, *others) in places.items()
    ]


def _entry_point(task: Any) -> Any:
    """Return the first function in the user's code that runs when a worker calls `task`.

    Only Celery's own wrappers (`autoretry_for`, `pydantic`) are skipped. The user's decorators and `__call__`
    are not skipped, because they may run a generator or coroutine themselves.
    """
    function = task.__call__ if task_has_custom(task, "__call__") else task.run
    return inspect.unwrap(
        function,
        stop=lambda function: (
            not getattr(function, "__globals__", {}).get("__name__", "").startswith("celery.")
        ),
    )


def _destination(app: Celery, name: str, options: Mapping[str, Any]) -> tuple[dict[str, Any], Any]:
    """Return the routing options and the route of a call of task `name` with `options`."""
    task = app.tasks.get(name)
    own = {option: getattr(task, option, None) for option in DESTINATION}
    return {**own, **options}, app.amqp.router.lookup_route(name, (), {}, {}, task)


def _queue(bindings: Bindings, what: str, options: Mapping[str, Any], route: Any) -> str | None:
    try:
        queue = bindings.resolve(options, route)
    except UnboundKeyError:  # each call may pass its own routing key
        return None
    except UnroutableError as error:
        raise BadInputError(f"cannot route {what}: {error.problem}", next_step=error.next_step) from None
    return None if queue == DEFAULT else queue  # the app may have copied `task_default_queue`


def _has_priority(app: Celery, name: str) -> bool:
    task = app.tasks[name]
    route = app.amqp.router.lookup_route(name, (), {}, {}, task)  # a queue's name, or options
    return task.priority is not None or (isinstance(route, Mapping) and "priority" in route)


def _routes(app: Celery) -> Iterator[tuple[str, Any]]:
    given = app.conf.task_routes or ()
    for routes in given if isinstance(given, (list, tuple)) else [given]:
        if isinstance(routes, (Mapping, list, tuple)):
            yield from dict(routes).items()


def _inspect_app(name: str, *, with_schedule: bool) -> Manifest:
    """Import the app `name`. Return its tasks, its queues and its own settings."""
    app = load(name)
    apps.load_configuration(app)
    if not app.conf.get("clusterkit_cluster_file"):  # as in an image
        protect(app)
    described = manifest(app, with_schedule=with_schedule)
    if (queue := apps.own(app).task_default_queue) != DEFAULTS["task_default_queue"]:
        described["named"]["task_default_queue"] = queue
    modules = [name.partition(":")[0], *_modules(app)]
    described["source"] = source.of(modules)
    described["random_generators"] = processes.random_generators(modules)
    queues_of = (
        described["tasks"].values(),
        described["schedule"].values(),
        described["named"].values(),
        described["declared"],
    )
    described |= access.of(app, itertools.chain(*queues_of))
    return described | settings.of(app, described["tasks"])


def without_scans(app: Celery) -> Manifest:
    """Return the tasks, queues and settings of ``app``, without the slow scans of its source and objects."""
    apps.load_configuration(app)
    described = manifest(app)
    return described | settings.of(app, described["tasks"])


def load_or_exit(name: str, *, with_schedule: bool = True) -> Manifest:
    """Return the manifest of the app ``name``, or exit with the reason."""
    atexit.register(gc.freeze)  # skips the collection at exit
    os.environ.setdefault("HOME", os.path.expanduser("~"))  # noqa: PTH111 - Path needs a passwd entry
    NO_LOSS["task_default_queue"] = DEFAULT  # where there is no cluster file, as in an image
    try:
        described = _inspect_app(name, with_schedule=with_schedule)
    except ClusterkitError as error:
        sys.exit(report(error))
    except Exception as error:  # noqa: BLE001 - the app's code may raise anything
        sys.exit(import_error.shortened(error) + import_error.summary(error))
    return described


def own_output() -> TextIO:
    """Return standard output, and redirect the app's output to standard error, to keep the JSON valid."""
    output = os.fdopen(os.dup(_STDOUT), "w")
    os.dup2(_STDERR, _STDOUT)
    return output


def main() -> None:
    """Print the task names, queues and settings of the app named on the command line, as JSON."""
    if len(sys.argv) != 2:  # noqa: PLR2004 - the program and the app
        sys.exit("usage: python -m clusterkit.runtime.release.manifest MODULE:APP")
    with own_output() as output:
        json.dump(load_or_exit(sys.argv[1]), output, indent=1)


if __name__ == "__main__":
    main()
