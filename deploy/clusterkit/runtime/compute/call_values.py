"""Encodes the arguments and return values of `ClusterExecutor`, so that they arrive as they were sent.

Every encoding turns a list of values into a JSON list with `attachments`, and such lists can be concatenated.
Decoding a message therefore runs no code, and a worker unpickles only after it has checked its own cluster
file. With Celery's pickle serializer, the node's main process would load the caller's code.

Identity follows `ProcessPoolExecutor`, which pickles each call and each result on its own: an object that
occurs twice in one call arrives as one object, and two calls never receive the same object.
"""

from __future__ import annotations

import binascii
import functools
import importlib
import io
import pickle
import re
import sys
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Hashable
from dataclasses import dataclass
from importlib.util import find_spec
from types import BuiltinFunctionType, FunctionType, ModuleType, SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

from kombu.utils import json as kombu_json

from clusterkit.runtime.compute import attachments, value_types
from clusterkit.runtime.compute.attachments import Encoded, in_base64
from clusterkit.runtime.contract import numpy_values
from clusterkit.runtime.errors import NotCallableError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from celery import Celery

    _Form = Callable[[bytes | memoryview], Any]


@dataclass
class Whole:
    """A call that has an object in common with the function or its partial's arguments, and so brings them.

    Decoded apart from each other, they would have two copies of that object.
    """

    common: list[Any]
    call: Any


#: Types that JSON returns unchanged. All are immutable.
SCALARS: Final = frozenset({int, float, bool, str, type(None)})
_IMMUTABLE: Final = SCALARS | value_types.IMMUTABLE
#: A pickle has these as a constant, as a name, or as parts that are listed separately.
_STATELESS: Final = (*_IMMUTABLE, tuple, frozenset, type, FunctionType, BuiltinFunctionType, ModuleType)
#: The most calls in one pickle, unless they are immutable. A worker loads that pickle once for each call.
_CALLS_PER_PICKLE: Final = 100
_TEXT: Final = frozenset({str})
_NUMBERS: Final = SCALARS - _TEXT
_TUPLE: Final = "clusterkit.tuple"
_WHOLE: Final = "clusterkit.whole-call"
#: An object that occurs repeatedly: `[number, object]` the first time, and then `[number]`.
_REFERENCE: Final = "clusterkit.reference"
#: The mappings that are sent as a list of pairs, with their `__type__`.
_MAPPINGS: Final[dict[type, str]] = {
    dict: "clusterkit.dict",
    Counter: "clusterkit.counter",
    OrderedDict: "clusterkit.ordered-dict",
}
_CONTAINERS: Final = frozenset({*_MAPPINGS, defaultdict, *value_types.FROZEN})
_BYTES: Final = "clusterkit.bytes"
#: Finds the envelopes that the workers of 1.0.0rc4 cannot decode.
NEWER_TYPE: Final = re.compile(r'"__type__": "clusterkit\.(?:parts|reference|whole-call|stored|bytes)"')
#: Two surrogates, as JSON writes them and the one character for which they stand in UTF-16.
_ESCAPED_PAIR: Final = re.compile(r"\\ud[89ab]..\\ud[c-f]")
_PAIR: Final = re.compile("[\ud800-\udbff][\udc00-\udfff]")
_DECODERS: Final[dict[str, Callable[[Any], Any]]] = {
    _TUPLE: tuple,
    _WHOLE: lambda parts: Whole(*parts),
    _BYTES: lambda data: bytes(_buffer(data)),
    **value_types.DECODERS,
    numpy_values.MARKER: numpy_values.decode,
    **{marker: lambda pairs, kind=kind: kind(dict(pairs)) for kind, marker in _MAPPINGS.items()},
}
#: Identifies the bytecode that this interpreter runs, as in `cpython-311`.
_PYTHON: Final = sys.implementation.cache_tag
#: The function of cloudpickle that a pickle with bytecode names.
_HAS_BYTECODE: Final = b"_make_function"


class Encoding:
    """Celery's JSON, which a message has if it names no encoding. It turns tuples into lists."""

    name = ""
    #: Completes "the arguments are not ...".
    requirement = "JSON-serializable"

    def encode(self, values: list[Any], *, together: bool = False, stores: bool = False) -> Encoded:
        """Return ``values`` as a JSON list with attachments. The values' own code may raise any exception.

        Each value is a call or a result. With ``together``, they are the parts of one call. With ``stores``,
        large data becomes snapshots.
        """
        attached: list[bytes] = []
        stored: list[attachments.Snapshot] = []

        def attach(data: bytes | memoryview) -> Any:
            if len(data) < attachments.SMALLEST:
                return in_base64(data)
            if stores and len(data) >= attachments.LARGE:
                stored.append(attachments.snapshot(data))
                return stored[-1].envelope
            attached.append(bytes(data))
            return {"__type__": attachments.MARKER, "__value__": len(data)}

        text = self._text(self._json_form(values, attach, together=together, stores=stores))
        return Encoded(text, tuple(attached), tuple(stored))

    def dumps(self, values: list[Any]) -> str:
        """Return ``values`` as the text of a JSON list that needs no attachments."""
        return self._text(self._json_form(values, in_base64, together=False, stores=False))

    def _json_form(self, values: list[Any], form: _Form, *, together: bool, stores: bool) -> Any:  # noqa: ARG002
        """Return the list for kombu to encode. ``form`` returns what stands for binary data."""
        return values

    def _text(self, json_form: Any) -> str:
        return str(kombu_json.dumps(json_form))

    def check(self, values: list[Any]) -> int:
        """Raise what `dumps` would raise, at less cost. Return the bytes of the largest array, if known."""
        self.dumps(values)
        return 0

    def mutable_parts(self, value: Any) -> dict[int, Any]:
        """Return the mutable objects that are sent as part of ``value``, by their ids."""
        return _mutable_parts(value)[0]

    def restore(self, parsed: list[Any]) -> list[Any]:
        """Return the values of a text from `encode`, which `parse` has read."""
        return parsed

    def restore_apart(self, parsed: list[Any]) -> Iterable[Any]:
        """Return the same values as `restore`, but no two of them have a mutable object in common."""
        return parsed


class Exact(Encoding):
    """JSON that keeps tuples, the keys of dicts and NumPy's types, and refuses what it would change.

    Without ``references``, an object that occurs twice in a value arrives as two objects, and a time may lose
    details. The previous release can decode nothing better.
    """

    name = "exact"

    def __init__(self, *, references: bool = True) -> None:
        self._references = references

    def _json_form(self, values: list[Any], form: _Form, *, together: bool, stores: bool) -> Any:  # noqa: ARG002
        tagger = _Tagger(form, lambda value: numpy_values.encode(value, form), references=self._references)
        return tagger.each([values])[0] if together else tagger.each(values)

    def _text(self, json_form: Any) -> str:
        text = super()._text(json_form)
        may_have_pair = "\\ud" in text and _ESCAPED_PAIR.search(text)
        if may_have_pair and (pair := _PAIR.search(kombu_json.dumps(json_form, ensure_ascii=False))):
            raise ValueError(f"the surrogates {pair[0]!a} would arrive as one character, so convert them")
        return text

    def check(self, values: list[Any]) -> int:
        """Raise what `dumps` would raise, without encoding arrays. Return the bytes of the largest one."""
        sizes = [0]

        def measure(array: Any) -> None:
            numpy_values.describe(array)
            sizes.append(array.nbytes)

        if not _NUMBERS.issuperset(map(type, values)):
            self._text(_Tagger(lambda data: sizes.append(len(data)), measure, references=True).each(values))
        return max(sizes)


class Pickled(Encoding):
    """Pickles. With cloudpickle, they include the code of functions that cannot be imported."""

    name = "pickle"
    requirement = "picklable"

    def _json_form(self, values: list[Any], form: _Form, *, together: bool, stores: bool) -> Any:
        """Return a list for each pickle: the Python version that it needs, itself, and its large arrays."""
        pickled = functools.partial(_pickled, apart=stores)
        pickles = [pickled(values)]
        if len(values) > 1 and not together and not is_immutable(tuple(values)):
            # Calls share a pickle only as far as that saves bytes, as when all have one large argument.
            first = sum(map(len, pickled(values[:1])))
            further = max((sum(map(len, pickles[0])) - first) // (len(values) - 1), 1)
            count = min(max(first // further, 1), _CALLS_PER_PICKLE)
            pickles = [pickled(values[start : start + count]) for start in range(0, len(values), count)]
        return [[_PYTHON if _HAS_BYTECODE in parts[0] else "", *map(form, parts)] for parts in pickles]

    def check(self, values: list[Any]) -> int:
        """Raise what `dumps` would raise, without keeping the pickle. Return the largest array's bytes."""
        sizes = [0]
        _discarding_pickler(lambda buffer: sizes.append(buffer.raw().nbytes)).dump(values)
        return max(sizes)

    def mutable_parts(self, value: Any) -> dict[int, Any]:
        """Return the objects in the pickle of ``value`` that may be mutable, by their ids."""
        pickler = _discarding_pickler(lambda _: None)
        pickler.dump(value)
        stateless: tuple[Any, ...] = (*_STATELESS, getattr(sys.modules.get("numpy"), "dtype", type))
        return {
            key: part for key, (_, part) in pickler.memo.copy().items() if not isinstance(part, stateless)
        }

    def restore(self, parsed: list[Any]) -> list[Any]:
        """Unpickle the lists in ``parsed``, which can run any code, and return their values.

        Raises:
            NotCallableError: a pickle has the bytecode of another Python version.
        """
        values = []
        for python, data, *arrays in parsed:
            if python not in {"", _PYTHON}:
                raise NotCallableError(
                    f"a function that was pickled by {python} cannot run on {_PYTHON}. Use the same Python"
                    " version as the workers, or move the function to a module of the deployed app"
                )
            buffers = map(_buffer, arrays)
            values += pickle.loads(_buffer(data), buffers=buffers)  # noqa: S301 - the inventory allows pickle
        return values

    def restore_apart(self, parsed: list[Any]) -> Iterable[Any]:
        """Return the values, each from its own load of its pickle. Raise the errors of `restore` at once.

        Copying a loaded value would be cheaper, but what a pickle loads need not be picklable again.
        """
        first_loads = [self.restore([pair]) for pair in parsed]

        def each() -> Iterator[Any]:
            for pair, values in zip(parsed, first_loads, strict=True):
                if len(values) == 1 or is_immutable(tuple(values)):
                    yield from values
                else:
                    yield values[0]
                    yield from (self.restore([pair])[number] for number in range(1, len(values)))

        return each()


PLAIN, EXACT, PICKLED = Encoding(), Exact(), Pickled()
#: For the results of a sender whose messages lack the header `CALL_FOLDER`.
WITHOUT_REFERENCES: Final = Exact(references=False)


def is_immutable(value: Any) -> bool:
    """Return whether calls can share ``value``, because none can tell it from a copy of its own."""
    kind = type(value)
    if kind is tuple:
        return _IMMUTABLE.issuperset(map(type, value)) or all(map(is_immutable, value))
    if kind is FunctionType or kind is BuiltinFunctionType:  # each copy of an imported function is itself
        return getattr(sys.modules.get(value.__module__), value.__qualname__, None) is value
    return kind in _IMMUTABLE


def allows_pickle(app: Celery) -> bool:
    """Return whether the inventory of the cluster that ``app`` is connected to has the serializer pickle."""
    cluster = app.conf.get("clusterkit_cluster_file")
    return bool(cluster and "pickle" in cluster.serializers)


def of_sender(app: Celery) -> Encoding:
    """Return the encoding in which ``app`` sends calls."""
    return PICKLED if allows_pickle(app) and find_spec("cloudpickle") else EXACT


def of_message(app: Celery, name: object) -> Encoding:
    """Return the encoding that a received message names.

    Raises:
        NotCallableError: the encoding is unknown, or is pickle and the inventory does not allow that.
    """
    if name == PICKLED.name and not allows_pickle(app):
        raise NotCallableError(
            "workers do not load a pickled call, because the inventory's `serializers` does not list pickle."
            " If it did when the caller's files were exported, export them again"
        )
    for encoding in (EXACT, PICKLED, PLAIN):
        if encoding.name == (name or ""):
            return encoding
    raise NotCallableError(
        f"workers do not know the encoding {name!r}; use the cluster's version of the library"
    )


def has_sent_code(function: str) -> bool:
    """Return whether the code of `module:name` is sent with its calls, instead of being imported."""
    module = function.partition(":")[0]
    cloudpickle = sys.modules.get("cloudpickle")
    packages = cloudpickle.list_registry_pickle_by_value() if cloudpickle else ()
    return "<" in function or any(f"{module}.".startswith(f"{name}.") for name in ("__main__", *packages))


def parse(text: str | bytes, attached: attachments.Reader | None = None) -> Any:
    """Parse JSON that may hold values in any encoding, and read its attachments. This never unpickles."""
    return kombu_json.loads(text, object_hook=functools.partial(_untagged, attached, {}))


def _buffer(data: Any) -> Any:
    """Return the bytes for which the parsed ``data`` stands. Each call reopens a snapshot."""
    return data() if callable(data) else data if isinstance(data, memoryview) else binascii.a2b_base64(data)


@functools.cache
def _pickler() -> Any:
    # A worker needs cloudpickle only for functions that it cannot import.
    base: Any = importlib.import_module("cloudpickle" if find_spec("cloudpickle") else "pickle").Pickler
    inherited = getattr(base, "reducer_override", lambda *_: NotImplemented)

    def reducer_override(pickler: Any, value: Any) -> Any:
        return _reduced_array(value) or inherited(pickler, value)

    return type("Pickler", (base,), {"reducer_override": reducer_override})


def _reduced_array(array: Any) -> tuple[Any, ...] | None:
    """Return how to pickle a large array as one buffer, and a `memmap` as read-only; or else None."""
    numpy: Any = sys.modules.get("numpy")
    if not hasattr(numpy, "memmap") or type(array) not in {numpy.ndarray, numpy.memmap}:
        return None
    is_read_only = value_types.is_file_backed(array)
    if array.dtype.hasobject or array.nbytes < (1 if is_read_only else attachments.LARGE):
        return None
    if type(array) is numpy.memmap:
        return numpy.ndarray.view, (array.view(numpy.ndarray), numpy.memmap)
    order = "F" if array.flags.fnc else "C"
    data = memoryview(array.ravel(order).view("u1"))
    buffer = pickle.PickleBuffer(data.toreadonly() if is_read_only else data)
    return numpy.ndarray, (array.shape, array.dtype, buffer, 0, None, order)


def _pickled(values: list[Any], *, apart: bool) -> list[Any]:
    """Return the pickle of ``values``. With ``apart``, its large buffers follow it."""
    file, buffers = io.BytesIO(), []

    def stays_inside(buffer: pickle.PickleBuffer) -> bool:
        if is_large := apart and buffer.raw().nbytes >= attachments.LARGE:
            buffers.append(buffer.raw())
        return not is_large

    _pickler()(file, pickle.HIGHEST_PROTOCOL, buffer_callback=stays_inside).dump(values)
    return [file.getvalue(), *buffers]


def _discarding_pickler(on_buffer: Callable[[pickle.PickleBuffer], None]) -> Any:
    return _pickler()(SimpleNamespace(write=id), pickle.HIGHEST_PROTOCOL, buffer_callback=on_buffer)


def _mutable_parts(value: Any) -> tuple[dict[int, Any], set[int]]:
    """Return the mutable objects in ``value`` by their ids, and the ids of those that occur repeatedly."""
    parts: dict[int, Any] = {}
    repeated: set[int] = set()
    pending = [value]
    while pending:
        part = pending.pop()
        kind = type(part)
        if kind in _IMMUTABLE or (
            kind.__module__ == "numpy" and isinstance(part, Hashable)
        ):  # NumPy's scalars
            continue
        if kind is not tuple:
            if id(part) in parts:
                repeated.add(id(part))
                continue
            parts[id(part)] = part
        if kind is list or kind is tuple:
            if not SCALARS.issuperset(map(type, part)):
                pending += part
        elif kind in _CONTAINERS:
            pending += [member for member in (*part, *part.values()) if type(member) not in SCALARS]
        elif kind is Whole:
            pending += (part.common, part.call)
    return parts, repeated


class _Tagger:
    """Puts an envelope around each part of a value that JSON would change.

    The encoder's `default` cannot do this: it is not called for tuples, keys or subclasses.
    """

    def __init__(self, of_bytes: _Form, of_numpy: Callable[[Any], Any], *, references: bool) -> None:
        self._of_bytes, self._of_numpy, self._references = of_bytes, of_numpy, references
        self._repeated: set[int] = set()
        #: The numbers of the current value's repeated objects that were written already, by their ids.
        self._numbers: dict[int, int] = {}

    def each(self, values: list[Any]) -> list[Any]:
        """Return the JSON forms of ``values``. None of them refers to an object of another."""
        if SCALARS.issuperset(map(type, values)):
            return values
        forms = []
        for value in values:
            if type(value) is list and SCALARS.issuperset(map(type, value)):
                forms.append(value)
                continue
            if self._references:
                self._repeated, self._numbers = _mutable_parts(value)[1], {}
            forms.append(self._part(value))
        return forms

    def _part(self, value: Any) -> Any:
        kind = type(value)
        if kind in SCALARS:
            return value
        if id(value) in self._numbers:
            return {"__type__": _REFERENCE, "__value__": [self._numbers[id(value)]]}
        form: Any
        if kind is list or kind is tuple:
            items = value if SCALARS.issuperset(map(type, value)) else [self._part(item) for item in value]
            form = items if kind is list else {"__type__": _TUPLE, "__value__": items}
        elif kind is dict and _TEXT.issuperset(map(type, value)) and "__type__" not in value:
            is_plain = SCALARS.issuperset(map(type, value.values()))
            form = value if is_plain else {key: self._part(item) for key, item in value.items()}
        elif kind in _MAPPINGS:
            form = {"__type__": _MAPPINGS[kind], "__value__": self._part([*map(list, value.items())])}
        elif kind is Whole:
            form = {"__type__": _WHOLE, "__value__": self._part([value.common, value.call])}
        else:
            form = self._other(value)
        if id(value) not in self._repeated:
            return form
        # Numbered only now, so that a cycle raises RecursionError.
        number = self._numbers[id(value)] = len(self._numbers)
        return {"__type__": _REFERENCE, "__value__": [number, form]}

    def _other(self, value: Any) -> Any:
        if type(value) is value_types.Bare:
            return {"__type__": numpy_values.MARKER, "__value__": self._of_numpy(value.array)}
        if numpy_values.is_value(value):
            if parts := value_types.of_array(value):
                return {"__type__": value_types.MARKER, "__value__": self._part(parts)}
            return {"__type__": numpy_values.MARKER, "__value__": self._of_numpy(value)}
        if type(value) is bytes and len(value) >= attachments.LARGE and self._references:
            return {"__type__": _BYTES, "__value__": self._of_bytes(value)}
        if tagged := value_types.taken_apart(value, is_lenient=not self._references):
            return {"__type__": tagged[0], "__value__": self._part(tagged[1])}
        return value


def _from_outside(reader: attachments.Reader, marker: str, value: Any) -> Any:
    """Return an attachment, a function that opens a snapshot, or the values of the text in a snapshot."""
    if marker == attachments.MARKER:
        return reader.read(value)
    if marker == attachments.SPILLED:
        text, data = attachments.unpacked(bytes(value()))
        return parse(text, attachments.Reader(data, reader.open_stored))
    name, size = value
    if not (reader.open_stored and type(name) is str and type(size) is int and size > 0):
        raise ValueError(f"the message names a large value that cannot exist: {value!r:.100}")
    return functools.partial(reader.open_stored, name, size)


def _untagged(attached: attachments.Reader | None, numbered: dict[int, Any], fields: dict[str, Any]) -> Any:
    if "__type__" not in fields:
        return fields
    marker = fields["__type__"]
    if attached and marker in (attachments.MARKER, attachments.STORED, attachments.SPILLED):
        return _from_outside(attached, marker, fields["__value__"])
    if marker == _REFERENCE:
        number, *definition = fields["__value__"]
        if definition:  # it replaces that of an earlier call
            numbered[number] = definition[0]
        return numbered[number]
    if type(marker) is str and marker in _DECODERS and fields.keys() == {"__type__", "__value__"}:
        return _DECODERS[marker](fields["__value__"])
    return kombu_json.object_hook(fields)
