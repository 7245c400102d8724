"""Speeds up the copy of a traceback in billiard's ``ExceptionInfo``, the ``einfo`` of a failure or a retry.

For each frame, billiard lists the source position of every instruction of the frame's function: over a
thousand tuples for Celery's tracer alone. The pool process then pickles them, and the main process unpickles
them. A function's positions never change, so this module does each of those steps once per function.
"""

from __future__ import annotations

import copyreg
import functools
import io
import pickle
import zlib
from typing import TYPE_CHECKING, Any, Final

from billiard import einfo

if TYPE_CHECKING:
    from types import CodeType

#: Functions that a process remembers. The positions of a function of 50 lines take about 30 KB.
MAX_FUNCTIONS: Final = 256


class _Positions(list[Any]):
    """The source positions of one function, which all copies of its code object share."""

    @functools.cached_property
    def packed(self) -> bytes:
        return zlib.compress(pickle.dumps(list(self)), level=1)

    def __reduce__(self) -> tuple[Any, ...]:
        # The app may pickle an `einfo` for a process that does not have clusterkit.
        return list, (list(self),)


def patch_code_copies() -> None:
    """Patch billiard to read each code object once, instead of once for every traceback that contains it."""
    code_class = einfo._Code  # type: ignore[attr-defined, unused-ignore]
    read_code = code_class.__init__
    # By identity, because code objects of different files can be equal. An entry keeps its id in use.
    known: dict[int, tuple[CodeType, dict[str, Any]]] = {}

    def copy_code(self: Any, code: CodeType) -> None:
        if entry := known.get(id(code)):
            vars(self).update(entry[1])
            return
        read_code(self, code)
        if hasattr(self, "_co_positions"):
            self._co_positions = _Positions(self._co_positions)
        if len(known) >= MAX_FUNCTIONS:
            known.clear()
        known[id(code)] = code, dict(vars(self))

    code_class.__init__ = copy_code


def dumps(outcome: object) -> bytes:
    """Pickle ``outcome``, which contains an ``ExceptionInfo``, for another process of this worker node."""
    stream = io.BytesIO()
    pickler = pickle.Pickler(stream)
    pickler.dispatch_table = {**copyreg.dispatch_table, _Positions: _pack}
    pickler.dump(outcome)
    return stream.getvalue()


def _pack(positions: _Positions) -> tuple[Any, ...]:
    return _unpack, (positions.packed,)


@functools.lru_cache(MAX_FUNCTIONS)
def _unpack(packed: bytes) -> Any:
    return pickle.loads(zlib.decompress(packed))  # noqa: S301 - from our own pool process
