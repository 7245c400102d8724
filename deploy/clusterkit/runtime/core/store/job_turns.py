"""Lets one process at a time send the items of a named job.

Senders take numbered turns. Each turn is a key, which the first `SET NX` wins and its holder rewrites every
second. The highest turn counts. A process claims the next one if that turn is `_FREE`, or if its key has not
changed for `PATIENCE`. Nobody writes another's key, so this needs no script, which producers may not run.

A lock that expires would pass to a waiting process during each failover of the store, and that process would
repeat the sender's unconfirmed items. Here, only the time in which the store accepts writes counts.
"""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
import uuid
from collections.abc import Callable
from typing import Any, Final

from celery.utils.log import get_logger

from clusterkit.runtime.contract import job_records
from clusterkit.runtime.core.store.backend import Backend
from clusterkit.runtime.core.store.connection import failing_if_full, without_retries
from clusterkit.runtime.core.store.outcomes import reaching_store

logger = get_logger(__name__)

#: Seconds after which a silent sender loses its turn: enough to give up on a frozen master (5 s) and find
#: the new one. The sender itself stops after half of this time without a renewal.
PATIENCE = 10.0
#: The number of renewals in that time.
_RENEWALS: Final = 10
#: The value of the turn that follows a sender's last message.
_FREE: Final = b"free"


def kept(store: Backend) -> int:
    """Return the seconds for which a job's keys are kept."""
    return store.cluster.result_expires + job_records.KEPT


def write(store: Backend, commands: Callable[[Any], object]) -> list[Any]:
    """Run the ``commands`` that a function adds to a pipeline, until a majority of the store has them.

    Return their replies.
    """

    def attempt() -> list[Any]:
        with store.client.pipeline(transaction=False) as pipe:
            commands(pipe)
            count = len(pipe)
            store.request_confirmation(pipe)
            replies: list[Any] = pipe.execute()
        store.check_confirmation(replies[count - 1 :])
        return replies[:count]

    with reaching_store(), failing_if_full("record the job"):
        return list(store.ensure(attempt, ()))


class Turn:
    """A process's place among the senders of ``job``. Call `end` when it sends no more."""

    def __init__(self, store: Backend, job: job_records.Job) -> None:
        self._store, self._job = store, job
        self._own: _Lease | None = None
        #: The highest turn that is known to exist, or 0, and its value at the last look.
        self.number = 0
        self._seen: bytes | None = None
        self._seen_at = self._silence = 0.0
        self._has_logged = False

    @property
    def is_held(self) -> bool:
        """Whether this process may send now. It asks no server."""
        return self._own is not None and self._own.is_valid

    def try_taking(self) -> bool:
        """Return whether this process may send, after renewing its turn or claiming one that is due."""
        if self._own:
            self._own.renew()
            if not self._own.is_lost:
                return self._own.is_valid
            self._own = None
        while True:
            lease = _Lease(self._store, self._job, self.number)
            # The claim is a write, so it waits for the end of a failover, as the holder's renewal does.
            value = lease.claim()
            if value is None:
                break
            with reaching_store():
                has_successor = self._store.client.get(job_records.turn_key(self._job, self.number + 1))
            if not (has_successor or value == _FREE or self._has_been_silent(value)):
                return False
            self.number += 1
            self._seen = None if has_successor or value == _FREE else value
            self._silence = 0.0
        self._own = lease
        lease.start()
        with reaching_store():
            previous = self._seen and self._store.client.get(job_records.turn_key(self._job, self.number - 1))
        if previous != self._seen:  # its holder has renewed it just before the claim, and may still send
            time.sleep(PATIENCE / 2)
        self._seen = None
        return self.try_taking()

    def _has_been_silent(self, value: bytes) -> bool:
        now = time.monotonic()
        if value == self._seen:
            self._silence += min(now - self._seen_at, PATIENCE / _RENEWALS)  # a long wait was an outage
        else:
            if self._seen and not self._has_logged:
                logger.warning("another process is sending the job %r; this one waits for it", self._job.name)
                self._has_logged = True
            self._seen, self._silence = value, 0.0
        self._seen_at = now
        return self._silence >= PATIENCE

    def end(self) -> None:
        """Pass the turn on, if the store answers at once."""
        if self._own:
            self._own.is_lost = True
            with contextlib.suppress(Exception), without_retries():
                following = job_records.turn_key(self._job, self._own.number + 1)
                self._store.client.set(following, _FREE, nx=True, ex=kept(self._store))


class _Lease:
    """One process's claim of the turn ``number``."""

    def __init__(self, store: Backend, job: job_records.Job, number: int) -> None:
        self._store, self.number = store, number
        self._key, self._next_key = (job_records.turn_key(job, each) for each in (number, number + 1))
        self._token, self._renewals = uuid.uuid4().hex.encode(), itertools.count()
        self._valid_until = 0.0
        self.is_lost = False

    @property
    def is_valid(self) -> bool:
        return not self.is_lost and time.monotonic() < self._valid_until

    def claim(self) -> bytes | None:
        """Return None if the turn is now this process's, or else the value that another has written."""
        value: bytes | None
        (value,) = write(self._store, lambda pipe: self._set(pipe, nx=True))
        return None if value is None or value.startswith(self._token) else value  # a retry finds its own

    def renew(self) -> None:
        started = time.monotonic()
        value, successor = write(self._store, lambda pipe: self._set(pipe).get(self._next_key))
        if successor or (value and not value.startswith(self._token)):  # a failover may have lost the claim
            self.is_lost = True
        self._valid_until = started + PATIENCE / 2

    def start(self) -> None:
        """Renew the lease in a thread, because the sender can wait long for the broker."""
        threading.Thread(target=self._renew_until_lost, name="job-turn", daemon=True).start()

    def _renew_until_lost(self) -> None:
        time.sleep(PATIENCE / _RENEWALS)
        while not self.is_lost:
            with contextlib.suppress(Exception):  # the sender gets the error once the lease has lapsed
                self.renew()
            time.sleep(PATIENCE / _RENEWALS)

    def _set(self, pipe: Any, *, nx: bool = False) -> Any:
        value = b"%b %d" % (self._token, next(self._renewals))
        return pipe.set(self._key, value, nx=nx, get=True, ex=kept(self._store))
