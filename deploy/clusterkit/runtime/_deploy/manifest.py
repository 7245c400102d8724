"""What a release has to offer: its task names and where they go.

``python -m clusterkit.runtime.manifest mycompany.worker:app`` imports the app as a worker would and
prints JSON. A second argument says where the app's outbox is, if it has one. The deployment runs it in a new
release before anything is switched to it, so an app that cannot be imported never reaches a worker; clients
and the release gate read the names.
"""

from __future__ import annotations

import atexit
import gc
import inspect
import json
import os
import sys
from collections.abc import Mapping
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from celery.app.defaults import DEFAULTS
from celery.app.trace import task_has_custom
from celery.app.utils import find_app

import clusterkit.runtime
from clusterkit.runtime._builtin.drill import DRILL
from clusterkit.runtime._config import overridden_settings, queues
from clusterkit.runtime._config.no_loss import NO_LOSS
from clusterkit.runtime._setup import protect
from clusterkit.runtime._util.memory import resident
from clusterkit.runtime.errors import BadInputError, ClusterkitError, report
from clusterkit.runtime.outbox import database

if TYPE_CHECKING:
    from collections.abc import Iterator

    from celery import Celery

#: Stands for the cluster's default queue.
DEFAULT = "(default)"
#: Where the kit's own tasks are, which every app has.
_KIT: Final = "clusterkit.runtime."
_ARGUMENTS: Final = (2, 3)
_STDOUT, _STDERR = 1, 2


def manifest(app: Celery) -> dict[str, Any]:
    """Return what an app has to offer and needs, with all its task modules imported.

    ``tasks`` has the queues by task name, None for the cluster's default; ``schedule`` those by entry of the
    schedule, if it names one; ``named`` those by the setting that names them. ``urgent`` are the tasks with a
    priority, of their own or by a route. ``memory`` is what the process has by now, in KiB: a worker's
    processes have about that much before they run anything.

    Raises:
        BadInputError: it has no task of its own, nobody called `configure`, or a task is an `async def` or a
            generator function.
    """
    app.loader.import_default_modules()
    app.finalize()
    _check(app)
    _check_bodies_run(app)
    default = app.conf.task_default_queue
    if default in {DEFAULT, DEFAULTS["task_default_queue"]}:  # the second with `celery_settings: stock`
        default = None
    # The drill task depends on the inventory, which can change while the release and its manifest stay.
    names = [name for name in sorted(app.tasks) if not name.startswith("celery.") and name != DRILL]
    tasks = {name: _queue(app, name) or default for name in names}
    options = {name: dict(entry).get("options") or {} for name, entry in app.conf.beat_schedule.items()}
    schedule = {name: queue for name, given in options.items() if (queue := queues.named(given))}
    routes = {f"task_routes {name}": queue for name, route in _routes(app) if (queue := queues.named(route))}
    return {
        "tasks": tasks,
        "schedule": schedule,
        "named": routes,
        "urgent": [name for name in tasks if _has_priority(app, name)],
        "memory": resident(os.getpid()),
    }


def _check(app: Celery) -> None:
    modules = {type(task).__module__ for name, task in app.tasks.items() if not name.startswith("celery.")}
    if not any(module.startswith(_KIT) for module in modules):
        raise BadInputError(
            f"the app {app.main} is not configured for a cluster",
            next_step="add the line configure(app): docs/howto/bring-your-own-app.md",
        )
    if all(module.startswith(_KIT) for module in modules):
        raise BadInputError(
            f"the app {app.main} has no task of its own",
            next_step="name the modules with its tasks: Celery(..., include=[...]) or autodiscover_tasks()",
        )


def _check_bodies_run(app: Celery) -> None:
    """Refuse tasks whose call only creates a coroutine or a generator: Celery never runs their bodies."""
    kinds = {
        "async def": inspect.iscoroutinefunction,
        "async generator": inspect.isasyncgenfunction,
        "generator": inspect.isgeneratorfunction,
    }
    found = [
        f"{name}: {kind}"
        for name, task in sorted(app.tasks.items())
        for kind, matches in kinds.items()
        if matches(_called(task))
    ]
    if found:
        raise BadInputError(
            "\n  ".join(["Celery would never run the body of these tasks:", *found]),
            next_step="make each a plain function: call asyncio.run(...) in it, or return a list",
        )


def _called(task: Any) -> Any:
    """Return the app's outermost function that a worker calls to run ``task``.

    Only Celery's own wrappers (`autoretry_for`, `pydantic`) are skipped. A wrapper or a `__call__` of the app
    may run the coroutine; if it does not, the task fails in the worker (`worker.failures`).
    """
    function = task.__call__ if task_has_custom(task, "__call__") else task.run
    return inspect.unwrap(
        function,
        stop=lambda one: not getattr(one, "__globals__", {}).get("__name__", "").startswith("celery."),
    )


def _queue(app: Celery, name: str) -> str | None:
    """Return the queue that the task itself names, else the one that the app's routes name, else None.

    Celery takes them in this order (`celery.app.routes.Router.route`).
    """
    task = app.tasks[name]
    own = {option: getattr(task, option, None) for option in ("queue", "routing_key", "exchange")}
    return queues.named(own) or queues.named(app.amqp.router.lookup_route(name, (), {}, {}, task) or {})


def _has_priority(app: Celery, name: str) -> bool:
    task = app.tasks[name]
    route = app.amqp.router.lookup_route(name, (), {}, {}, task)  # a queue's name, or options
    return task.priority is not None or (isinstance(route, Mapping) and "priority" in route)


def _routes(app: Celery) -> Iterator[tuple[str, Any]]:
    """Yield the patterns in the app's `task_routes` with their routes; what is a function has none."""
    given = app.conf.task_routes or ()
    for routes in given if isinstance(given, (list, tuple)) else [given]:
        if isinstance(routes, (Mapping, list, tuple)):
            yield from dict(routes).items()


def _own_settings(name: str) -> dict[str, str]:
    """Return what the app's settings say without the kit; this process is of no other use."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    for output in (_STDOUT, _STDERR):  # the other import says it
        os.dup2(nowhere, output)
    clusterkit.runtime.configure = lambda app: app
    return overridden_settings.said(find_app(name))


def _look(name: str) -> dict[str, Any]:
    """Import the app called ``name``, and return its manifest with the ``settings`` that do not count.

    It is imported twice, first in a process that ends with what this took of memory.
    """
    with ProcessPoolExecutor(1, get_context("fork")) as other:
        own = other.submit(_own_settings, name)
    try:
        app = find_app(name)
    except SystemExit as error:
        raise BadInputError(f"the app {name} ends the process that imports it (exit {error.code})") from error
    if not app.conf.get("clusterkit_cluster_file"):  # as in an image
        protect(app)
    found = manifest(app)
    settings = {} if own.exception() else own.result()
    if queue := settings.get("task_default_queue"):
        found["named"]["task_default_queue"] = queue
    return {**found, "settings": overridden_settings.replaced(settings, app)}


def main() -> None:
    """Print the manifest of the app named on the command line."""
    if len(sys.argv) not in _ARGUMENTS:
        sys.exit("usage: python -m clusterkit.runtime.manifest MODULE:APP [OUTBOX]")
    atexit.register(gc.freeze)  # skips the collection at exit
    os.environ.setdefault("HOME", str(Path("~").expanduser()))  # services have one
    NO_LOSS["task_default_queue"] = DEFAULT  # where there is no cluster file, as in an image
    # What the app and its programs print goes to standard error: standard output is the manifest's alone.
    with os.fdopen(os.dup(_STDOUT), "w") as output:
        os.dup2(_STDERR, _STDOUT)
        try:
            found = _look(sys.argv[1])
            for outbox in sys.argv[2:]:
                database.find(outbox)
            json.dump(found, output, indent=1)
        except ClusterkitError as error:
            sys.exit(report(error))
