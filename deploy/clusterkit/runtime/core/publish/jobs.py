"""Starts or resumes a named job, and records which of its tasks the broker has confirmed.

The record, with a digest of all items, is stored before the first task is sent. Comparing the items while
sending would need less memory, but would refuse a changed list only after part of it had run.

Of several scripts that run one job, one sends at a time (`job_turns`), and the others follow its confirms.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import pickle
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice, starmap
from typing import Any, Final, TypeAlias

from celery import Celery, states
from kombu.exceptions import EncodeError
from kombu.serialization import dumps
from kombu.utils.encoding import ensure_bytes

from clusterkit.runtime.compat import internals
from clusterkit.runtime.contract import job_records, message_size, size_limits
from clusterkit.runtime.contract.job_records import Job
from clusterkit.runtime.core.publish import frames
from clusterkit.runtime.core.publish.pipeline import WINDOW
from clusterkit.runtime.core.store import job_turns, named_jobs
from clusterkit.runtime.core.store.backend import Backend, store_of
from clusterkit.runtime.core.store.connection import without_retries
from clusterkit.runtime.core.store.outcomes import Results, reaching_store
from clusterkit.runtime.errors import BadInputError, JobRefusedError

#: A task's positional and keyword arguments.
Call: TypeAlias = "tuple[Sequence[Any], Mapping[str, Any]]"
#: The unconfirmed items for which a resumed job looks for a stored state. The killed run's window is unknown.
_IN_DOUBT: Final = 10 * WINDOW
#: Seconds between looks at another sender's progress.
_POLL_INTERVAL: Final = 0.1
#: The bytes of an item's checksum, and of those that a job stores: a million.
_CHECKSUM, _CHECKSUMS = 4, 4_000_000
#: The types that JSON keeps, besides `list` and `dict`.
_SCALARS: Final = frozenset({str, int, float, bool, type(None)})


def digest(
    app: Celery,
    task: Any,
    options: Mapping[str, Any],
    calls: Iterable[Call],
    checksums: bytearray | None = None,
) -> str:
    """Return the SHA-256 digest of ``calls``, as the messages of ``task`` would have them.

    It also covers the types that JSON loses, so `{1: "a"}` differs from `{"1": "a"}`. The task may see that
    difference, because a route can choose another serializer, and a custom `apply_async` can encode the keys.
    The checksums of the first calls are appended to ``checksums``.

    Raises:
        TypeError, EncodeError: a call cannot be sent. A note has its index.
    """

    def option(name: str) -> Any:
        return options.get(name) or getattr(task, name, None) or app.conf.get(f"task_{name}")

    serializer, is_compressed, largest = option("serializer"), option("compression"), size_limits.largest(app)
    is_custom = frames.has_custom_call(app, task)  # which may add or convert arguments
    check = None if is_custom else internals.argument_check(task)
    name, total = getattr(task, "name", task), hashlib.sha256()
    for index, (args, kwargs) in enumerate(calls):
        try:
            if check:
                check(*args, **kwargs)
            call = internals.converted_arguments(task, args, kwargs)
            body, is_json = _serialized(call, serializer, is_custom=is_custom)
            if not (is_compressed or is_custom):
                message_size.check(body, name, largest)
        except (TypeError, EncodeError) as error:
            error.add_note(f"submit_many: item {index} is invalid, so nothing was sent")
            raise
        item = b"%d:%b%b" % (len(body), body, "".join(_lost_types(call)).encode() if is_json else b"")
        total.update(item)
        if checksums is not None and len(checksums) < _CHECKSUMS:
            checksums += zlib.crc32(item).to_bytes(_CHECKSUM)
    return total.hexdigest()


def _serialized(call: Call, serializer: str, *, is_custom: bool) -> tuple[bytes, bool]:
    """Return ``call`` as bytes, and whether they are JSON."""
    try:
        body = ensure_bytes(dumps(call, serializer=serializer)[2])
    except EncodeError:
        if not is_custom:
            raise
        return pickle.dumps(call, protocol=5), False  # only hashed, never loaded
    return body, serializer == "json"


def _lost_types(call: Call) -> Iterator[str]:
    """Yield the position and the type of each key and value in ``call`` that JSON has no type for."""
    args, kwargs = call
    values = [*args, *kwargs.values()]
    for position, value in enumerate(values):  # nested values are appended during the loop
        kind = type(value)
        if kind in _SCALARS:
            continue
        if kind not in {list, dict}:
            yield f"<{position} {kind.__name__}>"
        if isinstance(value, dict):
            keys = enumerate(map(type, value))
            yield from (f"<{position}.{number} {key.__name__}>" for number, key in keys if key is not str)
            values += value.values()
        elif isinstance(value, (list, tuple)) and not _SCALARS.issuperset(map(type, value)):
            values += value


class Progress:
    """Which items of ``job`` are confirmed, and whether this process may send the others. Call `close`.

    ``results`` has the tasks' states, if they store any. ``is_new`` is false if the job is resumed.
    """

    def __init__(self, store: Backend, job: Job, results: Results | None, *, is_new: bool) -> None:
        self.job = job
        self._store, self._results, self._is_new = store, results, is_new
        self._turn = job_turns.Turn(store, job)
        self._flags = bytearray(job.total)
        #: The stored list of unconfirmed items, as this process has last read or written it.
        self._stored: bytes | None = None
        self._is_saved = True
        self._read()

    def is_confirmed(self, index: int) -> bool:
        """Return whether the item at ``index`` needs no sending."""
        return bool(self._flags[index])

    def confirm(self, index: int) -> None:
        """Note that the broker has the item at ``index``. Only `save` stores that."""
        self._flags[index] = 1
        self._is_saved = False

    def must_send(self, index: int, pause: Callable[[], object]) -> bool:
        """Return whether this process must send the item at ``index``. Wait while another process may do so.

        ``pause`` is called before each attempt to become the sender. It must collect all confirms.
        """
        while not (self.is_confirmed(index) or self._turn.is_held):
            pause()
            self.save()
            is_sender = self._turn.try_taking()
            if not is_sender:
                time.sleep(_POLL_INTERVAL)
            self._read()  # after taking the turn, so that it has the last sender's last confirms
            if is_sender and (self._turn.number or not self._is_new):
                self._confirm_started()
        return not self.is_confirmed(index)

    def _confirm_started(self) -> None:
        """Confirm the items of a killed sender's last window that have a state, and so have arrived."""
        if self._results:
            in_doubt = islice(chain.from_iterable(starmap(range, self._unconfirmed())), _IN_DOUBT)
            for index, state in self._results.states(in_doubt):
                if state != states.PENDING:
                    self.confirm(index)
            self.save()  # so that the items in doubt are always the first unconfirmed ones

    def _unconfirmed(self) -> list[tuple[int, int]]:
        spans, stop = [], 0
        while (start := self._flags.find(0, stop)) >= 0:
            stop = self._flags.find(1, start)
            if stop < 0:
                stop = self.job.total
            spans.append((start, stop))
        return spans

    def _read(self) -> None:
        with reaching_store():
            self._merge(self._store.client.get(job_records.unconfirmed_key(self.job)))

    def _merge(self, stored: bytes | None) -> bool:
        """Add the confirms in ``stored``. Return whether another process has written it."""
        if stored == self._stored:
            return False
        self._stored, start = stored, 0
        for span in [*job_records.parse_unconfirmed(stored, self.job), range(self.job.total, 0)]:
            self._flags[start : span.start] = b"\1" * (span.start - start)
            start = span.stop
        return True

    def save(self) -> None:
        """Store the confirms that are new since the last call, if any."""
        while not self._is_saved:
            spans = self._unconfirmed()
            replaced = self._replace(text := json.dumps(spans).encode())
            # A sender that has stalled must put back the confirms of its successor.
            self._is_saved = not self._merge(replaced) or self._unconfirmed() == spans
            self._stored = text

    def _replace(self, unconfirmed: bytes) -> Any:
        seconds = job_turns.kept(self._store)

        def commands(pipe: Any) -> None:
            pipe.set(job_records.sent_key(self.job), time.time(), ex=seconds)
            pipe.set(job_records.unconfirmed_key(self.job), unconfirmed, ex=seconds, get=True)

        return job_turns.write(self._store, commands)[1]

    def close(self) -> None:
        """Save and pass the turn on, without waiting for the store or hiding an error of the sending."""
        with contextlib.suppress(Exception), without_retries():
            self.save()
        self._turn.end()


def exists(app: Celery, name: str) -> bool:
    """Return whether a job called ``name`` is recorded."""
    with reaching_store():
        return named_jobs.read(_store_of(app).client, name) is not None


def begin(app: Celery, wanted: Job, backend: Any, checksums: bytes, *, restart: bool) -> Progress:
    """Record the job ``wanted``, or resume the job that has its name. ``backend`` has the tasks' results.

    Raises:
        JobRefusedError: the recorded job has another task, other items or another context.
        ResultsExpiredError: results of the recorded job may have expired.
    """
    store = _store_of(app)
    seconds = job_turns.kept(store)

    def record(pipe: Any) -> None:
        # The index first, so that no record is unlisted after a kill.
        pipe.zremrangebyscore(job_records.INDEX, "-inf", wanted.started)
        pipe.zadd(job_records.INDEX, {wanted.name: wanted.started + seconds})
        pipe.set(job_records.checksums_key(wanted), checksums, ex=seconds)
        pipe.set(job_records.key(wanted.name), wanted.encode(), nx=not restart, ex=seconds)

    with reaching_store():
        job = None if restart else named_jobs.read(store.client, wanted.name)
        if job is None:
            job_turns.write(store, record)
            job = named_jobs.read(store.client, wanted.name) or wanted  # another script may have been first
        earlier = job.digest != wanted.digest and store.client.get(job_records.checksums_key(job))
    _check_same(job, wanted, _first_difference(earlier or b"", checksums))
    is_new = job.prefix == wanted.prefix
    results = Results(backend, job.prefix, job.started) if job.has_results else None
    progress = Progress(store, job, results, is_new=is_new)
    if results and not is_new and results.may_have_expired():
        confirmed = filter(progress.is_confirmed, range(job.total))
        if missing := sum(state == states.PENDING for _, state in results.states(confirmed)):
            raise results.expired(missing)
    return progress


def _first_difference(earlier: bytes, checksums: bytes) -> str:
    """Return the end of a refusal that names the first changed item, or "" if the checksums show none."""
    pairs = enumerate(zip(earlier, checksums, strict=False))
    first = next((at // _CHECKSUM for at, (was, now) in pairs if was != now), None)
    return "" if first is None else f"; the first item that differs has the index {first}"


def _check_same(job: Job, wanted: Job, first_difference: str) -> None:
    advice = "choose another name, or pass restart=True to run all items again"
    if job.task != wanted.task:
        difference = f"the task {job.task!r}, not {wanted.task!r}"
    elif job.total != wanted.total:
        difference = f"{job.total:,} items, not {wanted.total:,}{first_difference}"
    elif job.digest != wanted.digest:
        difference = f"other items, or the same items in another order{first_difference}"
    elif job.has_results != wanted.has_results:
        difference = f"ignore_result={not job.has_results}"
    elif job.context is not None and job.context != wanted.context:
        parts = sorted({name for name, _ in job.context.items() ^ (wanted.context or {}).items()})
        difference = f"another {' and '.join(parts)}"
        if any(name.startswith("header") for name in parts):
            advice += ". If a header differs for each run and affects no result, start its name with trace-"
    else:
        return
    raise JobRefusedError(f"job {job.name!r} was started with {difference}", next_step=advice)


def _store_of(app: Celery) -> Backend:
    if store := store_of(app):
        return store
    raise BadInputError(
        f"a job is recorded in the cluster's result store, but the app {app.main!r} is not connected to it",
        next_step="pass the app to clusterkit.runtime.connect() first",
    )
