"""Keeps the executor's large values in the result store, in pieces.

Each executor has a *folder*, a prefix of keys in which only its own producer and the workers may write. An
argument is named by its content, so the calls that have it share one copy. A result has a random name.

The store runs one command at a time, so each piece is a command of its own, and ordinary tasks are served in
between. A piece is written only after the replicas have the one before, so they never fall far behind.

The caller deletes a value after its last call. Every piece also expires, in case the caller dies.
"""

from __future__ import annotations

import functools
import hashlib
import math
import re
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from celery import uuid

from clusterkit.runtime.compute import host_cache
from clusterkit.runtime.contract import store_keys
from clusterkit.runtime.contract.cluster_file import MAX_MESSAGE_SIZE
from clusterkit.runtime.errors import BadInputError, ResultTooLargeError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator
    from mmap import mmap

    from clusterkit.runtime.compute.attachments import Snapshot

#: Bytes in a piece. With its header it fits in 1 MiB; the store's allocator would add a quarter otherwise.
PIECE: Final = 2**20 - 2**10
#: Pieces that are sent or fetched before the executor's thread attends to its connections again.
BURST: Final = 4
#: The share of the store's memory up to which large values may fill it. The status warns above 0.8.
_SHARE: Final = 0.75
#: A value up to this size is never refused, because any task may store as much.
_ALWAYS: Final = MAX_MESSAGE_SIZE
#: Seconds for which a worker waits for room, which other results may be about to leave.
_PATIENCE: Final = 30
#: The bounds of a piece's expiry in seconds, which is otherwise `result_expires`.
_SHORTEST_LIFE, _LONGEST_LIFE = 3_600, 7 * 86_400
_FOLDER: Final = re.compile(rf"{store_keys.VALUES}([\w.-]+):[0-9a-f-]{{36}}:")
_ADVICE: Final = "raise `result_memory` in the inventory, or save the data where all hosts can read it"


class MissingValueError(LookupError):
    """The result store does not have a value: it has lost its data, or the value has expired."""


class ArgumentsTooLargeError(BadInputError):
    """The result store has no room for the arguments of a call."""


@functools.cache
def _reuse_buffers() -> None:
    """Free a large buffer, after which glibc reuses smaller ones. Otherwise each piece causes page faults."""
    bytes(8 * PIECE)


def new_folder(user: str) -> str:
    """Return a new folder of the store's ``user``."""
    return f"{store_keys.VALUES}{user}:{uuid()}:"


def owner(folder: object) -> str:
    """Return the user of ``folder``, which comes from a message, or "" if it is no folder."""
    match = _FOLDER.fullmatch(folder) if isinstance(folder, str) else None
    return match[1] if match else ""


def keys(name: str, size: int) -> list[str]:
    """Return the keys of a value of ``size`` bytes. ``name`` starts with its folder."""
    return [f"{name}:{number}" for number in range(math.ceil(size / PIECE))]


def read(backend: Any, name: str, size: int) -> Iterator[bytes]:
    """Yield the pieces of a value, or raise `MissingValueError`."""
    _reuse_buffers()
    for start in range(0, size, PIECE):
        piece = backend.client.get(f"{name}:{start // PIECE}")
        if piece is None or len(piece) != min(size - start, PIECE):
            raise MissingValueError(
                f"the result store no longer has an argument of {_in_mib(size)}; submit the call again"
            )
        yield piece


def _on_host(backend: Any, folder: str, name: str, size: int) -> str:
    """Return a value's name in `host_cache`. It has the user: ``name`` is only a claim about the content."""
    return hashlib.sha256(repr((backend.cluster.cluster, owner(folder), name, size)).encode()).hexdigest()


class Values:
    """The large arguments of one message. ``shared`` names those in ``folder`` that other calls may have."""

    def __init__(self, backend: Any, folder: str, shared: Iterable[str]) -> None:
        self._backend, self._folder, self._shared = backend, folder, set(shared)
        self._private: dict[str, bytes] = {}

    def open(self, name: str, size: int) -> memoryview:
        """Return a value as writable memory whose changes nothing else sees.

        Raises:
            MissingValueError: neither the host nor the store has the value.
        """
        pieces = read(self._backend, self._folder + name, size)
        if name in self._shared:
            return host_cache.mapped(_on_host(self._backend, self._folder, name, size), size, pieces)
        if name not in self._private:
            self._private[name] = b"".join(pieces)
        return memoryview(bytearray(self._private[name]))


def store_result(backend: Any, folder: str, data: bytes) -> str:
    """Store the outcome ``data`` in ``folder``, and return its name.

    Raises:
        ResultTooLargeError: the store has no room for it.
    """
    _reuse_buffers()
    name, deadline = f"{folder}{uuid()}", time.monotonic() + _PATIENCE
    for number, start in enumerate(range(0, len(data), PIECE)):
        while not number % BURST and len(data) - start > _ALWAYS:
            limit, room = _memory(backend.client)
            if len(data) - start <= room:
                break
            if number or len(data) > limit or time.monotonic() > deadline:
                delete(backend.client, keys(name, start))
                raise ResultTooLargeError(f"the result has {_too_large(len(data), room + start)}: {_ADVICE}")
            time.sleep(0.2)
        backend.ensure(_write, (backend, name, data, start))
    return name


def _write(backend: Any, name: str, data: bytes | mmap, start: int) -> None:
    piece = memoryview(data)[start : start + PIECE]
    backend.replicated(lambda pipe: pipe.set(f"{name}:{start // PIECE}", piece, ex=_life(backend)))


def delete(store: Any, names: list[Any]) -> None:
    """Delete the keys ``names``, a few at a time."""
    for start in range(0, len(names), 100):
        store.delete(*names[start : start + 100])


def _life(backend: Any) -> int:
    return int(min(max(backend.expires or math.inf, _SHORTEST_LIFE), _LONGEST_LIFE))


def _memory(store: Any) -> tuple[float, float]:
    """Return the bytes up to which large values may fill ``store``, and how many of those are free."""
    memory = store.info("memory")
    # Without a limit, the store needs half of its host to fork.
    limit = _SHARE * (memory.get("maxmemory") or memory.get("total_system_memory", 0) / 2 or math.inf)
    return limit, max(limit - memory["used_memory"], 0)


def _in_mib(size: float) -> str:
    return f"{size / 2**20:,.1f} MiB"


def _too_large(size: int, room: float) -> str:
    return f"{_in_mib(size)}, but the result store has room for {_in_mib(max(room, _ALWAYS))}"


def _refusal(size: int, room: float) -> BadInputError:
    return ArgumentsTooLargeError(f"the arguments of a call have {_too_large(size, room)}", next_step=_ADVICE)


@dataclass
class _Upload:
    """A value in the store. Times are monotonic."""

    size: int
    renewed_at: float
    #: The bytes that the store has confirmed, and when it confirmed the last.
    stored: int = 0
    stored_at: float = 0.0
    used_at: float = 0.0
    #: The messages that name the value.
    uses: int = 0


class Uploads:
    """The arguments that one executor has in the store. Only `check` may be called outside its thread."""

    def __init__(self, backend: Any, user: str) -> None:
        _reuse_buffers()
        self._backend, self.folder = backend, new_folder(user)
        self._uploads: dict[str, _Upload] = {}

    def __bool__(self) -> bool:
        return bool(self._uploads)

    def check(self, size: int) -> None:
        """Raise `BadInputError` if a call's ``size`` bytes would not fit even after the earlier calls."""
        if size > _ALWAYS:
            own = sum(upload.stored for upload in list(self._uploads.values()))
            if size > (room := _memory(self._backend.fail_fast_client)[1] + own) + BURST * PIECE:
                raise _refusal(size, room)

    def has_room(self, values: Collection[Snapshot], in_use: Callable[[], set[str]]) -> bool:
        """Return False if ``values`` must wait until fewer are ``in_use``, which returns the names of those.

        Values in use take at most half of the room, which leaves the rest to results.

        Raises:
            BadInputError: there is no room, and nothing to wait for.
        """
        sizes = {value.name: len(value.data) for value in values}
        needed = sum(sizes.values()) - self._stored(sizes)
        if not needed or needed + self._stored(self._uploads.keys() - sizes.keys()) <= _ALWAYS:
            return True
        busy = in_use()
        others = self._stored(busy - sizes.keys())
        if needed + others <= _memory(self._backend.fail_fast_client)[1]:
            return True
        self.delete_unused(busy | sizes.keys())
        room = _memory(self._backend.fail_fast_client)[1]
        if not others and needed > max(room, _ALWAYS):
            raise _refusal(sum(sizes.values()), room + self._stored(sizes))
        return not others or needed + others <= room

    def advance(self, values: Iterable[Snapshot]) -> bool:
        """Store the next few pieces of ``values``. Return whether the store has them all."""
        written = 0
        for value in values:
            size = len(value.data)
            if value.name not in self._uploads and size > BURST * PIECE:  # while the store waits for its disk
                host_cache.offer(_on_host(self._backend, self.folder, value.name, size), value.data)
            upload = self._uploads.setdefault(value.name, _Upload(size, time.monotonic()))
            upload.used_at = time.monotonic()
            while upload.stored < upload.size:
                if (written := written + 1) > BURST:
                    return False
                _write(self._backend, self.folder + value.name, value.data, upload.stored)
                upload.stored, upload.stored_at = min(upload.stored + PIECE, upload.size), time.monotonic()
        return True

    def use(self, value: Snapshot) -> bool:
        """Count a message that names ``value``. Return whether its host should keep it for other calls."""
        upload = self._uploads[value.name]
        upload.uses += 1
        return upload.uses > 1 or upload.size > BURST * PIECE

    def lost(self, values: Iterable[Snapshot], sent_at: float) -> None:
        """Note that a message sent at ``sent_at`` has missed one of ``values``, so they are stored again."""
        for value in values:
            if (upload := self._uploads.get(value.name)) and upload.stored_at <= sent_at:
                upload.stored = 0

    def delete_unused(self, busy: set[str], idle: float = 0.0) -> None:
        """Delete the values that are not ``busy``, and that no message has named for ``idle`` seconds."""
        now = time.monotonic()
        unused = [
            name
            for name, upload in self._uploads.items()
            if name not in busy and now - upload.used_at >= idle
        ]
        # Forgotten first: after an error, some of their pieces are gone.
        doomed = [key for name in unused for key in keys(self.folder + name, self._uploads.pop(name).size)]
        delete(self._backend.fail_fast_client, doomed)

    def renew(self) -> None:
        """Postpone the expiry of the values that have used a tenth of their time."""
        life, now = _life(self._backend), time.monotonic()
        for name, upload in self._uploads.items():
            if now - upload.renewed_at > life / 10:
                with self._backend.fail_fast_client.pipeline(transaction=False) as pipe:
                    for key in keys(self.folder + name, upload.stored):
                        pipe.expire(key, life)
                    pipe.execute()
                upload.renewed_at = now

    def _stored(self, names: Iterable[str]) -> int:
        return sum(self._uploads[name].stored for name in names if name in self._uploads)
