"""Keeps a chord open in Redis until its body or its error callbacks are sent.

Celery 5.7 closes the chord in ``finally`` blocks. A worker that loses the broker cancels its running tasks,
so a last header task that waits to publish would close the chord, and its next delivery would send nothing.
This is for an app that keeps Celery's own Redis backend. The cluster's backend has a reconciler instead.
"""

from __future__ import annotations

import time
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

from celery.backends import redis as celery_redis

from clusterkit.runtime.util.watchdog import watchdog

#: Seconds between attempts to claim a chord. Another process's claim expires after 6 to 21 s.
_POLL_INTERVAL: Final = 0.5


@dataclass
class _Ending:
    """What Celery does to a chord while it counts one header task."""

    size_key: bytes
    #: The size of a chord that is being failed. Celery deletes it afterwards.
    size: bytes | None = None
    #: The keys and arguments of the script that closes a chord after its body is sent.
    cleanup: tuple[list[Any], list[Any]] | None = None


_ending: Final[ContextVar[_Ending]] = ContextVar("ending")


def _count_and_claim(backend: Any, keys: list[Any], args: list[Any], **_: Any) -> Any:
    """Wait while another process claims the chord: it may be dead."""
    while True:
        reply = backend.client.eval(celery_redis.CHORD_PART_RETURN_LUA, len(keys), *keys, *args)
        finished, added, size, is_claimed = reply
        if is_claimed or not size or finished != int(size) + int(added or 0):
            return reply
        watchdog.beat()  # this may be a worker's main process
        time.sleep(_POLL_INTERVAL)


def _postpone_cleanup(_backend: Any, keys: list[Any], args: list[Any], **_: Any) -> bool:
    _ending.get().cleanup = keys, args
    return True


def patch_chord_cleanup() -> None:
    """Make `RedisBackend.on_chord_part_return` leave the chord open if the call is interrupted."""
    backend_class: Any = celery_redis.RedisBackend
    count, fail = backend_class.on_chord_part_return, backend_class.chord_error_from_stack

    def on_chord_part_return(backend: Any, request: Any, *args: Any, **options: Any) -> Any:
        if not request.group:
            return None
        token = _ending.set(ending := _Ending(backend.get_key_for_group(request.group, ".s")))
        try:
            outcome = count(backend, request, *args, **options)
        except BaseException:
            if ending.size:
                backend.client.set(ending.size_key, ending.size, ex=backend.chord_expires or None)
            raise
        finally:
            _ending.reset(token)
        if ending.cleanup:
            keys, arguments = ending.cleanup
            backend.client.eval(celery_redis.CHORD_CLEANUP_LUA, len(keys), *keys, *arguments)
        return outcome

    def chord_error_from_stack(backend: Any, *args: Any, **options: Any) -> Any:
        if (ending := _ending.get(None)) and not ending.size:
            ending.size = backend.client.get(ending.size_key)
        return fail(backend, *args, **options)

    backend_class.on_chord_part_return = on_chord_part_return
    backend_class.chord_error_from_stack = chord_error_from_stack
    backend_class._chord_part_return_script = _count_and_claim
    backend_class._chord_cleanup_script = _postpone_cleanup
