"""The JSON form of NumPy's arrays and scalars: the data type, the shape, and the bytes in Base64.

A data type with Python objects is refused in both directions, because its bytes are pointers. The `.npy`
format would do as well, but takes 100 microseconds to parse the header of each scalar.

NumPy is optional, and is imported only to decode a value.
"""

from __future__ import annotations

import ast
import binascii
import copy
import functools
import importlib
import math
import sys
from collections.abc import Callable
from typing import Any, Final

#: The `__type__` of the value, in the envelope that kombu has for registered types.
MARKER: Final = "clusterkit.numpy"
#: Characters in the description of a data type. NumPy has the same limit for `.npy` files.
_LONGEST_TYPE: Final = 10_000


def is_value(value: object) -> bool:
    """Return whether ``value`` is a NumPy array or scalar."""
    numpy: Any = sys.modules.get("numpy")
    return hasattr(numpy, "generic") and isinstance(value, (numpy.ndarray, numpy.generic))


def describe(value: Any) -> dict[str, Any]:
    """Return the JSON form of a NumPy array or scalar, without its bytes.

    Raises:
        TypeError: ``value`` would not be decoded as it is.
    """
    numpy = sys.modules["numpy"]
    is_scalar = type(value) is value.dtype.type
    if not is_scalar and type(value) is not numpy.ndarray:
        how = (
            "send its data and its mask apart" if hasattr(value, "mask") else "convert it with numpy.array()"
        )
        raise TypeError(f"a {type(value).__name__} would lose its type; {how}")
    return {
        "dtype": _type_text(value.dtype),
        "shape": None if is_scalar else list(value.shape),
        "order": "F" if value.flags.fnc else "C",
    }


def encode(value: Any, form: Callable[[bytes | memoryview], Any] | None = None) -> dict[str, Any]:
    """Return the JSON form of a NumPy array or scalar. Raise the same error as `describe`.

    ``form`` returns what stands for the bytes, in place of Base64. They may be the array's own memory.
    """
    fields = describe(value)
    if value.dtype.names:  # a view of some columns still has the others' bytes, as padding
        whole, value = value, sys.modules["numpy"].zeros(value.shape, value.dtype)
        _copy_fields(whole, value)
    data: bytes | memoryview
    if value.ndim and value.nbytes:
        data = memoryview(value.ravel(fields["order"]).view("u1"))
    else:
        data = value.tobytes()[: value.nbytes]  # NumPy pads an empty string
    return {**fields, "data": form(data) if form else binascii.b2a_base64(data, newline=False).decode()}


def _copy_fields(source: Any, target: Any) -> None:
    for name in source.dtype.names:
        if target[name].dtype.names:
            _copy_fields(source[name], target[name])
        else:
            target[name] = source[name]


def decode(fields: Any) -> Any:
    """Reverse `encode`. An array is writable.

    The field `data` may also be a `memoryview`, or a function that returns one for the array to keep.

    Raises:
        ValueError: ``fields`` is malformed, or describes an array of Python objects.
        ImportError: NumPy is not installed.
    """
    numpy = importlib.import_module("numpy")
    try:
        dtype, shape, data = _type_of(fields["dtype"]), fields["shape"], fields["data"]
        if callable(data):
            data = data()
        else:
            data = bytearray(data if isinstance(data, memoryview) else binascii.a2b_base64(data))
        if math.prod(map(int, shape or ())) * dtype.itemsize != len(data):
            raise ValueError(f"{len(data)} bytes do not fit a NumPy array of {dtype} with the shape {shape}")
        if dtype.names:  # the cached type would show one array's renamed fields in all others
            dtype = copy.deepcopy(dtype)
        array = numpy.ndarray(shape or (), dtype, data, order=fields["order"])
    except (TypeError, KeyError, SyntaxError) as error:
        raise ValueError(f"a NumPy value is malformed: {error!r}") from error
    return array[()] if shape is None else array


@functools.lru_cache(maxsize=256)
def _type_text(dtype: Any) -> str:
    if not dtype.hasobject:
        text = repr(importlib.import_module("numpy.lib.format").dtype_to_descr(dtype))
        if len(text) <= _LONGEST_TYPE and _type_of(text) == dtype:
            return text
    raise TypeError(f"a NumPy array of {dtype} cannot be sent as JSON; convert it with astype() or tolist()")


@functools.lru_cache(maxsize=256)
def _type_of(text: str) -> Any:
    if len(text) > _LONGEST_TYPE:
        raise ValueError(f"the data type of a NumPy value has {len(text):,} characters")
    dtype = importlib.import_module("numpy.lib.format").descr_to_dtype(ast.literal_eval(text))
    if dtype.hasobject:
        raise ValueError(f"a NumPy array of {dtype} holds Python objects, which JSON must not carry")
    return dtype
