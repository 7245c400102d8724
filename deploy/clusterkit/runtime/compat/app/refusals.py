"""Makes py-amqp's errors name the inventory key that grants a queue or an exchange.

Exports for stock Celery have a copy of this module (`loader`).
"""

from __future__ import annotations

from typing import Any

from amqp import channel, exceptions

from clusterkit.runtime.contract import app_queues


def patch_access_refused() -> None:
    """Add advice to the text of a channel's ``AccessRefused``. The exception keeps its class."""

    def error_for_code(code: int, text: Any, *args: Any) -> Any:
        is_refusal = code == exceptions.AccessRefused.code and isinstance(text, str)
        return exceptions.error_for_code(code, app_queues.explained(text) if is_refusal else text, *args)

    channel.error_for_code = error_for_code
