"""The headers that clusterkit adds to a task's message. Four more are the `HEADER` of their modules."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, TypedDict

#: The publish time.
SENT: Final = "clusterkit-sent"
#: On a retry: `SENT` of the call's first message. It relates the retries of one call to each other without
#: comparing the clocks of the producer and the worker.
FIRST_SENT: Final = "clusterkit-first-sent"
#: On a replay: `publish_ids.origin` of the earlier message. On a job's task: the start of the job.
ORIGIN: Final = "clusterkit-origin"
#: The id of the release that chose the arguments: that of the worker or scheduler that sent the message.
#: A copy, a replay and a retry with the same arguments keep the header. Other producers send none.
RELEASE: Final = "clusterkit-release"
#: The seconds for which nodes have deferred the message, because their code could not run it.
DEFERRED: Final = "clusterkit-deferred"
#: On a workflow's step: its parent has returned, and is about to store its result.
FOLLOWS: Final = "clusterkit-follows"
#: The name of the schedule's entry that sent the message. Workers record the outcome for the scheduler.
ENTRY: Final = "clusterkit-entry"
#: The sender cannot read the app's own result backend.
COPY_RESULT: Final = "clusterkit-copy-result"
#: When a worker first saw the message, by the result store's clock.
SINCE: Final = "clusterkit-waiting-since"
#: The start time that a rate limit reserved for the task.
TURN: Final = "clusterkit-turn"
#: The redeliveries of the task's earlier messages. The broker counts each message from zero.
DELIVERIES: Final = "clusterkit-deliveries"
#: On a message that a node republished: the original message was a redelivery.
REDELIVERED: Final = "clusterkit-redelivered"
#: The number of dead-letterings before a replay, which removes `x-death`. It survives a retry.
DEATHS: Final = "clusterkit-deaths"
#: On a failed task's copy: the fields of `failure_record.Failure`.
FAILURE: Final = "clusterkit-failure"
#: On a failed task's copy: its priority. As a property, it would reorder the queue on RabbitMQ 4.
PRIORITY: Final = "clusterkit-failure-priority"
#: On an executor's calls: the name of their `call_values.Encoding`, which also applies to the results.
CALL_ENCODING: Final = "clusterkit-call-encoding"
#: On an executor's calls: an id under which the sender can cancel many messages at once.
CALL_SCOPE: Final = "clusterkit-call-scope"
#: On an executor's calls: the prefix of the keys of their large values. A sender without it is from 1.0.0rc4
#: or earlier, and can decode neither those, nor warnings, nor a result that refers to one object twice.
CALL_FOLDER: Final = "clusterkit-call-folder"
#: The only header of a message whose headers could not be decoded: the error.
UNREADABLE: Final = "clusterkit-unreadable"

#: The values that clusterkit writes; times are Unix times. A received message may hold anything.
Headers = TypedDict(
    "Headers",
    {
        "clusterkit-sent": float,
        "clusterkit-first-sent": float | None,
        "clusterkit-origin": float,
        "clusterkit-release": str,
        "clusterkit-deferred": int,
        "clusterkit-follows": bool,
        "clusterkit-entry": str,
        "clusterkit-copy-result": bool,
        "clusterkit-waiting-since": float,
        "clusterkit-turn": float,
        "clusterkit-deliveries": int,
        "clusterkit-redelivered": bool,
        "clusterkit-deaths": int,
        "clusterkit-failure": dict[str, str],
        "clusterkit-failure-priority": int,
        "clusterkit-call-encoding": str,
        "clusterkit-call-scope": str,
        "clusterkit-call-folder": str,
        "clusterkit-unreadable": str,
        "expires": None,  # Celery's header, which clusterkit only clears
    },
    total=False,
)

#: The headers of a call that is meant for the running release: if a node cannot run it, it fails at once.
NEVER_DEFERRED: Final[Headers] = {DEFERRED: 2**31 - 1}


def extended(headers: Mapping[str, Any] | None, own: Headers) -> dict[str, Any]:
    """Return a copy of a message's ``headers`` with those in ``own``, whose types mypy can check."""
    return {**(headers or {}), **own}
