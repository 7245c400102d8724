"""Delays that Celery's delay queues can hold, whoever asks for them: a task, a name, a retry, a schedule.

kombu 5.7 writes a delay in seconds as 28 bits. It has an error for less than a second, and writes more than
28 bits as 29: such a task would run after half of its time, or less. Celery 5.7 leaves fractions of a second
out, for which the worker that gets the task holds it, and no other.
"""

from __future__ import annotations

import math
from typing import Final

from celery.app import base
from kombu.transport.native_delayed_delivery import MAX_NUMBER_OF_BITS_TO_USE, calculate_routing_key

from clusterkit.runtime.errors import BadInputError

#: Seconds: 8.5 years.
LONGEST: Final = 2**MAX_NUMBER_OF_BITS_TO_USE - 1


def bound() -> None:
    """Have Celery refuse or round others when it sends a task, in this process."""
    base.calculate_routing_key = _routing_key
    base.int = math.ceil  # that module makes nothing but these seconds whole


def _routing_key(seconds: int, routing_key: str) -> str:
    if seconds > LONGEST:
        raise BadInputError(
            f"a task cannot be delayed by {seconds:,} s: delay queues hold {LONGEST:,} s at most (8.5 years)",
            next_step="keep the date in a database, and have a schedule look for what is due",
        )
    return str(calculate_routing_key(max(seconds, 1), routing_key))
