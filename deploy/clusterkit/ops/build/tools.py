"""Run the tools that build and download packages: uv, pip and git."""

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Final

from clusterkit.ops.build import conda
from clusterkit.ops.common import resources
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.common.output import end_of

_TIMEOUT: Final = 900  # seconds
_TAIL_LINES: Final = 25
_NOTHING_CHANGED: Final = "nothing was changed; fix the error and run the command again"
#: Messages of uv, pip and git for a server that cannot be reached or that refuses a request.
_NETWORK: Final = re.compile(
    r"error sending request|HTTP status (client|server) error|network timeout"
    r"|after connection broken by|Max retries exceeded|HTTP error \d{3}|Read timed out"
    r"|Could not resolve host|Failed to connect to|valid authentication credentials"
)
#: pip's words for a file with another hash than its requirement has.
_WRONG_HASH: Final = "DO NOT MATCH THE HASHES"
#: An error of gcc or clang. A build may print many more lines after it.
_COMPILER_ERROR: Final = re.compile(r"^ *\S+:\d+: (fatal )?error: .*", re.MULTILINE)
#: uv's words for a failure in a package's own build.
BACKEND_FAILURE: Final = "The build backend returned an error"
COMPILER_ADVICE: Final = (
    "install the compiler and the headers that the output names on this machine (build-essential,"
    " python3-dev, lib...-dev), and list the matching libraries in system_packages. Or choose a version that"
    " has a wheel, with dependency_overrides or python in the inventory"
)


class ToolError(ReleaseError):
    """A tool failed, and not because of the network. ``output`` is everything that it printed."""

    def __init__(self, message: str, output: str) -> None:
        self.output = output
        super().__init__(message, next_step=_NOTHING_CHANGED)


def cause_of(output: str) -> str:
    """Return the line of a failed build's ``output`` that most likely names the cause."""
    if compiler := _COMPILER_ERROR.search(output):
        return compiler[0].strip()
    lines = [line.strip() for line in output.strip().splitlines()]
    causes = [line for line in lines if re.match(r"[\w.]+(Error|Exception): ", line)]
    return (
        causes[-1]
        if causes
        else next((line for line in lines if line.lower().startswith("error")), lines[-1])
    )


def run(command: list[str], action: str, folder: Path | None = None) -> str:
    """Run ``command`` in ``folder`` and return its output.

    Raises:
        ToolError: the command failed. The message has ``action`` and the last lines of the output.
        ReleaseError: the command is not installed, timed out, could not reach a server, or got a wrong file.
    """
    # Prefer the virtual environment's tools. In a checkout, uv also keeps its cache and locks there.
    tool = Path(sys.executable).parent / command[0]
    cache = conda.cache() / "uv" if resources.INSTALLED else Path(sys.prefix) / "cache"
    (cache / "tmp").mkdir(parents=True, exist_ok=True)
    caches = {"UV_CACHE_DIR": str(cache), "TMPDIR": str(cache / "tmp"), "PIP_NO_CACHE_DIR": "1"}
    with resources.ENVIRONMENT_LOCK:
        environment = os.environ | caches
    try:
        done = subprocess.run(
            [str(tool) if tool.exists() else command[0], *command[1:]],
            check=False,
            capture_output=True,
            encoding="utf-8",
            errors="surrogateescape",
            timeout=_TIMEOUT,
            cwd=folder,
            env={**environment, "UV_PYTHON_DOWNLOADS": "never", "UV_NO_WRAP": "1", "NO_COLOR": "1"},
        )
    except FileNotFoundError:
        raise ReleaseError(
            f"{action} failed: {command[0]} is not installed", next_step=f"apt-get install {command[0]}"
        ) from None
    except subprocess.TimeoutExpired as error:
        raise ReleaseError(
            f"{action} timed out after {_TIMEOUT} s",
            next_step="try again. To avoid compiling a package, choose a version that has a wheel, with"
            " dependency_overrides or python in the inventory, or list it in exclude_packages",
        ) from error
    if not done.returncode:
        return done.stdout
    output = done.stdout + done.stderr
    lines = end_of(output, _TAIL_LINES)
    if (first := _COMPILER_ERROR.search(output)) and first[0] not in lines:
        lines = [first[0], "...", *lines]
    tail = "\n".join(f"  {line}" for line in lines)
    if _NETWORK.search(tail):
        raise ReleaseError(
            f"{action} failed with a network error:\n{tail}",
            next_step="check this machine's access to that server (DNS, HTTPS_PROXY, SSL_CERT_FILE, the login"
            " in ~/.netrc), then run the command again",
        )
    if _WRONG_HASH in output:
        raise ReleaseError(
            f"{action} failed, because a file does not have the listed hash:\n{tail}",
            next_step="check which index the package should come from, or lock it again",
        )
    raise ToolError(f"{action} failed:\n{tail}", output)
