"""Shortens a task's arguments for events and pages, and masks the secrets among them (docs/decisions/0061).

A *secret* is a value whose key or parameter has a sensitive name. Messages and results keep the real values.
A ``body`` is that of a decoded message, which starts with the positional and the keyword arguments.
`producer export` copies this module, `hidden_arguments` and `parameters`.
"""

from __future__ import annotations

import functools
import json
import re
from contextvars import ContextVar
from itertools import islice
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, quote_plus
from uuid import UUID

from clusterkit.runtime.contract import hidden_arguments, parameters

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

MASK: Final = "***"
#: The sensitive names. The inventory's `masked_keys` adds more.
KEYS: Final = (
    *("password", "passwd", "passphrase", "secret", "token", "credential", "authorization", "cookie"),
    *("api_key", "access_key", "private_key", "card_number", "cvv"),
)
#: Any other `tokens` is usually a count, such as `max_tokens`.
_PLURAL: Final = r"(?:(?<![\w-])|(?:access|api|auth|device|refresh|session)[-_ ]?)tokens"
#: The secrets of the running task, which its error may carry to the later steps of its workflow.
running: Final[ContextVar[tuple[str, ...]]] = ContextVar("clusterkit_secrets", default=())

#: Characters for the positional arguments, and as many for the keyword arguments. The history keeps 2,000.
_BUDGET: Final = 1_900
#: The least characters for an item while there is room: enough for an id, and for a small record.
_LEAST_TEXT, _LEAST_NESTED = 70, 250
#: The depth to which nested values are shown.
_LEVELS: Final = 12
#: The values that are searched for secrets, outermost first. This bounds the cost of a large message.
_MAX_VALUES: Final = 2_000
#: A shorter secret is not masked where a text repeats it, because it would match ordinary words and numbers.
_MIN_REPEATED: Final = 4
#: The built-in tasks that call the signature `task` for each item of `it`.
MAPS: Final = ("celery.map", "celery.starmap", "celery.chunks")
#: The length of a name and its value, as in a list of HTTP headers.
_PAIR: Final = 2
_SEQUENCE: Final = (list, tuple)
_NESTED: Final = (dict, list, tuple)
#: A quoted string, which may be cut off or have escaped quotes, or else one character.
_TOKEN: Final = re.compile(r"""(\\{0,7}['"]).*?(?:(?<!\\)\1|$)|[\s\S]""", re.MULTILINE)


class _Names:
    def __init__(self, names: Iterable[str]) -> None:
        self.names = frozenset(names)
        words = [re.split("[-_ ]", name.lower()) for name in self.names]
        #: Searching for these is twenty times as fast as the patterns.
        self.stems = tuple({parts[0] for parts in words})
        singular = "|".join("[-_ ]?".join(map(re.escape, parts)) for parts in words)
        pattern = f"(?i:(?:{singular})(?:(?<!token)s)?|{_PLURAL})(?![a-z])"
        self.is_sensitive = functools.lru_cache(maxsize=4_096)(re.compile(pattern).search)
        self.assignment = re.compile(pattern + r"""[\w-]{0,40}(?:(\\{0,7}['"]): ?|=(?!=))""")
        # A colon alone is not enough: "invalid token: expired" is prose.
        self.http_header = re.compile(
            rf"(\b(?:Authorization|Cookie|(?<!-)[Xx]-[\w-]{{0,40}}{pattern}): ?"
            rf"|{pattern}(?:: ?|=)(?=(?:Bearer|Basic|Token) ))"
            r"""(?:="[^"\n]*"|[^'"\\\r\n])+"""
        )
        self.positions = functools.lru_cache(maxsize=256)(self._positions)

    def _positions(self, task: str, header: str | None) -> tuple[int, ...]:
        text = parameters.from_header(header).get(task, "")
        if task in _tasks:
            text = text or parameters.of_task(_tasks[task])[0]
        names = text.replace("/, ", "").partition("*")[0].split(",")
        return tuple(position for position, name in enumerate(names) if self.is_sensitive(name))


_names = _Names(KEYS)
_tasks: dict[str, Any] = {}


def declare(tasks: Mapping[str, Any]) -> None:
    """Take the names of positional arguments from ``tasks`` if a message's sender did not have the code."""
    _tasks.update(tasks)
    _names.positions.cache_clear()


def extend(names: Collection[str]) -> None:
    """Treat ``names`` as sensitive too, in this whole process."""
    global _names  # noqa: PLW0603
    if not _names.names.issuperset(names):
        _names = _Names((*_names.names, *names))


def _sensitive_positions(headers: Any, task: object) -> tuple[int, ...]:
    header = headers.get(parameters.HEADER)
    return (
        _names.positions(task, header if isinstance(header, str) else None) if isinstance(task, str) else ()
    )


def _split_map(headers: Any, kwargs: Any) -> tuple[Any, list[Any]]:
    """Return the keyword arguments of one of `MAPS` with its sensitive items masked, and those items."""
    signature, items = (kwargs.get("task"), kwargs.get("it")) if isinstance(kwargs, dict) else (None, None)
    positions = _sensitive_positions(headers, signature.get("task")) if isinstance(signature, dict) else ()
    if not positions or not isinstance(items, _SEQUENCE):
        return kwargs, []
    shown = list(islice(items, _MAX_VALUES))
    found: list[Any] = []
    for index, item in enumerate(shown):
        if headers.get("task") == "celery.map":
            if 0 in positions:
                found.append(item)
                shown[index] = MASK
        elif isinstance(item, _SEQUENCE):
            found += [item[position] for position in positions if position < len(item)]
            shown[index] = _without(item, positions)
    return kwargs | {"it": shown}, found


def _without(args: Any, positions: tuple[int, ...]) -> list[Any]:
    return [MASK if position in positions else item for position, item in enumerate(args)]


def secrets(headers: Any, body: Any) -> tuple[str, ...]:
    """Return the secrets in a message's arguments as text. ``headers`` may be a request. Accept any body."""
    if isinstance(body, dict):  # protocol 1
        body = body.get("args"), body.get("kwargs")
    if not isinstance(body, (list, tuple)) or not body:
        return ()
    args = body[0] if isinstance(body[0], (list, tuple)) else ()
    task = headers.get("task")
    found: list[Any] = _split_map(headers, body[1])[1] if task in MAPS and len(body) > 1 else []
    values = [*body[1:2], *args[:_MAX_VALUES]]
    for position in _sensitive_positions(headers, task):
        found += args[position : position + 1]
    for value in values:  # grows during the loop
        if isinstance(value, _NESTED) and value:
            if isinstance(value, dict):
                found += [value[key] for key in islice(value, _MAX_VALUES) if _is_sensitive(key)]
            elif isinstance(value[0], _SEQUENCE):
                found += [item[1] for item in islice(value, _MAX_VALUES) if _is_sensitive_pair(item)]
            values += islice(_items(value), max(_MAX_VALUES - len(values), 0))
    return _leaves(found) if found else ()


def _leaves(found: list[Any]) -> tuple[str, ...]:
    for value in found:
        if isinstance(value, _NESTED):
            found += islice(_items(value), max(_MAX_VALUES - len(found), 0))
    texts = {str(value) for value in found if isinstance(value, (str, UUID)) or type(value) is int}
    for value in found:
        if isinstance(value, bytes):
            texts |= {value.decode(errors="replace"), repr(value)[2:-1]}
    return tuple(texts)


def _is_sensitive(key: object) -> bool:
    return isinstance(key, str) and _names.is_sensitive(key[-100:]) is not None


def _is_sensitive_pair(item: Any) -> bool:
    return (
        isinstance(item, _SEQUENCE) and len(item) == _PAIR and _is_sensitive(item[0]) and " " not in item[0]
    )


def _items(nested: Any) -> Any:
    return nested.values() if isinstance(nested, dict) else nested


def masked(text: str, known: tuple[str, ...] = ()) -> str:
    """Return ``text`` without ``known`` secrets, or values as in `'token': 1`, `token=1` and `Cookie: 1`."""
    if known:
        for form in _forms(known):
            text = text.replace(form, MASK)
    if ("=" not in text and ":" not in text) or not any(map(text.lower().__contains__, _names.stems)):
        return text
    text = _names.http_header.sub(rf"\1{MASK}", text)
    parts, position = [], 0
    while match := _names.assignment.search(text, position):
        end, mark = _end_of_value(text, match.end()), match[1] or ""
        parts += [text[position : match.end()], f"{mark}{MASK}{mark}" if end > match.end() else ""]
        position = end
    return "".join(parts) + text[position:]


@functools.lru_cache(maxsize=4)
def _forms(known: tuple[str, ...]) -> list[str]:
    """Return each secret and each of its lines, also as `repr`, JSON and URLs escape them. Longest first."""
    forms = {
        part for secret in known for part in (secret, *secret.splitlines(), secret.removeprefix("Bearer "))
    }
    forms = {form for form in forms if len(form.strip()) >= _MIN_REPEATED}
    forms |= {escape(form, safe="", errors="replace") for form in forms for escape in (quote, quote_plus)}
    for _ in range(2):  # an error's `repr` escapes its message again
        forms |= {
            new for old in forms for new in (repr(old)[1:-1], json.dumps(old)[1:-1], old.replace("'", "\\'"))
        }
    return sorted(forms, key=len, reverse=True)


def _end_of_value(text: str, start: int) -> int:
    depth = 0
    for token in _TOKEN.finditer(text, start):
        is_closing_quote = token[1] and text[start : token.start()] not in {"", "b"}
        if token[0] == "\n" or (not depth and (token[0] in ",;&)]}> " or is_closing_quote)):
            return token.start()
        if token[0] in "([{":
            depth += 1
        elif token[0] in ")]}":
            depth -= 1
    return len(text)


def arguments(headers: Mapping[str, Any], body: Any) -> tuple[str, str]:
    """Return the texts of a message's positional and keyword arguments.

    They are the headers `argsrepr` and `kwargsrepr`, unless Celery has cut those or they have a secret. The
    body never replaces a header that the caller wrote. Without a ``body``, only the headers are masked.
    """
    task = headers.get("task")
    known, positions = secrets(headers, body), _sensitive_positions(headers, task)
    if not isinstance(body, (list, tuple)) or len(body) <= 1:
        body = None, None
    args, kwargs = headers.get("argsrepr") or "", headers.get("kwargsrepr") or ""
    if positions and not body[0] and args not in ("", "()", "[]"):
        args = f"({MASK})"
    shown: Any = body[1]
    if task in MAPS:
        shown, _ = _split_map(headers, body[1])
        called = parameters.from_header(str(headers.get(parameters.HEADER)))
        if not body[1] and any(_sensitive_positions(headers, name) for name in called):
            kwargs = f"{{{MASK}}}"
    return _text(str(args), body[0], known, positions), _text(str(kwargs), body[1], known, (), shown)


def _text(
    header: str, value: Any, known: tuple[str, ...], positions: tuple[int, ...], shown: Any = None
) -> str:
    if not (known or "..." in header) or not (header and isinstance(value, _NESTED) and value):
        return masked(header, known)
    if hidden_arguments.mask(value, header) is not None:
        return masked(header, known)
    if not isinstance(value, dict):
        shown = tuple(_without(value, positions))
    return _shortened(shown or value, _BUDGET, known)


def _shortened(value: Any, budget: int, known: tuple[str, ...], levels: int = _LEVELS) -> str:
    """Return the masked `repr` of ``value`` in about ``budget`` characters. Short items get theirs first."""
    if not isinstance(value, _NESTED):
        is_text = isinstance(value, str)
        text = masked(value[: 2 * _BUDGET] if is_text else _repr(value), known)
        while len(shown := repr(text) if is_text else text) > max(budget, _LEAST_TEXT):
            text = f"{text[: len(text) * max(budget, _LEAST_TEXT) // len(shown) - 5]}..."
        return shown
    is_dict = isinstance(value, dict)
    pairs = list(
        islice(value.items() if isinstance(value, dict) else enumerate(value), budget // 4 if levels else 0)
    )
    texts, left = {}, budget - len("[, ...]")
    for done, index in enumerate(sorted(range(len(pairs)), key=lambda index: _weight(pairs[index][1]))):
        key, item = pairs[index]
        label = f"{_shortened(key, 0, known, 0)}: " if is_dict else ""
        share = max(left // (len(pairs) - done), min(left, _LEAST_NESTED if isinstance(item, _NESTED) else 0))
        if _is_sensitive(key):
            item = MASK
        elif not is_dict and levels < _LEVELS and _is_sensitive_pair(item):
            item = [item[0], MASK] if isinstance(item, list) else (item[0], MASK)
        text = label + _shortened(item, max(share - len(label) - 2, 0), known, levels - 1)
        left -= len(text) + 2
        if left < 0:
            break
        texts[index] = text
    inner = ", ".join([*(texts[index] for index in sorted(texts)), *["..."][: len(value) - len(texts)]])
    if isinstance(value, tuple):
        return f"({inner},)" if len(value) == 1 else f"({inner})"
    return f"{{{inner}}}" if is_dict else f"[{inner}]"


def _weight(item: object) -> int:
    if isinstance(item, _NESTED):
        return _LEAST_NESTED
    return len(item) if isinstance(item, (str, bytes)) and len(item) > _LEAST_TEXT else 0


def _repr(value: object) -> str:
    try:
        return repr(value[: 2 * _BUDGET] if isinstance(value, bytes) else value)[: 2 * _BUDGET]
    except Exception:  # noqa: BLE001 - the app's own `__repr__`
        return f"<{type(value).__name__}>"
