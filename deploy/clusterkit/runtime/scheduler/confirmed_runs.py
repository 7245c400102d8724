"""Records a periodic run only after the broker has confirmed its task. Celery records it first."""

from __future__ import annotations

import contextlib
import functools
import signal
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any, Final

from amqp.exceptions import MessageNacked
from celery.beat import Scheduler
from celery.utils.log import get_logger
from redis.exceptions import RedisError

from clusterkit.runtime.compat.scheduler import beat
from clusterkit.runtime.core.config import stops
from clusterkit.runtime.errors import RefusedError

_log = get_logger("celery.beat")

#: Seconds between attempts to send an entry.
RETRY_INTERVAL: Final = 10.0
#: Seconds for which a stop waits for a confirm. The service is killed after 15 s.
STOP_TIMEOUT: Final = 5
#: The app's versions of these may rely on Celery's order, as Nautobot's `apply_async` does.
_SENDERS: Final = {"tick", "is_due", "maybe_due", "reserve", "apply_entry", "apply_async", "producer"}
_sending: Final = threading.Event()


class ConfirmedRuns(Scheduler):
    """A scheduler mixin that keeps an entry due until its task is sent.

    Celery's tick calls `is_due`, `reserve` and `apply_entry`. Only the first can set the time of the next
    attempt, so it does the work of all three. Sentry and Datadog wrap the methods that the libraries send
    through, so a task still passes through Celery's `apply_entry`, or else RedBeat's `maybe_due`.
    """

    def __init__(self, *args: Any, **options: Any) -> None:
        #: The name of an entry that could not be sent -> the `time.monotonic` of its next attempt.
        self.__retry_at: dict[str, float] = {}
        self.__reserved: dict[str, Any] = {}
        super().__init__(*args, **options)

    def is_due(self, entry: Any) -> Any:
        """Send and record ``entry`` if it is due. Return whether it was, and the seconds to wait."""
        if wait := self.__until_retry(entry):
            return False, wait
        is_due, seconds = entry.is_due()
        if not is_due:
            return False, seconds
        with self.__recording(entry):
            super().apply_entry(entry)
        # True even for an unsent entry: before Celery 5.7, False would block the entries behind it.
        return True, self.__until_retry(entry) or seconds

    def maybe_due(self, entry: Any, **_: Any) -> Any:
        """Send ``entry`` if it is due, for RedBeat's tick. Return the seconds to its next check."""
        if wait := self.__until_retry(entry):
            return wait
        with self.__recording(entry):
            seconds = super().maybe_due(entry, advance=False)  # type: ignore[misc, unused-ignore]
        return self.__until_retry(entry) or seconds

    def reserve(self, entry: Any) -> Any:
        """Return ``entry`` with its run recorded, or as `is_due` has left it."""
        return self.__reserved.pop(entry.name, None) or super().reserve(entry)

    def apply_entry(self, entry: Any, producer: Any = None) -> None:
        """Do nothing: `is_due` has sent the task."""

    def populate_heap(self, *args: Any, **options: Any) -> None:
        """Order the entries by due time. Unsent ones come first, so they are retried at once."""
        self.__retry_at.clear()
        super().populate_heap(*args, **options)

    @functools.cached_property
    def producer(self) -> Any:
        """Celery's producer, changed to publish only while this scheduler has the lock."""
        producer: Any = super().producer
        if hasattr(producer, "send"):  # an untested Celery version uses kombu's class
            producer.send = functools.partial(self.__publish, producer.send)
        return producer

    def __until_retry(self, entry: Any) -> float:
        return max(self.__retry_at.get(entry.name, 0) - time.monotonic(), 0)

    @contextlib.contextmanager
    def __recording(self, entry: Any) -> Iterator[None]:
        """Record a run of ``entry`` if the block sends its task. A stop waits for both."""
        self.__is_sent, apply_async = False, self.apply_async
        # Not an override, because `schedule_reporter` wraps the instance's method and must see its errors.
        self.__dict__["apply_async"] = functools.partial(self.__send, apply_async)
        _sending.set()
        try:
            yield
            if self.__is_sent:
                self.__retry_at.pop(entry.name, None)
                self.__reserved[entry.name] = super().reserve(entry)
                self.sync()  # or a standby that takes over would repeat the run
        finally:
            self.__dict__["apply_async"] = apply_async
            _sending.clear()
            if stops.is_stopping() and signal.alarm(0):  # see `exit_after_run`
                sys.exit()

    def __send(self, apply_async: Any, entry: Any, **options: Any) -> Any:
        """Send the task of ``entry``, and note the outcome, which the library's caller would only log."""
        self.__reserved = {entry.name: entry}
        try:
            result = apply_async(entry, **options | {"producer": self.producer})
        except Exception as error:  # noqa: BLE001 - one broken entry must not stop the others
            outcome = "was sent" if self.__is_sent else "stays due"  # a task class may raise afterwards
            # A lock that expired in an outage, or a full queue, is no error in the entry's code.
            is_outage = isinstance(error.__context__, RedisError | RefusedError)
            with_traceback = not is_outage and entry.name not in self.__retry_at
            _log.error("beat: %r %s: %s", entry.name, outcome, error, exc_info=with_traceback)
            if not self.__is_sent:
                self.__retry_at[entry.name] = time.monotonic() + RETRY_INTERVAL
            return None
        self.__is_sent = True
        return result

    def __publish(self, send: Any, *args: Any) -> Any:
        """Publish on an open connection, and keep the lock until the broker replies, as after an alarm.

        The lock expires while the producer cannot connect, because a standby may be able to.
        """
        done = threading.Event()
        try:
            if lock := lock_of(self):
                lock.reacquire()  # raises if the lock was lost: a standby may have sent this run
                renewal = (lock, lock.local.token, done, self.max_interval)
                threading.Thread(target=_renew, args=renewal, daemon=True).start()
            result = send(*args)
        except MessageNacked as error:  # the producer would retry forever, and block the other entries
            raise RefusedError("the broker refused the task: its queue is full or unavailable") from error
        finally:
            done.set()
        self.__is_sent = True
        return result


def added_to(own: type) -> Any:
    """Return the app's scheduler class with `ConfirmedRuns`, unless it sends tasks in its own way."""
    if methods := ", ".join(sorted(beat.own_names(own) & _SENDERS)):
        _log.warning("beat: %s overrides %s, so a broker outage can lose a run", own.__name__, methods)
        return own
    return own if issubclass(own, ConfirmedRuns) else type(own.__name__, (ConfirmedRuns, own), {})


def lock_of(scheduler: Any) -> Any:
    """Return the redis-py lock under which ``scheduler`` runs: `app_scheduler`'s, RedBeat's, or None."""
    return getattr(scheduler, "clusterkit_lock", None) or getattr(scheduler, "lock", None)


def exit_after_run() -> None:
    """Exit from a signal handler, once a run that is being sent is recorded, or after `STOP_TIMEOUT`."""
    if not _sending.is_set():
        sys.exit()
    signal.signal(signal.SIGALRM, lambda *_: sys.exit())
    signal.alarm(STOP_TIMEOUT)


def _renew(lock: Any, token: bytes, done: threading.Event, interval: float) -> None:
    with contextlib.suppress(RedisError):  # the next tick raises it
        while not done.wait(interval):
            lock.local.token = token  # RedBeat's lock is thread-local
            lock.reacquire()
