"""Connect to a cluster and wait for results, with errors that say what to do.

```python
app = client.connect(cluster="local")
result = app.send_task("tasks.compute.fibonacci", [30])
print(client.wait(result, timeout=60))
```
"""

from __future__ import annotations

import difflib
import os
import re
import socket
import stat
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import celery.exceptions
import redis.exceptions
from amqp.exceptions import AccessRefused
from celery import Celery, current_app
from celery.result import AsyncResult, GroupResult, ResultSet
from kombu import Connection
from kombu.exceptions import OperationalError

from clusterkit.runtime.compat import internals
from clusterkit.runtime.compat.app import apps
from clusterkit.runtime.compat.results.result_consumer import try_reading
from clusterkit.runtime.configuration import add_tasks, configure, is_configured, join
from clusterkit.runtime.contract.cluster_file import (
    CONFIG_VARIABLE,
    DEFAULT_CLUSTER,
    STATE_DIRECTORY,
    ClusterFile,
)
from clusterkit.runtime.contract.headers import COPY_RESULT, extended
from clusterkit.runtime.core import causes
from clusterkit.runtime.core.publish import connecting
from clusterkit.runtime.core.store import backend, paused_queues
from clusterkit.runtime.core.store.connection import describe_store, ping_store, store_addresses, store_client
from clusterkit.runtime.errors import (
    IN_CHECKOUT,
    BadInputError,
    ClusterkitError,
    ClusterUnreachableError,
    InterruptedByUserError,
    NoClusterError,
    TaskFailedError,
    UnknownTaskError,
    WaitTimeoutError,
)

__all__ = ["ScriptApp", "connect", "find_file", "known_tasks", "pause_of", "queue_of", "restore", "wait"]

#: Seconds between polls for a result.
POLL_INTERVAL = 0.1
#: Seconds between checks for a failed task that precedes a group in a chain.
_PREDECESSOR_INTERVAL = 1.0
#: Seconds for the TCP handshake that tells a missing route from a failed server.
_ROUTE_TIMEOUT = 1.0


class ScriptApp(Celery):
    """A Celery app that has no tasks of its own and sends tasks by name."""

    #: Keep the results of tasks that workers send for this app, too, such as the last task of a chain.
    requests_results = True
    #: Read only JSON, from the cluster's result store, whatever the deployed app uses.
    clusterkit_tool = True

    def send_task(self, name: str, *args: Any, **options: Any) -> AsyncResult:
        """Send a task by name. `ignore_result` defaults to False, so that the script can get the result."""
        cluster = self.conf.get("clusterkit_cluster_file")
        if cluster and cluster.app_backend:
            options["headers"] = extended(options.get("headers"), {COPY_RESULT: True})
        return super().send_task(name, *args, **{"ignore_result": False, **options})


def connect(
    app: Celery | None = None,
    cluster: str | None = None,
    *,
    path: Path | None = None,
    timeout: float = 5.0,
) -> Celery:
    """Connect a Celery app to a cluster and make it the current and default app.

    The addresses and credentials come from a JSON file, called the cluster file. If neither `cluster` nor
    `path` is given, its path is `$CLUSTERKIT_CONFIG`. If that variable is unset, it is the file beside the
    program's `celery.env`. Without one, `cluster` defaults to `$CLUSTER`, and then to "local".

    Args:
        app: The app; it is passed to `configure` if necessary. Default: a new `ScriptApp`.
        cluster: The name of a cluster that was deployed from this checkout.
        path: A cluster file (addresses and credentials). It takes precedence over `cluster`.
        timeout: Seconds to wait for the broker, and again for the result store. A store with replicas gets
            at least the time for a failover: 90 s for a producer. After a failure, checking the route takes
            another second.

    Raises:
        NoClusterError: The cluster file was not found.
        UnknownTaskError: The deployed release has none of the tasks of `app`.
        ClusterUnreachableError: The broker or the result store did not respond.
    """
    if isinstance(app, str):
        raise TypeError(f"connect() takes a Celery app first; did you mean connect(cluster={app!r})?")
    named = path or (None if cluster else os.environ.get(CONFIG_VARIABLE) or apps.exported_file())
    file = ClusterFile.load(named or find_file(cluster or os.environ.get("CLUSTER") or DEFAULT_CLUSTER))
    if app:
        _check_tasks(app, file)
    app = app or ScriptApp("client")
    join(app if is_configured(app) else configure(app), file)
    app.set_current()
    app.set_default()
    connect_broker(app, file, timeout).release()
    _check_result_store(file, timeout)
    return app


def connected(app: Celery | None) -> Celery:
    """Return an app with clusterkit's result backend for the cluster of `app`, or else of this process.

    Raises:
        BadInputError: `app` is not connected to a cluster.
    """
    own: Celery = app or internals.unwrap_proxy(current_app)
    if backend.store_of(own):
        return add_tasks(own)  # the loader of `celery.env` registers none
    if apps.has_exported_loader(own):  # an export of 1.0.0rc4 or earlier
        return configure(own)
    if app is None:
        return connect()
    raise BadInputError(
        "ClusterExecutor needs an app that is connected to a cluster",
        next_step="pass the app that clusterkit.runtime.connect() returns",
    )


def _check_tasks(app: Celery, file: ClusterFile) -> None:
    app.loader.import_default_modules()
    own = {name for name in app.tasks if not name.startswith(("celery.", "clusterkit."))}
    if own and file.tasks and not own & file.tasks.keys():
        raise UnknownTaskError(
            f"cluster {file.cluster!r} runs the app {file.celery_app}, which has none of the tasks"
            f" of this script ({', '.join(sorted(own)[:3])}, ...)",
            next_step=f"check the cluster name, or deploy this app; {_list_advice(file)}",
        )


def find_file(cluster: str) -> Path:
    """Return the path of `.cluster/<cluster>/client.json`, the cluster's connection settings for scripts.

    The search covers the working directory, the script's directory, and the parents of both.

    Raises:
        NoClusterError: There is no such file, or another user can write to the file that was found.
    """
    starts = (Path.cwd(), Path(sys.argv[0]).resolve().parent)
    for directory in dict.fromkeys(folder for start in starts for folder in (start, *start.parents)):
        path = directory / STATE_DIRECTORY / Path(cluster).name / "client.json"
        if os.path.exists(path):  # noqa: PTH110 - Path.exists raises below another user's private directory
            _check_trusted(path)
            return path
    advice = f"set {CONFIG_VARIABLE} to a producer's cluster file"
    if IN_CHECKOUT:
        advice = f"clusterkit up --cluster {cluster}, choose another cluster with --cluster, or {advice}"
    raise NoClusterError(
        f"there is no running cluster {cluster!r} here: {STATE_DIRECTORY}/{Path(cluster).name}/client.json"
        " was not found in the working directory, the script's directory or their parents",
        next_step=advice,
    )


def _check_trusted(file: Path) -> None:
    """Raise `NoClusterError` if another user could have written `file` to point at their own broker."""
    for path in (file.parent.parent, file.parent, file):
        found = path.stat()
        if not {found.st_uid, path.lstat().st_uid} <= {os.geteuid(), 0}:
            reason = "belongs to another user"
        elif found.st_mode & stat.S_IWOTH or (found.st_mode & stat.S_IWGRP and not _has_private_group(found)):
            reason = "is writable by other users"
        else:
            continue
        raise NoClusterError(
            f"the connection file {file} is not trusted: {path} {reason}",
            next_step=f"fix that path's owner or mode (chmod go-w); to use the file anyway, set"
            f" {CONFIG_VARIABLE}={file}",
        )


def _has_private_group(found: os.stat_result) -> bool:
    import grp  # noqa: PLC0415 - missing on Windows, where a producer may run
    import pwd  # noqa: PLC0415

    try:
        user, group = pwd.getpwuid(found.st_uid), grp.getgrgid(found.st_gid)
    except KeyError:
        return False
    return group.gr_gid == user.pw_gid and {group.gr_name, *group.gr_mem} == {user.pw_name}


def connect_broker(app: Celery, file: ClusterFile, timeout: float) -> Connection:
    """Return an open connection to the broker of `app`. Each node gets an equal share of `timeout` seconds.

    Raises:
        ClusterUnreachableError: The broker did not respond, or refused the credentials.
    """
    deadline = time.monotonic() + timeout
    connection = app.connection_for_write(connect_timeout=timeout)
    connection.connect_timeout = timeout / (len(connection.alt) or 1)  # the first broker may hang
    where = f"the broker of cluster {file.cluster!r} at {connection.hostname}:{connection.port}"
    try:
        # No overall deadline: the command's attempt to reach one dead host through SSH could use it up.
        connecting.connect(connection, None)
    except AccessRefused as error:
        connection.collect()
        raise ClusterUnreachableError(f"{where} refused our credentials", next_step=file.renewal) from error
    except connecting.TurnedAwayError as error:
        connection.collect()
        raise ClusterUnreachableError(
            f"{where} refused the connection: {error}",
            next_step="check the broker's limits on connections, and that the login may use the virtual host",
        ) from error
    except (OSError, OperationalError) as error:
        connection.collect()  # unlike close(), this never blocks
        if re.search("ALERT_(CERTIFICATE_REQUIRED|UNKNOWN_CA|BAD_CERTIFICATE)", str(error)):
            raise ClusterUnreachableError(
                f"{where} requires a valid client certificate: {error}", next_step=file.renewal
            ) from error
        if causes.of(error) == causes.CERTIFICATE:
            raise ClusterUnreachableError(
                f"cannot connect to {where}: {causes.explained(error)}", next_step=file.renewal
            ) from error
        waited = timeout - max(deadline - time.monotonic(), 0)
        raise ClusterUnreachableError(
            f"{where} did not answer within {waited:.1f} s: {causes.explained(error)}",
            next_step=_unreachable_advice(file, connection.hostname or "", connection.port or 5672),
        ) from error
    if transport := getattr(connection.connection, "transport", None):  # the memory transport has none
        transport.sock.settimeout(timeout)  # a TLS socket keeps the connect timeout (py-amqp #474)
    return connection


def _check_result_store(file: ClusterFile, timeout: float) -> None:
    try:
        ping_store(file, timeout)
    except redis.exceptions.RedisError as error:
        where = f"the result store of cluster {file.cluster!r} at {describe_store(file)}"
        if causes.of(error) in {causes.CERTIFICATE, causes.LOGIN}:
            raise ClusterUnreachableError(
                f"cannot connect to {where}: {error}", next_step=file.renewal
            ) from error
        first = store_addresses(file)[0]
        raise ClusterUnreachableError(
            f"{where} did not answer: {error}", next_step=_unreachable_advice(file, first.host, first.port)
        ) from error


def _has_route(host: str, port: int) -> bool:
    """Return whether ``host`` accepts or refuses a TCP connection. A frozen server's kernel still does."""
    try:
        socket.create_connection((host, port), _ROUTE_TIMEOUT).close()
    except OSError as error:
        return isinstance(error, ConnectionError)
    return True


def _unreachable_advice(file: ClusterFile, host: str, port: int) -> str:
    # The status can use SSH, so it may call a cluster healthy that no script on this machine reaches.
    if file.role != "operator" and not _has_route(host, port):
        return (
            f"this machine has no route to {host}:{port}, unless that host is down. A script connects"
            " directly, never through SSH or a bastion: run it on a machine that the cluster's firewall"
            f" admits (docs/howto/producers.md), or use {_command('submit', file)}"
        )
    option = f"--cluster {file.cluster}"
    return f"clusterkit status {option}; clusterkit up {option} starts stopped services"


def _command(words: str, file: ClusterFile | None) -> str:
    option = f" --cluster {file.cluster}" if file and file.cluster != DEFAULT_CLUSTER else ""
    return f"clusterkit {words}{option}"


def _list_advice(file: ClusterFile) -> str:
    if not IN_CHECKOUT:
        return "client.known_tasks(app) lists the tasks; a cluster file copied before a release is outdated"
    return f"{_command('submit --list', file)} lists the tasks"


def known_tasks(app: Celery) -> dict[str, str]:
    """Return a mapping of each deployed task's name to its queue name. `app` must come from `connect`."""
    file: ClusterFile = app.conf.clusterkit_cluster_file
    return {name: queue or file.default_queue for name, queue in sorted(file.tasks.items())}


def queue_of(app: Celery, task: str) -> str:
    """Return the queue to which the deployed release routes the task named `task`.

    If only external nodes have the app, its routes are unknown, and this is the default queue.

    Raises:
        UnknownTaskError: The release has no such task. The error suggests similar names.
    """
    known = known_tasks(app)
    if task in known or not known:
        return known.get(task) or str(app.conf.task_default_queue)
    near = " or ".join(difflib.get_close_matches(task, known, cutoff=0.5))
    hint = f"did you mean {near}? " if near else ""
    raise UnknownTaskError(
        f"the cluster's release has no task {task!r}",
        next_step=hint + _list_advice(app.conf.clusterkit_cluster_file),
    )


def pause_of(app: Celery, queue: str) -> str:
    """Return a sentence that says who paused `queue`, when and why. `app` must come from `connect`.

    Return "" if the queue is not paused, if the result store does not answer, or if this producer may not
    read results.
    """
    try:
        with store_client(app.conf.clusterkit_cluster_file, retry_for=0) as store:
            return str(paused_queues.read(store, [queue]).get(queue, ""))
    except redis.exceptions.RedisError:
        return ""


def restore(app: Celery, group_id: str) -> GroupResult:
    """Return the group that was stored with `GroupResult.save()`.

    Raises:
        BadInputError: The group has expired or belongs to another cluster.
    """
    result = app.GroupResult.restore(group_id)
    if result is None:
        raise BadInputError(
            f"no group {group_id}: the group has expired or belongs to another cluster",
            next_step="check the group id and the cluster name, and that GroupResult.save() was called",
        )
    return result


def wait(
    result: AsyncResult | GroupResult,
    *,
    timeout: float | None = None,
    on_progress: Callable[[int, int], None] | None = None,
    resume: str = "",
) -> Any:
    """Wait for a task and return its result. For a group, return a list of results in the order sent.

    Args:
        result: The task or group to wait for.
        timeout: Seconds for the whole wait. Default: no limit.
        on_progress: Called with `(done, total)` each time a task of a group finishes, or a single task
            stores the state `PROGRESS` with the integers `current` and `total` (0 if unknown).
        resume: A shell command that fetches the result later. Error messages suggest it to the user.

    Raises:
        BadInputError: The task was sent with `ignore_result=True`.
        TaskFailedError: The task, or any task of the group, raised an exception (see `__cause__`).
        WaitTimeoutError: The timeout expired. The task is not cancelled.
        InterruptedByUserError: The user pressed Ctrl-C. The task is not cancelled.
        ClusterUnreachableError: The connection to the result store was lost.
    """
    tasks = backend.tasks_of(result) if isinstance(result, ResultSet) else [result]
    ignored = [task.id for task in tasks if getattr(task, "ignored", False)]
    if ignored:
        raise BadInputError(
            f"task {ignored[0]} ignores its result: there is no result to wait for",
            next_step="send the task with ignore_result=False",
        )
    command = f"python3 clients/result.py {result.id} --wait"
    later = resume or (command if IN_CHECKOUT else "call wait() again with the same result")
    try:
        if isinstance(result, GroupResult):
            return _wait_for_group(result, timeout, on_progress)
        on_message = None
        if on_progress and result.backend.is_async:  # Celery cannot follow a backend that it polls
            on_message = partial(_report_progress, result.id, on_progress)
        return result.get(timeout=timeout, interval=POLL_INTERVAL, on_message=on_message)
    except KeyboardInterrupt as error:
        raise InterruptedByUserError(
            f"stopped waiting for {result.id}; the work keeps running on the cluster", next_step=later
        ) from error
    except Exception as error:
        file = result.app.conf.get("clusterkit_cluster_file")
        # The class alone is not enough: a task can raise a Redis error or a timeout of its own.
        if _is_stored_error(result, error):
            task = "" if isinstance(result, GroupResult) else f" --task {result.id}"
            logs = _command(f"logs{task}", file)
            raise TaskFailedError(
                f"task {result.id} failed: {type(error).__name__}: {error}",
                next_step=f"{logs} shows the traceback, and so does Flower",
            ) from error
        if isinstance(error, celery.exceptions.TimeoutError) and timeout is not None:
            raise WaitTimeoutError(
                f"{result.id} had no result within {timeout:g} s; the work was not cancelled", next_step=later
            ) from error
        if isinstance(error, redis.exceptions.RedisError) and not isinstance(error, ClusterkitError):
            raise ClusterUnreachableError(
                f"lost the connection to the result store: {error}",
                next_step=f"{_command('status', file)}; then {later}",
            ) from error
        raise


def _report_progress(task_id: str, on_progress: Callable[[int, int], None], meta: dict[str, Any]) -> None:
    found = meta["result"] if (meta.get("task_id"), meta["status"]) == (task_id, backend.PROGRESS) else None
    if isinstance(found, dict) and all(type(found.get(name)) is int for name in ("current", "total")):
        on_progress(found["current"], found["total"])


def _is_stored_error(result: AsyncResult | GroupResult, error: Exception) -> bool:
    """Return whether `error` was raised by the task, by a task in its group, or by a parent task.

    This compares `error` with the exceptions cached on the results, to avoid querying the store again.
    """
    waiting: list[AsyncResult | ResultSet | None] = [result]
    seen = set()
    while waiting:
        member = waiting.pop()
        if member is None or id(member) in seen:
            continue
        seen.add(id(member))
        if isinstance(member, ResultSet):
            waiting += member.results or ()
        elif internals.cached_value(member) is error:
            return True
        waiting.append(getattr(member, "parent", None))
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
            try_reading(result.backend, partial(_raise_if_never_started, result))
            due = time.monotonic() + _PREDECESSOR_INTERVAL

    results = partial(tasks.iter_native, timeout, POLL_INTERVAL, on_interval=check_predecessors)
    # A group without tasks has nothing to subscribe to.
    for task_id, meta in results() if tasks.results else ():
        if meta["status"] in celery.states.PROPAGATE_STATES:
            raise meta["result"]
        values[task_id] = meta["result"]
        if on_progress:
            on_progress(len(values), len(tasks))
    return _in_order(result, values)


def _in_order(group: ResultSet, values: dict[str, Any]) -> list[Any]:
    return [
        _in_order(result, values) if isinstance(result, ResultSet) else values[result.id]
        for result in group.results or ()
    ]


def _raise_if_never_started(group: ResultSet) -> None:
    """Raise the error of any failed task that precedes `group`, or one of its nested groups, in a chain."""
    parent = getattr(group, "parent", None)
    while parent is not None:
        parent.maybe_throw()
        parent = parent.parent
    for result in group.results or ():
        if isinstance(result, ResultSet):
            _raise_if_never_started(result)
