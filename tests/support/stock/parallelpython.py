"""Experiments with Parallel Python, each run in its own process: ``parallelpython.py NAME``.

An experiment prints its observations as JSON lines. The caller kills it after a deadline, because a hang is
one of the possible outcomes.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import ppft
import psutil

SECRET = secrets.token_hex()
#: Seconds to wait for a server to listen.
WAIT_TIMEOUT = 30.0


def observe(name: str, deadline: float, cores: set[int] | None = None) -> dict[str, Any]:
    """Run an experiment and return its observations; `hung` is true if it exceeded ``deadline`` seconds."""
    process = subprocess.Popen(
        [
            *(("taskset", "--cpu-list", ",".join(map(str, cores))) if cores else ()),
            sys.executable,
            __file__,
            name,
        ],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
        start_new_session=True,
    )
    hung = False
    try:
        process.wait(deadline)
    except subprocess.TimeoutExpired:
        hung = True
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)  # including its servers and workers
    output = process.communicate()[0].splitlines()
    seen: dict[str, Any] = {"hung": hung}
    for line in output:
        seen |= json.loads(line) if line.startswith("{") else {}
    return seen


def report(**values: Any) -> None:
    sys.stdout.write(f"{json.dumps(values)}\n")
    sys.stdout.flush()


def pause(seconds: float) -> int:
    import os  # noqa: PLC0415 - Parallel Python sends only this function's source
    import time  # noqa: PLC0415

    time.sleep(seconds)
    return os.getpid()


def workers() -> list[int]:
    """Return the pids of the local Parallel Python workers."""
    return [process.pid for process in psutil.Process().children()]


def configuration() -> None:
    report(workers=ppft.Server(ncpus="autodetect", ppservers=()).get_ncpus())


def balance() -> None:
    with ppserver(3) as large, ppserver(1) as small:
        server = ppft.Server(ncpus=0, ppservers=(large, small), secret=SECRET)
        until(lambda: len(server.get_active_nodes()) == 3, WAIT_TIMEOUT)
        for job in [server.submit(pause, (0.25,)) for _ in range(40)]:
            job()
        stats = server.get_stats()
        report(large=stats[large].njobs, small=stats[small].njobs)


def killed() -> None:
    server = ppft.Server(ncpus=2, ppservers=())
    jobs = [server.submit(pause, (2.0,)) for _ in range(6)]
    until(lambda: len(workers()) == 2, WAIT_TIMEOUT)
    time.sleep(0.5)  # let the first jobs start
    os.kill(workers()[0], signal.SIGKILL)
    _wait_for(jobs)


def _wait_for(jobs: list[Any]) -> None:
    while not all(job.finished for job in jobs):
        report(done=sum(1 for job in jobs if job.finished), jobs=len(jobs))
        time.sleep(0.5)
    report(done=len(jobs), jobs=len(jobs))


@contextlib.contextmanager
def ppserver(number: int) -> Iterator[str]:
    """Run a Parallel Python server with ``number`` workers; on exit, SIGKILL all of its processes."""
    port = free_port()
    command = [sys.executable, str(Path(sys.executable).with_name("ppserver")), "-i", "127.0.0.1"]
    process = subprocess.Popen([*command, "-p", str(port), "-w", str(number), "-s", SECRET])
    until(lambda: listens(port), WAIT_TIMEOUT)
    try:
        yield f"127.0.0.1:{port}"
    finally:
        for member in [*psutil.Process(process.pid).children(recursive=True), psutil.Process(process.pid)]:
            member.kill()
        process.wait()


def listens(port: int) -> bool:
    with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=1):
        return True
    return False


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def until(condition: Any, seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.1)


EXPERIMENTS = {scenario.__name__: scenario for scenario in (configuration, balance, killed)}

if __name__ == "__main__":
    EXPERIMENTS[sys.argv[1]]()
    os._exit(0)
