"""The Celery result backend for the cluster's result store, built to survive a Redis failover.

Celery 5.7's own backends have three problems during a failover. They do not retry every Redis command, so
tasks can fail. They can lose an update to a chord's count of finished tasks, so the chord's body never runs.
And a waiting client misses the results that are stored while it is reconnecting.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from datetime import timedelta
from functools import cached_property, partial
from itertools import chain, islice
from typing import Any, Final

import redis.exceptions
from celery import Celery, signals, states
from celery.app.task import Context
from celery.backends import base
from celery.contrib.abortable import ABORTED
from celery.exceptions import Reject, SoftTimeLimitExceeded
from celery.result import ResultSet
from celery.utils.log import get_logger
from kombu.utils.encoding import bytes_to_str

from clusterkit.runtime.compat.app import apps
from clusterkit.runtime.compat.results import publish_ids
from clusterkit.runtime.compat.results.result_backend import backend_setting
from clusterkit.runtime.compat.results.result_consumer import ResultConsumer, remember
from clusterkit.runtime.contract import migrations, size_limits
from clusterkit.runtime.contract.cluster_file import MAX_MESSAGE_SIZE, ClusterFile
from clusterkit.runtime.contract.headers import COPY_RESULT, FIRST_SENT, SENT
from clusterkit.runtime.contract.schedule_keys import DUE
from clusterkit.runtime.core.access import RevokeRefusedError
from clusterkit.runtime.core.backoff import Backoff
from clusterkit.runtime.core.store import confirmation, masked_results, overwrites, predecessors, revokes
from clusterkit.runtime.core.store.connection import (
    failing_if_full,
    retry_timeout_of,
    store_addresses,
    store_client,
    without_retries,
)
from clusterkit.runtime.core.store.encoding import EncodingBackend
from clusterkit.runtime.errors import NotAllowedError
from clusterkit.runtime.masking import hidden_arguments, shortening

logger = get_logger(__name__)
migrations.register_class_names()

#: The reason with which Celery stores RETRY for a task whose message the broker has requeued.
_CANCELLED: Final = "cancelled by Celery"
#: Whether Celery is storing a return value, which it does after it has sent the task's next steps.
_is_done: Final = ContextVar("is_done", default=False)
#: The state of a task that reports its progress, as in the package celery-progress.
PROGRESS: Final = "PROGRESS"


def store_settings(cluster: ClusterFile) -> dict[str, Any]:
    """Return Celery's settings for the cluster's result store."""
    # No passwords: `celery inspect conf` and the worker's banner show these settings.
    addresses = ";".join(
        f"redis://{address.host}:{address.port}/{address.database}" for address in store_addresses(cluster)
    )
    return {
        "result_backend": backend_setting(f"{__name__}:Backend", addresses),
        "redis_backend_use_ssl": None,  # `store_client` sets up TLS
        "redbeat_redis_url": addresses,
        "redbeat_redis_options": {},  # otherwise RedBeat warns that it takes the broker's transport options
        "clusterkit_cluster_file": cluster,
    }


def attach(app: Celery, cluster: ClusterFile) -> None:
    """Configure ``app`` to keep its results and its RedBeat schedule in the cluster's result store."""
    apps.hold(app, **store_settings(cluster))
    if (used := vars(app).get("redbeat_conf")) and used.key_prefix != app.conf.get("redbeat_key_prefix"):
        # The app's modules have used RedBeat already, which caches the app's own settings.
        vars(app).update(redbeat_conf=type(used)(app), redbeat_sentinel=None)
        vars(app).update(clusterkit_early_redbeat="redbeat_redis" in vars(app))
    # RedBeat's own client would reconnect to Sentinel for every entry, and give up during a failover.
    client = store_client(cluster, retry_for=retry_timeout_of(cluster), decode_responses=True)
    # The scheduler must not wait, because it has a lock to renew. It restores or repeats what it has lost.
    if cluster.confirming_replicas and cluster.role != "scheduler":
        client = confirmation.for_redbeat(client, cluster.confirming_replicas, DUE)
    app.redbeat_redis = client  # type: ignore[attr-defined, unused-ignore]
    if cluster.app_backend:
        signals.task_postrun.connect(_copy_result)


def store_of(app: Celery) -> Backend | None:
    """Return the backend of the cluster's result store, even if ``app`` keeps results elsewhere.

    Return None if ``app`` is not connected to a cluster, or uses stock Celery's backend.
    """
    cluster = app.conf.get("clusterkit_cluster_file")
    if not (cluster and cluster.app_backend):
        return app.backend if isinstance(app.backend, Backend) else None
    if not hasattr(app, "clusterkit_store"):
        app.clusterkit_store = Backend(app=app, expires=cluster.result_expires)  # type: ignore[attr-defined, unused-ignore]
    store: Backend = app.clusterkit_store  # type: ignore[attr-defined, unused-ignore]
    return store


def expiry_settings(app: Celery) -> dict[str, float]:
    """Return the app's expiry settings that no cluster file has, in seconds."""
    given = {name: app.conf.get(name) for name in ("result_failure_expires", "result_chord_expires")}
    return {
        name: value.total_seconds() if isinstance(value, timedelta) else float(value)
        for name, value in given.items()
        if value is not None
    }


#: Options of the built-in tasks. Their senders have neither the app's serializers nor its result backend.
BUILT_IN: Final[dict[str, Any]] = {
    "bind": True,
    "shared": False,
    "serializer": "json",
    "backend": property(lambda task: store_of(task.app) or task.app.backend),
}


def _copy_result(task: Any, task_id: str, retval: Any, state: str, **_: Any) -> None:
    """Copy a task's outcome to the cluster's result store if its message has the header `COPY_RESULT`.

    Senders such as `clusterkit submit` set that header, because they cannot read the app's result backend.
    """
    wanted = task.request.get(COPY_RESULT) and not isinstance(task.backend, Backend)
    if isinstance(retval, Reject) and not retval.requeue:  # type: ignore[attr-defined, unused-ignore]
        state = states.FAILURE
    if wanted and state in states.READY_STATES and (store := store_of(task.app)):
        outcome = store.preview(retval) if state == states.SUCCESS else retval
        store.store_result(task_id, outcome, state, request=task.request)


def tasks_of(result: Any) -> Iterator[Any]:
    """Yield the result of each task in a group, including nested groups."""
    for member in result.results:
        yield from tasks_of(member) if isinstance(member, ResultSet) else [member]


def _mark_finished_groups(group: Any) -> None:
    """Mark ``group`` and its nested groups as ready if all their members are.

    Celery 5.7 never marks a ``GroupResult`` as ready if all its results arrived before it was created.
    """
    for result in group.results:
        if isinstance(result, ResultSet):
            _mark_finished_groups(result)
    if group.results and not group.on_ready.ready and all(result.on_ready.ready for result in group.results):
        group.on_ready()


class Backend(EncodingBackend):
    """A Celery result backend for Redis that also records which tasks are revoked.

    If the store has replicas, each write waits until a replica has it, so that a failover does not lose it.
    """

    ResultConsumer = ResultConsumer
    without_retries = staticmethod(without_retries)  # for `ResultConsumer`
    on_task_call = base.Backend.on_task_call  # does nothing: only a wait subscribes to a result

    def get_key_for_task(self, task_id: Any, key: Any = "") -> bytes:
        """Return the key of a task's result, faster than Celery: a wait needs it several times per task."""
        if type(task_id) is str and task_id and not key:
            return self.task_keyprefix + task_id.encode()  # type: ignore[no-any-return]
        return super().get_key_for_task(task_id, key)  # type: ignore[no-any-return]

    def iter_native(self, result: Any, **options: Any) -> Iterator[Any]:
        """Yield a group's results as they arrive, without waiting for tasks that ignore their result."""
        for task in tasks_of(result):
            if task.ignored:
                task.on_ready(task)
        _mark_finished_groups(result)
        return super().iter_native(result, **options)  # type: ignore[no-any-return]

    def mget(self, keys: list[Any]) -> Any:
        """Return the values of ``keys``. Errors are not retried, because the callers poll anyway."""
        return self.fail_fast_client.mget(keys)

    def store_result(self, task_id: Any, result: Any, state: str, *args: Any, **options: Any) -> Any:
        """Store a task's state.

        Raises:
            Reject: the soft time limit expired before the task could start. The message is requeued.
        """
        try:
            return super().store_result(task_id, result, state, *args, **options)
        except SoftTimeLimitExceeded as error:
            # The tracer's own write for `task_track_started`; a running task may report STARTED too.
            if state == states.STARTED and isinstance(result, dict) and result.keys() == {"pid", "hostname"}:
                raise Reject(
                    "the task did not start and is requeued: its soft time limit expired while the worker"
                    " waited for the result store. If this repeats, check the result store's health",
                    requeue=True,
                ) from error
            raise

    def mark_as_done(self, *args: Any, **options: Any) -> None:
        """Store the success of a task that has returned."""
        token = _is_done.set(True)
        try:
            super().mark_as_done(*args, **options)
        finally:
            _is_done.reset(token)

    def mark_as_retry(self, task_id: str, exc: Exception, *args: Any, **options: Any) -> Any:
        """Store the state RETRY. For a cancelled task, try only once, because the task runs again anyway.

        The worker's main process cancels tasks. While it waited for the store, it would neither cancel the
        other tasks, nor reconnect, nor stop.
        """
        if getattr(exc, "message", None) != _CANCELLED:
            return super().mark_as_retry(task_id, exc, *args, **options)
        if self._cancel_backoff.is_over():
            try:
                with without_retries():
                    super().mark_as_retry(task_id, exc, *args, **options)
            except (redis.exceptions.RedisError, OSError) as error:
                self._cancel_backoff.start()
                logger.warning("cannot store the state of the cancelled task %s: %s", task_id, error)
            else:
                self._cancel_backoff.reset()
        return None

    @cached_property
    def _cancel_backoff(self) -> Backoff:
        return Backoff()

    def write_state(self, task_id: Any, result: Any, state: str, traceback: Any, request: Any) -> Any:
        """Store a task's state, unless it is outdated (`overwrites`). Unlike Celery, read nothing first.

        A success is always stored, even that of an earlier attempt: it has continued the task's workflow.

        Raises:
            ResultTooLargeError: the result exceeds the limit. Celery stores this as the task's failure.
        """
        if state == ABORTED:  # the caller may not write results; `read_state` finds this entry
            self.record_revokes([revokes.ABORT + task_id])
            return result
        if request and not hasattr(request, "get"):  # Celery accepts any object, such as a worker's `Request`
            request = Context(getattr(request, "request_dict", None) or vars(request))
        meta = self.result_meta(result=result, state=state, traceback=traceback, request=request)
        meta["task_id"] = bytes_to_str(task_id)
        stored = self.encode(meta)
        if len(stored) > MAX_MESSAGE_SIZE:  # includes the arguments and the children
            size_limits.check_result(self.encode(result))
        key = self.get_key_for_task(task_id)
        if state != states.SUCCESS:
            overwrites.store(self, key, stored, meta, self.expires_of(state))
        else:
            self.store_success(key, stored)
        return result

    def expires_of(self, state: str) -> int:
        """Return the seconds for which a result in ``state`` is kept; 0 means forever."""
        of_failures = getattr(self, "failure_expires", self.expires)  # new in Celery 5.7
        return (of_failures if state == states.FAILURE else self.expires) or 0

    def result_meta(
        self, result: Any, state: str, traceback: Any, request: Any, **options: Any
    ) -> dict[str, Any]:
        """Return the dict to store for a result: Celery's fields, plus the time when the task was sent.

        Celery adds the task's name, worker, queue and arguments only with `result_extended`. Without that
        setting, they are added here, with the arguments as short texts. Either way, if the sender set
        `argsrepr` or `kwargsrepr` to hide sensitive arguments, that text replaces them.
        """
        meta: dict[str, Any] = super().result_meta(result, state, traceback, request, **options)
        call = request or {}  # Celery stores the failure of a chord's body without a request
        secrets = masked_results.secrets_of(call)
        meta |= masked_results.shown(call, meta, secrets)
        if traceback and state != states.SUCCESS:  # after masking, which needs what is beside the cut
            meta["traceback"] = shortening.shortened(str(traceback))
        if not request:
            return meta
        meta |= publish_ids.marks(request)
        if state != states.SUCCESS:
            meta |= overwrites.marks(request)
        is_early = state == states.SUCCESS and not _is_done.get()
        if is_early and SENT in meta and (request.get("chain") or request.get("callbacks")):
            meta.setdefault(FIRST_SENT, meta.pop(SENT))  # so that it does not pass `publish_ids.succeeded`
        if "args" not in meta:
            return meta | masked_results.summary(request, secrets)
        for field in ("args", "kwargs"):
            if meta[field] and (text := hidden_arguments.text(self.app, request, field)) is not None:
                meta[field] = text
            elif meta[field] and self.cluster.serializers:  # the message may not have been JSON
                meta[field] = self.preview(meta[field])
        return meta

    def prepare_exception(self, exc: Any, serializer: str | None = None) -> Any:
        """Return an exception in its stored form, with long texts truncated."""
        prepared = super().prepare_exception(exc, serializer)
        if isinstance(prepared, dict):
            prepared["exc_message"] = shortening.short_arguments(prepared["exc_message"])
        return prepared

    def read_state(self, task_id: str) -> dict[str, Any]:
        """Return a task's stored state, or REVOKED or ABORTED if the task was revoked or aborted."""
        task_id = bytes_to_str(task_id)
        predecessors.await_result(self, task_id)
        with self.client.pipeline(transaction=False) as pipe:
            pipe.get(self.get_key_for_task(task_id))
            pipe.zmscore(revokes.KEY, revokes.members_of(task_id))
            stored, times = pipe.execute()
        meta: Any = self.decode_result(stored) if stored else {"status": states.PENDING, "result": None}
        return {**meta, **revokes.outcome(task_id, meta["status"], times)}

    def forget(self, task_id: str) -> None:
        """Delete a task's result."""
        predecessors.await_result(self, task_id)
        super().forget(task_id)

    def unfinished_of(self, results: list[Any]) -> set[str]:
        """Read the states of ``results`` in bulk, and return the ids of those that have not finished."""
        unfinished: set[str] = set()
        for start in range(0, len(results), revokes.BATCH):
            batch, statuses = results[start : start + revokes.BATCH], {}
            values = self.client.mget([self.get_key_for_task(member.id) for member in batch])
            for member, stored in zip(batch, values, strict=True):
                meta = self.decode_result(stored) if stored else {"status": states.PENDING}
                if meta["status"] in states.READY_STATES:
                    remember(member, meta)
                else:
                    statuses[member.id] = meta["status"]
            revoked = self.ensure(lambda statuses: [*self.revoked_of(statuses)], (statuses,))
            unfinished |= statuses.keys() - {meta["task_id"] for meta in revoked}
        return unfinished

    def revoked_of(self, unfinished: dict[str, str]) -> Iterator[dict[str, Any]]:
        """Yield a REVOKED result for each task that was revoked before it started.

        ``unfinished`` maps the ids of the tasks to check to their stored states.
        """
        store, ids = self.fail_fast_client, list(unfinished)
        if not ids or not store.exists(revokes.KEY):
            return
        for start in range(0, len(ids), revokes.BATCH):
            batch = {task_id: revokes.members_of(task_id) for task_id in ids[start : start + revokes.BATCH]}
            scores = iter(store.zmscore(revokes.KEY, list(chain.from_iterable(batch.values()))))
            for task_id, members in batch.items():
                meta = revokes.outcome(task_id, unfinished[task_id], list(islice(scores, len(members))))
                if "result" in meta:
                    yield meta

    def record_revokes(self, names: list[str]) -> None:
        """Mark tasks as revoked in the result store. ``names`` are task ids or ``header=stamp`` strings.

        Raises:
            NotAllowedError: this process's user may not revoke tasks.
            ClusterUnreachableError: the result store is full.
        """
        try:
            for start in range(0, len(names), revokes.BATCH):
                entries = revokes.entries(names[start : start + revokes.BATCH])
                with failing_if_full("revoke tasks"):
                    self.ensure(self.replicated, (partial(revokes.add, entries),))
        except redis.exceptions.NoPermissionError as error:
            raise (RevokeRefusedError if self.cluster.producer else NotAllowedError)(
                f"{self.cluster.user_label} may not revoke or abort tasks",
                next_step="set `revoke: true` for this producer in the inventory, or connect with the"
                " credentials file revoker.json, which is"
                " next to client.json (docs/howto/tasks.md#revoke-and-abort-tasks)",
            ) from error

    def write_and_publish(
        self, key: Any, value: Any, expires: int | None, channel: Any = None, beside: Iterable[Any] = ()
    ) -> None:
        """Store ``value`` and publish it on ``channel``, which defaults to ``key``.

        ``beside`` has pairs of another key and its value. They are stored first, and not published.
        """
        with self.client.pipeline(transaction=False) as pipe:
            for pair in (*beside, (key, value)):
                pipe.set(*pair, ex=(self.expires if expires is None else expires) or None)
            if self.cluster.store_is_replicated:
                # Published after the confirmation, so a result that a client has seen survives a failover.
                # Not in the same request: see `replication._ONE_SEGMENT`.
                self.request_confirmation(pipe)
                self.check_confirmation(pipe.execute())
            pipe.publish(channel or key, value)
            pipe.execute()

    def publish_result(self, request: Any, result: str, channel: str, beside: dict[str, bytes]) -> None:
        """Store the JSON text ``result`` as the task's success, and publish it on the Redis ``channel``.

        The values of ``beside`` are stored under the keys that tasks with their names as ids would have.
        """
        others = [(self.get_key_for_task(name), value) for name, value in beside.items()]
        fields = json.dumps({"status": states.SUCCESS, "task_id": request.id, **publish_ids.marks(request)})
        meta = f'{fields[:-1]}, "result": {result}}}'
        self.ensure(self.write_and_publish, (self.get_key_for_task(request.id), meta, None, channel, others))

    def claim(self, key: str, claimed_as: bytes, task_id: str, channel: str) -> bool:
        """Atomically decide whether a task starts or is cancelled: the first caller to set ``key`` wins.

        ``claimed_as`` is the value to set, which means "started" or "cancelled". Return whether the Redis key
        now has that value. If so, also publish the state STARTED for ``task_id`` on a non-empty ``channel``.
        """
        return bool(self.ensure(self._claim, (key, claimed_as, task_id, channel)))

    def _claim(self, key: str, claimed_as: bytes, task_id: str, channel: str) -> bool:
        with self.client.pipeline(transaction=False) as pipe:
            pipe.set(key, claimed_as, nx=True, ex=self.expires or None)
            pipe.get(key)
            is_won = bool(pipe.execute()[1] == claimed_as)
        if is_won and channel:
            self.client.publish(channel, f'{{"status": "STARTED", "task_id": "{task_id}"}}')
        return is_won
