"""Name the cause of an error of SSH or sudo."""

from __future__ import annotations

import re
from typing import Final

from clusterkit.ops.common import host_keys

#: Starts the explanation if the bastion has not been seen to work.
BASTION: Final = "the bastion (ProxyJump or ProxyCommand)"
#: How OpenSSH names the peer of a connection that goes through a proxy command.
_PROXIED: Final = "UNKNOWN port 65535"
#: What SSH prints after any failure of its proxy command.
_CONSEQUENCE: Final = re.compile(f"{_PROXIED}|exchange_identification|banner exchange|^Warning: ")


def explain(output: str) -> str:
    """Return the cause of the error in ``output``, with its fix, or "" if the error is not recognized."""
    if refusal := host_keys.explain(output):
        return refusal
    if "must have a tty to run sudo" in output:
        return (
            "sudo has `requiretty`, but commands use no terminal; add `Defaults:USER !requiretty` with visudo"
        )
    if _PROXIED not in output:
        return ""
    if refused := re.search(r"open failed: ([^\r\n]+)", output):
        return f"the bastion cannot connect to this host: {refused[1]}"
    if causes := [line for line in output.splitlines() if line and not _CONSEQUENCE.search(line)]:
        return f"{BASTION} failed: {causes[-1]}"
    # A timeout does not tell which is silent, and a shared connection discards the proxy command's errors.
    return f"{BASTION}, or this host behind it, is unreachable; try `ssh BASTION`"
