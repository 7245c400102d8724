"""Carries the exceptions and warnings of a call to its caller.

Without pickle, an exception is sent as its class's name, its `args` and its fields. The caller builds it
without the class's `__init__`, which may take other arguments than `args`, and never imports a module that a
worker names.

`warnings.catch_warnings` would mix up the calls of threads and greenlets. A filter and a hook stay installed
instead, and act only in the context of a call.
"""

from __future__ import annotations

import contextlib
import functools
import json
import sys
import traceback
import warnings
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from types import MemberDescriptorType, ModuleType
from typing import Any, Final

from clusterkit.runtime.compute import call_values
from clusterkit.runtime.compute.call_values import EXACT, PICKLED, WITHOUT_REFERENCES, Encoding
from clusterkit.runtime.masking import shortening

#: Characters of JSON for one field, or for a whole pickled exception.
_LARGEST: Final = 2**20
#: Levels of exceptions inside exceptions, which may form a cycle.
_DEEPEST: Final = 10
#: The different warnings that one message's calls return. The worker logs the others.
_MOST_WARNINGS: Final = 1_000
#: Built-in attributes that are sent in another way, or that pickle omits too.
_NOT_FIELDS: Final = frozenset({"__suppress_context__", "__weakref__", "exceptions", "message", "obj"})
_recorder: Final[ContextVar[Recorder | None]] = ContextVar("recorder", default=None)
#: By file name, the warnings that were shown already, as in a module's `__warningregistry__`.
_registries: Final[dict[str, dict[Any, Any]]] = {}


class RemoteTraceback(Exception):  # noqa: N818 - as in concurrent.futures
    """The worker's traceback, attached as ``__cause__`` to an exception that a call raised."""

    def __init__(self, tb: str) -> None:
        super().__init__(tb)
        self.tb = tb

    def __str__(self) -> str:
        return f'\n"""\n{self.tb}"""'


def description(error: BaseException, codec: Encoding, outer: tuple[int, ...] = ()) -> dict[str, Any]:
    """Return ``error`` as JSON's types, in an extension of Celery's form. ``outer`` has enclosing ids."""
    kind = type(error)
    try:
        # Parsed without decoding, because the outcome is encoded as a whole.
        arguments = json.loads((WITHOUT_REFERENCES if codec is PICKLED else codec).dumps(list(error.args)))
    except (TypeError, ValueError, RecursionError):
        arguments = [str(error)]
    text = "".join(traceback.format_exception(error)) if error.__traceback__ else ""
    described: dict[str, Any] = {
        "exc_module": kind.__module__,
        "exc_type": kind.__qualname__,
        "exc_message": shortening.short_arguments(arguments),
        "traceback": shortening.shortened(text),
        "bases": [[base.__module__, base.__qualname__] for base in kind.__mro__[1:-1]],
    }
    if not arguments:  # a compiled class may keep its text elsewhere
        with contextlib.suppress(Exception):
            described["text"] = shortening.shortened(str(error))
    outer = (*outer, id(error))
    described["fields"] = [[name, _field(value, codec, outer)] for name, value in _fields(error).items()]
    if isinstance(error, BaseExceptionGroup):
        members = [description(member, codec, outer) for member in error.exceptions]
        described["group"] = [error.message, members]
    if codec is PICKLED and len(outer) == 1:
        with contextlib.suppress(Exception):  # the other fields then describe it
            if len(pickled := codec.dumps([error])) <= _LARGEST:
                described["pickled"] = json.loads(pickled)
    return described


def _slots(kind: type) -> dict[str, Any]:
    """Return the descriptors of the fields outside `__dict__`, such as `OSError.filename`."""
    return {
        name: slot
        for base in reversed(kind.__mro__)
        for name, slot in vars(base).items()
        if type(slot) is MemberDescriptorType and not (name in _NOT_FIELDS and base.__module__ == "builtins")
    }


def _fields(error: BaseException) -> dict[str, Any]:
    fields = dict(vars(error))
    for name, slot in _slots(type(error)).items():
        with contextlib.suppress(AttributeError):  # an empty slot
            # An empty built-in field reads as None, but setting it to None would change the error's text.
            if (value := slot.__get__(error)) is not None or slot.__objclass__.__module__ != "builtins":
                fields[name] = value
    return fields


def _field(value: Any, codec: Encoding, outer: tuple[int, ...]) -> dict[str, Any] | str | None:
    """Return an exception's description, another value's JSON, or None if ``value`` cannot be sent."""
    if isinstance(value, BaseException):
        return description(value, codec, outer) if len(outer) < _DEEPEST and id(value) not in outer else None
    with contextlib.suppress(Exception):  # a value's own code may raise anything
        if len(text := EXACT.dumps([value])) <= _LARGEST:
            return text
    return None


def rebuilt(described: dict[str, Any], codec: Encoding) -> BaseException:
    """Reverse `description`. Unpickle only if the caller's own ``codec`` is pickle."""
    error: BaseException | None = None
    if codec is PICKLED and "pickled" in described:
        with contextlib.suppress(Exception):  # such as a class whose `__init__` needs more arguments
            (error,) = codec.restore(described["pickled"])
    if error is None:
        error = _without_fields(described, codec)
        _set_fields(error, described.get("fields", ()), codec)
    if described.get("traceback"):
        error.__cause__ = RemoteTraceback(described["traceback"])
    return error


def _imported(module: str, name: str) -> Any:
    """Return the exception class ``name``, or None if this process has not imported it."""
    kind: Any = sys.modules.get(module)
    for part in name.split("."):
        kind = getattr(kind, "__dict__", {}).get(part)  # not `getattr`, which may import
    return kind if isinstance(kind, type) and issubclass(kind, BaseException) else None


@functools.lru_cache(maxsize=256)
def _stand_in(module: str, name: str, base: type[BaseException]) -> type[BaseException]:
    return type(name.rpartition(".")[2], (base,), {"__module__": module, "__qualname__": name})


def _without_fields(described: dict[str, Any], codec: Encoding) -> BaseException:
    """Return an exception of the described class, or else of a new subclass of its nearest usable base."""
    own, arguments = (described["exc_module"], described["exc_type"]), described.get("exc_message", ())
    message, members = described.get("group", ("", ()))
    group = (message, [rebuilt(member, codec) for member in members]) if members else ()
    text = [described["text"]] if described.get("text") else []
    for names in (own, *described.get("bases", ())):
        if base := _imported(*names):
            with contextlib.suppress(TypeError):  # a compiled class may need its own constructor
                error = _allocated(base if names is own else _stand_in(*own, base), group)
                error.args = group or tuple(arguments if names is own else arguments or text)
                return error if "fields" in described else _constructed(error)
    return _stand_in(*own, Exception)(*arguments)


def _allocated(kind: type[BaseException], group: tuple[Any, ...]) -> BaseException:
    built_in: Any = kind
    while built_in.__module__ != "builtins":
        built_in = built_in.__base__
    error: BaseException = built_in.__new__(kind, *group)
    return error


def _constructed(error: BaseException) -> BaseException:
    """Return ``error`` as its class builds it from `args`. The previous release's workers send no fields."""
    with contextlib.suppress(Exception):
        return type(error)(*error.args)
    return error


def _set_fields(error: BaseException, fields: list[list[Any]], codec: Encoding) -> None:
    slots, lost = _slots(type(error)), []
    for name, form in fields:
        try:
            value = rebuilt(form, codec) if isinstance(form, dict) else call_values.parse(form)[0]
        except Exception:  # noqa: BLE001 - it was not sent, or its decoder raises anything
            value = None
            lost.append(name)
        if name not in slots:
            vars(error)[name] = value
        else:
            with contextlib.suppress(AttributeError, TypeError):  # a compiled class's read-only field
                slots[name].__set__(error, value)
    if lost:
        note = f"These attributes are None, because the worker could not send them: {', '.join(lost)}"
        vars(error)["__notes__"] = [*(vars(error).get("__notes__") or ()), note]


class Recorder:
    """The warnings of one message's calls. ``number`` returns the index of the running call."""

    def __init__(self, codec: Encoding, number: Callable[[], int]) -> None:
        self._codec, self._number = codec, number
        self._warnings: dict[tuple[type, str, str, int], dict[str, Any]] = {}

    @property
    def warnings(self) -> list[dict[str, Any]]:
        """Each different warning, with its place and the indexes of the calls that have raised it."""
        return list(self._warnings.values())

    def add(self, warning: Warning, filename: str, line: int) -> bool:
        """Record ``warning``. Return False if there are too many."""
        key, number = (type(warning), str(warning), filename, line), self._number()
        if key not in self._warnings:
            if len(self._warnings) >= _MOST_WARNINGS:
                return False
            place = [filename, line, _module_of(filename)]
            self._warnings[key] = {"warning": description(warning, self._codec), "place": place, "calls": []}
        if (numbers := self._warnings[key]["calls"])[-1:] != [number]:
            numbers.append(number)
        return True

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """Record the warnings of this thread or greenlet that the worker's own filters let through."""
        if getattr(warnings.showwarning, "func", None) is not _show:  # logging has a hook too
            warnings.showwarning = functools.partial(_show, warnings.showwarning)
        # This also makes Python forget the warnings that it has shown once.
        warnings.simplefilter("always", _DuringCall, append=True)
        token = _recorder.set(self)
        try:
            yield
        finally:
            _recorder.reset(token)


class _MatchesDuringCall(type):
    def __subclasscheck__(cls, _: type) -> bool:
        return _recorder.get() is not None


class _DuringCall(Warning, metaclass=_MatchesDuringCall):
    """In a filter, this category stands for every warning of a call."""


def _show(previous: Callable[..., None], *shown: Any, **options: Any) -> None:
    recorder = _recorder.get()
    if not (recorder and shown and isinstance(shown[0], Warning) and recorder.add(shown[0], *shown[2:4])):
        previous(*shown, **options)


@functools.lru_cache(maxsize=256)
def _module_of(filename: str) -> str:
    """Return the name by which a filter selects the warnings of ``filename``."""
    for name, module in sys.modules.copy().items():
        if type(module) is ModuleType and vars(module).get("__file__") == filename:  # a lazy one would load
            return name
    return filename.removesuffix(".py")


def warn_again(recorded: list[dict[str, Any]], codec: Encoding) -> dict[int, BaseException]:
    """Raise the warnings of a `Recorder`. Return each call's first one that a filter has made an error."""
    errors: dict[int, BaseException] = {}
    for entry in recorded:
        filename, line, module = entry["place"]
        for number in entry["calls"]:
            warning: Any = rebuilt(entry["warning"], codec)
            try:
                registry = _registries.setdefault(filename, {})
                warnings.warn_explicit(warning, type(warning), filename, line, module, registry)
            except Warning as error:
                errors.setdefault(number, error)
    return errors
