"""A task at a worker node: what its message leaves when it fails, how it is acknowledged and counted."""

from __future__ import annotations

import time
from collections import Counter
from typing import TYPE_CHECKING, Any

import celery.worker.request
from billiard.einfo import ExceptionWithTraceback
from billiard.exceptions import Terminated
from celery.utils.log import get_logger
from celery.worker.state import reserved_requests

from clusterkit.runtime._config import publish_ids, size_limits
from clusterkit.runtime._config.counters import SENT, counters
from clusterkit.runtime._store import rejections

if TYPE_CHECKING:
    import logging
    import weakref
    from collections.abc import Callable, Collection

    from billiard.einfo import ExceptionInfo
    from kombu import Message

logger: logging.Logger = get_logger(__name__)


class Request(celery.worker.request.Request):
    """A task at a worker, whose message leaves a note when it becomes a dead letter.

    The consumer gives it to all tasks. A task's own ``Request`` becomes a subclass of it.
    """

    _failure: BaseException | None = None
    _counted: bool = False

    acknowledged: bool
    #: Revokes this message only. Celery's list of revoked ids would also discard later uses of the id.
    is_revoked: bool = False
    #: Takes the message when it is acknowledged together with others; False: it is not.
    acknowledge_with_others: Callable[[Message], bool] = staticmethod(lambda _: False)

    def acknowledge(self) -> None:
        """Acknowledge the message, together with others where that is possible."""
        if not self.acknowledged and self.acknowledge_with_others(self.message):
            self.acknowledged = True
        else:
            super().acknowledge()

    def on_failure(
        self,
        exc_info: ExceptionInfo,
        send_failed_event: bool = True,  # noqa: FBT001, FBT002 - Celery's signature
        return_ok: bool = False,  # noqa: FBT001, FBT002
    ) -> Any:
        """Handle a failed task, and keep why it failed.

        Celery 5.7 acknowledges a task as revoked if its process dies and was ever signalled by the worker,
        even if the signal was meant for an earlier task. Such a task is treated as lost, so it runs again.
        """
        intended = return_ok or self._already_revoked or self._already_cancelled  # return_ok: it raised this
        if isinstance(exception_of(exc_info), Terminated) and not intended:
            exc_info = self._worker_lost_info(exception_of(exc_info))
        self._failure = exception_of(exc_info)
        try:
            return super().on_failure(exc_info, send_failed_event, return_ok)
        finally:  # what rejects it later has another reason
            self._failure = None

    def _success_was_stored(self) -> Any:
        """Return what is stored of a success though the task's process is lost; Celery then runs it no more.

        Nothing of a part of a chord: that is counted afterwards, and if it was not, the chord never ends.
        It comes again, and `duplicates` counts it. Nor does the success of another publish of this id count.
        """
        stored = not self._context.chord and super()._success_was_stored()
        return stored and publish_ids.succeeded(self.request_dict, stored) and stored

    def maybe_expire(self) -> bool:
        """Return whether the message has expired. Celery would also revoke every later use of its id."""
        return bool(self.expires and self.expires.timestamp() < time.time())

    def revoked(self) -> bool:
        """Discard the task and return True if it is revoked or has expired."""
        if self.is_revoked and not self._already_revoked:
            logger.info("Discarding revoked task: %s[%s]", self.name, self.id)
            self._announce_revoked("revoked", terminated=False, signum=None, expired=False)
        return bool(super().revoked())

    def send_event(self, type: str, **fields: Any) -> None:  # noqa: A002 - Celery's name
        """Send an event about the task, and count it; Celery calls this also while events are off.

        All but a success, which it then tells nobody (`Guard.kept`). Texts of a failure are shortened, for
        Flower keeps them in memory.
        """
        if type == "task-started":
            self._count_start()
        elif type == "task-failed":
            counters.failed(self.type)
        elif type == "task-retried":
            counters.retried(self.type)
        if "traceback" in fields:
            fields |= {name: size_limits.shortened(str(fields[name])) for name in ("exception", "traceback")}
        super().send_event(type, **fields)

    def _count_start(self) -> None:
        if self._counted:  # it was in a batch whose process had no time for it, and begins again
            return
        self._counted = True
        waited, sent = None, self.request_dict.get(SENT)
        if sent is not None:
            due = max(sent, self.eta.timestamp()) if self.eta else sent
            waited = max(self.time_start - due, 0.0)  # clocks differ
        counters.started(self.type, waited, redelivered=bool(self.delivery_info["redelivered"]))

    def reject(self, requeue: bool = False) -> None:  # noqa: FBT001, FBT002
        """Give the message back; what goes to the dead letters for its failure leaves a note of it."""
        if not requeue and not self.acknowledged and self._failure:
            rejections.notes(self.app, self.hostname).write(self.message, self._failure, ran=True)
        super().reject(requeue)


def held(requests: weakref.WeakSet[Any]) -> set[Any]:
    """Return the requests of one of Celery's sets, which threads of the pool add to and take away from."""
    while True:
        try:
            return set(requests)
        except RuntimeError:  # one did so at this very moment
            continue


def unacknowledged_by_consumer(excluding: Collection[Any] = ()) -> Counter[str]:
    """Return the number of this node's unsettled requests for each consumer tag."""
    requests = held(reserved_requests).difference(excluding)
    return Counter(request.message.delivery_info.get("consumer_tag") for request in requests)


def exception_of(exc_info: ExceptionInfo) -> BaseException:
    """Return what was raised, without billiard's wrapping."""
    exception: BaseException = exc_info.exception
    return exception.exc if isinstance(exception, ExceptionWithTraceback) else exception
