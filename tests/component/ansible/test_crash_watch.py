"""A deployment notices a node that exits while it waits for the probe tasks."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from clusterkit.ops.health import checks
from clusterkit.ops.health.crashes import CrashWatch
from clusterkit.ops.inventory import loader
from clusterkit.ops.remote.outcomes import Outcome, Task
from clusterkit.ops.remote.playbook import AppStartError
from tests.support.harness import eventually, new_cluster


def test_reports_the_exit_of_a_node_that_has_not_answered(
    supervised: Callable[..., dict[str, Any]], home: Path, tmp_path: Path
) -> None:
    inventory = new_cluster("crash", tmp_path, home=str(home), app_source="shop==1")
    cluster = loader.load(inventory.directory, tmp_path)
    node = {"name": "worker-cpu", "command": "/bin/sh -c 'echo wrong key top-secret-value; exec sleep 900'"}
    applied = supervised([node], "workers", wait=False)
    watch = CrashWatch(cluster, Outcome({Task.RUN_WORKERS: {"localhost": applied}}), ["top-secret-value"])
    eventually((home / "log" / "worker-cpu.log").read_text, what="the node logs")
    watch({"cpu@localhost"})
    pid = applied["pids"]["worker-cpu"]
    os.kill(pid, signal.SIGKILL)
    eventually(lambda: checks.services(cluster)[0].pid not in {0, pid}, what="the node restarts")
    watch({"io@localhost"})
    with pytest.raises(AppStartError, match=r"(?s)worker-cpu exited during.*SIGKILL.*wrong key") as failed:
        watch({"cpu@localhost"})
    assert "top-secret-value" not in str(failed.value)
