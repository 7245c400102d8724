"""The `--wait` option of the commands that take the cluster's lock."""

import contextlib
import functools
import inspect
from typing import Annotated, Any
lazy from collections.abc import Callable

import typer

lazy from clusterkit.ops.state import lock
lazy from clusterkit.ops.state.sharing import shared

_Wait = Annotated[bool, typer.Option("--wait", help="Wait if another command is changing the cluster.")]


def locking(command: Callable[..., None]) -> Callable[..., None]:
    """Add the option `--wait` to a CLI command, to wait for the cluster's lock if someone else holds it.

    A command loads the cluster's state before it takes the lock. If another operator changes the state in
    between, this decorator restarts the command, which then loads the new state.
    """

    @functools.wraps(command)
    def run(*arguments: Any, wait: bool = False, **options: Any) -> None:
        with lock.waiting(enabled=wait):
            while True:
                with contextlib.suppress(shared.OutdatedError):
                    return command(*arguments, **options)

    signature = inspect.signature(command, eval_str=True)
    option = inspect.Parameter("wait", inspect.Parameter.KEYWORD_ONLY, default=False, annotation=_Wait)
    run.__signature__ = signature.replace(parameters=[*signature.parameters.values(), option])  # type: ignore[attr-defined]
    return run
