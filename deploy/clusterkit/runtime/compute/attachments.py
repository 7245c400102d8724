"""Carries large arrays and pickles as raw bytes after the JSON that describes them.

In Base64 they would be a third larger in the broker and the result store, and each process on their way would
encode or parse them. The JSON has only the size of each *attachment*, and the attachments follow in the same
order, so lists can be joined without renumbering.

A message with attachments has its own content type, and is decoded into JSON's types and one `bytes`.

An argument that is larger still is not attached. The JSON names its `Snapshot`, which travels through the
result store (`large_values`).
"""

from __future__ import annotations

import binascii
import contextlib
import hashlib
import json
import mmap
import queue
import threading
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any, Final, NamedTuple

from kombu import serialization
from kombu.utils.encoding import ensure_bytes

from clusterkit.runtime.compat import internals
from clusterkit.runtime.contract.calls import CALL_CONTENT_TYPE

#: The serializer of a message whose last positional argument is `bytes`.
SERIALIZER: Final = "clusterkit-call"
#: The `__type__` of the envelope that stands for an attachment.
MARKER: Final = "clusterkit.attachment"
#: Bytes from which a value is attached. Below that, Base64 costs less than another request to the store.
SMALLEST: Final = 2**14
#: Bytes from which a value goes through the result store.
LARGE: Final = 2**19
#: Bytes from which a snapshot gets huge pages. The allocator reuses the memory of smaller ones.
_HUGE: Final = 2**24
#: Bytes of such a snapshot that are copied while the previous ones are hashed.
_STEP: Final = 2**22
#: The `__type__` of a `Snapshot`, and that of a whole text which is in one.
STORED, SPILLED = "clusterkit.stored", "clusterkit.spilled"
#: Ends the JSON, which cannot contain it.
_END: Final = b"\0"


@dataclass(frozen=True, eq=False, repr=False)
class Snapshot:
    """The bytes that a large argument had when it was encoded. ``name`` is their digest."""

    name: str
    data: bytes | mmap.mmap

    @property
    def envelope(self) -> dict[str, Any]:
        """What stands for the bytes in JSON."""
        return {"__type__": STORED, "__value__": [self.name, len(self.data)]}


#: The snapshots of unfinished calls, by their size and a sample of their bytes.
_snapshots: Final[weakref.WeakValueDictionary[tuple[int, bytes], Snapshot]] = weakref.WeakValueDictionary()


def snapshot(data: bytes | memoryview) -> Snapshot:
    """Return a snapshot of ``data``. Calls with equal bytes share one, which saves copying and hashing them.

    The bytes are compared each time. An array's identity would not show that the caller has changed it.
    """
    key = len(data), bytes(data[:: len(data) // 256 | 1])
    known = _snapshots.get(key)
    if known is None or not _is_equal(known.data, memoryview(data)):
        known = _snapshots[key] = _copy(data)
    return known


def _copy(data: bytes | memoryview) -> Snapshot:
    if isinstance(data, bytes) or len(data) < _HUGE:
        whole = bytes(data)
        return Snapshot(hashlib.sha256(whole).hexdigest(), whole)
    copied, digest = mmap.mmap(-1, len(data), access=mmap.ACCESS_COPY), hashlib.sha256()
    with contextlib.suppress(AttributeError, OSError):  # only Linux has them
        copied.madvise(mmap.MADV_HUGEPAGE)  # page faults would take most of the time
    pieces: queue.SimpleQueue[memoryview | None] = queue.SimpleQueue()

    def hash_pieces() -> None:  # those of the copy, because another thread may change ``data``
        while (piece := pieces.get()) is not None:
            digest.update(piece)

    hasher = threading.Thread(target=hash_pieces, name="snapshot")
    with contextlib.suppress(RuntimeError):  # Python is exiting
        hasher.start()
    try:
        for start in range(0, len(data), _STEP):
            copied[start : start + _STEP] = data[start : start + _STEP]
            pieces.put(memoryview(copied)[start : start + _STEP])
    finally:
        pieces.put(None)
    (hasher.join if hasher.ident else hash_pieces)()
    return Snapshot(digest.hexdigest(), copied)


def _is_equal(known: bytes | mmap.mmap, data: memoryview) -> bool:
    """Compare two values of one size. A memoryview's `==` would do that byte by byte."""
    step = 2**16
    return all(known[at : at + step].startswith(data[at : at + step]) for at in range(0, len(data), step))


class Encoded(NamedTuple):
    """A JSON ``text``, and the attachments and snapshots to which it refers."""

    text: str = ""
    attached: tuple[bytes, ...] = ()
    stored: tuple[Snapshot, ...] = ()

    @property
    def inline_size(self) -> int:
        """The bytes of the text, which is ASCII, and of the attachments."""
        return len(self.text) + sum(map(len, self.attached)) if self.attached else len(self.text)

    @property
    def size(self) -> int:
        """The bytes of all parts."""
        return self.inline_size + (sum(len(value.data) for value in set(self.stored)) if self.stored else 0)


NOTHING: Final = Encoded()


def joined(lists: Sequence[Encoded]) -> Encoded:
    """Concatenate encoded ``lists``, none of which is empty."""
    if len(lists) == 1:
        return lists[0]
    items = ",".join([encoded.text[1:-1] for encoded in lists])
    attached = chain.from_iterable([encoded.attached for encoded in lists])
    stored = chain.from_iterable([encoded.stored for encoded in lists])
    return Encoded(f"[{items}]", tuple(attached), tuple(stored))


def fitted(encoded: Encoded, room: int) -> Encoded:
    """Return ``encoded``, moved into a snapshot if it would take more than ``room`` bytes of a message."""
    if encoded.inline_size <= room:
        return encoded
    whole = snapshot(packed(encoded))
    return Encoded(
        json.dumps({"__type__": SPILLED, "__value__": whole.envelope}), (), (*encoded.stored, whole)
    )


def in_base64(data: bytes | memoryview) -> str:
    """Return ``data`` as the JSON value that needs no attachment."""
    return binascii.b2a_base64(data, newline=False).decode()


class Reader:
    """Hands out the concatenated attachments in ``data``, which may be in Base64, one after another.

    ``open_stored`` takes the name and size of a snapshot, and returns writable memory of its own.
    """

    def __init__(
        self,
        data: bytes | memoryview | str = b"",
        open_stored: Callable[[str, int], memoryview] | None = None,
    ) -> None:
        self._rest = memoryview(binascii.a2b_base64(data) if isinstance(data, str) else data)
        self.open_stored = open_stored

    def read(self, size: object) -> memoryview:
        """Return the next ``size`` bytes, or raise `ValueError` if there are fewer."""
        if type(size) is not int or not 0 <= size <= len(self._rest):
            raise ValueError(f"an attachment of {size!r} bytes is missing; {len(self._rest)} bytes are left")
        data, self._rest = self._rest[:size], self._rest[size:]
        return data


def packed(encoded: Encoded) -> bytes:
    """Return a JSON text and its attachments as one value."""
    return b"".join((ensure_bytes(encoded.text), _END, *encoded.attached))


def unpacked(value: bytes) -> tuple[bytes, memoryview]:
    """Reverse `packed`: return the JSON, and the concatenated attachments."""
    end = value.index(_END)
    return value[:end], memoryview(value)[end + 1 :]


def as_argument(attached: Sequence[bytes]) -> tuple[str, tuple[bytes | str, ...]]:
    """Return the serializer for a message with ``attached``, and the arguments to append for a `Reader`."""
    if not attached:
        return "json", ()
    data = b"".join(attached)
    # The app's own JSON serializer may sign or encrypt, so it must get the whole message.
    return ("json", (in_base64(data),)) if internals.is_json_decoder_replaced() else (SERIALIZER, (data,))


def register() -> None:
    """Register `SERIALIZER` with kombu."""
    serialization.register(SERIALIZER, _dumps, _loads, CALL_CONTENT_TYPE, "binary")


def _dumps(body: Any) -> bytes:
    attached: tuple[bytes, ...] = ()
    if not isinstance(body, dict) and body[0] and type(body[0][-1]) is bytes:  # a dict is protocol 1
        (*args, data), kwargs, embed = body
        body, attached = (args, kwargs, embed), (data,)
    return packed(Encoded(serialization.dumps(body, "json")[2], attached))


def _loads(value: bytes) -> Any:
    text, data = unpacked(bytes(value))
    body = serialization.loads(text, "application/json", "utf-8")
    if data:
        body[0].append(bytes(data))
    return body
