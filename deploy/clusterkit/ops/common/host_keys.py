"""Explain an SSH host key error, and how to accept the host."""

import re
import shlex
from typing import Final

NEXT_STEP: Final = (
    "verify and accept the host key, then run the command again: docs/howto/hosts.md#ssh-host-keys"
)
# What OpenSSH prints with StrictHostKeyChecking=yes (sshconnect.c).
_UNKNOWN: Final = re.compile(r"No \S+ host key is known for (\S+) and you have requested strict checking")
_CHANGED: Final = re.compile(r"[Hh]ost key for (\S+) has changed and you have requested strict checking")
_KNOWN_HOSTS: Final = re.compile(r"Offending \S+ key in (.+):[0-9]+")
#: How known_hosts names a host that is not on port 22.
_WITH_PORT: Final = re.compile(r"\[(.+)\]:([0-9]+)")


def explain(output: str) -> str:
    """Return the cause and the fix of the host key error in SSH's ``output``, or "" if there is none."""
    if unknown := _UNKNOWN.search(output):
        return f"the SSH host key of {unknown[1]} is not known. To accept it, {_accept(unknown[1])}"
    if changed := _CHANGED.search(output):
        file = _KNOWN_HOSTS.search(output)
        remove = shlex.join(["ssh-keygen", *(["-f", file[1]] if file else []), "-R", changed[1]])
        return (
            f"the SSH host key of {changed[1]} has changed: the connection may be intercepted. If the host"
            f" was reinstalled or replaced, remove the old key with `{remove}`, then {_accept(changed[1])}"
        )
    return ""


def _accept(name: str) -> str:
    with_port = _WITH_PORT.fullmatch(name)
    target = f"-p {with_port[2]} {with_port[1]}" if with_port else name
    return f"run `ssh {target}` and compare the fingerprint with the one on the host's console."
