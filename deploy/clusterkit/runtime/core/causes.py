"""Names the cause of a failed connection to the broker or the result store."""

from __future__ import annotations

import re
from typing import Final

CERTIFICATE: Final = "certificate"
LOGIN: Final = "login"
UNREACHABLE: Final = "unreachable"

#: By text, because redis-py and kombu replace the original exceptions. The most specific cause comes first.
_PATTERNS: Final = {
    CERTIFICATE: r"CERTIFICATE_VERIFY_FAILED|ALERT_(CERTIFICATE_\w+|UNKNOWN_CA|BAD_CERTIFICATE)",
    LOGIN: "Login was refused|rejected the password",
    UNREACHABLE: "Timeout connecting|timed out|Connection refused|No route to host|Network is unreachable"
    "|Name or service not known|in name resolution",
}
_EXPLANATIONS: Final = {
    CERTIFICATE: "a TLS certificate was refused, because it has expired or the CA was replaced",
    LOGIN: "the login was refused",
    UNREACHABLE: "a firewall blocks the connection, or the server is down or unreachable",
}


def of(error: object) -> str:
    """Return `CERTIFICATE`, `LOGIN` or `UNREACHABLE` for an error of connecting, or "" for another error."""
    return next((cause for cause, pattern in _PATTERNS.items() if re.search(pattern, str(error))), "")


def explained(error: object, renewal: str = "") -> str:
    """Return the text of ``error`` and its cause. ``renewal`` says how to replace refused credentials."""
    text, cause = str(error), of(error)
    if not cause or " (cause: " in text:
        return text
    advice = f"; {renewal}" if renewal and cause != UNREACHABLE else ""
    return f"{text} (cause: {_EXPLANATIONS[cause]}{advice})"
