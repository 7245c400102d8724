"""Suggests corrections for misspelled names."""

from __future__ import annotations

import difflib
from collections.abc import Iterable


def did_you_mean(word: str, valid: Iterable[str], *, otherwise: str = "Valid") -> str:
    """Return ``Did you mean 'x'?`` if ``word`` resembles one of the ``valid`` names.

    If none is similar, list them all after the label ``otherwise``, as in ``Valid: a, b``.
    """
    choices = {choice.lower(): choice for choice in valid}
    near = difflib.get_close_matches(word.lower(), choices, n=1)
    return f"Did you mean {choices[near[0]]!r}?" if near else f"{otherwise}: {', '.join(choices.values())}"
