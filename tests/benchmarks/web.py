"""Measure web requests that each send a task: `make bench BENCH=web [DISK=5] [AGAINST=checkout]`.

One web process serves 64 connections of `wrk`. The systems are those of the benchmark `everyday`.
"""

import contextlib
import os
import re
import shutil
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import httpx
import kombu
import psutil
import pytest

from tests.benchmarks.everyday import systems
from tests.benchmarks.everyday.systems import KIT, OTHER, STOCK, System
from tests.benchmarks.processes import MeasureError, cpu_seconds, running
from tests.support.harness import eventually
from tests.support.inputs import extrapackages
from tests.support.servers.ports import free_ports

NAME: Final = "web"
TASKIQ: Final = "taskiq"
#: Of the prefork node, unless `PROCESSES` says otherwise.
PROCESSES: Final = 4
_CONNECTIONS: Final = 64
_SECONDS: Final = 5


class Endpoint(NamedTuple):
    """A row of the table."""

    title: str
    path: str
    framework: str = "fastapi"
    is_exported: bool = False


ENDPOINTS: Final = {
    "threads": Endpoint("FastAPI, `def` with `delay()`", "threads"),
    "countdown": Endpoint("The same with a countdown", "countdown"),
    "env": Endpoint("The same with `celery.env`", "threads", is_exported=True),
    "django": Endpoint("Django on gunicorn with 16 threads", "threads", "django"),
    "send": Endpoint("FastAPI, `await aio.send()`", "send"),
    "wait": Endpoint("The same, and `await aio.wait()`", "wait"),
}
#: Endpoint -> system -> for each round, the requests per second and the web process's CPU ms for each.
Results = dict[str, dict[str, list[tuple[float, float]]]]


def measure(names: list[str], setup: systems.Setup, log: Callable[[str], None], *, repeats: int) -> Results:
    """Load each endpoint ``repeats`` times on every system, and reverse the systems' order in each round.

    Raises:
        MeasureError: A request failed, or a queue has fewer tasks than requests were answered.
    """
    if not shutil.which("wrk"):
        raise MeasureError("the benchmark `web` needs wrk: apt-get install wrk")
    results: Results = {name: defaultdict(list) for name in names}
    setup = replace(setup, exports="env" in names, has_idle_queue=True)
    with (
        tempfile.TemporaryDirectory(prefix="web-") as folder,
        systems.started(Path(folder), setup) as started,
    ):
        peers = [replace(system, name=TASKIQ) for system in started if system.name == STOCK]
        for name in names:
            endpoint = ENDPOINTS[name]
            is_async = endpoint.path in {"send", "wait"}
            # An earlier release may lack `aio`.
            compared = [each for each in started + peers if each.name != (OTHER if is_async else TASKIQ)]
            with contextlib.ExitStack() as stack:
                servers = [
                    (system, *stack.enter_context(_serving(system, endpoint, Path(folder, "web.log"))))
                    for system in compared
                ]
                for turn in range(repeats):
                    for system, url, server in servers[:: -1 if turn % 2 else 1]:
                        log(f"{name}: {system.name}")
                        results[name][system.name].append(_sample(system, url, server))
    return results


@contextlib.contextmanager
def _serving(system: System, endpoint: Endpoint, log: Path) -> Iterator[tuple[str, psutil.Process]]:
    """Run the web process, and taskiq's workers if they are needed. Yield the URL once it is warm."""
    (port,) = free_ports(1)
    python, module = str(system.python), f"everyday{TASKIQ if system.name == TASKIQ else endpoint.framework}"
    if endpoint.framework == "django":
        server = ["gunicorn", f"--bind=127.0.0.1:{port}", "--threads=16", "--no-control-socket"]
    else:
        server = ["uvicorn", f"--port={port}", "--no-access-log"]
    commands = [[python, "-m", *server, f"{module}:app"]]
    if system.name == TASKIQ and endpoint.path == "wait":
        commands.append([python, "-m", "taskiq", "worker", f"{module}:broker"])
    environment = system.exported if endpoint.is_exported else system.environment
    path = os.pathsep.join([environment["PYTHONPATH"], str(extrapackages.installed("web"))])
    url = f"http://127.0.0.1:{port}/{endpoint.path}"

    def answers() -> bool:
        with contextlib.suppress(httpx.TransportError):
            return httpx.get(url, timeout=30, trust_env=False).is_success
        return False

    with running(commands, [environment | {"PYTHONPATH": path}] * len(commands), log) as (process, *_):
        try:
            eventually(answers, what="the web process answers", needs=[process], every=0.2)
        except pytest.fail.Exception as error:
            raise MeasureError(f"{error}\n{log.read_text(errors='replace')[-3_000:]}") from error
        _load(url, 2)
        yield url, process


def _load(url: str, seconds: int) -> tuple[int, float]:
    """Return the number of answered requests, and their rate."""
    command = ["wrk", "--threads=1", f"--connections={_CONNECTIONS}", f"--duration={seconds}", "--timeout=30"]
    output = subprocess.check_output([*command, url], text=True)
    found = re.search(r"(\d+) requests in .*Requests/sec: +([\d.]+)", output, re.DOTALL)
    if not found or "Non-2xx" in output or "Socket errors" in output:
        raise MeasureError(f"requests to {url} failed:\n{output}")
    return int(found[1]), float(found[2])


def _sample(system: System, url: str, server: psutil.Process) -> tuple[float, float]:
    _purge(system)
    before = cpu_seconds([server])
    count, rate = _load(url, _SECONDS)
    cpu = cpu_seconds([server]) - before
    systems.wait_until_idle(system, is_done=True)
    is_queued = system.name != TASKIQ and url.endswith(("threads", "send"))
    if is_queued and (queued := _purge(system)) < count:
        raise MeasureError(f"{system.name} answered {count} requests, but its queue has {queued} tasks")
    return rate, 1_000 * cpu / count


def _purge(system: System) -> int:
    with kombu.Connection(system.broker_url) as connection:
        return int(connection.default_channel.queue_purge(systems.IDLE) or 0)


def markdown(results: Results) -> str:
    """Return a table of the median rates and CPU times, and of the median ratios of this checkout's rate."""
    lines = ["| Endpoint | System | Requests per second | CPU ms | Ratio | Range of the pairs |"]
    lines.append("| --- | --- |" + " ---: |" * 4)
    for name, by_system in results.items():
        for system, runs in by_system.items():
            rate, cpu = map(median, zip(*runs, strict=True))
            ratios = [own[0] / run[0] for own, run in zip(by_system[KIT], runs, strict=True)]
            title, compared = "", f"{median(ratios):.2f} | {min(ratios):.2f} to {max(ratios):.2f}"
            if system == KIT:
                title, compared = ENDPOINTS[name].title, "|"
            lines.append(f"| {title} | {system} | {rate:,.0f} | {cpu:.2f} | {compared} |")
    return "\n".join(lines)
