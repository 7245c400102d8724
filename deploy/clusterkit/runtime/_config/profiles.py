"""What a queue's tasks are like, and how a worker node therefore runs them."""

from __future__ import annotations

import logging
import os
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal

from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from celery import Celery

#: Names the profile that a worker node runs with.
PROFILE_VARIABLE: Final = "CLUSTERKIT_PROFILE"
#: Set for a worker node that always takes what `prefetch_multiplier` says.
FIXED_VARIABLE: Final = "CLUSTERKIT_PREFETCH_FIXED"
#: Set for a worker node with `task_events: false`.
NO_EVENTS_VARIABLE: Final = "CLUSTERKIT_NO_TASK_EVENTS"
#: Has a worker node's `most_wait`, where the inventory says one.
WAIT_VARIABLE: Final = "CLUSTERKIT_MOST_WAIT"
#: Seconds of work that each process has in advance, and that a task waits behind a long one at most.
MOST_WAIT: Final = 0.1
#: Queues with a lower `delivery_limit` are taken from so: what a node took too much of goes back up to three
#: times, which counts, and as many deliveries have to be left for stops and dead processes.
LEAST_DELIVERY_LIMIT: Final = 6

Name = Literal["default", "latency", "throughput", "long-tasks"]


@dataclass(frozen=True)
class Profile:
    """How a worker node runs the tasks of its queues."""

    prefetch_multiplier: int
    """Messages taken from the broker per slot, unless the inventory says otherwise."""
    time_limit: int
    """Seconds after which a task is ended by force, unless the inventory says otherwise."""
    batch: int = 1
    """Tasks that go to a pool process together at most; 1: Celery's own way. Only prefork."""
    log_tasks: bool = True
    """Whether the log has a line for each task received and succeeded."""

    def takes_as_needed(self, pool: str, prefetch_multiplier: int) -> bool:
        """Whether a worker node of ``pool`` decides itself how many messages it takes (`worker.ahead`)."""
        return pool == "prefork" and self.batch > 1 and may_give_back(prefetch_multiplier)


def may_give_back(prefetch_multiplier: int) -> bool:
    """Whether this process's worker node gives back what waits at it: not if it was told to take more."""
    return prefetch_multiplier == 1 and FIXED_VARIABLE not in os.environ


PROFILES: Final[dict[Name, Profile]] = {
    # No task waits at a node for a long one before it: more is taken in advance only while tasks are short.
    "default": Profile(prefetch_multiplier=1, time_limit=3_600, batch=32),
    # docs/howto/speed.md has the figures. A minute, for the broker waits for all that a slot has taken: that
    # is an hour for 60 of them, as with `latency`, and a profile can change without a broker's restart.
    "throughput": Profile(prefetch_multiplier=60, time_limit=60, batch=32, log_tasks=False),
    "long-tasks": Profile(prefetch_multiplier=1, time_limit=86_400),
}
# The former name. Service definitions keep using it, because releases up to 0.2.0 know no other.
PROFILES["latency"] = PROFILES["default"]


def current() -> Profile:
    """Return the profile of this process's worker node.

    Raises:
        BadInputError: ``$CLUSTERKIT_PROFILE`` names none.
    """
    name: Any = os.environ.get(PROFILE_VARIABLE) or "default"
    try:
        return PROFILES[name]
    except KeyError:
        raise BadInputError(
            f"${PROFILE_VARIABLE} is {name!r}, which is no profile", next_step=f"one of {', '.join(PROFILES)}"
        ) from None


def most_wait() -> float:
    """Return the `most_wait` of this process's worker node, in seconds."""
    return float(os.environ.get(WAIT_VARIABLE, MOST_WAIT))


def apply(profile: Profile, app: Celery) -> None:
    """Have the tasks of ``app`` run quietly where the node or its ``profile`` says so; before the pool forks.

    Whoever watches may ask a node for events at any time (Flower does): each task itself sends none.
    """
    if NO_EVENTS_VARIABLE in os.environ:
        for task in app.tasks.values():
            task.send_events = False
    if not profile.log_tasks:
        for logger in ("celery.worker.strategy", "celery.app.trace"):
            logging.getLogger(logger).setLevel(logging.WARNING)
