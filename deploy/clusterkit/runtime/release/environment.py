"""Start a program with the app's environment variables, keeping their values exactly as given.

    CLUSTERKIT_ENVIRONMENT=eyJ... python -I -m clusterkit.runtime.release.environment PROGRAM [ARGUMENT]...

systemd, supervisor and Compose alter values: they strip quotes, cut at `#` or expand `$`. So all variables
are passed as Base64-encoded JSON in `CLUSTERKIT_ENVIRONMENT`, or on standard input if that is unset.

A secret file travels as a variable too (`file_value`). Each program gets its own copy, so a worker node that
is being replaced keeps the old content.
"""

from __future__ import annotations

import base64
import fcntl
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final

VARIABLE: Final = "CLUSTERKIT_ENVIRONMENT"
#: This module's name in service commands.
COMMAND: Final = "clusterkit.runtime.release.environment"
#: Starts a value that stands for a file. No environment variable can contain this character.
_FILE: Final = "\0"
#: Waits in the background until its standard input is closed, then deletes the folder $0.
_CLEAN_UP: Final = 'exec 3<&0; (read -r _ <&3; rm -rf -- "$0") &'


def file_value(content: bytes) -> str:
    """Return the value of a variable that `with_files` turns into the path of a file with ``content``."""
    return _FILE + base64.b64encode(content).decode()


def text_of(value: str) -> str:
    """Return the text that a variable's ``value`` reveals: the value itself, or its file's content."""
    return base64.b64decode(value[1:]).decode(errors="replace") if value.startswith(_FILE) else value


def with_files(variables: Mapping[str, str]) -> dict[str, str]:
    """Write the files among ``variables`` to a private folder, and return the variables with their paths.

    The folder is deleted when this process and its forks have exited, even after an exec or a SIGKILL.
    """
    files = {name: value for name, value in variables.items() if value.startswith(_FILE)}
    if not files:
        return dict(variables)
    folder = tempfile.mkdtemp(prefix="clusterkit-secrets-")
    # systemd-tmpfiles deletes old files from /tmp, except in a folder that is locked.
    lock = os.open(folder, os.O_RDONLY)
    fcntl.flock(lock, fcntl.LOCK_SH)
    exited, alive = os.pipe()
    os.set_inheritable(alive, True)  # noqa: FBT003 - positional only
    subprocess.run(
        ["/bin/sh", "-c", _CLEAN_UP, folder],
        env={"PATH": os.defpath},
        cwd="/",
        stdin=exited,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        pass_fds=[lock],
        start_new_session=True,
        check=True,
    )
    os.close(exited)
    os.close(lock)
    for name, value in files.items():
        Path(folder, name).touch(0o600)
        Path(folder, name).write_bytes(base64.b64decode(value[1:]))
        Path(folder, name).chmod(0o400)
    return {**variables, **{name: str(Path(folder, name)) for name in files}}


def packed(variables: Mapping[str, str]) -> str:
    """Encode `variables` as Base64 JSON for `CLUSTERKIT_ENVIRONMENT`. Return "" if there are no variables."""
    text = json.dumps(dict(sorted(variables.items())))
    return base64.b64encode(text.encode()).decode() if variables else ""


def unpacked(text: str | bytes) -> dict[str, str]:
    """Decode Base64-encoded JSON, as produced by `packed`, into a dict of environment variables."""
    variables: dict[str, str] = json.loads(base64.b64decode(text)) if text else {}
    return variables


def main() -> None:
    """Decode the app's environment variables, then exec the program on the command line with them."""
    environment = dict(os.environb)
    text = environment.pop(VARIABLE.encode(), b"") or sys.stdin.buffer.read()
    # Always UTF-8; os.environ would use the locale's encoding.
    environment |= {name.encode(): value.encode() for name, value in with_files(unpacked(text)).items()}
    os.execve(sys.argv[1], sys.argv[1:], environment)  # noqa: S606


if __name__ == "__main__":
    main()
