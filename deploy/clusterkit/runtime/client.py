"""What a script needs to submit tasks to a cluster: connect, wait, and errors that say what to do.

app = client.connect(cluster="local")
result = app.send_task("tasks.compute.fibonacci", [30])
print(client.wait(result, timeout=60))
"""

from __future__ import annotations

import argparse
import difflib
import json
import os
import stat
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import celery.exceptions
import redis.exceptions
from amqp.exceptions import AccessRefused, ChannelError
from celery import Celery
from celery.result import AsyncResult, GroupResult, ResultSet
from kombu.exceptions import OperationalError

from clusterkit.runtime import configure
from clusterkit.runtime._config.cluster_file import (
    CONFIG_VARIABLE,
    DEFAULT_CLUSTER,
    STATE_DIRECTORY,
    ClusterFile,
)
from clusterkit.runtime._publish import connecting
from clusterkit.runtime._setup import join
from clusterkit.runtime._store import backend
from clusterkit.runtime._util.pipes import is_read
from clusterkit.runtime.errors import (
    BadInputError,
    ClusterkitError,
    ClusterUnreachableError,
    InterruptedByUserError,
    NoClusterError,
    RefusedError,
    TaskFailedError,
    UnknownTaskError,
    WaitTimeoutError,
    report,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from kombu import Connection

#: Seconds between two looks at a result that is not there yet.
POLL_INTERVAL = 0.1
#: Seconds between checks of whether a task before a group has failed.
_PREDECESSOR_INTERVAL = 1.0


class ScriptApp(Celery):
    """An app without tasks: it sends them by name, so it cannot know which ignore their results."""

    #: Also of those that a worker sends for it, such as the last of a chain (``base.ignored``).
    asks_for_results = True

    def send_task(self, name: str, *args: Any, **options: Any) -> AsyncResult:
        """Send a task, whose result is kept unless ``ignore_result`` is given: somebody may wait for it."""
        return super().send_task(name, *args, **{"ignore_result": False, **options})


def connect(
    app: Celery | None = None,
    cluster: str | None = None,
    *,
    path: Path | None = None,
    timeout: float = 5.0,
) -> Celery:
    """Point ``app`` (or a ``ScriptApp``) at a cluster and check that its broker and result store answer.

    ``cluster`` is a name, ``path`` a cluster file to use instead of that cluster's client file. Without
    either it is the file in ``$CLUSTERKIT_CONFIG``, or else the cluster ``$CLUSTER`` or ``local``.
    ``timeout`` is in seconds for each of the two.

    Raises:
        NoClusterError: no such cluster was brought up from this checkout.
        ClusterUnreachableError: the broker or the result store did not answer.
    """
    named = path or (None if cluster else os.environ.get(CONFIG_VARIABLE))
    file = ClusterFile.load(named or find_file(cluster or os.environ.get("CLUSTER") or DEFAULT_CLUSTER))
    if app:
        _check_tasks(app, file)
    app = join(app or configure(ScriptApp("client")), file)
    app.set_current()
    app.set_default()
    connected(app, file, timeout).release()
    _check_result_store(file, timeout)
    return app


def _check_tasks(app: Celery, file: ClusterFile) -> None:
    """Raise if nothing of ``app`` runs on the cluster: its tasks would wait for ever."""
    app.loader.import_default_modules()
    own = {name for name in app.tasks if not name.startswith(("celery.", "clusterkit."))}
    if own and not own & file.tasks.keys():
        raise UnknownTaskError(
            f"cluster {file.cluster!r} runs the app {file.celery_app}, which has none of the tasks"
            f" of this script ({', '.join(sorted(own)[:3])}, ...)",
            next_step="python3 clients/submit.py --list lists what it has",
        )


def find_file(cluster: str) -> Path:
    """Return the client file of ``cluster``, looked for upwards from here and from the script.

    Raises:
        NoClusterError: it is in neither place, or another user could have written the first one found.
    """
    starts = (Path.cwd(), Path(sys.argv[0]).resolve().parent)
    for directory in dict.fromkeys(folder for start in starts for folder in (start, *start.parents)):
        path = directory / STATE_DIRECTORY / Path(cluster).name / "client.json"
        if os.path.exists(path):  # noqa: PTH110 - Path.exists raises below another user's private directory
            _check_trusted(path)
            return path
    raise NoClusterError(
        f"there is no running cluster {cluster!r} here",
        next_step=f"make cluster-up CLUSTER={cluster}, or name another with --cluster; on another machine set"
        f" {CONFIG_VARIABLE} to a producer's file",
    )


def _check_trusted(file: Path) -> None:
    """Refuse a client file that another user could have planted, as in ``/tmp``: it names the broker."""
    for path in (file.parent.parent, file.parent, file):
        found = path.stat()
        if not {found.st_uid, path.lstat().st_uid} <= {os.geteuid(), 0}:
            reason = "belongs to another user"
        elif found.st_mode & stat.S_IWOTH or (found.st_mode & stat.S_IWGRP and not _has_private_group(found)):
            reason = "is writable by other users"
        else:
            continue
        raise NoClusterError(
            f"the client file {file} is not trusted: {path} {reason}",
            next_step=f"correct its owner or mode (chmod go-w), or name the file in {CONFIG_VARIABLE}",
        )


def _has_private_group(found: os.stat_result) -> bool:
    """Return whether a file's group is its owner's private group, which umask 002 gives write access."""
    import grp  # noqa: PLC0415 - not on Windows, where a producer may import this module
    import pwd  # noqa: PLC0415

    try:
        user, group = pwd.getpwuid(found.st_uid), grp.getgrgid(found.st_gid)
    except KeyError:
        return False
    return group.gr_gid == user.pw_gid and {group.gr_name, *group.gr_mem} == {user.pw_name}


def connected(app: Celery, file: ClusterFile, timeout: float) -> Connection:
    """Return a connection to the broker that ``app`` was pointed at by ``file``, made within ``timeout`` s.

    Raises:
        ClusterUnreachableError: the broker did not answer, or refused the credentials.
    """
    deadline = time.monotonic() + timeout
    connection = app.connection_for_write(connect_timeout=timeout)
    connection.connect_timeout = timeout / (len(connection.alt) or 1)  # the first of the brokers may hang
    where = f"the broker of cluster {file.cluster!r} at {connection.hostname}:{connection.port}"
    try:
        connecting.connect(connection, timeout)
    except AccessRefused as error:
        connection.collect()
        raise ClusterUnreachableError(f"{where} refused our credentials", next_step=file.renewal) from error
    except (OSError, OperationalError) as error:
        connection.collect()  # whatever state it is in, without waiting
        waited = timeout - max(deadline - time.monotonic(), 0)
        raise ClusterUnreachableError(
            f"{where} did not answer within {waited:.1f} s: {error}", next_step=_look(file.cluster)
        ) from error
    if transport := getattr(connection.connection, "transport", None):  # kombu's in memory has none
        transport.sock.settimeout(timeout)  # with TLS it is still what connecting may take (py-amqp #474)
    return connection


def _check_result_store(file: ClusterFile, timeout: float) -> None:
    try:
        backend.ping(file, timeout)
    except redis.exceptions.RedisError as error:
        raise ClusterUnreachableError(
            f"the result store of cluster {file.cluster!r} at {backend.describe(file)}"
            f" did not answer: {error}",
            next_step=_look(file.cluster),
        ) from error


def _look(cluster: str) -> str:
    return f"make cluster-status CLUSTER={cluster}; make cluster-up CLUSTER={cluster} starts what is down"


def _make(target: str, app: Celery) -> str:
    file: ClusterFile | None = app.conf.get("clusterkit_cluster_file")
    return f"make {target}" + (f" CLUSTER={file.cluster}" if file and file.cluster != DEFAULT_CLUSTER else "")


def known_tasks(app: Celery) -> dict[str, str]:
    """Return the tasks of the deployed release, name -> queue, for an app from ``connect``."""
    file: ClusterFile = app.conf.clusterkit_cluster_file
    return {name: queue or file.default_queue for name, queue in sorted(file.tasks.items())}


def queue_of(app: Celery, task: str) -> str:
    """Return the queue that the deployed release sends ``task`` to.

    Raises:
        UnknownTaskError: the release has no such task; names those that were probably meant.
    """
    known = known_tasks(app)
    if task in known:
        return known[task]
    near = " or ".join(difflib.get_close_matches(task, known, cutoff=0.5))
    hint = f"did you mean {near}? " if near else ""
    raise UnknownTaskError(
        f"the cluster's release has no task {task!r}",
        next_step=f"{hint}submit.py --list lists them; a copied cluster file is copied again for new ones",
    )


def read_arguments(text: str) -> tuple[list[Any], dict[str, Any]]:
    """Read a task's arguments from JSON: a list is positional, an object has keywords.

    Raises:
        BadInputError: it is neither, or no JSON.
    """
    try:
        value = json.loads(text)
    except ValueError as error:
        example = """such as '[30]' or '{"n": 30}'"""
        raise BadInputError(f"ARGS is not JSON: {error}", next_step=example) from error
    if isinstance(value, dict):
        return [], value
    if isinstance(value, list):
        return value, {}
    raise BadInputError(
        f"ARGS is neither a list nor an object: {text}", next_step=f"did you mean '[{text}]'?"
    )


def restore(app: Celery, group_id: str) -> GroupResult:
    """Return the group of results that an interrupted script has saved.

    Raises:
        BadInputError: there is none of that id: it has expired, or is another cluster's.
    """
    result = app.GroupResult.restore(group_id)
    if result is None:
        raise BadInputError(f"no group {group_id}: it has expired, or is another cluster's")
    return result


def wait(
    result: AsyncResult | GroupResult,
    *,
    timeout: float | None = None,
    on_progress: Callable[[int, int], None] | None = None,
    resume: str = "",
) -> Any:
    """Wait for a result and return its value; for a group, the list of values in the order sent.

    ``timeout`` is in seconds for the whole wait (None: no limit). ``on_progress(done, total)`` is
    called as a group's tasks end. ``resume`` is the command that fetches the result later.

    Raises:
        BadInputError: it was sent with its result ignored, so there will be none.
        TaskFailedError: the task raised (the ``__cause__``, of any class); for a group, the first that did.
        WaitTimeoutError, InterruptedByUserError: it is still running, and goes on.
        ClusterUnreachableError: the result store went away.
    """
    tasks = backend.tasks_of(result) if isinstance(result, ResultSet) else [result]
    ignored = [one.id for one in tasks if getattr(one, "ignored", False)]
    if ignored:
        raise BadInputError(
            f"task {ignored[0]} ignores its result: there is none to wait for",
            next_step="send it with ignore_result=False",
        )
    later = resume or f"python3 clients/result.py {result.id} --wait"
    try:
        if isinstance(result, GroupResult):
            return _wait_for_group(result, timeout, on_progress)
        return result.get(timeout=timeout, interval=POLL_INTERVAL)
    except KeyboardInterrupt as error:
        raise InterruptedByUserError(
            f"stopped waiting for {result.id}; it goes on on the cluster", next_step=later
        ) from error
    except Exception as error:
        # The class says nothing: a task can raise a Redis error or a timeout of its own.
        if _is_stored_error(result, error):
            task = "" if isinstance(result, GroupResult) else f" TASK={result.id}"
            logs = _make("cluster-logs", result.app) + task
            raise TaskFailedError(
                f"task {result.id} failed: {type(error).__name__}: {error}",
                next_step=f"{logs} shows the traceback, and so does Flower",
            ) from error
        if isinstance(error, celery.exceptions.TimeoutError) and timeout is not None:
            raise WaitTimeoutError(
                f"{result.id} had no result within {timeout:g} s; it goes on", next_step=later
            ) from error
        if isinstance(error, redis.exceptions.RedisError) and not isinstance(error, ClusterkitError):
            raise ClusterUnreachableError(
                f"the result store went away: {error}",
                next_step=f"{_make('cluster-status', result.app)}; then {later}",
            ) from error
        raise


def _is_stored_error(result: AsyncResult | GroupResult, error: Exception) -> bool:
    """Return whether ``error`` is the outcome of ``result``, of a task in its group, or of one before it.

    Celery raises the very object that it has cached. Its public properties would query the store again.
    """
    waiting, seen = [result], set()
    while waiting:
        one = waiting.pop()
        if one is None or id(one) in seen:
            continue
        seen.add(id(one))
        if isinstance(one, ResultSet):
            waiting += one.results
        elif (one._cache or {}).get("result") is error:  # noqa: SLF001
            return True
        waiting.append(getattr(one, "parent", None))
    return False


def _wait_for_group(
    result: GroupResult, timeout: float | None, on_progress: Callable[[int, int], None] | None
) -> list[Any]:
    tasks = ResultSet(list(backend.tasks_of(result)), app=result.app)
    values: dict[str, Any] = {}
    due = 0.0

    def check_predecessors() -> None:
        nonlocal due
        if time.monotonic() >= due:  # Celery calls this after every result
            _raise_if_never_started(result)
            due = time.monotonic() + _PREDECESSOR_INTERVAL

    options = {"timeout": timeout, "interval": POLL_INTERVAL, "on_interval": check_predecessors}
    # A group without tasks has nothing to subscribe to.
    for task_id, meta in tasks.iter_native(**options) if tasks.results else ():
        if meta["status"] in celery.states.PROPAGATE_STATES:
            raise meta["result"]
        values[task_id] = meta["result"]
        if on_progress:
            on_progress(len(values), len(tasks))
    return _in_order(result, values)


def _in_order(group: ResultSet, values: dict[str, Any]) -> list[Any]:
    return [_in_order(one, values) if isinstance(one, ResultSet) else values[one.id] for one in group.results]


def _raise_if_never_started(group: ResultSet) -> None:
    """Raise the error of a task before ``group`` or a group in it; their own tasks then stay PENDING."""
    parent = getattr(group, "parent", None)
    while parent is not None:
        parent.maybe_throw()
        parent = parent.parent
    for one in group.results:
        if isinstance(one, ResultSet):
            _raise_if_never_started(one)


def argument_parser(description: str | None, **options: Any) -> argparse.ArgumentParser:
    """Return a parser that has ``--cluster`` and keeps the line breaks of the description."""
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter, **options
    )
    default = os.environ.get("CLUSTER") or DEFAULT_CLUSTER
    parser.add_argument(
        "--cluster", metavar="NAME", default=default, help="which cluster (default: $CLUSTER or local)"
    )
    return parser


def run(main: Callable[[], int | None]) -> NoReturn:
    """Run a script's ``main`` and end the process: errors become two lines and an exit code."""
    printed = os.dup(1)  # rich leaves a pipe that nobody reads
    try:
        code = _outcome(main)
        sys.stdout.flush()
    except BrokenPipeError:  # | head
        code = 0
    except SystemExit as end:
        if end.code != 1 or is_read(printed):
            raise
        code = 0
    # Not sys.exit: a result still alive at the interpreter's end prints a traceback, because its
    # clean-up talks to the result store with half the modules gone (Celery 5.7, AsyncResult.__del__).
    os._exit(code)


def _outcome(main: Callable[[], int | None]) -> int:
    try:
        return main() or 0
    except ClusterkitError as error:
        return report(error)
    except ChannelError as error:
        return report(RefusedError(f"the broker refused it: {error}", next_step="make cluster-status"))
    except (OperationalError, redis.exceptions.RedisError) as error:
        return report(ClusterUnreachableError(str(error), next_step="make cluster-status"))
    except KeyboardInterrupt:
        message = "interrupted before everything was sent"
        return report(InterruptedByUserError(message, next_step="start it again: what was sent goes on"))
