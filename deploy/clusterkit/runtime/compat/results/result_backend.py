"""Exposes the private hooks of Celery's Redis backend under public names, for `core.store` to implement."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from celery import states
from celery.backends import redis as celery_redis

from clusterkit.runtime.compat import versions
from clusterkit.runtime.compat.backports import backport_results
from clusterkit.runtime.compat.results import dependents

versions.require_backend_hooks(celery_redis.RedisBackend, "_unpack_chord_result", "_chord_result_expires")
versions.require_backend_hooks(celery_redis.ResultConsumer, "_locked")

_Backend: Any = versions.base_class(celery_redis.SentinelBackend, backport_results.Backend)


def backend_setting(backend_class: str, addresses: str) -> str:
    """Return the value of ``result_backend`` that makes Celery use ``backend_class`` (``module:name``).

    From Celery 5.7, the value ends with ``+addresses``, only to show readers where results are stored. Older
    versions get no such suffix, because it would make ``celery inspect conf`` fail.
    """
    return backend_class if versions.NEEDS_BACKPORTS else f"{backend_class}+{addresses}"


class BaseBackend(_Backend):
    """Celery's Sentinel result backend, with public methods to override instead of its private methods."""

    create_client: Callable[..., Any]
    write_state: Callable[..., Any]
    write_and_publish: Callable[..., None]
    write_chord_key: Callable[..., None]

    def _add_global_keyprefix(self) -> None:
        """Ignore the app's `global_keyprefix`: the result store's ACLs allow only Celery's standard keys."""

    def _create_client(self, **_: Any) -> Any:
        return self.create_client()

    def _store_result(
        self, task_id: Any, result: Any, state: str, traceback: Any = None, request: Any = None, **_: Any
    ) -> Any:
        return self.write_state(task_id, result, state, traceback, request)

    def _set(self, key: Any, value: Any, expires: int | None = None) -> None:
        self.write_and_publish(key, value, expires)

    def _set_chord_key(self, key: Any, value: Any) -> None:
        self.write_chord_key(key, value)

    def value_of_outcome(self, outcome: bytes) -> Any:
        """Return the result in a header task's counted ``outcome``, or raise `ChordError` for a failure."""
        return self._unpack_chord_result(outcome, self.decode)

    @property
    def chord_lifetimes(self) -> tuple[int, int]:
        """The seconds for which an idle chord keeps its count, and its saved header. 0 means forever."""
        if versions.NEEDS_BACKPORTS:
            return self.expires or 0, self.expires or 0
        return self.chord_expires or 0, self._chord_result_expires

    @property
    def are_chords_ordered(self) -> bool:
        """Whether the outcomes of a chord's header are in a sorted set, rather than in a list."""
        return bool(self._chord_zset)

    def _get_result_meta(self, *args: Any, **options: Any) -> Any:
        return self.result_meta(*args, **options)

    def result_meta(self, result: Any, state: str, traceback: Any, request: Any, **options: Any) -> Any:
        """Return the fields to store for a task state."""
        return super()._get_result_meta(result, state, traceback, request, **options)

    def _get_task_meta_for(self, task_id: str) -> Any:
        return self.read_state(task_id)

    def read_state(self, task_id: str) -> Any:
        """Return the stored fields of a task."""
        return super()._get_task_meta_for(task_id)

    def mark_as_failure(  # noqa: PLR0913, PLR0917 - Celery's signature
        self,
        task_id: str,
        exc: Exception,
        traceback: Any = None,
        request: Any = None,
        store_result: bool = True,  # noqa: FBT001, FBT002
        call_errbacks: bool = True,  # noqa: FBT001, FBT002
        state: str = states.FAILURE,
    ) -> None:
        """Store a task's failure as Celery does, but let `dependents` fail the rest of its workflow."""
        if not request or state not in states.PROPAGATE_STATES:
            super().mark_as_failure(task_id, exc, traceback, request, store_result, call_errbacks, state)
            return
        if store_result:
            self.store_result(task_id, exc, state, traceback=traceback, request=request)
        dependents.fail(self, request, exc, state, traceback=traceback, store_ignored=store_result)
        if call_errbacks and request.errbacks:
            self.call_errbacks(request, exc, traceback)

    def _fail_chain(self, chain: Any, exc: Exception, *_: Any, **__: Any) -> None:
        """Fail the steps after a failed chord. Celery calls this from 5.7 on."""
        dependents.fail_steps(self, chain, exc)

    def _call_task_errbacks(self, request: Any, exc: Exception, traceback: Any) -> None:
        self.call_errbacks(request, exc, traceback)

    def call_errbacks(self, request: Any, exc: Exception, traceback: Any) -> None:
        """Call the error callbacks of ``request``."""
        super()._call_task_errbacks(request, exc, traceback)
