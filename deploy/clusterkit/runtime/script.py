"""Helpers for command-line scripts that submit tasks, such as those in `clients/`."""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections.abc import Callable
from typing import Any, NoReturn

import redis.exceptions
from amqp.exceptions import ChannelError
from kombu.exceptions import OperationalError

from clusterkit.runtime import client
from clusterkit.runtime.compat.monitoring import announcer
from clusterkit.runtime.contract import numpy_values
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.contract.headers import NEVER_DEFERRED
from clusterkit.runtime.errors import (
    BadInputError,
    ClusterkitError,
    ClusterUnreachableError,
    InterruptedByUserError,
    RefusedError,
    report,
)
from clusterkit.runtime.util import json_arguments
from clusterkit.runtime.util.pipes import is_read

__all__ = ["argument_parser", "read_arguments", "run", "submit"]


def argument_parser(description: str | None, **options: Any) -> argparse.ArgumentParser:
    """Return an `ArgumentParser` that has a `--cluster` option and keeps the description's line breaks."""
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter, **options
    )
    default = os.environ.get("CLUSTER") or DEFAULT_CLUSTER
    parser.add_argument(
        "--cluster", metavar="NAME", default=default, help="cluster to use (default: $CLUSTER or local)"
    )
    return parser


def read_arguments(text: str) -> tuple[list[Any], dict[str, Any]]:
    """Parse JSON into `(args, kwargs)`: a list gives positional arguments, an object keyword arguments.

    Raises:
        BadInputError: `text` is not a JSON list or object, or is nested more than 400 levels deep.
    """
    example = """pass the task's arguments as a JSON list or object, such as '[30]' or '{"n": 30}'"""
    value = json_arguments.parse(text, example)
    if isinstance(value, dict):
        return [], value
    if isinstance(value, list):
        return value, {}
    raise BadInputError(
        f"ARGS is neither a list nor an object: {text}",
        next_step=f"pass the task's arguments as a JSON list or object; did you mean '[{text}]'?",
    )


def submit(  # noqa: PLR0913 - the options of a command
    cluster: str,
    task: str,
    args: str = "[]",
    *,
    listed: bool = False,
    queue: str = "",
    countdown: int | None = None,
    wait: bool = False,
    timeout: float | None = None,
    on_progress: Callable[[int, int], None] | None = None,
    resume: Callable[[str], str] = lambda _: "",
) -> str:
    """Do the work of `clusterkit submit`, and return its output. Notices go to standard error.

    The output is the task's id; with `wait`, its result as JSON; with `listed`, the tasks and their queues.
    `args` is as for `read_arguments`. The last three parameters are those of `client.wait`, except that
    `resume` is a function of the task's id.

    Raises:
        ClusterkitError: the input is invalid, or connecting, sending or waiting failed.
    """
    if not (task or listed):
        raise BadInputError("no task name was given", next_step="pass a task name or --list")
    positional, keywords = read_arguments(args)
    app = client.connect(cluster=cluster)
    if not client.known_tasks(app) and (listed or not queue):
        sys.stderr.write("only external nodes know the tasks and their queues; choose with --queue\n")
    if listed:
        tasks = client.known_tasks(app).items()
        return "\n".join(f"{name:40} {where}" for name, where in tasks if not name.startswith("clusterkit."))
    default = client.queue_of(app, task)
    # Before sending: a Ctrl-C between sending and waiting would advise sending the task again.
    paused = client.pause_of(app, queue or default)
    result = app.send_task(
        task, positional, keywords, queue=queue or default, countdown=countdown, headers=NEVER_DEFERRED
    )
    sys.stderr.write(f"submitted task {result.id}\n")
    if paused:
        sys.stderr.write(f"the task waits until its queue is resumed: {paused}\n")
    if not wait:
        return str(result.id)
    value = client.wait(result, timeout=timeout, on_progress=on_progress, resume=resume(result.id))
    return json.dumps(value, default=_printable)


def _printable(value: Any) -> Any:
    """Convert what kombu restores: decimals, dates, UUIDs, bytes, and arrays, whose text leaves items out."""
    if numpy_values.is_value(value) and not numpy_values.is_value(plain := value.tolist()):
        return plain
    return str(value)


def run(main: Callable[[], int | None], *, on_error: Callable[[ClusterkitError], int] = report) -> NoReturn:
    """Call `main` and exit with its return value, skipping `atexit` handlers.

    On a `ClusterkitError`, a broker or result store error, or Ctrl-C, print a message without a traceback and
    exit with that error's code. If standard output is closed, as in `script | head`, exit with 0.
    `on_error` prints the error and returns the exit code.
    """
    stdout = os.dup(1)  # rich replaces descriptor 1 after a broken pipe, then exits with 1
    try:
        code = _exit_code(main, on_error)
        sys.stdout.flush()
    except BrokenPipeError:
        code = 0
    except SystemExit as error:
        if error.code != 1 or is_read(stdout):
            raise
        code = 0
    announcer.finish()
    # Not sys.exit: AsyncResult.__del__ (Celery 5.7) uses the result store during interpreter shutdown, when
    # its modules are already unloaded, and prints a traceback.
    os._exit(code)


def _exit_code(main: Callable[[], int | None], report: Callable[[ClusterkitError], int]) -> int:
    try:
        return main() or 0
    except ClusterkitError as error:
        return report(error)
    except ChannelError as error:
        return report(RefusedError(f"the broker refused a message: {error}", next_step="clusterkit status"))
    except (OperationalError, redis.exceptions.RedisError) as error:
        return report(ClusterUnreachableError(str(error), next_step="clusterkit status"))
    except KeyboardInterrupt:
        message = "interrupted; the tasks that were already sent still run"
        return report(InterruptedByUserError(message, next_step="running it again sends those tasks again"))
