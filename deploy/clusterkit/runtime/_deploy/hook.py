"""Runs a hook of a release: commands of the app, as one of its worker nodes would run them.

    echo ORDER | python -I -m clusterkit.runtime.base.hook

An order is a text of letters and digits: it comes through Ansible, which fills in what looks like a template.
It comes through the standard input: everybody on a host can read command lines. What is printed, as JSON, is
what became of each command, without the secrets of the order.
"""

from __future__ import annotations

import base64
import contextlib
import fcntl
import json
import os
import signal
import subprocess
import sys
import sysconfig
import tempfile
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

from clusterkit.runtime._util.redaction import passwords_in, redacted

if TYPE_CHECKING:
    from collections.abc import Iterator

#: The folder in site-packages that an app has which is no package.
APP_FOLDER: Final = "app-source"
#: Exit code of a command that took too long; that of timeout(1).
TIMED_OUT: Final = 124
#: Seconds for a command to end by itself when its time is over.
_GRACE: Final = 10
#: Characters of a command's output that are kept, the last ones.
_KEPT: Final = 100_000


@dataclass(frozen=True)
class HookOrder:
    """Commands for a shell, and all that they get; ``secrets`` names the variables that are secret."""

    commands: list[str]
    time_limit: int
    """Seconds for each command."""
    cluster_file: str = field(repr=False)
    """Content of the cluster file, with passwords."""
    variables: dict[str, str] = field(repr=False)
    secrets: list[str]

    def packed(self) -> str:
        """Return it as the text that this module's program reads."""
        return base64.b64encode(json.dumps(asdict(self)).encode()).decode()


@dataclass(frozen=True)
class CommandResult:
    """What became of a command: its exit code, and what it printed."""

    command: str
    code: int
    output: str


def run(order: HookOrder) -> list[CommandResult]:
    """Run the commands until one fails; return what became of those that ran."""
    secrets = [order.variables[name] for name in order.secrets]
    secrets += passwords_in(order.cluster_file)
    results: list[CommandResult] = []
    with tempfile.TemporaryDirectory() as folder, _alone():
        cluster_file = Path(folder) / "cluster.json"
        cluster_file.write_text(order.cluster_file, encoding="utf-8")
        # Unbuffered, or a Python program that is ended for taking too long has said nothing.
        given = {"PYTHONUNBUFFERED": "1", **order.variables, "CLUSTERKIT_CONFIG": str(cluster_file)}
        given["CLUSTERKIT_APP_FOLDER"] = str(_app_folder())
        # As UTF-8 whatever the locale: os.environ would encode in that.
        environment = os.environb | {name.encode(): value.encode() for name, value in given.items()}
        environment[b"PATH"] = os.fsencode(Path(sys.executable).parent) + b":" + environment[b"PATH"]
        for command in order.commands:
            code, output = run_command(command, environment, order.time_limit)
            results.append(CommandResult(command, code, redacted(output, secrets)[-_KEPT:]))
            if code:
                break
    return results


def _app_folder() -> Path:
    """Return where the app's files are: its own folder, or that of all packages."""
    packages = Path(sysconfig.get_path("purelib"))
    own = packages / APP_FOLDER
    return own if own.is_dir() else packages


@contextlib.contextmanager
def _alone() -> Iterator[None]:
    """Wait for the commands of a deployment that was killed: they go on, and two migrations would collide."""
    place = os.open(".", os.O_RDONLY)
    try:
        fcntl.flock(place, fcntl.LOCK_EX)
        yield
    finally:
        os.close(place)


def run_command(
    command: str, environment: dict[bytes, bytes], time_limit: int, folder: Path | None = None
) -> tuple[int, str]:
    """Run a shell command for ``time_limit`` seconds at most; return its exit code and what it printed."""
    process = subprocess.Popen(
        ["/bin/sh", "-c", command],
        cwd=folder,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,
    )
    try:
        output, _ = process.communicate(timeout=time_limit)
    except subprocess.TimeoutExpired:
        output = _end(process)
        return TIMED_OUT, f"{output.decode(errors='replace')}\nended: it took more than {time_limit} s"
    except KeyboardInterrupt:  # it has a session of its own, and has not heard that
        _end(process)
        raise
    return process.returncode, output.decode(errors="replace")


def _end(process: subprocess.Popen[bytes]) -> bytes:
    """End a command with all that it has started; return what it printed."""
    os.killpg(process.pid, signal.SIGTERM)
    with contextlib.suppress(subprocess.TimeoutExpired):
        return process.communicate(timeout=_GRACE)[0]
    os.killpg(process.pid, signal.SIGKILL)
    return process.communicate()[0]


def main() -> None:
    """Run the order that comes through the standard input."""
    order = HookOrder(**json.loads(base64.b64decode(sys.stdin.buffer.read())))
    json.dump([asdict(result) for result in run(order)], sys.stdout)
