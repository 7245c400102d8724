"""Removes secrets from program output."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

if TYPE_CHECKING:
    from collections.abc import Iterable

#: Shorter lines of a multi-line secret, such as brackets, are not redacted on their own.
_MIN_LINE_LENGTH: Final = 8
_PASSWORD_IN_URL: Final = re.compile(r"://[^/@\s:]*:([^/@\s]+)@")


def passwords_in(text: str) -> list[str]:
    """Return the passwords of the URLs in ``text``."""
    return _PASSWORD_IN_URL.findall(text)


def redacted(text: str, secrets: Iterable[str]) -> str:
    """Return ``text`` with each of ``secrets`` replaced by ``***``.

    Secrets are also recognized when URL-decoded, or escaped by `repr` or JSON. The password of a secret URL
    and each line (8 characters or more) of a multi-line secret are replaced too.
    """
    parts = {part for secret in secrets for part in (secret, *passwords_in(secret))}
    parts |= {unquote(part) for part in parts}
    parts |= {line for part in parts for line in part.splitlines() if len(line) >= _MIN_LINE_LENGTH}
    quoted = {form[1:-1] for part in parts for form in (repr(part), json.dumps(part))}
    for part in sorted((parts | quoted) - {""}, key=len, reverse=True):
        text = text.replace(part, "***")
    return text
