"""Shortens a task's arguments value by value, so that an ID after a long text is still shown."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any, Final

MASK: Final = "***"
#: Characters for the positional arguments, and as many for the keyword arguments. The history keeps 2,000.
_BUDGET: Final = 1_900
#: The least characters for an item while there is room: enough for an id, and for a small record.
_LEAST_TEXT, _LEAST_NESTED = 70, 250
#: The depth to which nested values are shown.
_LEVELS: Final = 12
#: The length of a name and its value, as in a list of HTTP headers.
_PAIR: Final = 2
_NESTED: Final = (dict, list, tuple)
_SHORT: Final = frozenset({float, bool, type(None)})


def of(value: Any, is_sensitive: Callable[[object], bool], mask: Callable[..., str]) -> str:
    """Return the `repr` of ``value`` in about 1,900 characters, without the values of sensitive keys.

    ``mask`` is `masker.masked`. It is applied only to the texts that are cut: the caller masks the rest.
    """
    return _Preview(is_sensitive, mask).text(value, _BUDGET, _LEVELS)


def is_pair(item: Any) -> bool:
    """Return whether ``item`` is a name and its value."""
    return (
        isinstance(item, (list, tuple)) and len(item) == _PAIR and type(item[0]) is str and " " not in item[0]
    )


class _Preview:
    def __init__(self, is_sensitive: Callable[[object], bool], mask: Callable[..., str]) -> None:
        self._is_sensitive, self._mask = is_sensitive, mask

    def text(self, value: Any, budget: int, levels: int) -> str:
        """Return the `repr` of ``value`` in about ``budget`` characters. Short items get theirs first."""
        if not isinstance(value, _NESTED):
            return self._scalar(value, max(budget, _LEAST_TEXT))
        if levels and type(value) is dict and (record := self._record(value, budget)):
            return record
        is_dict = isinstance(value, dict)
        items = list(
            islice(value.values() if isinstance(value, dict) else value, budget // 4 if levels else 0)
        )
        keys = list(islice(value, len(items))) if is_dict else range(len(items))
        order: Iterable[int] = range(len(items))
        if not set(map(type, items)).issubset(_NESTED):
            order = sorted(order, key=list(map(_weight, items)).__getitem__)
        texts, left = {}, budget - len("[, ...]")
        for done, index in enumerate(order):
            key, item = keys[index], items[index]
            label = f"{self.text(key, 0, 0)}: " if is_dict else ""
            least = _LEAST_NESTED if isinstance(item, _NESTED) else 0
            share = max(left // (len(items) - done), min(left, least))
            if is_dict and self._is_sensitive(key):
                item = MASK
            elif not is_dict and levels < _LEVELS and is_pair(item) and self._is_sensitive(item[0]):
                item = [item[0], MASK] if isinstance(item, list) else (item[0], MASK)
            text = label + self.text(item, max(share - len(label) - 2, 0), levels - 1)
            left -= len(text) + 2
            if left < 0:
                break
            texts[index] = text
        inner = ", ".join([*(texts[index] for index in sorted(texts)), *["..."][: len(value) - len(texts)]])
        if isinstance(value, tuple):
            return f"({inner},)" if len(value) == 1 else f"({inner})"
        return f"{{{inner}}}" if is_dict else f"[{inner}]"

    def _record(self, value: dict[Any, Any], budget: int) -> str:
        """Return the text of a dict of short values that fits whole, or else "". This is only for speed."""
        if len(value) > budget // 8:
            return ""
        shown = {}
        for key, item in value.items():
            kind = type(item)
            if type(key) is not str:
                return ""
            if self._is_sensitive(key):
                shown[key] = MASK
            elif (
                kind in _SHORT
                or (kind is str and len(item) < budget)
                or (kind is int and item.bit_length() < budget)
            ):
                shown[key] = item
            else:
                return ""
        text = repr(shown)
        return text if len(text) <= budget else ""

    def _scalar(self, value: Any, budget: int) -> str:
        is_text = isinstance(value, str)
        text = value if is_text else _repr(value)
        if len(text) <= budget and len(shown := repr(text) if is_text else text) <= budget:
            return shown
        text = self._mask(text, first=budget) + ("..." if len(text) > budget else "")
        while len(shown := repr(text) if is_text else text) > budget:
            text = f"{text[: len(text) * budget // len(shown) - 5]}..."
        return shown


def _weight(item: object) -> int:
    if isinstance(item, _NESTED):
        return _LEAST_NESTED
    return len(item) if isinstance(item, (str, bytes)) and len(item) > _LEAST_TEXT else 0


def _repr(value: object) -> str:
    try:
        return repr(value[: 2 * _BUDGET] if isinstance(value, bytes) else value)
    except Exception:  # noqa: BLE001 - the app's own `__repr__`
        return f"<{type(value).__name__}>"
