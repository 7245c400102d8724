"""Run a deployment hook (shell commands such as a database migration), and print the results as JSON.

    echo REQUEST | python -I -m clusterkit.runtime.release.hook

REQUEST holds the commands and their settings (`HookOrder`) as Base64-encoded JSON. The encoding stops Ansible
from expanding Jinja templates in them. REQUEST is not passed as an argument, because other users of the host
could see it with `ps`. Secrets are redacted from the output.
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
import tempfile
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

from clusterkit.runtime.core.config import app_setup, url_variables
from clusterkit.runtime.masking.masker import masked
from clusterkit.runtime.masking.secret_patterns import passwords_in
from clusterkit.runtime.release.environment import text_of, with_files

#: The exit code of a command that timed out, as in timeout(1).
TIMED_OUT: Final = 124
#: Seconds between SIGTERM and SIGKILL.
_GRACE: Final = 10
#: Only this many trailing characters of a command's output are kept.
_MAX_OUTPUT: Final = 100_000
#: Connects the Celery apps of a hook's Python programs to the cluster, then runs the module that it hides.
_SITECUSTOMIZE: Final = """\
import importlib.machinery, os, runpy, sys

sys.path.remove(os.path.dirname(__file__))
if sys.prefix == {prefix!r} and "CLUSTERKIT_CONFIG" in os.environ:
    from clusterkit.runtime.release.user_app import configure_new_apps

    configure_new_apps()
if hidden := importlib.machinery.PathFinder.find_spec(__name__):
    runpy.run_path(hidden.origin, run_name=__name__)
"""


@dataclass(frozen=True)
class HookOrder:
    """A request to run a deployment hook's commands. `secrets` names variables to redact from the output."""

    commands: list[str]
    time_limit: int
    """Seconds per command."""
    cluster_file: str = field(repr=False)
    """Content of the cluster file, with passwords."""
    variables: dict[str, str] = field(repr=False)
    secrets: list[str]

    def packed(self) -> str:
        """Return this request as Base64-encoded JSON, the format that `main` reads from standard input."""
        return base64.b64encode(json.dumps(asdict(self)).encode()).decode()


@dataclass(frozen=True)
class CommandResult:
    """The exit code and the output of one hook command."""

    command: str
    code: int
    output: str


def run(order: HookOrder) -> list[CommandResult]:
    """Run the hook's commands in order, stopping at the first failure. Return a result per command run."""
    certificate = json.loads(order.cluster_file).get("client_certificate", "")
    secrets = dict.fromkeys([*passwords_in(order.cluster_file), certificate], "")
    secrets |= {text_of(order.variables[name]): name for name in order.secrets}
    results: list[CommandResult] = []
    with tempfile.TemporaryDirectory() as folder, _locked():
        cluster_file = Path(folder) / "cluster.json"
        cluster_file.touch(0o600)
        cluster_file.write_text(order.cluster_file, encoding="utf-8")
        # Unbuffered, or a Python program that is killed on timeout would lose its output.
        variables = {"PYTHONUNBUFFERED": "1", **order.variables, "CLUSTERKIT_CONFIG": str(cluster_file)}
        environment, directory = prepare(variables, json.loads(order.cluster_file), folder)
        for command in order.commands:
            code, output = run_command(command, environment, order.time_limit, directory)
            results.append(CommandResult(command, code, masked(output, secrets, last=_MAX_OUTPUT)))
            if code:
                break
    return results


def prepare(
    variables: dict[str, str], cluster_file: dict[str, Any], folder: str
) -> tuple[dict[bytes, bytes], Path | None]:
    """Return a command's environment and directory. ``folder`` is temporary, and must outlast it."""
    variables = with_files(variables)
    variables |= url_variables.resolved(variables, cluster_file)
    variables["CLUSTERKIT_APP_FOLDER"] = str(app_setup.project_folder() or app_setup.installed())
    if directory := app_setup.working_directory(for_hook=True):
        variables[app_setup.STATE_VARIABLE] = str(Path.cwd())
    Path(folder, "sitecustomize.py").write_text(_SITECUSTOMIZE.format(prefix=sys.prefix), "utf-8")
    variables["PYTHONPATH"] = os.pathsep.join(filter(None, [folder, variables.get("PYTHONPATH")]))
    variables |= app_setup.activate(os.environ | variables)
    # Always UTF-8; os.environ would use the locale's encoding.
    return os.environb | {name.encode(): value.encode() for name, value in variables.items()}, directory


@contextlib.contextmanager
def _locked() -> Iterator[None]:
    """Hold an exclusive lock on the working directory, so that only one deployment hook runs at a time.

    The hook of an earlier deployment can still be running if that deployment was killed.
    """
    directory = os.open(".", os.O_RDONLY)
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)
        yield
    finally:
        os.close(directory)


def run_command(
    command: str, environment: dict[bytes, bytes], time_limit: int, folder: Path | None = None
) -> tuple[int, str]:
    """Run a shell command for at most `time_limit` seconds, and return its exit code and output."""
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
        output = _terminate(process)
        return TIMED_OUT, f"{output.decode(errors='replace')}\nkilled: it took more than {time_limit} s"
    except KeyboardInterrupt:  # the command runs in its own session, so Ctrl-C did not reach it
        _terminate(process)
        raise
    return process.returncode, output.decode(errors="replace")


def _terminate(process: subprocess.Popen[bytes]) -> bytes:
    os.killpg(process.pid, signal.SIGTERM)
    with contextlib.suppress(subprocess.TimeoutExpired):
        return process.communicate(timeout=_GRACE)[0]
    os.killpg(process.pid, signal.SIGKILL)
    return process.communicate()[0]


def main() -> None:
    """Read a Base64-encoded `HookOrder` from standard input, run its commands, and print JSON results."""
    order = HookOrder(**json.loads(base64.b64decode(sys.stdin.buffer.read())))
    json.dump([asdict(result) for result in run(order)], sys.stdout)


if __name__ == "__main__":
    main()
