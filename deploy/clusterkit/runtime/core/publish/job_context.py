"""Describes what a job's tasks get besides their items: the queue, headers, links and some options.

The description is taken from the first item's message, not from the options, because signal receivers,
routers and base classes add context too. A new job sends that message. A run that finds a record builds one
only to compare it, which looks to the app's code like a publish that failed.

Options that only say when or how a message travels do not count, such as its priority, ETA and expiry.
"""

from __future__ import annotations

import contextlib
import math
import time
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

from celery import uuid

from clusterkit.runtime.contract.queues import named
from clusterkit.runtime.core.config.task_keys import digest, serialized
from clusterkit.runtime.core.publish.frames import CapturingProducer
from clusterkit.runtime.core.store.call_identity import of_message, without_tracing
from clusterkit.runtime.errors import JobRefusedError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from celery import Celery

    from clusterkit.runtime.core.publish.jobs import Call
    from clusterkit.runtime.core.publish.pipeline import Message

#: These count only if the caller passes them, so that a release can change a task's own time limit.
_OPTIONS: Final = ("time_limit", "soft_time_limit", "retries", "serializer", "exchange")
_LINKS: Final = {"callbacks": "link", "errbacks": "link_error", "chain": "chain", "chord": "chord"}
#: The options of a linked signature that do not count.
_OF_ONE_RUN: Final = frozenset(
    {"task_id", "root_id", "parent_id", "group_id", "group_index", "reply_to", "stamped_headers"}
    | {"countdown", "eta", "expires", "priority"}
)


class NotSentError(Exception):
    """The message was built only to compare a job with its record."""


class _Refusing(CapturingProducer):
    def send(self, *message: Any) -> None:  # type: ignore[override, unused-ignore]
        super().send(*message)
        raise NotSentError(NotSentError.__doc__)  # so that `after_task_publish` does not fire


def unsent(app: Celery, task: Any, options: Mapping[str, Any], call: Call) -> Message:
    """Return the message of ``call``, with an ID of its own.

    Raises:
        JobRefusedError: the task's own `apply_async` has sent nothing.
    """
    producer = _Refusing(app.connection_for_write())
    options = {**options, "task_id": uuid(), "producer": producer, "add_to_parent": False}
    try:
        if isinstance(task, str):
            app.send_task(task, call[0], dict(call[1]), **options)
        else:
            task.apply_async(call[0], dict(call[1]), **options)
    except Exception:  # the app's code may have replaced `NotSentError`
        if not producer.captured:
            raise
    if not producer.captured:
        raise JobRefusedError(
            "cannot compare the job with its record, because apply_async sends no message for its first item",
            next_step="submit the task by its name, or pass restart=True to run all items again",
        )
    return producer.captured[0].to_message(app, 0)


def of(message: Message, options: Mapping[str, Any], call: Call, built_from: float) -> dict[str, str]:
    """Return `Job.context`. ``message`` was built from ``call`` after the Unix time ``built_from``.

    A later release must return the same digests, or it could not resume this release's jobs.
    """

    def steady(fields: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
        """Leave out what the app's code has added only to trace this message."""
        added = without_tracing({name: value for name, value in fields.items() if name not in given})
        return {name: value for name, value in fields.items() if name in given} | {
            name: value
            for name, value in added.items()
            if not (_is_time(value, built_from) or (isinstance(value, str) and value == message.id))
        }

    headers, routing_key, body = message.source
    args, kwargs, links = (body["args"], body["kwargs"], body) if isinstance(body, dict) else body
    own = steady(of_message(headers, options), options.get("headers") or {})
    parts = {
        "queue": named({"routing_key": routing_key}),
        "set of added arguments": [args, steady(kwargs, call[1])],
        **{f"header {name!r}": value for name, value in own.items()},
        **{option: _without_ids(links[field]) for field, option in _LINKS.items() if links.get(field)},
        **{name: getattr(options[name], "name", options[name]) for name in _OPTIONS if options.get(name)},
    }
    return {name: digest(serialized(value)) for name, value in parts.items()}


def _is_time(value: Any, since: float) -> bool:
    """Return whether ``value`` was read from the clock since that Unix time."""
    moments = []
    with contextlib.suppress(TypeError, ValueError, OverflowError):
        moments += [float(value) / unit for unit in (1, 1e3, 1e6, 1e9)]
    with contextlib.suppress(TypeError, ValueError, OverflowError):
        date = value if isinstance(value, datetime) else datetime.fromisoformat(value)
        moments += [date.timestamp(), date.replace(tzinfo=date.tzinfo or UTC).timestamp()]
    return any(math.floor(since) <= moment <= time.time() for moment in moments)


def _without_ids(value: Any) -> Any:
    if isinstance(value, list | tuple):
        return [*map(_without_ids, value)]
    if not isinstance(value, dict):
        return value
    fields = {name: _without_ids(item) for name, item in value.items()}
    if "task" in fields and isinstance(options := fields.get("options"), dict):  # a signature
        kept = {name: item for name, item in options.items() if name not in _OF_ONE_RUN}
        if headers := without_tracing(kept.pop("headers", None) or {}):
            kept["headers"] = headers
        fields["options"] = kept
    return fields
