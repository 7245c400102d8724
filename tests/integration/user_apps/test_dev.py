"""`clusterkit dev` on the shared cluster, with a copy of the example app in a src layout."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import psutil
from celery import Celery

from clusterkit.runtime import client
from clusterkit.runtime.core.builtin.probe import PROBE
from tests.support.commands.maketargets import MAKE
from tests.support.harness import ENVIRONMENT, MAKE_TIMEOUT, ROOT, WAIT_TIMEOUT, LocalCluster, eventually

TASKS = """

@app.task
def version():
    return VERSION


@app.task
def hold(folder):
    open(folder + "/started", "x").close()  # a second run fails
    while not os.path.exists(folder + "/released"):
        time.sleep(0.1)
    return VERSION

"""


@contextlib.contextmanager
def dev(cluster: LocalCluster, source: Path, output: Path) -> Iterator[None]:
    """Start `clusterkit dev` and wait for its workers. Stop it as Ctrl-C does, with SIGINT to its group."""
    command = [*MAKE, "dev", f"CLUSTER={cluster.directory}", f"APP_SOURCE={source}"]
    with output.open("w") as file:
        process = subprocess.Popen(
            command, cwd=ROOT, env=ENVIRONMENT, stdout=file, stderr=file, start_new_session=True
        )
    try:
        eventually(
            lambda: process.poll() is not None or "| started " in output.read_text(),
            what="clusterkit dev starts the workers",
            within=MAKE_TIMEOUT,  # it may deploy first
        )
        assert process.poll() is None
        yield
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGINT)
        process.wait(WAIT_TIMEOUT)
        print(output.read_text())  # noqa: T201 - pytest shows it for a failure


def test_dev_restarts_warmly_on_save_recovers_from_a_syntax_error_and_restores_the_release(
    cluster: LocalCluster, app: Celery, tmp_path: Path
) -> None:
    source, output = tmp_path / "project", tmp_path / "output"
    shutil.copytree(ROOT / "tasks/tasks", source / "src" / "tasks")
    module = source / "src" / "tasks" / "probes.py"
    code = module.read_text() + TASKS
    module.write_text(code + "VERSION = 1\n")
    release = app.send_task(PROBE).get(timeout=WAIT_TIMEOUT)["release"]

    def printed(text: str, times: int = 1) -> None:
        eventually(lambda: output.read_text().count(text) >= times, what=f"clusterkit dev prints {text!r}")

    def save(last_line: str) -> None:
        """Replace the module atomically, and wait until `clusterkit dev` has noticed."""
        message = "src/tasks/probes.py changed"
        before = output.read_text().count(message)
        (tmp_path / "next").write_text(f"{code}{last_line}\n")
        (tmp_path / "next").replace(module)
        printed(message, before + 1)

    with dev(cluster, source, output):
        assert cluster.make("submit", "TASK=tasks.probes.version").stdout == "1\n"
        assert any(str(source) in remark for remark in cluster.healthy()["remarks"])
        assert "clusterkit dev" in cluster.make("cluster-up", code=4).stderr

        held = app.send_task("tasks.probes.hold", [str(tmp_path)])
        eventually((tmp_path / "started").exists, what="the task runs")
        save("VERSION = 2")
        after_save = app.send_task("tasks.probes.version")
        (tmp_path / "released").touch()
        assert (held.get(timeout=WAIT_TIMEOUT), after_save.get(timeout=WAIT_TIMEOUT)) == (1, 2)
        printed(f"[{after_save.id[:8]}] succeeded")

        save("VERSION = = 3")
        printed("the app cannot be imported")
        assert output.read_text().count("SyntaxError") == 1
        assert output.read_text().count('File "') == 1, "the traceback has only the app's frames"
        assert "celery beat v" not in output.read_text(), "the stopped scheduler's banner is not shown"
        problems = cluster.status()["problems"]
        assert problems
        assert all("`clusterkit dev` shows" in problem for problem in problems), problems
        waiting = app.send_task("tasks.probes.version")
        save("VERSION = 4")
        assert waiting.get(timeout=WAIT_TIMEOUT) == 4
        children = [
            service["pid"] for service in cluster.healthy()["services"] if "worker-" in service["name"]
        ]

    assert "the deployed release is running again, without your edits; `clusterkit up" in output.read_text()
    assert [pid for pid in children if psutil.pid_exists(pid)] == []
    assert not any("clusterkit dev" in remark for remark in cluster.healthy()["remarks"])
    assert app.send_task(PROBE).get(timeout=WAIT_TIMEOUT)["release"] == release
    assert "tasks.probes.version" not in client.known_tasks(cluster.producer())
