"""Answers the read-only commands of producers (`contract.inspection`). Nothing in a command is trusted."""

from __future__ import annotations

import contextlib
import re
from typing import Any, Final

from celery import Celery
from celery.utils.log import get_logger
from celery.worker import state
from kombu.exceptions import OperationalError

from clusterkit.runtime.contract.inspection import COMMANDS, REPLIES
from clusterkit.runtime.masking import hidden_arguments

logger = get_logger(__name__)

#: The keys of `stats` that a producer gets. The others describe the broker login, or come from any bootstep.
_STATS: Final = ("clock", "pid", "pool", "prefetch_count", "rusage", "total", "uptime")
#: Seconds for the broker to confirm a reply. The worker starts no task meanwhile.
_REPLY_TIMEOUT: Final = 5.0


def answer(node: Any, command: dict[str, Any]) -> None:
    """Execute ``command`` on the pidbox ``node`` if it is read-only, and send the reply or the refusal.

    Raises:
        Exception: the command is malformed, or the broker did not accept the reply.
    """
    method, key = command["method"], command["reply_key"]
    if not re.fullmatch("[0-9a-f]{32}", key):
        raise ValueError("the key for the reply is invalid")
    if command["destination"] and node.hostname not in command["destination"]:
        return
    allowed = COMMANDS.get(method, ())
    # Celery also sends the arguments that the caller has not set, with an empty value.
    arguments = {name: value for name, value in command["arguments"].items() if value or name in allowed}
    if method in COMMANDS and arguments.keys() <= set(allowed):
        if method != "ping":
            node.state.consumer.synchronize()
        reply = _without_secrets(node.state.app, method, node.handle(method, arguments))
    else:
        reply = {"error": f"a producer may not send {method!r} with the arguments {list(arguments)}"}
        logger.warning("control command refused: %.200s", reply["error"])
    with node.state.app.producer_or_acquire() as producer:
        options = {"exchange": REPLIES, "routing_key": key, "serializer": "json", "timeout": _REPLY_TIMEOUT}
        # The first attempt may find the pooled connection dead. No `retry`: the producer can declare a queue
        # that refuses every reply.
        with contextlib.suppress(OperationalError):
            producer.publish({node.hostname: reply}, **options)
            return
        producer.publish({node.hostname: reply}, **options)


def _without_secrets(app: Celery, method: str, reply: Any) -> Any:
    if method == "stats":
        return {name: reply[name] for name in _STATS if name in reply}
    if method in {"active", "reserved"}:
        return [_masked(app, task) for task in reply]
    if method == "scheduled":
        return [{**entry, "request": _masked(app, entry["request"])} for entry in reply]
    if method == "query_task":
        return {task_id: (status, _masked(app, task)) for task_id, (status, task) in reply.items()}
    return reply


def _masked(app: Celery, task: dict[str, Any]) -> dict[str, Any]:
    """Return the description of a ``task`` without the arguments that its sender has hidden."""
    request = state.requests.get(task["id"])
    shown: dict[str, Any] = {}
    for field in ("args", "kwargs"):
        if request is None or task[field] is not getattr(request, field):  # another message can reuse the id
            shown[field] = getattr(request, f"{field}repr", "(hidden)")
        elif (text := hidden_arguments.text(app, request.request_dict, field)) is not None:
            shown[field] = text
    return task | shown
