"""Builds a message whose argument is a long JSON text, such as the arrays of an executor's calls.

The JSON encoder takes 2 ms for each MB of a string, and `Maker` runs it twice if its template is old. The
message is therefore built with a placeholder, which the text then replaces.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from celery import uuid

from clusterkit.runtime.compat import internals
from clusterkit.runtime.contract import message_size, size_limits
from clusterkit.runtime.core.publish.frames import can_use_template

if TYPE_CHECKING:
    from collections.abc import Callable

    from clusterkit.runtime.core.publish.pipeline import Message

#: Characters from which the replacement is faster.
_LONG: Final = 2**16
_PLACEHOLDER: Final = uuid()


def message(task: Any, text: str, build: Callable[[str], Message]) -> Message:
    """Return ``build(text)``, a message of ``task``. ``text`` has only printable ASCII, as from `json.dumps`.

    Raises:
        MessageTooLargeError: the message exceeds the broker's limit.
    """
    # The app's own code, such as a receiver that signs messages, must see the real body.
    if len(text) < _LONG or not can_use_template(task.app, task) or internals.is_json_decoder_replaced():
        return build(text)
    built = build(_PLACEHOLDER)
    before, placeholder, after = built.body.partition(_PLACEHOLDER.encode())
    if not (placeholder and before.startswith(b"[[")):  # compressed
        return build(text)
    built.body = b"".join((before, text.encode().replace(b"\\", b"\\\\").replace(b'"', b'\\"'), after))
    message_size.check(built.body, task.name, size_limits.largest(task.app))
    return built
