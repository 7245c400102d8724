"""The control commands that clusterkit adds to Celery, and the replies of a worker node.

A node that lacks a command, as in degraded mode, replies with only the key ``error``.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final, NotRequired, TypedDict

if TYPE_CHECKING:
    from clusterkit.runtime.contract.calls import Call

#: Lists the calls that wait in a node, for a rollback. The reply is a `HeldCalls`.
CALLS_COMMAND: Final = "held_calls"
#: Reloads the paused queues. The reply is a `PauseState`.
PAUSES_COMMAND: Final = "sync_pauses"
#: Requeues the prefetched messages. The reply is a `Requeued`.
REQUEUE_COMMAND: Final = "requeue_waiting"
#: Reads the counters of new and old nodes at the same moment, for a rollout. The reply is an `Outcomes`.
OUTCOMES_COMMAND: Final = "task_outcomes"
#: Shortens the stop timeout of a node whose tasks hang, before a rollout removes it.
HURRY_COMMAND: Final = "shorten_stop_timeout"
#: Lists the running tasks. The reply is a `Running`.
RUNNING_COMMAND: Final = "running_tasks"
#: Samples a task's stack, for at most `LONGEST_PROFILE` seconds. The reply is a `Profile`.
STACK_COMMAND: Final = "task_stack"
LONGEST_PROFILE: Final = 60


class _Reply(TypedDict, total=False):
    error: str


class PauseState(_Reply, total=False):
    """A node's progress in pausing and resuming its ``queues``."""

    queues: list[str]
    paused: list[str]
    known: bool  # false until the node has read `paused` from the result store
    settling: list[str]  # the queues that the node has not finished pausing or resuming
    running: dict[str, int]  # tasks, by paused queue
    kept: dict[str, int]  # prefetched messages that could not be republished, by paused queue


class HeldCalls(_Reply, total=False):
    """A node's prefetched calls, and the later steps of its prefetched and running tasks."""

    calls: list[tuple[Call, int]]  # each with its number


class Requeued(_Reply, total=False):
    """The number of messages that a node has requeued."""

    ok: int


class Outcomes(_Reply, total=False):
    """A node's task counters since the start of its process ``pid``."""

    pid: int
    recent: int  # the starts in the last 15 s, at most 10 per task name
    tasks: dict[str, dict[str, int]]  # task name -> field of `Counts` -> runs
    example: str  # the latest error of the task and outcome in the command's arguments
    senders: dict[str, dict[str, dict[str, int]]]  # `task_counters.sender_of` -> its `tasks`
    processes: int  # the processes that run tasks
    # These two are empty unless the command's argument `compared` names the node.
    latest: dict[str, list[float | str]]  # by task, oldest first: the seconds of a success, or a bad outcome
    running: dict[str, list[float]]  # by task: the seconds since each of the oldest running tasks started


class Frame(TypedDict):
    """A line of a stack, in the function ``name``. No variable is included."""

    file: str
    line: int
    name: str
    source: str


def with_short_paths(traceback: str) -> str:
    """Return ``traceback`` with its files relative to site-packages, or to the app's folder in there."""
    return re.sub(r'(?<=File ")/[^"\n]*/site-packages/(app-(source|project)/)?', "", traceback)


def stack_text(frames: list[Frame]) -> str:
    """Return ``frames``, the outermost call first, in the format of a traceback."""
    text = "\n".join(
        f'  File "{frame["file"]}", line {frame["line"]}, in {frame["name"]}\n    {frame["source"]}'.rstrip()
        for frame in frames
    )
    return with_short_paths(text)


class Profile(_Reply, total=False):
    """The samples of a task's stack."""

    is_pending: bool  # the node is still sampling, and the other keys are missing
    frames: list[Frame]
    stacks: list[tuple[list[int], float]]  # indexes of `frames`, with their seconds; the most frequent first
    samples: int
    seconds: float  # of all samples, including rare stacks that `stacks` omits
    has_ended: bool


class RunningTask(TypedDict):
    """A task that has been running for ``seconds``."""

    id: str
    name: str
    queue: str
    started: float  # in Unix seconds on the node's clock; it tells runs with the same id apart
    seconds: float
    memory: int | None  # the RSS of its prefork process in KiB
    stack: NotRequired[list[Frame]]  # only in `counters.SOLO`


class Running(_Reply, total=False):
    """A node's longest-running tasks, and the number of all its running tasks."""

    tasks: list[RunningTask]
    total: int


class Leak(TypedDict):
    """A message that belonged to no task, and the Unix time at which it was requeued."""

    task: str
    id: str
    when: float


class Leaks(TypedDict, total=False):
    """The messages and pool slots that a node found without a task, and released."""

    messages: int
    slots: int
    last: list[Leak]


class Sizing(TypedDict, total=False):
    """The bounds of an autosizing node, the slots that it needs, and its size with a reason and Unix time."""

    min: int
    max: int
    target_wait: float
    dry_run: bool
    need: int
    size: int
    why: str
    since: float


class Degradation(TypedDict, total=False):
    """An untested Celery's version, and the guarantees that do not hold. Empty for a tested version."""

    celery: str
    suspended: list[str]


class FastPathUse(TypedDict):
    """The number of tasks that took the fast path, or a group commit, and why each excluded task cannot."""

    finished: int
    obstacles: dict[str, str]


class Stats(TypedDict, total=False):
    """The reply to ``inspect stats``: the keys of Celery that clusterkit reads, and those that it adds."""

    pool: dict[str, Any]  # differs by pool class
    prefetch_count: int
    total: dict[str, int]
    uptime: int
    clusterkit_degraded: Degradation
    clusterkit_export: str  # `NodeFile.digest` of an external node, or ""
    clusterkit_failed_safeguards: dict[str, str]  # `safeguards.failed`
    clusterkit_fast_path: FastPathUse
    clusterkit_group_commit: FastPathUse
    clusterkit_incompatible: dict[str, str]  # `Counters.recently_incompatible`
    clusterkit_pauses: PauseState
    clusterkit_replaced: dict[str, int]  # pool processes, by reason: `tasks`, `memory` or `died`
    clusterkit_sizing: Sizing
    clusterkit_start_errors: dict[str, tuple[str, str]]  # by receiver: its error, and its traceback
    clusterkit_stuck: Leaks


class ActiveQueue(TypedDict):
    """An entry of the reply to ``inspect active_queues``."""

    name: str


class ActiveTask(TypedDict):
    """An entry of the reply to ``inspect active`` or ``inspect reserved``."""

    id: str
    name: str
    time_start: float | None
    delivery_info: dict[str, Any]


class Replies(TypedDict, total=False):
    """The replies to Celery's ``inspect`` commands, by Celery node name."""

    stats: dict[str, Stats]
    active_queues: dict[str, list[ActiveQueue]]
    active: dict[str, list[ActiveTask]]
    reserved: dict[str, list[ActiveTask]]
    registered: dict[str, list[str]]
