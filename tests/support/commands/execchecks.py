"""Checks that `clusterkit exec` behaves like a local command, for local clusters and labs."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import termios
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support.harness import BIN, ENVIRONMENT, ROOT, WAIT_TIMEOUT, LocalCluster

#: Prints the signals that it has received, and exits after SIGTERM. A duplicate would come before that.
_SIGNALS = """
import signal, sys
wanted = {signal.SIGINT, signal.SIGTERM}
signal.pthread_sigmask(signal.SIG_BLOCK, wanted)
print("ready", flush=True)
while (number := signal.sigwait(wanted)) != signal.SIGTERM:
    print(number.name, flush=True)
print(number.name)
sys.exit(7)
"""
_ASKS = """
import getpass, os
print(getpass.getpass("Password? ")[::-1], os.get_terminal_size().columns)
"""


@dataclass(frozen=True)
class Exec:
    """The ``words`` of `clusterkit exec` up to the command, with their ``environment`` and project."""

    words: list[str]
    environment: dict[str, str]
    folder: Path = ROOT

    @classmethod
    def on(cls, cluster: LocalCluster, *options: str, **variables: str) -> Exec:
        words = [str(BIN / "clusterkit"), "exec", "--cluster", str(cluster.directory), *options, "--"]
        return cls(words, ENVIRONMENT | variables, cluster.model.root)

    @contextlib.contextmanager
    def started(self, *command: str, through: tuple[str, ...] = (), **streams: Any) -> Iterator[Any]:
        # A shell starts background jobs, such as CI's, with SIGINT ignored.
        words = ["env", "--default-signal", *through, *self.words, *command]
        streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, **streams}
        with subprocess.Popen(words, cwd=self.folder, env=self.environment, text=True, **streams) as running:
            try:
                yield running
            finally:
                running.terminate()

    def run(self, *command: str, text: str = "") -> subprocess.CompletedProcess[str]:
        with self.started(*command, stderr=subprocess.PIPE) as running:
            output = running.communicate(text, WAIT_TIMEOUT)
            return subprocess.CompletedProcess(command, running.returncode, *output)

    def check_streams(self) -> None:
        arguments = ["it's", '"$HOME" `id` {x}', "", "a\nb *", "--help", "é"]
        script = "printf '%s|' \"$@\"; cat /dev/stdin; echo oops >&2; exit 3"
        done = self.run("sh", "-c", script, "sh", *arguments, text="input\n" * 50_000)
        assert done.stdout == "|".join([*arguments, "input\n" * 50_000]), done.stderr
        assert (done.returncode, "oops\n" in done.stderr) == (3, True)

    def check_signals(self) -> None:
        """Send signals to the process group, as a terminal does to a pipeline."""
        with self.started("python", "-c", _SIGNALS, start_new_session=True) as running:
            assert running.stdout.readline() == "ready\n"
            os.killpg(running.pid, signal.SIGINT)
            assert running.stdout.readline() == "SIGINT\n"
            running.terminate()
            assert (running.communicate(timeout=WAIT_TIMEOUT)[0], running.returncode) == ("SIGTERM\n", 7)

    def check_killed(self) -> None:
        """Kill the process group, as a CI system does to cancel a job."""
        with self.started("sh", "-c", "echo ready; exec sleep 6000", start_new_session=True) as running:
            assert running.stdout.readline() == "ready\n"
            os.killpg(running.pid, signal.SIGKILL)
            running.communicate(timeout=WAIT_TIMEOUT)  # returns once no process has the output open

    def check_terminal(self) -> None:
        keyboard, terminal = os.openpty()
        termios.tcsetwinsize(terminal, (30, 123))
        settings, screen = termios.tcgetattr(terminal), bytearray()

        def expect(text: bytes) -> None:
            while text not in screen:
                assert select.select([keyboard], [], [], WAIT_TIMEOUT)[0], screen
                screen.extend(os.read(keyboard, 1000))

        streams: dict[str, Any] = dict.fromkeys(("stdin", "stdout", "stderr"), terminal)
        try:
            with self.started(
                "python", "-c", _ASKS + _SIGNALS, through=("setsid", "--ctty"), **streams
            ) as running:
                expect(b"Password? ")
                os.write(keyboard, b"typed\r")
                expect(b"depyt 123\r\nready")
                os.write(keyboard, b"\x03")
                expect(b"SIGINT")
                running.terminate()
                expect(b"SIGTERM")
                assert running.wait(WAIT_TIMEOUT) == 7
            assert (screen.count(b"SIGINT"), b"typed" in screen) == (1, False)
            assert termios.tcgetattr(keyboard) == settings
        finally:
            os.close(keyboard)
            os.close(terminal)


@contextlib.contextmanager
def edited(path: Path, old: str, new: str) -> Iterator[None]:
    """Replace ``old`` in the file ``path`` during the block."""
    text = path.read_text(encoding="utf-8")
    assert old in text
    path.write_text(text.replace(old, new), encoding="utf-8")
    try:
        yield
    finally:
        path.write_text(text, encoding="utf-8")
