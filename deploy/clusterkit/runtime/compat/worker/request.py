"""Fixes for Celery's task request, and access to its private state."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable
from operator import attrgetter
from typing import Any, Final

import celery.worker.request
from billiard.einfo import ExceptionInfo
from billiard.exceptions import Terminated, TimeLimitExceeded

from clusterkit.runtime.compat import versions
from clusterkit.runtime.compat.backports import backport_worker
from clusterkit.runtime.compat.internals import exception_of, worker_lost
from clusterkit.runtime.compat.results import publish_ids

#: Return a request's ``(args, kwargs, embed)``, which the main process has already decoded.
decoded_body: Final = attrgetter("_payload")
#: Return a true value if a request was terminated before it started. Celery then kills it when it starts.
terminates_on_start: Final = attrgetter("_terminate_on_ack")
#: Return a request as the `Context` that a result backend takes.
context_of: Final = attrgetter("_context")
was_cancelled: Final = attrgetter("_already_cancelled")
was_revoked: Final = attrgetter("_already_revoked")
_Request: Any = versions.base_class(celery.worker.request.Request, backport_worker.Request)


class BaseRequest(_Request):
    """Celery's task request, with fixes for pool processes that die and for reused task ids."""

    #: The exception that `on_failure` is handling.
    current_failure: BaseException | None = None

    def on_failure(
        self,
        exc_info: ExceptionInfo,
        send_failed_event: bool = True,  # noqa: FBT001, FBT002 - Celery's signature
        return_ok: bool = False,  # noqa: FBT001, FBT002
    ) -> Any:
        """Handle a failed task. Treat an unintended ``Terminated`` error as a lost worker process.

        Celery 5.7 reports ``Terminated`` when a pool process dies after any signal from the worker, even a
        signal meant for an earlier task. Celery would then discard the task as revoked. If the process is
        reported as lost instead, the task runs again.

        Prefork reports a hard time limit here and then to ``on_timeout``. Celery would end the delivery in
        both places, and call the task's error callbacks twice.
        """
        if isinstance(exception_of(exc_info), TimeLimitExceeded) and not return_ok:
            return None
        intended = return_ok or self._already_revoked or self._already_cancelled  # return_ok: it raised this
        if isinstance(exception_of(exc_info), Terminated) and not intended:
            exc_info = worker_lost(exception_of(exc_info))
        self.current_failure = exception_of(exc_info)
        try:
            return super().on_failure(exc_info, send_failed_event, return_ok)
        finally:
            self.current_failure = None

    def _success_was_stored(self) -> Any:
        """Return the stored SUCCESS result of a task whose process died, or a false value to allow a rerun.

        A result does not count if it came from another message with the same task id. Nor does it count for a
        chord's header task, because the process may have died before it updated the chord's counter.
        """
        stored = not self._context.chord and super()._success_was_stored()
        return stored and publish_ids.succeeded(self.request_dict, stored) and stored

    def _retry_worker_lost(self, *args: Any) -> Any:
        """Retry the task of a dead process. Celery 5.7 would show the arguments that the caller hid."""
        shown = {name: text for name in ("argsrepr", "kwargsrepr") if (text := self.request_dict.get(name))}
        self._context.headers = (self._context.headers or {}) | shown
        return super()._retry_worker_lost(*args)

    def maybe_expire(self) -> bool:
        """Return whether the message has expired. Unlike Celery, do not add its id to the revoked ids."""
        return bool(self.expires and self.expires.timestamp() < time.time())

    def _announce_revoked(self, reason: str, terminated: Any, signum: Any, expired: Any) -> None:
        self.on_revoked(
            reason, functools.partial(super()._announce_revoked, reason, terminated, signum, expired)
        )

    def on_revoked(self, reason: str, announce: Callable[[], None]) -> None:
        """Call ``announce``, which stores the state REVOKED and acknowledges the message."""
        del reason
        announce()

    def announce_revoked(self, signum: int | None = None) -> None:
        """Store the REVOKED state, send the event and the signal, and acknowledge the message.

        ``signum`` is the signal that has terminated the task, if it had started.
        """
        reason = "terminated" if signum else "revoked"
        self._announce_revoked(reason, terminated=bool(signum), signum=signum, expired=False)


def replace_execution(request: BaseRequest, execute: Any) -> None:
    """Make the worker call ``execute(pool)`` instead of running the task of ``request``."""
    request.execute_using_pool = execute


def restore_execution(request: BaseRequest) -> None:
    """Undo `replace_execution`."""
    del request.execute_using_pool


def share_request_dict(request: BaseRequest, fields: dict[str, Any]) -> None:
    """Make ``fields``, which a running task may already use, the ``request_dict`` of ``request``."""
    fields.update(request._request_dict | fields)
    request._request_dict = fields


def send_ack(request: BaseRequest) -> None:
    """Send the ack for the message of ``request``, even if ``request.acknowledged`` is already set."""
    request._on_ack(celery.worker.request.logger, request._connection_errors)


def send_reject(request: BaseRequest, *, requeue: bool = False) -> None:
    """Dead-letter or requeue the message of ``request``, even if ``request.acknowledged`` is set."""
    request._on_reject(celery.worker.request.logger, request._connection_errors, requeue)
