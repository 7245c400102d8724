"""Keeps the body of a chord among the failed tasks if the worker cannot send it.

Celery then fails the chord and discards the header's results. No task has failed, so none would be kept.
"""

from __future__ import annotations

import os
import traceback
from datetime import UTC, datetime
from typing import Any

from celery.canvas import group, maybe_signature

from clusterkit.runtime.contract.failure_record import FAILED, Failure
from clusterkit.runtime.contract.headers import FAILURE
from clusterkit.runtime.contract.queues import named
from clusterkit.runtime.contract.workflow import ERRBACKS
from clusterkit.runtime.core.publish import frames
from clusterkit.runtime.core.store.chords import INTERRUPTIONS, ChordBackend
from clusterkit.runtime.masking import shortening


def guarded(task: Any, request: Any, signature: Any) -> Any:
    """Return ``signature``, the body that ``task`` sends for ``request``, with a ``delay`` that keeps it."""
    body: Any = maybe_signature(signature, app=task.app)

    # Outside the header task's run, Celery cannot tell the parent, by which `store.overwrites` knows a copy.
    parent_id = request.parent_id if task.name == ERRBACKS else request.id
    is_own_run = task.name != ERRBACKS and task.app.current_worker_task
    options = {} if is_own_run else {"parent_id": parent_id, "root_id": request.root_id}

    def delay(results: Any) -> Any:
        try:
            return body.apply_async((results,), **options)
        except Exception as error:
            stays_due = isinstance(error, INTERRUPTIONS) and isinstance(task.app.backend, ChordBackend)
            if task.app.conf.get("clusterkit_cluster_file") and not stays_due:
                _keep(task, request, body, results, error)
                if isinstance(body, group):  # Celery would revoke its members, so no retry could run them
                    _spare_from_revoke(body)
            raise

    body.delay = delay
    return body


def _spare_from_revoke(body: Any) -> None:
    result = body.freeze()
    result.revoke = lambda: None
    body.freeze = lambda: result


def _keep(task: Any, request: Any, body: Any, results: Any, error: Exception) -> None:
    """Keep a task that passes ``results`` on to ``body``, which may be a whole workflow, or have no route."""
    failure = Failure(
        kind=type(error).__name__,
        error=f"cannot send the chord's body {body.task}[{body.id}]: {error!r:.1000}",
        traceback=shortening.shortened(traceback.format_exc()),
        node=request.hostname,
        queue=named(request.delivery_info) or "",
        time=datetime.now(UTC).isoformat(),
        release=os.environ.get("CLUSTERKIT_RELEASE", ""),
    )
    serializer = task.app.conf.task_serializer if task.name == ERRBACKS else task.serializer
    with frames.captured(task.app) as messages:
        task.app.send_task(
            "celery.accumulate",
            [results],
            {"index": 0},
            chain=[*(body.options.get("chain") or ()), body],
            queue=failure.queue,
            serializer=body.options.get("serializer") or serializer,
            headers={FAILURE: failure.to_header()},
            ignore_result=False,
        )
    content = messages[0].content
    headers = content.properties.pop("application_headers")
    # Uncompressed, it would fail like a body that is too large.
    is_large = len(content.body) > task.app.conf.clusterkit_cluster_file.max_message_size
    compression = "zlib" if is_large and "compression" not in headers else None
    with task.app.producer_or_acquire() as producer:
        options = {"exchange": FAILED, "mandatory": True, "retry": True, **content.properties}
        producer.publish(content.body, FAILED, headers=headers, compression=compression, **options)
