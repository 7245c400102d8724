"""Queue profiles: presets for how a worker node prefetches, batches, limits and logs tasks."""

from __future__ import annotations

import logging
import os
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal

from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from celery import Celery

PROFILE_VARIABLE: Final = "CLUSTERKIT_PROFILE"
#: Set if the node must prefetch exactly `prefetch_multiplier` messages per slot.
FIXED_VARIABLE: Final = "CLUSTERKIT_PREFETCH_FIXED"
#: The highest multiplier to which the node may raise its prefetch.
MAX_PREFETCH_VARIABLE: Final = "CLUSTERKIT_PREFETCH_MAX"
#: That limit for an app that uses priorities, which order no prefetched tasks. It is Celery's default.
PRIORITY_PREFETCH: Final = 4
#: Set for a worker node with `task_events: false`.
NO_EVENTS_VARIABLE: Final = "CLUSTERKIT_NO_TASK_EVENTS"
#: The number of GPUs that the processes of a prefork node share.
GPUS_VARIABLE: Final = "CLUSTERKIT_GPUS"
#: Time limit -> the pools that enforce it for plain functions, as on stock Celery 5.7. For async tasks,
#: `worker.execute.coroutines` enforces both limits on the other pools that can run them.
ENFORCING_POOLS: Final = {"time_limit": ("prefork", "gevent"), "soft_time_limit": ("prefork",)}
#: Utilization of slots or CPU cores from which autosizing and `worker tune` count a worker as saturated.
FULL: Final = 0.9
#: Fraction of the available memory that additional processes may use.
MEMORY_SHARE: Final = 0.8
#: The node's `max_wait`, if the inventory sets it.
WAIT_VARIABLE: Final = "CLUSTERKIT_MAX_WAIT"
#: Seconds for which the node can hold a message without exceeding RabbitMQ's consumer timeout.
HOLD_VARIABLE: Final = "CLUSTERKIT_LONGEST_HOLD"
#: The lowest value: RabbitMQ's default timeout of 30 minutes, less the deployment's margin of 5 minutes.
MIN_HOLD: Final = 1_500
#: Seconds for which a drain or an alert waits for a task that has no time limit.
LONG_TASK: Final = 3_600
#: Default `max_wait`: the seconds of work prefetched per process, and the longest wait behind a long task.
DEFAULT_MAX_WAIT: Final = 0.1
#: A queue with a lower `delivery_limit` gets a fixed prefetch. Excess prefetch is requeued up to three times,
#: which counts as deliveries, and three more must remain for shutdowns and crashes.
MIN_DELIVERY_LIMIT: Final = 6

Name = Literal["default", "throughput", "long-tasks"]


@dataclass(frozen=True)
class Profile:
    """A named preset of worker settings: prefetch, time limit, batch size and task logging."""

    prefetch_multiplier: int
    """Messages prefetched per slot. The inventory can override it."""
    time_limit: int | None
    """The hard time limit in seconds, if any. The inventory can override it."""
    batch: int = 1
    """The most tasks sent to a prefork process at once; 1 turns batching off."""
    log_tasks: bool = True
    """Whether to log each task that is received or succeeds."""

    def adapts_prefetch(self, pool: str, prefetch_multiplier: int) -> bool:
        """Return whether a worker with these settings adapts its prefetch count to the task duration."""
        return pool == "prefork" and self.batch > 1 and may_requeue_prefetched(prefetch_multiplier)


def may_requeue_prefetched(prefetch_multiplier: int) -> bool:
    """Return whether this worker may requeue prefetched messages, so that other workers can run them.

    It may not if the user has chosen how much to prefetch, with a fixed prefetch count or with a
    ``prefetch_multiplier`` other than 1.
    """
    return prefetch_multiplier == 1 and FIXED_VARIABLE not in os.environ


PROFILES: Final[dict[Name, Profile]] = {
    # Prefetches more only while tasks are short, so that no task waits behind a long one.
    "default": Profile(prefetch_multiplier=1, time_limit=None, batch=128),
    # The consumer timeout must cover all of a slot's prefetched tasks.
    "throughput": Profile(prefetch_multiplier=60, time_limit=60, batch=128, log_tasks=False),
    "long-tasks": Profile(prefetch_multiplier=1, time_limit=86_400),
}


def current() -> Profile:
    """Return the profile that ``$CLUSTERKIT_PROFILE`` names, or raise `BadInputError`."""
    name: Any = os.environ.get(PROFILE_VARIABLE) or "default"
    try:
        return PROFILES[name]
    except KeyError:
        raise BadInputError(
            f"${PROFILE_VARIABLE} is {name!r}, which is not a known queue profile",
            next_step=f"set it to one of {', '.join(PROFILES)}",
        ) from None


def max_wait() -> float:
    """Return the `max_wait` setting: the longest that a prefetched task should wait to start, in seconds."""
    return float(os.environ.get(WAIT_VARIABLE, DEFAULT_MAX_WAIT))


def longest_hold() -> float:
    """Return the age in seconds below which a delivered message cannot have exceeded the consumer timeout."""
    return float(os.environ.get(HOLD_VARIABLE, MIN_HOLD))


def apply(profile: Profile, app: Celery) -> None:
    """Turn off the worker's per-task logging and task events, if so configured. Call before the pool forks.

    Logging follows ``profile.log_tasks``. If ``$CLUSTERKIT_NO_TASK_EVENTS`` is set, every task gets
    ``send_events = False``. Unlike the worker-wide setting, that cannot be turned back on by Flower.
    """
    if NO_EVENTS_VARIABLE in os.environ:
        for task in app.tasks.values():
            task.send_events = False
    if not profile.log_tasks:
        for logger in ("celery.worker.strategy", "celery.app.trace"):
            logging.getLogger(logger).setLevel(logging.WARNING)
