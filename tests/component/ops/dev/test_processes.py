"""How the processes of `clusterkit dev` start and exit."""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from clusterkit.ops.dev import launcher
from clusterkit.ops.dev.processes import Process, Tail
from clusterkit.ops.dev.services import Service
from clusterkit.ops.state import dev_session, lock
from clusterkit.ops.state.dev_session import DevProcess, DevSession
from tests.support.harness import eventually
from tests.unit.ops.conftest import Inventory

#: An app that prints its process id while it is imported, and ignores SIGTERM if it is `stubborn`.
SLEEPER = """\
import os, signal, time
if __name__ == "stubborn":
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
print(os.getpid(), flush=True)
time.sleep(600)
"""


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    (tmp_path / "sleeper.py").write_text(SLEEPER)
    (tmp_path / "stubborn.py").write_text(SLEEPER)
    return {"PYTHONPATH": str(tmp_path), "CLUSTERKIT_SERVICE": "sleeper"}


def test_kills_a_process_after_its_stop_timeout(tmp_path: Path, environment: dict[str, str]) -> None:
    log = tmp_path / "log"
    tail, arguments = Tail(log), ("celery", "--app", "stubborn", "beat")
    process = Process(Service("sleeper", Path(sys.executable), arguments, environment, tmp_path, log, 0))
    process.start()
    assert eventually(tail.lines, what="the process runs") == [str(process.pid)]
    process.stop()
    assert eventually(process.poll, what="the process is killed") == -signal.SIGKILL


def test_a_process_exits_when_its_parent_is_killed(environment: dict[str, str]) -> None:
    code = "import subprocess, sys; subprocess.run(sys.argv[1:], input=b'\\n')"
    command = [sys.executable, "-c", code, sys.executable, "-P", launcher.__file__]
    command += ["celery", "--app", "sleeper", "beat"]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as parent:
        assert parent.stdout
        child = psutil.Process(int(parent.stdout.readline()))
        parent.kill()

    def has_exited() -> bool:
        try:
            return child.status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    eventually(has_exited, what="the child exits")


def test_an_import_error_shows_only_the_apps_frames(tmp_path: Path) -> None:
    """The source folder may also contain the launcher and a virtual environment."""
    packages = tmp_path / ".venv" / "site-packages"
    packages.mkdir(parents=True)
    (packages / "library.py").write_text("raise OSError('in a library')")
    (tmp_path / "shop.py").write_text("try: import library\nfinally: import orders")
    (tmp_path / "orders.py").write_text("x = = 1")
    done = subprocess.run(
        [sys.executable, "-P", shutil.copy(launcher.__file__, tmp_path), "check", "shop:app", tmp_path],
        env={"PYTHONPATH": f"{tmp_path}:{packages}", "CLUSTERKIT_SERVICE": "import"},
        input="\n",
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stdout) == (1, "")
    files = [Path(file).name for file in re.findall(r'File "(.*?)"', done.stderr)]
    assert files == ["shop.py", "shop.py", "orders.py"]
    assert "OSError: in a library" in done.stderr
    assert done.stderr.endswith("SyntaxError: invalid syntax\n")


def test_tail_returns_complete_new_lines_also_after_rotation(tmp_path: Path) -> None:
    log = tmp_path / "log"
    log.write_text("old\n")
    tail = Tail(log)
    log.write_text("old\nfirst\nsec")
    assert tail.lines() == ["first"]
    log.write_text("old\nfirst\nsecond\n")
    assert tail.lines() == ["second"]
    log.write_text("new\n")
    assert tail.lines() == ["new"]


def test_the_record_of_a_killed_session_is_ignored(inventory: Inventory) -> None:
    cluster = inventory.load()
    session = DevSession("/project", ["worker-io"], [DevProcess("worker-io.b", 7, 1.0)])
    with lock.cluster_lock(cluster):
        dev_session.save(cluster, session)
        assert dev_session.load(cluster) == session
    assert dev_session.load(cluster) is None
