"""Finds known secrets in a text, at a cost that is the sum, not the product, of their number and its length.

Only `masker` uses this module.
"""

from __future__ import annotations

import json
import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from functools import cached_property
from itertools import compress
from typing import Final
from urllib.parse import quote, quote_plus, unquote

from clusterkit.runtime.masking import secret_patterns

#: A shorter secret is found only as a whole word: 2045 is not a part of 120456.
_UNMISTAKABLE: Final = 12
#: Up to this many secrets are searched for one by one.
_FEW: Final = 64
#: A word has only characters that no escaping changes.
_WORD: Final = re.compile(r"[\w.~-]+", re.ASCII)
#: The characters of a secret's longest word that are looked up.
_LONGEST_ANCHOR: Final = 64
#: The characters between the items of a list, or the words of a sentence.
_SEPARATORS: Final = " \t\r\n'\","
#: Translates those to a space, and any other character to an `x`. A search for a literal is the fastest.
_SHAPE: Final = bytes(ord(" " if chr(code) in _SEPARATORS else "x") for code in range(256))
_ESCAPE: Final = re.compile(r"(?:\\[nrt]|\\x\w\w|\\u\w{4}|%\w\w|\[[\d;]+m)\Z")
_IN_NUMBER: Final = re.compile(r"[0-9A-Za-z][-._]")
#: Beside a cut, this many characters of a secret are a fragment of it even if they are from its middle.
_FRAGMENT: Final = 8
#: The characters beside a fragment that can hold an escape or the mark of another cut.
_BESIDE: Final = 6
#: How `shortening.shortened` marks its cut. Celery and pydantic mark theirs with "...".
_GAP: Final = re.compile(r"\n\[\.\.\. [\d,]+ characters left out \.\.\.\]\n")
#: The cuts that are examined in a text, from its end.
_MAX_CUTS: Final = 4


class Secrets(frozenset[str]):
    """The values to mask wherever a text repeats them. Whatever a search needs is computed once."""

    #: A shorter value is not searched for, because it would match ordinary words and numbers.
    shortest: int = 4

    def __add__(self, other: Iterable[str]) -> Secrets:
        """Return the secrets of both."""
        if other is self or not other:
            return self
        return other if not self and isinstance(other, Secrets) else Secrets(self.union(other))

    __radd__ = __add__

    @cached_property
    def _parts(self) -> frozenset[str]:
        """Each secret, and what a program may print of it: a line, a token, or the password of a URL."""
        joined, parts = "\0".join(self), set()
        if any(sign in joined for sign in ("\n", " ", "%", "@")):
            for secret in self:
                parts.update([secret.removeprefix("Bearer "), *secret_patterns.passwords_in(secret)])
                if "\n" in secret:
                    lines = map(str.strip, secret.splitlines())
                    parts.update(line for line in lines if len(line) >= Secrets.shortest)
            parts.update([unquote(part) for part in parts if "%" in part])
        elif min(map(len, self), default=0) >= self.shortest:
            return frozenset(self)
        return frozenset(part for part in parts.union(self) if len(part.strip()) >= self.shortest)

    @cached_property
    def _forms(self) -> list[str]:
        """The texts that are searched for. Of many secrets, only those that may occur are escaped."""
        return _escaped(self._parts) if len(self._parts) <= _FEW else list(self._parts)

    @cached_property
    def _joined(self) -> str:
        return "\0{}\0".format("\0".join(self._forms))

    @cached_property
    def _lengths(self) -> set[int]:
        return set(map(len, self._forms))

    @property
    def longest(self) -> int:
        """The most characters that a secret, or a fragment of one, can have in a text."""
        return max(self._lengths, default=0)

    @cached_property
    def _items(self) -> re.Pattern[bytes] | None:
        """The `_SHAPE` of a text's items that are long enough for a secret. None if a secret spans items."""
        if any(map(self._joined.__contains__, _SEPARATORS)):
            return None
        return re.compile(b"x" * min(*self._lengths, _LONGEST_ANCHOR) + b"x*")

    @cached_property
    def _anchors(self) -> list[str]:
        """For each of `_forms`, a piece that is in every escaped form of it."""
        if self._joined.isascii() and self._joined.encode().translate(None, b"\0_.~-").isalnum():
            is_short = self.longest <= _LONGEST_ANCHOR
            return self._forms if is_short else [part[-_LONGEST_ANCHOR:] for part in self._forms]
        return [max(_WORD.findall(part), key=len, default="")[-_LONGEST_ANCHOR:] for part in self._forms]

    def spans(self, text: str, cuts: Iterable[int] = ()) -> list[secret_patterns.Span]:
        """Return where ``text`` has a secret, or a fragment of one at a marked cut or one of ``cuts``."""
        if not self._parts:
            return []
        spans: list[secret_patterns.Span] = []
        for form in self._forms if len(self._parts) <= _FEW else self._candidates(text, spans):
            start = text.find(form)
            while start >= 0:
                end = start + len(form)
                is_secret = len(form) >= _UNMISTAKABLE or _is_whole(text, start, end)
                if is_secret:
                    spans.append((start, end, ""))
                start = text.find(form, end if is_secret else start + 1)
        if cuts or "..." in text:
            for before, after in (*((cut, cut) for cut in cuts), *_marked_cuts(text)):
                spans += self._fragments(text, before, after)
        return spans

    def _candidates(self, text: str, spans: list[secret_patterns.Span]) -> list[str]:
        """Add the items of ``text`` that are secrets to ``spans``. Return the forms that others may have."""
        if self._items:
            others, parts = set(), self._parts
            shape = text.encode("ascii", "replace").translate(_SHAPE)
            for start, end in map(re.Match.span, self._items.finditer(shape)):
                if (item := text[start:end]) in parts:
                    spans.append((start, end, ""))
                else:
                    others.add(item)
            if not others:
                return []
            text = " ".join(others)
        words = set(_WORD.findall(text))
        pieces = {""} | {
            word[start : start + size]
            for size in set(map(len, self._anchors))
            for word in words
            for start in range(len(word) - size + 1)
        }
        return _escaped(compress(self._forms, map(pieces.__contains__, self._anchors)))

    def _fragments(self, text: str, before: int, after: int) -> Iterator[secret_patterns.Span]:
        """Yield the start of a secret that is cut at ``before``, and the end of one from ``after``."""
        joined = self._joined

        def longest(piece: str, *, from_end: bool) -> int:
            def is_unknown(size: int) -> bool:
                return (piece[-size:] if from_end else piece[:size]) not in joined

            sizes = range(1, len(piece) + 1 if not is_unknown(_FRAGMENT) else min(len(piece) + 1, _FRAGMENT))
            return bisect_left(sizes, True, key=is_unknown)  # noqa: FBT003 - the value to look for

        # Dots may be prose, so a fragment beside them must reach the secret's own start or end.
        is_dots = text[before:after] == "..."
        for size in range(longest(text[:before], from_end=True), 1, -1):
            start = before - size
            piece, outside = text[start:before], text[max(start - _BESIDE, 0) : start]
            if size >= _FRAGMENT and (not is_dots or size >= _LONGEST_ANCHOR or self._may_go_on(outside)):
                yield start, before, ""
                break
            if f"\0{piece}" in joined and (size >= _FRAGMENT or _starts_word(text, start)):
                is_scheme = piece.isalpha() and f"\0{piece}://" in joined
                if not (is_dots and (is_scheme or (size < Secrets.shortest and outside.endswith(" ")))):
                    yield start, before, ""
                break
        for size in range(longest(text[after:], from_end=False), 1, -1):
            end = after + size
            piece, outside = text[after:end], text[end : end + _BESIDE]
            if size >= _FRAGMENT and (not is_dots or size >= _LONGEST_ANCHOR or self._may_go_on(outside)):
                yield after, end, ""
                break
            if f"{piece}\0" in joined and (size >= _FRAGMENT or not _is_in_word(outside[:1])):
                yield after, end, ""
                break

    def _may_go_on(self, outside: str) -> bool:
        """Return whether a secret may continue in ``outside``: past another cut, or in an unknown escape."""
        return "..." in outside or (len(self._parts) > _FEW and any(sign in outside for sign in "\\%+"))


def _marked_cuts(text: str) -> Iterator[tuple[int, int]]:
    """Yield the start and the end of the last marks of a cut."""
    if gap := _GAP.search(text):
        yield gap.span()
    end = len(text)
    for _ in range(_MAX_CUTS):
        if (end := text.rfind("...", 0, end)) < 0:
            return
        if text[end - 1 : end] not in " [{(":  # these dots stand for whole items
            yield end, end + len("...")


def _escaped(parts: Iterable[str]) -> list[str]:
    """Return ``parts``, also as `repr`, JSON and URLs escape them."""
    plain = set(parts)
    forms = {part for part in plain if not _WORD.fullmatch(part)}
    forms |= {escape(form, safe="", errors="replace") for form in forms for escape in (quote, quote_plus)}
    for _ in range(2):  # an error's `repr` escapes its message again
        forms |= {
            new for old in forms for new in (repr(old)[1:-1], json.dumps(old)[1:-1], old.replace("'", "\\'"))
        }
    return list(plain | forms)


def _is_in_word(character: str) -> bool:
    return character.isascii() and character.isalnum()


def _starts_word(text: str, start: int) -> bool:
    return not _is_in_word(text[start - 1 : start]) or bool(_ESCAPE.search(text[max(start - 12, 0) : start]))


def _is_whole(text: str, start: int, end: int) -> bool:
    """Return whether ``text[start:end]`` is not part of a longer word, or of a date, a UUID or a decimal."""
    if text[start:end].isdigit() and (
        _IN_NUMBER.match(text[max(start - 2, 0) : start]) or _IN_NUMBER.match(text[end : end + 2][::-1])
    ):
        return False
    is_continued = _is_in_word(text[end - 1]) and _is_in_word(text[end : end + 1])
    return not is_continued and (not _is_in_word(text[start]) or _starts_word(text, start))
