"""Name the cause of an error of SSH or sudo."""

import re
from typing import Final

from clusterkit.ops.common import host_keys

_BASTION: Final = "the bastion (ProxyJump or ProxyCommand)"
#: How OpenSSH names the peer of a connection that goes through a proxy command.
_PROXIED: Final = "UNKNOWN port 65535"
_REFUSED: Final = re.compile(r"open failed: ([^\r\n]+)")
#: What SSH prints after any failure of its proxy command.
_CONSEQUENCE: Final = re.compile(f"{_PROXIED}|exchange_identification|banner exchange|^Warning: ")


def may_be_bastion(output: str) -> bool:
    """Return whether SSH's ``output`` shows a connection through a bastion that was not seen to work."""
    return _PROXIED in output and not _REFUSED.search(output) and not host_keys.explain(output)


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
    if refused := _REFUSED.search(output):
        return f"the bastion cannot connect to this host: {refused[1]}"
    if causes := [line for line in output.splitlines() if line and not _CONSEQUENCE.search(line)]:
        return f"{_BASTION} failed: {causes[-1]}"
    # A timeout does not tell which is silent, and a shared connection discards the proxy command's errors.
    return f"{_BASTION}, or this host behind it, is unreachable; try `ssh BASTION`"
