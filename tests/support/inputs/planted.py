"""Secrets of which a test recognizes any part."""

from __future__ import annotations

import random
import re

#: Matches any seven characters of a `secret`, in any case, and practically nothing else.
_PART = re.compile(r".{0,100}zq\dzq.{0,100}", re.IGNORECASE)


def secret(generator: random.Random, groups: int = 10) -> str:
    """Return a secret of three characters for each of ``groups``."""
    return "".join(f"Zq{generator.randrange(10)}" for _ in range(groups))


def leaks(texts: dict[str, str]) -> dict[str, list[str]]:
    """Return the first places in each of ``texts`` that have a part of a secret."""
    return {name: _PART.findall(text)[:3] for name, text in texts.items() if re.search(r"(?i)zq\dzq", text)}
