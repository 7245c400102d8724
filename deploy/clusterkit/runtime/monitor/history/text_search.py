"""Turns the text of a search into a query of the word index, and a check of what the index cannot tell."""

from __future__ import annotations

import functools
import re
from typing import Final, NamedTuple

from clusterkit.runtime.monitor.history import schema

_WORD: Final = re.compile(r"([^\W_]+)([-+.@/:_]*\*)?")
_TERM: Final = re.compile(r"\w[-+.@/:\w]*\*|\w(?:[-+.@/:]*\w)*")
#: A term with one of these, such as `order_12`, has several words. The index does not know their order.
_JOINER: Final = re.compile("[-+.@/:_]")
_ADDRESS: Final = re.compile(r"[^@/]+@[^@/.]+\.[^@/]+")
_ID_START: Final = re.compile(r"([0-9a-f]{8}[0-9a-f-]{0,27})|(\S{8,})\*")
#: The SQL condition for a `Search` with patterns. The connection needs `has_terms` as a function.
CONDITION: Final = """has_terms(:text, id, printf(
    '%s %s %s %s', coalesce((SELECT text FROM labels WHERE number = name), name), args, kwargs, error
))"""


class Search(NamedTuple):
    """A parsed search."""

    match: str
    """The query of the index `words`."""
    id_start: str
    """A task whose id starts with this matches, whatever the patterns say."""
    patterns: tuple[re.Pattern[str], ...]


@functools.lru_cache(maxsize=16)
def parse(sought: str) -> Search:
    """Parse an id, its first eight or more characters, or terms. A term that ends in `*` is a prefix."""
    words = [f'"{word}"{"*" if ending == "*" else ""}' for word, ending in _WORD.findall(sought)] or ['""']
    terms = [term for term in _TERM.findall(sought) if _JOINER.search(term)]
    as_id, id_start = schema.id_word(sought), ""
    if start := _ID_START.fullmatch(sought):
        id_start = start[1] or start[2]
        as_id = f"{schema.id_prefix(id_start)}*"
        terms = terms or [sought]  # the index has only eight characters of an id
    return Search(f"({as_id} OR ({' '.join(words)}))", id_start, tuple(map(_pattern, terms)))


def has_terms(sought: str, packed_id: bytes | str, text: str) -> bool:
    """Return whether a task that the index has found for ``sought`` really matches."""
    search, task_id = parse(sought), schema.unpack_id(packed_id)
    if task_id == sought or (search.id_start and task_id.startswith(search.id_start)):
        return True
    return all(pattern.search(text) for pattern in search.patterns)


def _pattern(term: str) -> re.Pattern[str]:
    """Return the pattern of ``term``, which must not be part of a longer name, number or email address."""
    before, after = r"(?<![^\W_])", r"(?![^\W_])"
    if _ADDRESS.fullmatch(term):
        before, after = r"(?<![\w+.-])", r"(?![\w-]|\.\w)"
    elif _JOINER.search(term):
        before = r"(?<!\w)(?<!\d\.)" if term[0].isdigit() else r"(?<!\w)"
        after = r"(?!\w|\.\d)" if term[-1].isdigit() else r"(?!\w)"
    if term[-1] == "*":
        term, after = term[:-1], ""
    return re.compile(f"{before}{re.escape(term)}{after}", re.IGNORECASE)
