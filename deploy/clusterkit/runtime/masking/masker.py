"""The one masker: for events, the history, pages, the audit log and a command's output.

A *secret* is a value whose key or parameter has a sensitive name, a URL's password, or one of the inventory's
`secrets`. Messages and results keep the real values. A ``body`` is that of a decoded message, which starts
with the positional and the keyword arguments.

Arguments are masked where an event is built. Masking only in the recorder would leave secrets in the broker's
events, and could not find them in an error. The header `argsrepr` stays as Celery writes it, because task
code can read it. A text is searched in one pass, only in the part that is kept and a margin beyond the cut.

The maskers of detect-secrets, Sentry and Airflow informed the list of names. None of them handles a cut, and
an export could not carry them.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from datetime import date
from enum import Enum
from itertools import chain, compress, islice, repeat, takewhile
from numbers import Number
from pathlib import Path
from types import ModuleType
from typing import Any, Final, NamedTuple, TypeAlias
from uuid import UUID
from weakref import WeakValueDictionary

from clusterkit.runtime.contract import parameters
from clusterkit.runtime.masking import hidden_arguments, previews, secret_patterns, secret_values

Secrets: TypeAlias = secret_values.Secrets
MASK: Final = previews.MASK
_DELAY_PREFIX: Final = re.compile(r"^(?:[01]\.){28}")
#: Names the variables whose values are secrets. `@NAME` is a variable with the path of a secret file.
VARIABLE: Final = "CLUSTERKIT_MASKED_VARIABLES"
#: The built-in tasks that call the signature `task` for each item of `it`.
MAPS: Final = ("celery.map", "celery.starmap", "celery.chunks")
#: The key in a failed task's record with the task's parameters, for readers that lack the task's code.
_RECORDED: Final = "parameters"
NO_SECRETS: Final = Secrets()
#: The secrets of the running task, which its error may carry to the later steps of its workflow.
running: Final[ContextVar[Secrets]] = ContextVar("clusterkit_secrets", default=NO_SECRETS)

#: A search goes beyond a cut: to the end of the word, which may be a long value, and by a margin for a name.
_MARGIN, _LONGEST_VALUE = 256, 4_096
#: `masked` looks at fewer characters than this before the end that it keeps.
LOOKBEHIND: Final = 3 * _MARGIN + _LONGEST_VALUE
#: The values at each depth that are searched for a URL's password, and the items of a map that are shown.
_MAX_URLS, _MAX_SHOWN = 100, 500
#: From this depth, the search looks out for containers that it has seen: an object can contain itself.
_DEEP: Final = 4
#: Searching fewer values than this again is cheaper than remembering the result.
_WORTH_REMEMBERING: Final = 32
#: Up to this many sensitive keys are looked up in each dict. For more, each dict's keys are read.
_FEW_KEYS: Final = 4
_SCALARS: Final = frozenset({str, int, float, bool, type(None)})
_SEQUENCE: Final = (list, tuple)
_NESTED: Final = (dict, list, tuple)
#: The types whose text is their whole value. Other objects are searched by their fields.
_PRINTED: Final = (str, bytes, Number, UUID, date)
_WITHOUT_FIELDS: Final = (*_PRINTED, *_NESTED, type(None), Enum, type, ModuleType)
#: A traceback's frame. Its path is no secret, even if a secret happens to equal a folder's name.
_FRAME: Final = re.compile(r'File "[^"\n]{1,1000}", line \d')
_URL: Final = re.compile(r"""(?<=://)[^\s"']*[^\s"':]""")


class _Given(Secrets):
    """Secrets that a caller lists, however short they are."""

    shortest = 1


class _OfMessage(Secrets):
    """The secrets of a message that this process has received, and the texts of its arguments."""

    #: `_received` is keyed by the `id` of these headers. This reference keeps Python from reusing those IDs.
    headers: tuple[object, ...] = ()
    texts: tuple[str, str] | None = None


class Sensitive(NamedTuple):
    """The parameters of a task that have sensitive names."""

    positions: tuple[int, ...] = ()
    #: The position at which a parameter such as `*api_keys` starts.
    rest: int = sys.maxsize
    #: With a parameter such as `**credentials`, the keywords that do not go into it.
    other_keywords: frozenset[str] | None = None

    @property
    def has_positions(self) -> bool:
        """Whether a positional argument can be a secret."""
        return bool(self.positions) or self.rest < sys.maxsize

    def has_position(self, position: int) -> bool:
        """Return whether the positional argument at ``position`` is a secret."""
        return position >= self.rest or position in self.positions

    def among(self, args: Sequence[Any]) -> list[Any]:
        """Return the secrets among the positional arguments ``args``."""
        return [*(args[position] for position in self.positions if position < len(args)), *args[self.rest :]]

    def keywords(self, kwargs: Any) -> list[Any]:
        """Return the keys of ``kwargs`` that go into a parameter such as `**credentials`."""
        if self.other_keywords is None or not isinstance(kwargs, dict):
            return []
        return [key for key in kwargs if key not in self.other_keywords]


_NONE_SENSITIVE: Final = Sensitive()
_names = secret_patterns.Names(secret_patterns.KEYS)
_variables = NO_SECRETS
#: The value of each masked variable -> its name.
_variable_names: Final[dict[str, str]] = {}
_tasks: dict[str, Any] = {}
#: The searched messages whose secrets a request or a running task still refers to.
_received: Final[WeakValueDictionary[tuple[int, ...], _OfMessage]] = WeakValueDictionary()
#: Keeps the latest of them until its request or its task refers to it.
_latest: Final[list[Secrets]] = [NO_SECRETS]


def declare(tasks: Mapping[str, Any]) -> None:
    """Take the names of positional arguments from ``tasks`` if a message's sender did not have the code."""
    _tasks.update(tasks)
    _sensitive.cache_clear()


def extend(names: Collection[str]) -> None:
    """Treat ``names`` as sensitive too, in this whole process."""
    global _names  # noqa: PLW0603
    if not _names.names.issuperset(names):
        _names = secret_patterns.Names((*_names.names, *names))
        _sensitive.cache_clear()


def read_variables() -> None:
    """Mask the values of the variables that `VARIABLE` names, in this whole process."""
    global _variables  # noqa: PLW0603
    names = {}
    for entry in os.environ.get(VARIABLE, "").split():
        name = entry.removeprefix("@")
        value = os.environ.get(name, "")
        with contextlib.suppress(OSError):  # the app reports a file that it cannot read
            names[value if entry == name else Path(value).read_text("utf-8", "replace")] = name
    _variables = Secrets(filter(None, names))
    _variable_names.update(names)


def has_variables() -> bool:
    """Return whether this process masks the values of variables, which no reader of its results knows."""
    return bool(_variables)


def is_sensitive(key: object) -> bool:
    """Return whether a value with the name ``key`` is a secret."""
    return _names.is_sensitive(key)


def masked(text: str, known: Iterable[str] = NO_SECRETS, *, first: int = 0, last: int = 0) -> str:
    """Return ``text`` with `MASK` for the ``known`` secrets and those that the text identifies.

    With ``first`` or ``last``, return at most that many characters of the start or the end. Only those are
    searched, and the cut leaves no part of a secret. If ``known`` maps each secret to the name of its
    variable, or to "", the name follows the mask, as in `***<API_TOKEN>`.
    """
    start, end, cuts = 0, len(text), []
    if 0 < first < end:
        space = text.find(" ", first, first + _LONGEST_VALUE)
        stop = (first + _LONGEST_VALUE if space < 0 else space) + _MARGIN
        text, end, cuts = text[:stop], first, [stop] if stop < end else []
    elif 0 < last < end:
        nearest = max(end - last - _MARGIN, 0)
        space = text.rfind(" ", max(nearest - _LONGEST_VALUE, 0), nearest)
        skipped = max(max(space, nearest - _LONGEST_VALUE) - _MARGIN, 0)
        text, cuts = text[skipped:], [0] if skipped else []
        start, end = len(text) - last, len(text)
    may_name = "=" in text or ":" in text or "--" in text or ("(" in text and ("'," in text or '",' in text))
    identified = _names.spans(text) if may_name or "Bearer " in text else ()
    spans = [(left, right, f"{quote}{MASK}{quote}") for left, right, quote in identified]
    if _variables:
        spans += _repeated(text, cuts, _variables, _variable_names)
    if known:
        values = known if isinstance(known, Secrets) else _Given(known)
        spans += _repeated(text, cuts, values, known if isinstance(known, Mapping) else {})
    if not spans:
        return text[start:end]
    parts: list[str] = []
    position = start
    for left, right, mask in sorted(spans, key=lambda span: (span[0], -span[1])):
        if right > position and left < end:
            if left >= position or not parts:
                parts += [text[position:left], mask]
            position = right
    text = "".join(parts) + text[position:end]
    return text[:first] if first else text[-last:]


def _repeated(
    text: str, cuts: list[int], values: Secrets, names: Mapping[str, str]
) -> Iterator[tuple[int, int, str]]:
    """Yield the start, the end and the mask of each of ``values`` in ``text``. ``names`` is by value."""
    # The fragment of a shorter secret ends within the margin.
    spans = values.spans(text, cuts if cuts and values.longest > _MARGIN else ())
    frames = [frame.span() for frame in _FRAME.finditer(text)] if spans else []
    for left, right, _ in spans:
        if not any(start < left and right < end for start, end in frames):
            name = next((name for value, name in names.items() if text[left:right] in value), "")
            yield left, right, f"{MASK}<{name}>" if name else MASK


def without_urls(text: str) -> str:
    """Return ``text`` masked, and with only the scheme of each URL: a webhook's whole address is a secret."""
    return masked(_URL.sub(MASK, text))


def secrets(headers: Any, body: Any) -> Secrets:
    """Return the secrets in a received message's arguments. ``headers`` may be a request. Accept any body.

    A message is searched once, for as long as its secrets are in use. Every copy of its headers has the same
    string objects, and no other message has them.
    """
    own = headers.get("id"), headers.get("argsrepr"), headers.get("kwargsrepr")
    key = id(own[0]), id(own[1]), id(own[2])
    if _received and (found := _received.get(key)) is not None:
        return found
    values, searched = _search(headers, body)
    if not values and searched < _WORTH_REMEMBERING:
        return NO_SECRETS
    found = _OfMessage(values)
    if all(isinstance(value, str) for value in own):
        found.headers = own
        _received[key] = _latest[0] = found
    return found


def _search(headers: Any, body: Any) -> tuple[list[str], int]:
    """Return the secrets in ``body`` as text, and the number of values that were searched."""
    if isinstance(body, dict):  # protocol 1
        body = body.get("args"), body.get("kwargs")
    if not isinstance(body, _SEQUENCE) or not body:
        return [], 0
    args = body[0] if isinstance(body[0], _SEQUENCE) else ()
    kwargs = body[1] if len(body) > 1 else None
    task = headers.get("task")
    found = []
    sensitive = sensitive_parameters(headers, task)
    if sensitive is not None and sensitive is not _NONE_SENSITIVE:
        found = [*sensitive.among(args), *(body[1][key] for key in sensitive.keywords(kwargs))]
    if task in MAPS:
        found += _split_map(headers, kwargs)[1]
    searched = 0
    above: list[Any] = []  # the sequences at the previous depth
    for values, dicts, sequences in _levels([*args, kwargs] if isinstance(kwargs, dict) and kwargs else args):
        searched += len(values)
        for value in values[:_MAX_URLS]:
            if type(value) is str and "://" in value[:_MARGIN]:
                found += secret_patterns.passwords_in(value[:_LONGEST_VALUE])
        if dicts and (keys := _names.among(set().union(*dicts))):
            found += _values_at(keys, dicts)
        if sequences and (tables := [rows for rows in above if rows and isinstance(rows[0], _SEQUENCE)]):
            pairs = list(filter(previews.is_pair, chain.from_iterable(tables)))
            keys = _names.among({pair[0] for pair in pairs})
            found += [pair[1] for pair in pairs if pair[0] in keys]
        above = sequences
    return _texts(found) if found else [], searched


def _values_at(keys: set[object], dicts: list[Any]) -> Iterable[Any]:
    """Return the values of ``keys`` in ``dicts``, perhaps with None for a missing one."""
    if len(keys) <= _FEW_KEYS:
        return chain.from_iterable(map(dict.get, dicts, repeat(key)) for key in keys)
    is_secret = map(keys.__contains__, chain.from_iterable(map(dict.keys, dicts)))
    return compress(chain.from_iterable(map(dict.values, dicts)), is_secret)


def _levels(values: Any) -> Iterator[tuple[Any, Any, Any]]:
    """Yield the values at each depth, with the dicts and the sequences among them.

    A depth at a time, because built-in functions then do the work for each value. Another object counts as a
    dict of its fields, but only near the top: its fields may refer to much of the program.
    """
    seen: set[int] = set()
    depth = 0
    while values:
        kinds = set(map(type, values))
        if kinds <= _SCALARS:
            yield values, (), ()
            return
        nested = values
        if (depth := depth + 1) > _DEEP:
            unseen = {id(value): value for value in _of(_NESTED, values, kinds) if id(value) not in seen}
            seen.update(unseen)
            nested = list(unseen.values())
        dicts, sequences = _of(dict, nested, kinds), _of(_SEQUENCE, nested, kinds)
        if depth <= _DEEP and (others := {kind for kind in kinds if _has_fields(kind)}):
            dicts = [*dicts, *(_fields(value) for value in values if type(value) in others)]
        yield values, dicts, sequences
        values = [*chain.from_iterable(map(dict.values, dicts)), *chain.from_iterable(sequences)]


@functools.lru_cache(maxsize=1_024)
def _has_fields(kind: type) -> bool:
    return not issubclass(kind, _WITHOUT_FIELDS) or (
        issubclass(kind, tuple) and hasattr(kind, "__match_args__")
    )


def _fields(value: Any) -> dict[Any, Any]:
    """Return the attributes of an object, such as a dataclass or a pydantic model, or the items of a set."""
    if isinstance(value, (set, frozenset)):
        return dict(enumerate(value))
    if isinstance(value, tuple):
        return dict(zip(getattr(value, "__match_args__", ()), value, strict=False))
    state: Any = None
    with contextlib.suppress(Exception):  # a slot may be the app's own descriptor
        state = object.__getstate__(value)  # the instance's dict, or that and a dict of its slots
    parts = filter(None, state if isinstance(state, tuple) else [state])
    return {name: field for part in parts for name, field in part.items() if not str(name).startswith("__")}


def _of(base: type | tuple[type, ...], values: Any, kinds: set[type]) -> Any:
    """Return the instances of ``base`` among ``values``, whose types are in ``kinds``."""
    wanted = {kind for kind in kinds if issubclass(kind, base)}
    if wanted == kinds:
        return values
    return list(compress(values, map(wanted.__contains__, map(type, values)))) if wanted else ()


def _texts(found: list[Any]) -> list[str]:
    texts: list[str] = []
    for values, _, _ in _levels(found):
        if set(map(type, values)) == {str}:
            return texts + list(values)
        for value in values:
            if isinstance(value, bytes):
                texts += [value.decode(errors="replace"), repr(value)[2:-1]]
            elif isinstance(value, _PRINTED) and not isinstance(value, bool):
                with contextlib.suppress(ValueError):  # Python prints no integer of thousands of digits
                    texts.append(str(value))
    return texts


def values_of(found: list[Any]) -> Secrets:
    """Return every value in ``found``, at any depth, as a secret."""
    return Secrets(_texts(found)) if found else NO_SECRETS


def for_failure_record(headers: Any) -> dict[str, str]:
    """Return what a reader of a failed task's record needs to find the secrets among its arguments."""
    text = _parameters(headers, headers.get("task"))
    return {_RECORDED: text} if text else {}


def _parameters(headers: Any, task: object) -> str:
    """Return the parameters of ``task`` that a message or this process has, or else ""."""
    header, failure = headers.get(parameters.HEADER), headers.get("clusterkit-failure")
    if not isinstance(task, str):
        return ""
    if isinstance(header, str) and (text := parameters.from_header(header).get(task)):
        return text
    if task in _tasks:
        return parameters.of_task(_tasks[task])[0]
    is_recorded = isinstance(failure, dict) and task == headers.get("task")
    return str(failure.get(_RECORDED, "")) if is_recorded else ""


def sensitive_parameters(headers: Any, task: object) -> Sensitive | None:
    """Return the sensitive parameters of ``task``, or None if its parameters are unknown."""
    return _sensitive(_parameters(headers, task))


@functools.lru_cache(maxsize=1_024)
def _sensitive(text: str) -> Sensitive | None:
    if not text:
        return None
    words = [word.partition("=")[0] for word in text.strip("()").split(", ") if word != "/"]
    positional = list(takewhile(lambda word: not word.startswith("*"), words))
    stars = {word.count("*") for word in words if is_sensitive(word)}
    sensitive = Sensitive(
        tuple(position for position, name in enumerate(positional) if is_sensitive(name)),
        len(positional) if 1 in stars else sys.maxsize,
        frozenset(words) if 2 in stars else None,  # noqa: PLR2004 - as in `**credentials`
    )
    return _NONE_SENSITIVE if sensitive == _NONE_SENSITIVE else sensitive


def mapped_task(kwargs: Any) -> object:
    """Return the name of the task that one of `MAPS` calls, from the keyword arguments of the map."""
    signature = kwargs.get("task") if isinstance(kwargs, dict) else None
    return signature.get("task") if isinstance(signature, dict) else None


def _split_map(headers: Any, kwargs: Any) -> tuple[Any, list[Any]]:
    """Return the keyword arguments of one of `MAPS` with its sensitive items masked, and those items."""
    sensitive = sensitive_parameters(headers, mapped_task(kwargs)) or _NONE_SENSITIVE
    if not sensitive.has_positions or not isinstance(items := kwargs.get("it"), _SEQUENCE):
        return kwargs, []
    if headers.get("task") == "celery.map":
        if not sensitive.has_position(0):
            return kwargs, []
        return kwargs | {"it": [MASK] * min(len(items), _MAX_SHOWN)}, list(items)
    calls = [item for item in items if isinstance(item, _SEQUENCE)]
    found = [secret for call in calls for secret in sensitive.among(call)]
    shown = [
        _without(item, sensitive) if isinstance(item, _SEQUENCE) else item for item in items[:_MAX_SHOWN]
    ]
    return kwargs | {"it": shown}, found


def _without(args: Any, sensitive: Sensitive) -> list[Any]:
    return [MASK if sensitive.has_position(at) else item for at, item in enumerate(islice(args, _MAX_SHOWN))]


def arguments(headers: Mapping[str, Any], body: Any, known: Secrets | None = None) -> tuple[str, str]:
    """Return the texts of a received message's positional and keyword arguments.

    They are the headers `argsrepr` and `kwargsrepr`, unless Celery has cut those or they have a secret. The
    body never replaces a header that the caller wrote. Without a ``body``, only the headers are masked.
    ``known`` saves a search if the caller has the message's `secrets`.
    """
    known = secrets(headers, body) if known is None else known
    if not isinstance(body, _SEQUENCE) or len(body) <= 1:
        return _arguments(headers, (None, None), known)
    if not isinstance(known, _OfMessage):
        return _arguments(headers, body, known)
    known.texts = known.texts or _arguments(headers, body, known)
    return known.texts


def announced(
    headers: Mapping[str, Any], body: Any, known: Secrets | None = None, *, is_received: bool
) -> tuple[str, str]:
    """Return the `arguments` for an event. Without the names of the positional ones, their text is empty.

    A message that is being sent is searched again, because its sender may have changed the same objects.
    """
    task = headers.get("task")
    whole = body if isinstance(body, _SEQUENCE) and len(body) > 1 else (None, None)
    is_unnamed = sensitive_parameters(headers, task) is None
    if is_unnamed and not hidden_arguments.mask(whole[0], headers.get("argsrepr")):
        headers = headers if headers.get("argsrepr") in ("()", "[]") else {**headers, "argsrepr": ""}
    if is_received and not is_unnamed:
        args, kwargs = arguments(headers, body, known)
    else:
        values = _search(headers, body)[0] if whole[1] or headers.get("argsrepr") else []
        if is_unnamed and whole[1] and isinstance(whole[0], _SEQUENCE):  # a keyword may repeat any of them
            values += [value for value in whole[0] if isinstance(value, str)]
        args, kwargs = _arguments(headers, whole, Secrets(values) if values else NO_SECRETS)
    # Decoding changes some values, such as a UUID. Celery's own text then passes for the caller's.
    if is_received and is_unnamed and args and not str(task).startswith("clusterkit."):
        args = masked(args, values_of([whole[0]]))
    if task in MAPS and sensitive_parameters(headers, mapped_task(whole[1])) is None:
        kwargs = kwargs if hidden_arguments.mask(whole[1], headers.get("kwargsrepr")) else ""
        kwargs = masked(kwargs, values_of([whole[1]])) if is_received and kwargs else kwargs
    return args, kwargs


def from_headers(headers: Any, body: Any = (None, None)) -> tuple[str, str]:
    """Return `argsrepr` and `kwargsrepr`, unmasked. Hide one with secrets that only ``body`` can locate."""
    task = headers.get("task")
    args, kwargs = str(headers.get("argsrepr") or ""), str(headers.get("kwargsrepr") or "")
    sensitive = sensitive_parameters(headers, task) or _NONE_SENSITIVE
    if not body[0] and args not in {"", "()", "[]"} and sensitive.has_positions:
        args = f"({MASK})"
    if not body[1] and kwargs not in {"", "{}"} and sensitive.other_keywords is not None:
        kwargs = f"{{{MASK}}}"
    if task in MAPS and not body[1]:
        called = parameters.from_header(str(headers.get(parameters.HEADER)))
        if any((sensitive_parameters(headers, name) or _NONE_SENSITIVE).has_positions for name in called):
            kwargs = f"{{{MASK}}}"
    return args, kwargs


def _arguments(headers: Mapping[str, Any], body: Any, known: Secrets) -> tuple[str, str]:
    task = headers.get("task")
    args, kwargs = from_headers(headers, body)
    sensitive = sensitive_parameters(headers, task) or _NONE_SENSITIVE
    if sensitive is _NONE_SENSITIVE and not known and "..." not in args and "..." not in kwargs:
        return masked(args), masked(kwargs)  # most messages
    mask = functools.partial(masked, known=known)
    # A sensitive parameter is masked whatever its type, also if `known` has no text for it.
    is_filled = sensitive.has_positions and isinstance(body[0], _SEQUENCE) and bool(sensitive.among(body[0]))
    if _is_replaced(args, body[0], has_secret=is_filled or bool(known)):
        shown = body[0] if isinstance(body[0], dict) else tuple(_without(body[0], sensitive))
        args = previews.of(shown, is_sensitive, mask)
    collected = dict.fromkeys(sensitive.keywords(body[1]), MASK)
    if _is_replaced(kwargs, body[1], has_secret=bool(collected or known)):
        shown = _split_map(headers, body[1])[0] if task in MAPS else body[1]
        kwargs = previews.of(shown | collected if collected else shown, is_sensitive, mask)
    return masked(args, known), masked(kwargs, known)


def _is_replaced(header: str, value: Any, *, has_secret: bool) -> bool:
    """Return whether a preview of ``value`` is shown instead of Celery's text in ``header``."""
    is_unfit = has_secret or "..." in header
    has_both = is_unfit and bool(header) and isinstance(value, _NESTED) and bool(value)
    return has_both and hidden_arguments.mask(value, header) is None


def described(
    headers: Mapping[str, Any],
    routing_key: str | None,
    body: Any = None,
    known: Secrets | None = None,
    *,
    is_received: bool = True,
) -> dict[str, Any]:
    """Return the fields of `task-sent` and `task-received` for a message of protocol 2.

    ``body`` is decoded, if it is available. Secrets are masked, and what the caller hid stays hidden.
    `published` identifies the message among those with the same task id.
    """
    get = headers.get
    args, kwargs = announced(headers, body, known, is_received=is_received)
    return {
        "name": get("shadow") or get("task"),
        "args": args,
        "kwargs": kwargs,
        "root_id": get("root_id"),
        "parent_id": get("parent_id"),
        "retries": get("retries", 0),
        "eta": get("eta") or None,
        "expires": get("expires") or None,
        "queue": _DELAY_PREFIX.sub("", routing_key or ""),
        "published": get("clusterkit-sent"),
    }
