"""Environment variable values that shells and configuration file parsers tend to corrupt."""

from __future__ import annotations

import json
import random
from typing import Final

_PRIVATE_KEY: Final = "-----BEGIN PRIVATE KEY-----\n" + "MIIEvQ+/AB==\n" * 26 + "-----END PRIVATE KEY-----\n"
_WORDS: Final = r"""
    \ " ' # ; % $ ` = ~ - -- {} {{x}} {%raw%} {#x#} \n x#y x;y 100% %% %(here)s $HOME $$ $(id) `id` a=b
    'a' "a" 'a a" '" it's !vault &a *a no on null 007 1e3 0x10 é 日本語 😀 postgres://u:p%40s#w;r$1@db/x?a=b&c='d'
"""
_CHOSEN: Final = (
    *_WORDS.split(),
    *("", " ", "\n", "\t", " a ", "a\nb", "a\r\nb", "a\\\nb", "x #y", "x ;y", "export A=b", "A=b\nC=d"),
    *("\x01\x1b[31m", "\x7f", "\u2028", "\ufeffx", "e\u0301", "a" * 20_000),
    *(json.dumps({"a": ['"', "\n", {"b": "$c"}]}), _PRIVATE_KEY),
)
_CHARACTERS: Final = "ab01 \t\n\r\"'`\\#;%$=&|<>(){}[]*?!~^-_.,:/@é日😀"


def values() -> dict[str, str]:
    """Return variable name -> value for several hundred values; the result is deterministic."""
    chance = random.Random(13)  # noqa: S311 - not used for secrets
    mixed = ["".join(chance.choices(_CHARACTERS, k=chance.randint(1, 40))) for _ in range(300)]
    return {f"VALUE_{number}": value for number, value in enumerate([*_CHOSEN, *mixed])}
