"""Helpers for command-line scripts that submit tasks, such as those in `clients/`."""

from __future__ import annotations

import argparse
import json
import os
import sys
from typing import TYPE_CHECKING, Any, NoReturn

import redis.exceptions
from amqp.exceptions import ChannelError
from kombu.exceptions import OperationalError

from clusterkit.runtime._util.pipes import is_read
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.errors import (
    BadInputError,
    ClusterkitError,
    ClusterUnreachableError,
    InterruptedByUserError,
    RefusedError,
    report,
)

if TYPE_CHECKING:
    from collections.abc import Callable

__all__ = ["argument_parser", "read_arguments", "run"]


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
        BadInputError: `text` is not a JSON list or object.
    """
    try:
        value = json.loads(text)
    except ValueError as error:
        example = """pass the task's arguments as a JSON list or object, such as '[30]' or '{"n": 30}'"""
        raise BadInputError(f"ARGS is not JSON: {error}", next_step=example) from error
    if isinstance(value, dict):
        return [], value
    if isinstance(value, list):
        return value, {}
    raise BadInputError(
        f"ARGS is neither a list nor an object: {text}",
        next_step=f"pass the task's arguments as a JSON list or object; did you mean '[{text}]'?",
    )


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
    # Not sys.exit: AsyncResult.__del__ (Celery 5.7) uses the result store during interpreter shutdown, when
    # its modules are already unloaded, and prints a traceback.
    os._exit(code)


def _exit_code(main: Callable[[], int | None], report: Callable[[ClusterkitError], int]) -> int:
    try:
        return main() or 0
    except ClusterkitError as error:
        return report(error)
    except ChannelError as error:
        return report(
            RefusedError(f"the broker refused a message: {error}", next_step="clusterkit cluster status")
        )
    except (OperationalError, redis.exceptions.RedisError) as error:
        return report(ClusterUnreachableError(str(error), next_step="clusterkit cluster status"))
    except KeyboardInterrupt:
        message = "interrupted; the tasks that were already sent still run"
        return report(InterruptedByUserError(message, next_step="running it again sends those tasks again"))
