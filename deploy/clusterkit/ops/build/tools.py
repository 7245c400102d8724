"""Runs the tools that build and fetch packages: uv, pip and git."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.common.output import end_of

#: Seconds: a build or a download that takes longer hangs.
_TIMEOUT: Final = 900
#: Lines of a failed command's output that are shown.
_TAIL: Final = 25
_NOTHING_CHANGED: Final = "nothing was changed; correct it and run the command again"


def run(command: list[str], doing: str, next_step: str = _NOTHING_CHANGED, folder: Path | None = None) -> str:
    """Run a tool of the environment, in ``folder`` if that matters, and return its output.

    Raises:
        ReleaseError: it failed; the message is ``doing`` and its last lines.
    """
    # The environment's own bin comes first: uv is installed there; its cache and locks stay there too.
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
            f"{doing} failed: there is no {command[0]}", next_step=f"apt-get install {command[0]}"
        ) from None
    except subprocess.TimeoutExpired as error:
        raise ReleaseError(f"{doing} took more than {_TIMEOUT} s", next_step="run it again") from error
    if done.returncode:
        lines = end_of(done.stdout + done.stderr, _TAIL)
        raise ReleaseError(
            f"{doing} failed:\n" + "\n".join(f"  {line}" for line in lines), next_step=next_step
        )
    return done.stdout
