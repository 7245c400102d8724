"""Describes what the current process has inherited, and what it is denied. For Linux."""

from __future__ import annotations

import contextlib
import locale
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

#: The lines of /proc/self/status (proc_pid_status(5)) that a process passes on to its children.
_INHERITED = ("Umask", "SigBlk", "SigIgn", "CapBnd", "NoNewPrivs", "Seccomp", "Cpus_allowed_list")
#: The width of the first column of /proc/self/limits.
_LIMIT_NAME_WIDTH = 26


def describe() -> dict[str, str]:
    """Return the name of each property -> its value. Environment variables appear without their values."""
    own = Path("/proc/self")
    facts = {
        "PATH": os.environ.get("PATH", "").replace(sys.prefix, "$VIRTUAL_ENV"),
        "python": (shutil.which("python") or "").replace(sys.prefix, "$VIRTUAL_ENV"),
        "encoding": locale.getpreferredencoding().lower(),
        "niceness": str(os.nice(0)),
        "OOM score": (own / "oom_score_adj").read_text().strip(),
        "standard input": str((own / "fd/0").readlink()).partition(":")[0],
        "devices": " ".join(sorted(path.name for path in Path("/dev").iterdir())),
        "other processes": "visible" if Path("/proc/1/status").exists() else "hidden",
        "/home": "visible" if os.access("/home", os.R_OK) else "hidden",
        "root file system": "read-only" if os.statvfs("/").f_flag & os.ST_RDONLY else "writable",
        "private /tmp": str("systemd-private" in (own / "mountinfo").read_text()),
        "namespaces": _attempt("unshare", "--user", "true"),
        "socket families": " ".join(_socket_families()),
        "$HOME": _access(os.environ.get("HOME", "/nonexistent")),
        "working directory": _access("."),
    }
    for folder in ("/tmp", "/var/tmp", "/dev/shm"):  # noqa: S108 - in a private subfolder
        facts[folder] = _access(folder)
    for line in (own / "status").read_text().splitlines():
        name, _, value = line.partition(":")
        if name in _INHERITED:
            facts[name] = value.strip()
    for line in (own / "limits").read_text().splitlines()[1:]:
        facts[line[:_LIMIT_NAME_WIDTH].strip()] = line[_LIMIT_NAME_WIDTH:].split()[0]
    return facts | {f"variable {name}": "set" for name in os.environ}


def _access(folder: str) -> str:
    """Return whether the process can write a program to ``folder``, and run it."""
    try:
        with tempfile.TemporaryDirectory(dir=folder) as private:
            program = Path(private, "program")
            program.write_text("#!/bin/sh\n")
            program.chmod(0o700)
            return f"writable, programs {_attempt(str(program))}"
    except OSError:
        return "not writable"


def _attempt(*command: str) -> str:
    try:
        subprocess.run(command, check=True, capture_output=True)
    except (OSError, subprocess.CalledProcessError):
        return "denied"
    return "allowed"


def _socket_families() -> list[str]:
    names = []
    for family in (socket.AF_UNIX, socket.AF_INET, socket.AF_INET6, socket.AF_NETLINK, socket.AF_PACKET):
        with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM):
            names.append(family.name)
    return names
