"""Make an unpacked conda-forge Python run from the folder that contains this script.

The script is part of each interpreter's archive (see `interpreter.py`). Hosts, image builds and the control
machine run it once with their own Python, so it may import only the standard library.
"""

from __future__ import annotations

import json
import os
import re
import runpy
import subprocess
import sys
from pathlib import Path

#: Lists the files that contain the path that they were built for, as [path, placeholder, is binary].
PLACEHOLDERS = "placeholders.json"
#: Written last: an installation without this file was interrupted.
COMPLETE = "complete.json"
#: Where OpenSSL and ncurses look for their data -> the machine's own, on Debian and on Red Hat systems.
_SYSTEM_DATA = {
    "ssl/cert.pem": ("/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"),
    "ssl/certs": ("/etc/ssl/certs",),
    "share/terminfo": ("/lib/terminfo", "/usr/share/terminfo"),
}


def replace_prefix(content: bytes, placeholder: bytes, prefix: bytes, *, binary: bool) -> bytes:
    """Replace conda's build path ``placeholder`` with the install path ``prefix`` in ``content``.

    In a ``binary`` file, strings are padded with NUL bytes, so that offsets stay valid.

    Raises:
        ValueError: the file is binary, and ``prefix`` is longer than ``placeholder``.
    """
    if not binary:
        return content.replace(placeholder, prefix)
    if len(prefix) > len(placeholder):
        raise ValueError(
            f"cannot install Python in {os.fsdecode(prefix)}: the path is longer than {len(placeholder)}"
            " bytes, the space reserved for it in Python's binaries. Use a directory with a shorter path"
        )
    strings = re.compile(re.escape(placeholder) + rb"[^\0]*")
    return strings.sub(lambda old: old[0].replace(placeholder, prefix).ljust(len(old[0]), b"\0"), content)


def _configure(path: Path, placeholder: str, prefix: Path) -> None:
    """Rewrite the sysconfig data at ``path`` for ``prefix``, without conda's compiler and linker paths.

    Otherwise, C extensions built with this Python would search for libraries in a path of the build machine.
    """
    option = r"-B |-isystem |-I|-L|-Wl,-rpath(-link)?,"
    flags = re.compile(rf"({option}){re.escape(placeholder)}\S*")
    variables = {
        name: flags.sub("", value).replace(placeholder, str(prefix)) if isinstance(value, str) else value
        for name, value in runpy.run_path(str(path))["build_time_vars"].items()
    }
    variables["TZPATH"] = f"/usr/share/zoneinfo:{variables['TZPATH']}"  # the system's data gets updates
    path.write_text(f"build_time_vars = {variables!r}\n", encoding="utf-8")


def main(prefix: Path) -> None:
    """Set up the Python in ``prefix``: rewrite its paths, link the system's CAs, and compile its bytecode."""
    for name, placeholder, binary in json.loads((prefix / PLACEHOLDERS).read_bytes()):
        path = prefix / name
        if path.match("_sysconfigdata*.py"):
            _configure(path, placeholder, prefix)
        else:
            old = path.read_bytes()
            path.write_bytes(replace_prefix(old, placeholder.encode(), os.fsencode(prefix), binary=binary))
    # An administrator may have added or removed a CA. Without a system store, Mozilla's CAs stay.
    for name, places in _SYSTEM_DATA.items():
        if target := next(filter(os.path.exists, places), None):
            (prefix / name).unlink(missing_ok=True)
            (prefix / name).symlink_to(target)
    # Services cannot write bytecode here later. This also checks that the interpreter runs.
    library = next(prefix.glob("lib/python3.??"))
    subprocess.run([prefix / "bin/python3", "-I", "-m", "compileall", "-q", "-j0", library], check=True)
    (prefix / COMPLETE).write_text("{}\n")


if __name__ == "__main__":
    try:
        main(Path(__file__).absolute().parent)
    except (OSError, ValueError, subprocess.CalledProcessError) as error:
        sys.exit(str(error))
