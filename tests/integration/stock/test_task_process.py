"""Under supervisord, a task's process is like that of a plain worker in the app's activated environment."""

from __future__ import annotations

import getpass
from pathlib import Path

import pytest
from celery import Celery

from clusterkit.ops.inventory.app_variables import SYSTEM_PATH
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, printed_lines
from tests.support.stock import plainprocess

pytestmark = pytest.mark.live_services("worker-default")
LIVE = {"umask": "027", "environment": {"PATH": "/opt/tools:$PATH"}}


@pytest.mark.gate
def test_a_tasks_process_differs_from_a_plain_workers_only_as_listed(
    cluster: LocalCluster, app: Celery
) -> None:
    facts = app.send_task(plainprocess.TASK).get(timeout=WAIT_TIMEOUT)
    login = {"PATH": f"/opt/tools:{SYSTEM_PATH}", "HOME": str(Path.home()), "LANG": "C.UTF-8"}
    login |= dict.fromkeys(("USER", "LOGNAME"), getpass.getuser())
    script = plainprocess.script(str(cluster.release_bin.parent))
    (plain,) = printed_lines(["/bin/sh", "-c", f"umask 027; {script}"], login)
    plainprocess.assert_differences_are_listed("supervisord", facts, plain)
