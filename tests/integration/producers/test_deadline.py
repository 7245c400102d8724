"""`delay()` has the library's deadline and size check under `clusterkit run` and with `celery.env`."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import kombu
import pytest

from clusterkit.runtime.contract.cluster_file import ClusterFile
from tests.support.clusters.faults import Tap
from tests.support.harness import BIN, ENVIRONMENT, ROOT, WAIT_TIMEOUT, LocalCluster, eventually

pytestmark = pytest.mark.gate
#: Connects through a tap, and then runs each statement that it reads.
PROGRAM = """
import sys
from celery import Celery
from kombu.exceptions import EncodeError, OperationalError

app = Celery()
app.conf.timezone
# An ordinary assignment would have no effect.
app.conf.changes["broker_url"] = app.conf.broker_url.replace(*sys.argv[1:3])

@app.task(name="tasks.probes.echo", ignore_result=True)
def echo(value): ...

with open(sys.argv[3], "w", buffering=1) as outcomes:
    for statement in sys.stdin:
        try:
            exec(statement)
            print("sent", file=outcomes)
        except (EncodeError, OperationalError) as error:
            print(error, file=outcomes)
"""
#: A busy machine can take longer than the deadline.
PATIENTLY = f"echo.apply_async([1], timeout={WAIT_TIMEOUT})"


class Programs:
    """Two producers with stock Celery, one for each way to connect. Both stay connected through ``tap``."""

    def __init__(self, tap: Tap, processes: dict[Path, subprocess.Popen[bytes]]) -> None:
        self.tap, self._processes, self._count = tap, processes, 0

    def run(self, statement: str) -> list[str]:
        """Run ``statement`` in both at once. Return "sent" or the error for each."""
        self._count += 1
        for process in self._processes.values():
            assert process.stdin
            process.stdin.write(f"{statement}\n".encode())

        def outcomes() -> list[str] | None:
            assert [process.poll() for process in self._processes.values()] == [None, None]
            texts = [path.read_text() for path in self._processes]
            is_done = all(text.count("\n") == self._count for text in texts)
            return [text.splitlines()[-1] for text in texts] if is_done else None

        return list(eventually(outcomes, what=f"{statement} returns"))


@pytest.fixture(scope="module")
def programs(cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Programs]:
    folder = tmp_path_factory.mktemp("deadline")
    cluster.make("producer-export", "NAME=web", f"OUT={folder}/web")
    exported = dict(line.split("=", 1) for line in (folder / "web/celery.env").read_text().splitlines())
    run = [BIN / "clusterkit", "run", "--cluster", cluster.directory, "--producer", "web", "--"]
    ways: dict[Path, Any] = {folder / "exported": ([], exported), folder / "run": (run, ENVIRONMENT)}
    port = kombu.Connection(ClusterFile.load(folder / "web/cluster.json").broker_url).port
    with contextlib.ExitStack() as stack:
        tap, processes = stack.enter_context(Tap(port)), {}
        program = [sys.executable, "-P", "-c", PROGRAM, f":{port}/", f":{tap.server_address[1]}/"]
        for outcomes, (prefix, variables) in ways.items():
            outcomes.touch()
            command = [*prefix, *program, outcomes]
            process = subprocess.Popen(command, bufsize=0, cwd=ROOT, env=variables, stdin=subprocess.PIPE)
            processes[outcomes] = stack.enter_context(process)
            stack.callback(process.kill)
        yield Programs(tap, processes)


@pytest.mark.parametrize("fault", ["alarm", "frozen"])
def test_delay_times_out_with_run_and_celery_env(
    programs: Programs, cluster: LocalCluster, fault: str
) -> None:
    assert programs.run(PATIENTLY) == ["sent", "sent"]
    with cluster.memory_alarm() if fault == "alarm" else programs.tap.confirms:
        for error in programs.run("echo.delay(1)"):
            assert "the broker did not confirm the message within 15 s" in error
    assert programs.run(PATIENTLY) == ["sent", "sent"]


def test_an_oversized_message_is_not_sent_with_run_and_celery_env(programs: Programs) -> None:
    before = programs.tap.events.count("publish")
    for error in programs.run("echo.delay('x' * 2**24)"):
        assert error.endswith("bytes; the limit is 16,777,216")
    assert programs.tap.events.count("publish") == before
    assert programs.run(PATIENTLY) == ["sent", "sent"]
