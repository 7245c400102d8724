"""Start, stop, kill and restart the producer process of a drill."""

import contextlib
import os
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Final, Self

from clusterkit.extras.drills import publish_log
from clusterkit.ops.common.errors import DeployError
lazy from clusterkit.extras.drills.load import Options

#: Seconds that the producer may take to finish, in addition to what its rate requires.
_END: Final = 600.0

#: Seconds within which the producer must start its next publish.
_SENDS_WITHIN: Final = 30.0


class Producer:
    """Controls the subprocess that publishes a drill's tasks. The subprocess's output goes to ``log``."""

    def __init__(self, options: Options, log: Path) -> None:
        self._options = options
        self._total = options.tasks
        self._log = log
        self._process = self._start(options)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._process.stdin:
            with contextlib.suppress(OSError):
                self._process.stdin.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(1)
        self._process.kill()
        self._process.wait()

    def _start(self, options: Options) -> subprocess.Popen[str]:
        with self._log.open("a", encoding="utf-8") as log:
            return subprocess.Popen(
                [sys.executable, "-Pm", "clusterkit.extras.drills.load", options.to_json()],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                text=True,
                # Ctrl-C must reach only the drill, which undoes its fault while the load continues.
                start_new_session=True,
            )

    def check(self) -> None:
        """Raise DeployError if the producer process has exited."""
        if self._process.poll() is not None:
            output = self._log.read_text(encoding="utf-8").strip().splitlines()[-15:]
            raise DeployError("\n".join(["the drill's producer exited unexpectedly", *output]))

    def kill_while_sending(self) -> bool:
        """Kill the producer during a publish. Return True if it died before receiving the broker's confirm.

        Raises:
            DeployError: the process publishes nothing.
        """
        path = Path(self._options.log)
        before = publish_log.unanswered(path)
        with path.open("rb") as lines:
            lines.seek(0, os.SEEK_END)
            give_up_at = time.monotonic() + _SENDS_WITHIN
            while not publish_log.is_intent(lines.readline()):
                if time.monotonic() > give_up_at:
                    raise DeployError(
                        f"the process that sends the drill's tasks sent none for {_SENDS_WITHIN:g} s",
                        next_step=f"look for the cause in its log, {self._log}",
                    )
        self._process.kill()
        self._process.wait()
        return bool(publish_log.unanswered(path) - before)

    def start_again(self) -> None:
        """Replace the producer process with a new one, which sends the drill's remaining tasks."""
        self._process.kill()
        self._process.wait()
        sent = [
            number for number in publish_log.read(Path(self._options.log)) if number < publish_log.SPECIAL
        ]
        first = max(sent, default=-1) + 1
        self._options = replace(self._options, first=first, tasks=max(self._total - len(sent), 0))
        self._process = self._start(self._options)

    def end(self) -> None:
        """Wait for the producer to send its tasks and exit. Raise DeployError if it fails or hangs."""
        assert self._process.stdin  # noqa: S101 - a pipe
        with contextlib.suppress(BrokenPipeError):
            self._process.stdin.write("end\n")
            self._process.stdin.flush()
        try:
            code = self._process.wait(_END + self._options.tasks / self._options.rate)
        except subprocess.TimeoutExpired as error:
            raise DeployError(
                f"the process that sends the drill's tasks did not finish within {error.timeout:.0f} s",
                next_step=f"look for the cause in its log, {self._log}",
            ) from error
        if code:
            self.check()
