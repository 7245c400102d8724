"""Encodes the arguments and return values of `ClusterExecutor`, so that they arrive as they were sent.

Every encoding turns a list of values into a JSON list with `attachments`, and such lists can be concatenated.
Decoding a message therefore runs no code, and a worker unpickles only after it has checked its own cluster
file. With Celery's pickle serializer, the node's main process would load the caller's code.
"""

from __future__ import annotations

import binascii
import functools
import importlib
import os
import pickle
import sys
from collections import Counter, OrderedDict
from datetime import date, datetime, time
from decimal import Decimal
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

from kombu.utils import json as kombu_json

from clusterkit.runtime.contract import numpy_values
from clusterkit.runtime.core.builtin import attachments
from clusterkit.runtime.core.builtin.attachments import Encoded, in_base64
from clusterkit.runtime.errors import NotCallableError

if TYPE_CHECKING:
    from collections.abc import Callable

    from celery import Celery

#: Types that JSON returns unchanged.
_PLAIN: Final = frozenset({int, float, bool, str, type(None)})
_TEXT: Final = frozenset({str})
#: JSON and kombu encode a subclass of one of these as that type. `datetime` is a subclass of `date`.
_BASES: Final = (str, int, float, list, tuple, dict, bytes, datetime, date, time, Decimal, UUID)
_TUPLE: Final = "clusterkit.tuple"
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

    def encode(self, values: list[Any]) -> Encoded:
        """Return ``values`` as a JSON list with attachments. The values' own code may raise any exception."""
        attached: list[bytes] = []

        def attach(data: bytes) -> Any:
            if len(data) < attachments.SMALLEST:
                return in_base64(data)
            attached.append(data)
            return {"__type__": attachments.MARKER, "__value__": len(data)}

        return Encoded(self.dumps(values, attach), tuple(attached))

    def dumps(self, values: list[Any], form: Callable[[bytes], Any] = in_base64) -> str:  # noqa: ARG002
        """Return ``values`` as the text of a JSON list. ``form`` returns what stands for binary data."""
        return str(kombu_json.dumps(values))

    def check(self, values: list[Any]) -> int:
        """Raise what `dumps` would raise, at less cost. Return the bytes of the largest array, if known."""
        self.dumps(values)
        return 0

    def restore(self, parsed: list[Any]) -> list[Any]:
        """Return the values of a text from `dumps`, which `parse` has read."""
        return parsed


class Exact(Encoding):
    """JSON that keeps tuples, the keys of dicts and NumPy's types, and refuses what it would change."""

    name = "exact"

    def dumps(self, values: list[Any], form: Callable[[bytes], Any] = in_base64) -> str:
        """Return ``values`` as the text of a JSON list."""
        return super().dumps(_tagged(values, lambda value: numpy_values.encode(value, form)))

    def check(self, values: list[Any]) -> int:
        """Raise what `dumps` would raise, without encoding arrays. Return the bytes of the largest one."""
        sizes = [0]

        def measure(array: Any) -> None:
            numpy_values.describe(array)
            sizes.append(array.nbytes)

        if not _PLAIN.issuperset(map(type, values)):
            super().dumps(_tagged(values, measure))
        return max(sizes)


class Pickled(Encoding):
    """Pickles. With cloudpickle, they include the code of functions that cannot be imported."""

    name = "pickle"
    requirement = "picklable"

    def dumps(self, values: list[Any], form: Callable[[bytes], Any] = in_base64) -> str:
        """Return a JSON list with one pair: the Python version, if the pickle needs it, and the pickle."""
        data = _pickler().dumps(values, pickle.HIGHEST_PROTOCOL)
        return super().dumps([[_PYTHON if _HAS_BYTECODE in data else "", form(data)]])

    def check(self, values: list[Any]) -> int:
        """Raise what `dumps` would raise, without keeping the pickle."""
        with open(os.devnull, "wb") as nowhere:  # noqa: PTH123 - not a path of ours
            _pickler().dump(values, nowhere, pickle.HIGHEST_PROTOCOL)
        return 0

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


PLAIN, EXACT, PICKLED = Encoding(), Exact(), Pickled()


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
    return kombu_json.loads(text, object_hook=functools.partial(_untagged, attached))


def _pickler() -> Any:
    try:
        return importlib.import_module("cloudpickle")
    except ModuleNotFoundError:  # a worker needs it only for functions that it cannot import
        return pickle


def _tagged(value: Any, of_numpy: Callable[[Any], Any]) -> Any:
    """Return ``value`` with an envelope around each part that JSON would change.

    The encoder's `default` cannot do this: it is not called for tuples, keys or subclasses.
    """
    kind = type(value)
    if kind in _PLAIN:
        return value
    if kind is list or kind is tuple:
        items = value if _PLAIN.issuperset(map(type, value)) else [_tagged(item, of_numpy) for item in value]
        return items if kind is list else {"__type__": _TUPLE, "__value__": items}
    if kind is dict and _TEXT.issuperset(map(type, value)) and "__type__" not in value:
        is_plain = _PLAIN.issuperset(map(type, value.values()))
        return value if is_plain else {key: _tagged(item, of_numpy) for key, item in value.items()}
    if kind in _MAPPINGS:
        return {"__type__": _MAPPINGS[kind], "__value__": _tagged([*map(list, value.items())], of_numpy)}
    if numpy_values.is_value(value):
        return {"__type__": numpy_values.MARKER, "__value__": of_numpy(value)}
    return _for_kombu(value)


def _for_kombu(value: Any) -> Any:
    """Return a ``value`` that kombu encodes without a change, or refuses."""
    kind = type(value)
    if kind is datetime and isinstance(value.tzinfo, ZoneInfo) and value.tzinfo.key:
        return {"__type__": _ZONED, "__value__": [value.replace(tzinfo=None), value.tzinfo.key, value.fold]}
    if (base := next((base for base in _BASES if issubclass(kind, base)), kind)) is not kind:
        raise TypeError(f"{kind.__name__} would arrive as a plain {base.__name__}, so convert it first")
    return value


def _untagged(attached: attachments.Reader | None, fields: dict[str, Any]) -> Any:
    if "__type__" not in fields:
        return fields
    marker = fields["__type__"]
    if attached and marker == attachments.MARKER:
        return attached.read(fields.get("__value__"))
    if type(marker) is str and marker in _DECODERS and fields.keys() == {"__type__", "__value__"}:
        return _DECODERS[marker](fields["__value__"])
    return kombu_json.object_hook(fields)
