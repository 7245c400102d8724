"""Runs `clusterkit fixture`, which may be installed in another environment than the app."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import sysconfig
import tempfile
from collections.abc import Iterator
from typing import Any, NoReturn

import pytest

from clusterkit.runtime import __version__
from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE


@contextlib.contextmanager
def provided(kind: str, config: pytest.Config, settings: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Run `clusterkit fixture KIND` to set up a test resource, such as a cluster, and yield its JSON reply.

    If the command fails, fail the test with the command's output.

    The command cleans up when its standard input closes, which also happens if pytest is killed.
    """
    request = json.dumps({"version": __version__, "settings": settings}, default=os.fspath)
    inventory = config.getini("clusterkit_inventory")
    # PYTHONPATH would mix the app's packages into the command's environment.
    environment = {
        name: value for name, value in os.environ.items() if name not in {CONFIG_VARIABLE, "PYTHONPATH"}
    }
    with (
        tempfile.TemporaryFile("w+", errors="replace") as log,
        subprocess.Popen(
            [_executable(), "fixture", kind, "--cluster", inventory],
            cwd=config.rootpath,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
            start_new_session=True,  # Ctrl-C must not interrupt the cleanup
        ) as process,
    ):

        def fail(action: str) -> NoReturn:
            log.seek(0)
            pytest.fail(
                f"clusterkit could not {action} the test {kind} for clusterkit_inventory = {inventory}"
                f" (exit code {process.returncode}):\n{log.read()}",
                pytrace=False,
            )

        print(request, file=process.stdin, flush=True)
        reply = next(iter(process.stdout or ()), "")
        if not reply:
            process.communicate()
            fail("create")
        try:
            yield json.loads(reply)
        finally:
            process.communicate("\n")  # closing is not enough: a forked process may keep the pipe open
        if process.returncode:
            fail("remove")


def _executable() -> str:
    program = shutil.which("clusterkit", path=sysconfig.get_path("scripts")) or shutil.which("clusterkit")
    if not program:
        pytest.fail(
            "this fixture needs the `clusterkit` command, which is neither in this environment nor on PATH:"
            " install it as described in clusterkit's docs/howto/install.md",
            pytrace=False,
        )
    return program
