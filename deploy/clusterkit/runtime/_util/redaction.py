"""Takes secrets out of what programs print."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

if TYPE_CHECKING:
    from collections.abc import Iterable

#: Characters from which on a single line of a secret is one, too; shorter ones are brackets and the like.
_TELLING: Final = 8
_PASSWORD_IN_URL: Final = re.compile(r"://[^/@\s:]*:([^/@\s]+)@")


def passwords_in(text: str) -> list[str]:
    """Return the passwords of the URLs in ``text``."""
    return _PASSWORD_IN_URL.findall(text)


def redacted(text: str, secrets: Iterable[str]) -> str:
    """Return ``text`` with stars in place of all that gives one of ``secrets`` away.

    Besides the secret itself these are its long lines and the password of a URL, each also as Python and JSON
    quote it.
    """
    parts = {part for secret in secrets for part in (secret, *passwords_in(secret))}
    parts |= {unquote(part) for part in parts}
    parts |= {line for part in parts for line in part.splitlines() if len(line) >= _TELLING}
    quoted = {form[1:-1] for part in parts for form in (repr(part), json.dumps(part))}
    for part in sorted((parts | quoted) - {""}, key=len, reverse=True):
        text = text.replace(part, "***")
    return text
