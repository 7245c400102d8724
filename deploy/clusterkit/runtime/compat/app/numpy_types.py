"""Teaches kombu's JSON serializer NumPy's arrays and scalars, without importing NumPy."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Final

from kombu.utils import json

from clusterkit.runtime.contract import numpy_values

_is_enabled: Final = ContextVar("numpy_is_enabled", default=True)


class _Matcher(type):
    def __instancecheck__(cls, value: object) -> bool:
        if not (numpy_values.is_value(value) and _is_enabled.get()) or isinstance(value, bytes):
            return False
        # kombu takes the first match, but the app's own form must win even if it is registered later.
        return not any(isinstance(value, kind) for kind in json._encoders if kind is not cls)


class _NumpyValue(metaclass=_Matcher):
    """Stands for NumPy's types in kombu's registry."""


def patch_numpy_types() -> None:
    """Register NumPy's types with kombu."""
    json.register_type(_NumpyValue, numpy_values.MARKER, numpy_values.encode, numpy_values.decode)


@contextlib.contextmanager
def unregistered() -> Iterator[None]:
    """Make kombu refuse NumPy's values inside the block, as it does without the patch."""
    token = _is_enabled.set(False)
    try:
        yield
    finally:
        _is_enabled.reset(token)
