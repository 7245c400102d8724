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
import pickle
import sys
from collections import Counter, OrderedDict
from collections.abc import Hashable
from dataclasses import dataclass
from datetime import date, datetime, time
from decimal import Decimal
from importlib.util import find_spec
from types import BuiltinFunctionType, FunctionType, ModuleType, SimpleNamespace
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

from kombu.utils import json as kombu_json

from clusterkit.runtime.compute import attachments
from clusterkit.runtime.compute.attachments import Encoded, in_base64
from clusterkit.runtime.contract import numpy_values
from clusterkit.runtime.errors import NotCallableError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from celery import Celery


@dataclass
class Whole:
    """A call that has an object in common with the function or its partial's arguments, and so brings them.

    Decoded apart from each other, they would have two copies of that object.
    """

    common: list[Any]
    call: Any


#: Types that JSON returns unchanged. All are immutable.
SCALARS: Final = frozenset({int, float, bool, str, type(None)})
_IMMUTABLE: Final = SCALARS | {bytes, datetime, date, time, Decimal, UUID}
#: A pickle has these as a constant, as a name, or as parts that are listed separately.
_STATELESS: Final = (*_IMMUTABLE, tuple, frozenset, type, FunctionType, BuiltinFunctionType, ModuleType)
#: The most calls in one pickle, unless they are immutable. A worker loads that pickle once for each call.
_CALLS_PER_PICKLE: Final = 100
_TEXT: Final = frozenset({str})
#: JSON and kombu encode a subclass of one of these as that type. `datetime` is a subclass of `date`.
_BASES: Final = (str, int, float, list, tuple, dict, bytes, datetime, date, time, Decimal, UUID)
_TUPLE: Final = "clusterkit.tuple"
_WHOLE: Final = "clusterkit.whole-call"
#: An object that occurs repeatedly: `[number, object]` the first time, and then `[number]`.
_REFERENCE: Final = "clusterkit.reference"
#: A `datetime` with a named time zone, of which kombu keeps only the current offset.
_ZONED: Final = "clusterkit.zoned"
#: The mappings that are sent as a list of pairs, with their `__type__`.
_MAPPINGS: Final[dict[type, str]] = {
    dict: "clusterkit.dict",
    Counter: "clusterkit.counter",
    OrderedDict: "clusterkit.ordered-dict",
}
_DECODERS: Final[dict[str, Callable[[Any], Any]]] = {
    _TUPLE: tuple,
    _WHOLE: lambda parts: Whole(*parts),
    _ZONED: lambda parts: parts[0].replace(tzinfo=ZoneInfo(parts[1]), fold=parts[2]),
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

    def encode(self, values: list[Any], *, together: bool = False) -> Encoded:
        """Return ``values`` as a JSON list with attachments. The values' own code may raise any exception.

        Each value is a call or a result. With ``together``, they are the parts of one call.
        """
        attached: list[bytes] = []

        def attach(data: bytes) -> Any:
            if len(data) < attachments.SMALLEST:
                return in_base64(data)
            attached.append(data)
            return {"__type__": attachments.MARKER, "__value__": len(data)}

        return Encoded(kombu_json.dumps(self._json_form(values, attach, together=together)), tuple(attached))

    def dumps(self, values: list[Any]) -> str:
        """Return ``values`` as the text of a JSON list that needs no attachments."""
        return str(kombu_json.dumps(self._json_form(values, in_base64, together=False)))

    def _json_form(self, values: list[Any], form: Callable[[bytes], Any], *, together: bool) -> Any:  # noqa: ARG002
        """Return the list for kombu to encode. ``form`` returns what stands for binary data."""
        return values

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

    Without ``references``, an object that occurs twice in a value arrives as two objects.
    """

    name = "exact"

    def __init__(self, *, references: bool = True) -> None:
        self._references = references

    def _json_form(self, values: list[Any], form: Callable[[bytes], Any], *, together: bool) -> Any:
        tagger = _Tagger(lambda value: numpy_values.encode(value, form), references=self._references)
        return tagger.each([values])[0] if together else tagger.each(values)

    def check(self, values: list[Any]) -> int:
        """Raise what `dumps` would raise, without encoding arrays. Return the bytes of the largest one."""
        sizes = [0]

        def measure(array: Any) -> None:
            numpy_values.describe(array)
            sizes.append(array.nbytes)

        if not SCALARS.issuperset(map(type, values)):
            kombu_json.dumps(_Tagger(measure, references=False).each(values))
        return max(sizes)


class Pickled(Encoding):
    """Pickles. With cloudpickle, they include the code of functions that cannot be imported."""

    name = "pickle"
    requirement = "picklable"

    def _json_form(self, values: list[Any], form: Callable[[bytes], Any], *, together: bool) -> Any:
        """Return a pair for each pickle: the Python version, if the pickle needs it, and the pickle."""
        pickles = [_pickled(values)]
        if len(values) > 1 and not together and not is_immutable(tuple(values)):
            # Calls share a pickle only as far as that saves bytes, as when all have one large argument.
            first = len(_pickled(values[:1]))
            further = max((len(pickles[0]) - first) // (len(values) - 1), 1)
            count = min(max(first // further, 1), _CALLS_PER_PICKLE)
            pickles = [_pickled(values[start : start + count]) for start in range(0, len(values), count)]
        return [[_PYTHON if _HAS_BYTECODE in data else "", form(data)] for data in pickles]

    def check(self, values: list[Any]) -> int:
        """Raise what `dumps` would raise, without keeping the pickle."""
        _discarding_pickler().dump(values)
        return 0

    def mutable_parts(self, value: Any) -> dict[int, Any]:
        """Return the objects in the pickle of ``value`` that may be mutable, by their ids."""
        pickler = _discarding_pickler()
        pickler.dump(value)
        stateless: tuple[Any, ...] = (*_STATELESS, getattr(sys.modules.get("numpy"), "dtype", type))
        return {
            key: part for key, (_, part) in pickler.memo.copy().items() if not isinstance(part, stateless)
        }

    def restore(self, parsed: list[Any]) -> list[Any]:
        """Unpickle the pairs in ``parsed``, which can run any code, and return their values.

        Raises:
            NotCallableError: a pickle has the bytecode of another Python version.
        """
        values = []
        for python, data in parsed:
            if python not in {"", _PYTHON}:
                raise NotCallableError(
                    f"a function that was pickled by {python} cannot run on {_PYTHON}. Use the same Python"
                    " version as the workers, or move the function to a module of the deployed app"
                )
            raw = data if isinstance(data, memoryview) else binascii.a2b_base64(data)
            values += pickle.loads(raw)  # noqa: S301 - the inventory allows pickle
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
#: For the results of a sender whose messages lack the header `CALL_REFERENCES`.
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


@functools.cache
def _pickler() -> Any:
    try:
        return importlib.import_module("cloudpickle")
    except ModuleNotFoundError:  # a worker needs it only for functions that it cannot import
        return pickle


def _pickled(values: list[Any]) -> Any:
    return _pickler().dumps(values, pickle.HIGHEST_PROTOCOL)


def _discarding_pickler() -> Any:
    return _pickler().Pickler(SimpleNamespace(write=id), pickle.HIGHEST_PROTOCOL)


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
        elif kind in _MAPPINGS:
            pending += [member for member in (*part, *part.values()) if type(member) not in SCALARS]
        elif kind is Whole:
            pending += (part.common, part.call)
    return parts, repeated


class _Tagger:
    """Puts an envelope around each part of a value that JSON would change.

    The encoder's `default` cannot do this: it is not called for tuples, keys or subclasses.
    """

    def __init__(self, of_numpy: Callable[[Any], Any], *, references: bool) -> None:
        self._of_numpy, self._references = of_numpy, references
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
        elif numpy_values.is_value(value):
            form = {"__type__": numpy_values.MARKER, "__value__": self._of_numpy(value)}
        else:
            form = _for_kombu(value)
        if id(value) not in self._repeated:
            return form
        # Numbered only now, so that a cycle raises RecursionError.
        number = self._numbers[id(value)] = len(self._numbers)
        return {"__type__": _REFERENCE, "__value__": [number, form]}


def _for_kombu(value: Any) -> Any:
    """Return a ``value`` that kombu encodes without a change, or refuses."""
    kind = type(value)
    if kind is datetime and isinstance(value.tzinfo, ZoneInfo) and value.tzinfo.key:
        return {"__type__": _ZONED, "__value__": [value.replace(tzinfo=None), value.tzinfo.key, value.fold]}
    if (base := next((base for base in _BASES if issubclass(kind, base)), kind)) is not kind:
        raise TypeError(f"{kind.__name__} would arrive as a plain {base.__name__}, so convert it first")
    return value


def _untagged(attached: attachments.Reader | None, numbered: dict[int, Any], fields: dict[str, Any]) -> Any:
    if "__type__" not in fields:
        return fields
    marker = fields["__type__"]
    if attached and marker == attachments.MARKER:
        return attached.read(fields.get("__value__"))
    if marker == _REFERENCE:
        number, *definition = fields["__value__"]
        if definition:  # it replaces that of an earlier call
            numbered[number] = definition[0]
        return numbered[number]
    if type(marker) is str and marker in _DECODERS and fields.keys() == {"__type__", "__value__"}:
        return _DECODERS[marker](fields["__value__"])
    return kombu_json.object_hook(fields)
