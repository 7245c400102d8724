"""A gevent worker's greenlets never run in a forked child, whatever the at-fork hooks do."""

from __future__ import annotations

import subprocess
import sys

import pytest

PROGRAM = """
from gevent import monkey
monkey.patch_all()
import os, subprocess, sys
import gevent
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter
from clusterkit.runtime.compat.worker import green_pools

for _ in range(int(sys.argv[1])):
    green_pools.patch_subprocess_fork()
provider, worker = TracerProvider(), os.getpid()
provider.add_span_processor(BatchSpanProcessor(ConsoleSpanExporter()))
task = gevent.spawn(lambda: subprocess.run(["echo", "program"], check=True))
other = gevent.spawn(lambda: os.write(1, b"worker\\n" if os.getpid() == worker else b"child\\n"))
gevent.joinall([task, other], raise_error=True)
"""


def ran(isolated: int) -> tuple[list[str], str]:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, str(isolated)], capture_output=True, text=True, check=True
    )
    return sorted(done.stdout.split()), done.stderr


@pytest.mark.parametrize("times", [1, 2])
def test_no_greenlet_runs_between_fork_and_exec(times: int) -> None:
    assert ran(times) == (["program", "worker"], "")


def test_without_the_patch_a_greenlet_runs_in_the_child() -> None:
    assert "child" in ran(0)[0]
