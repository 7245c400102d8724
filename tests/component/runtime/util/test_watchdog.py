"""The watchdog kills a hung main process, but not one that waits legitimately."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest

from clusterkit.runtime.util import safeguards
from clusterkit.runtime.util import watchdog as module
from clusterkit.runtime.util.watchdog import Watchdog

#: The watchdog timeout of these processes, in seconds.
SECONDS = "4"


HANGS = """
def hangs_here():
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    time.sleep(1000)

watchdog.arm()
watchdog.beat()
hangs_here()
"""
STOPS_ALTOGETHER = """
watchdog.arm()
child = os.fork()
if not child:
    time.sleep(1000)
print(child, flush=True)
os.kill(os.getpid(), signal.SIGSTOP)
"""
Run = Callable[..., subprocess.Popen[str]]


@pytest.fixture(scope="module")
def run() -> Iterator[Run]:
    """Run a program with a watchdog in its own process group, as supervisor does."""
    running: list[subprocess.Popen[str]] = []

    def start(program: str, seconds: str = SECONDS) -> subprocess.Popen[str]:
        # Load the module by path: it does not need Celery, and MkDocs installs another `watchdog`.
        head = "import os, runpy, signal, sys, time\n"
        head += f"watchdog = runpy.run_path({module.__file__!r})['watchdog']\n"
        environment = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
        process = subprocess.Popen(
            [sys.executable, "-c", head + textwrap.dedent(program)],
            env={**environment, "CLUSTERKIT_WATCHDOG": seconds},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        running.append(process)
        return process

    yield start
    for process in running:
        process.kill()
        process.communicate()


@pytest.fixture(scope="module", autouse=True)
def hung(run: Run) -> dict[str, subprocess.Popen[str]]:
    """Processes that have stopped sending keep-alives. They time out while other tests run."""
    return {program: run(program) for program in (HANGS, STOPS_ALTOGETHER)}


def watchers(group: int) -> list[psutil.Process]:
    """Return the monitor processes of a process group."""
    found = []
    for process in psutil.process_iter():
        try:
            if module.__file__ in process.cmdline() and str(group) in process.cmdline():
                found.append(process)
        except psutil.Error:
            continue
    return found


def test_live_loop_is_not_killed_and_the_monitor_exits_with_it(run: Any) -> None:
    process = run(
        """
        watchdog.arm()
        child = os.fork()  # like a pool process, which must not keep the monitor alive
        if not child:
            os.setpgrp()
            time.sleep(1000)
        print(child, flush=True)
        for _ in range(120):
            watchdog.beat()
            time.sleep(0.1)
        """,
        "8",  # an idle machine sends a keep-alive every 2.5 s
    )
    child = int(process.stdout.readline())
    [watcher] = watchers(process.pid)
    assert watcher not in psutil.Process(process.pid).children(recursive=True), "those are its pool"
    try:
        assert process.wait(timeout=300) == 0
        psutil.wait_procs([watcher], timeout=60)
        assert not watchers(process.pid)
    finally:
        os.kill(child, signal.SIGKILL)


def test_killed_monitor_is_restarted(run: Any) -> None:
    process = run(
        """
        import select
        watchdog.arm()
        print(flush=True)
        while not select.select([sys.stdin], [], [], 0.1)[0]:
            watchdog.beat()
        for _ in range(2):
            watchdog._sent_at = 0
            watchdog.beat()
        time.sleep(1000)
        """,
        "8",
    )
    process.stdout.readline()
    [watcher] = watchers(process.pid)
    watcher.kill()
    psutil.wait_procs([watcher], timeout=60)
    process.stdin.write("go on\n")
    process.stdin.flush()
    process.communicate(timeout=300)
    assert process.returncode == -signal.SIGABRT


def test_hung_loop_is_killed_and_its_stack_is_logged(
    hung: dict[str, subprocess.Popen[str]],
) -> None:
    process = hung[HANGS]
    _, output = process.communicate(timeout=300)
    assert process.returncode == -signal.SIGABRT
    assert f"the main process {process.pid} has been unresponsive for 4 s" in output
    assert "hangs_here" in output


def test_suspended_process_is_killed_with_its_pool(
    hung: dict[str, subprocess.Popen[str]],
) -> None:
    process = hung[STOPS_ALTOGETHER]
    assert process.stdout
    child = int(process.stdout.readline())
    process.communicate(timeout=300)
    assert process.returncode == -signal.SIGABRT
    gone, _ = psutil.wait_procs([psutil.Process(child)] if psutil.pid_exists(child) else [], timeout=60)
    assert gone or not psutil.pid_exists(child)


@pytest.fixture
def systemd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[], list[str]]]:
    """A fake NOTIFY_SOCKET. Returns a function that reads the new notifications."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.bind(str(tmp_path / "notify"))
        listening.setblocking(False)
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        monkeypatch.setenv("CLUSTERKIT_WATCHDOG", "40")
        monkeypatch.setenv("CLUSTERKIT_STOP_TIMEOUT", "3630")
        monkeypatch.setattr("faulthandler.enable", lambda **_: None)
        # A real monitor would kill pytest. The copy keeps the monitor's end of the socket open.
        monkeypatch.setattr(
            subprocess, "run", lambda *_, stdin, **__: SimpleNamespace(returncode=0, copy=os.dup(stdin))
        )

        def notifications() -> list[str]:
            lines: list[str] = []
            try:
                while True:
                    lines += listening.recv(4096).decode().splitlines()
            except BlockingIOError:
                return lines

        yield notifications


def test_systemd_gets_the_timeout_and_periodic_keepalives(
    systemd: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "INTERVAL", 3_600.0)
    watchdog = Watchdog()
    watchdog.beat()
    assert systemd() == [], "nothing is watched before the node can serve"
    watchdog.arm()
    watchdog.arm()
    assert systemd() == ["WATCHDOG_USEC=70000000"]
    watchdog.beat()
    assert systemd() == [], "it has just spoken"
    watchdog._sent_at -= module.INTERVAL
    watchdog.beat()
    assert systemd() == ["WATCHDOG=1"]


def test_stopping_node_extends_the_timeout_up_to_its_limit(systemd: Any) -> None:
    watchdog = Watchdog()
    watchdog.arm()
    watchdog.stopping()
    assert systemd()[1:] == ["WATCHDOG=1", "EXTEND_TIMEOUT_USEC=40000000"]
    watchdog._stop_by = time.monotonic() - 1
    watchdog._sent_at = 0
    watchdog.beat()
    assert systemd() == ["WATCHDOG=1"], "the timeout has passed: systemd kills the process"


def test_a_blocked_node_extends_the_stop_timeout_before_it_sees_the_signal(systemd: Any) -> None:
    watchdog = Watchdog()
    watchdog.arm()
    watchdog.beat_while_blocked()
    assert systemd()[1:] == ["WATCHDOG=1", "EXTEND_TIMEOUT_USEC=40000000"]


@pytest.mark.parametrize("has_finished", [False, True])
def test_subprocesses_outlive_only_a_node_that_has_finished_its_tasks(run: Run, has_finished: bool) -> None:
    program = f"""
        import subprocess
        from clusterkit.runtime.util import subprocesses
        subprocesses.set_mark()
        watchdog.arm()
        subprocess.Popen(["cat"], stderr=subprocess.DEVNULL)
        if {has_finished}:
            watchdog.finished()
        """
    process: Any = run(program, "0")
    process.stderr.read()  # until the monitor has exited
    with contextlib.suppress(BrokenPipeError):
        os.write(process.stdin.fileno(), b"alive\n")
    assert bool(process.stdout.readline()) == has_finished


def test_pool_process_sends_no_keepalives(systemd: Any) -> None:
    watchdog = Watchdog()
    watchdog.arm()
    systemd()
    child = os.fork()
    if not child:
        watchdog._sent_at = 0
        watchdog.beat()
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
    assert systemd() == []


def test_watchdog_is_off_without_the_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CLUSTERKIT_WATCHDOG", raising=False)
    watchdog = Watchdog()
    watchdog.arm()
    watchdog.beat()
    assert watchdog._monitor is None


def test_a_failed_start_is_reported_until_a_later_one_succeeds(
    systemd: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(safeguards, "failed", {})
    watchdog = Watchdog()
    with monkeypatch.context() as broken:
        broken.setenv("NOTIFY_SOCKET", "/no/such/socket")
        watchdog.arm()
    assert "No such file" in safeguards.failed["the watchdog"]
    watchdog._sent_at = -module.INTERVAL
    watchdog.beat()
    assert (safeguards.failed, systemd()) == ({}, ["WATCHDOG_USEC=70000000"])


def test_a_process_that_reuses_the_pid_is_not_killed() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as other:
        watched = module.Process(other.pid)
        assert watched.is_running()
        watched._started = b"0"
        watched.kill()
    assert other.returncode == 0
