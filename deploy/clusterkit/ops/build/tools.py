"""Run the tools that build and download packages: uv, pip and git."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.common.output import end_of

_TIMEOUT: Final = 900  # seconds
_TAIL_LINES: Final = 25
_NOTHING_CHANGED: Final = "nothing was changed; fix the error and run the command again"


def run(command: list[str], action: str, folder: Path | None = None) -> str:
    """Run ``command`` in ``folder`` and return its output.

    Raises:
        ReleaseError: the command failed. The message has ``action`` and the last lines of the output.
    """
    # Prefer the virtual environment's tools. uv is installed there, and keeps its cache and locks there.
    tool = Path(sys.executable).parent / command[0]
    cache = Path(sys.prefix) / "cache"
    (cache / "tmp").mkdir(parents=True, exist_ok=True)
    caches = {"UV_CACHE_DIR": str(cache), "TMPDIR": str(cache / "tmp"), "PIP_NO_CACHE_DIR": "1"}
    try:
        done = subprocess.run(
            [str(tool) if tool.exists() else command[0], *command[1:]],
            check=False,
            capture_output=True,
            text=True,
            timeout=_TIMEOUT,
            cwd=folder,
            env={**os.environ, **caches, "UV_PYTHON_DOWNLOADS": "never"},
        )
    except FileNotFoundError:
        raise ReleaseError(
            f"{action} failed: {command[0]} is not installed", next_step=f"apt-get install {command[0]}"
        ) from None
    except subprocess.TimeoutExpired as error:
        raise ReleaseError(f"{action} timed out after {_TIMEOUT} s", next_step="try again") from error
    if done.returncode:
        lines = end_of(done.stdout + done.stderr, _TAIL_LINES)
        raise ReleaseError(
            f"{action} failed:\n" + "\n".join(f"  {line}" for line in lines), next_step=_NOTHING_CHANGED
        )
    return done.stdout
