"""The control commands that list a node's running tasks and sample a task's stack.

A thread of the operating system takes the samples, so the node keeps working, and the sampled greenlet or
coroutine need not yield. The caller repeats its command until the samples are ready.
"""

from __future__ import annotations

import contextlib
import functools
import json
import time
from collections import defaultdict
from typing import TYPE_CHECKING, Any, Final

from celery.worker.control import inspect_command
from celery.worker.state import active_requests
from redis.exceptions import RedisError

from clusterkit.runtime.compat import versions
from clusterkit.runtime.compat.internals import snapshot
from clusterkit.runtime.compat.profiling import pool_probes, stacks
from clusterkit.runtime.compat.worker import green_pools
from clusterkit.runtime.contract import counters
from clusterkit.runtime.contract.queues import named
from clusterkit.runtime.contract.replies import LONGEST_PROFILE, RUNNING_COMMAND, STACK_COMMAND

if TYPE_CHECKING:
    from collections.abc import Mapping

    from clusterkit.runtime.contract.replies import Profile, Running, RunningTask
    from clusterkit.runtime.worker.protocols import ControlState, PoolOwner

#: Seconds: between samples, that a command waits for a single stack, and that a missing stack is retried.
_INTERVAL, _PROMPT, _TIMEOUT = 0.02, 0.02, 5.0
#: The limits of a reply, and of the samplers that run at once.
_MAX_TASKS, _MAX_STACKS, _MAX_SAMPLERS = 1_000, 500, 4
#: Seconds for which the record of a solo node is valid.
_SOLO_KEPT: Final = 5
#: The caller's key -> its sampler.
_samplers: Final[dict[str, _Sampler]] = {}


@inspect_command(name=RUNNING_COMMAND, visible=False)  # type: ignore[untyped-decorator]
def running_tasks(_state: object, prefix: str = "", **_: Any) -> Running:
    """Return the running tasks whose ids start with ``prefix``, longest first, without their arguments."""
    now = time.time()
    tasks: list[RunningTask] = [
        {
            "id": request.id,
            "name": request.name,
            "queue": named(request.delivery_info) or "",
            "started": request.time_start or now,
            "seconds": round(now - (request.time_start or now), 1),
            "memory": pool_probes.sizes.get(request.worker_pid),
        }
        for request in snapshot(active_requests)
        if request.id.startswith(prefix)
    ]
    return {"tasks": sorted(tasks, key=lambda task: task["started"])[:_MAX_TASKS], "total": len(tasks)}


@inspect_command(name=STACK_COMMAND, visible=False)  # type: ignore[untyped-decorator]
def task_stack(
    state: ControlState[PoolOwner], task_id: str, started: float, key: str, seconds: float, **_: Any
) -> Profile:
    """Sample a run's stack for ``seconds``, or once. Return `is_pending` until that is done for ``key``."""
    if versions.DEGRADED:
        return {"error": "stacks cannot be read in degraded mode"}
    for abandoned in [name for name, sampler in _samplers.items() if sampler.expires < time.monotonic()]:
        del _samplers[abandoned]
    if key not in _samplers:
        runs = (
            request
            for request in snapshot(active_requests)
            if (request.id, request.time_start) == (task_id, started)
        )
        request = next(runs, None)
        if request is None:
            return {"error": "the task has just finished"}
        if sum(sampler.busy.locked() for sampler in _samplers.values()) >= _MAX_SAMPLERS:
            return {"error": f"the node is already sampling {_MAX_SAMPLERS} tasks"}
        _samplers[key] = _Sampler(request, state.consumer.pool, min(seconds, LONGEST_PROFILE))
    if not _samplers[key].busy.acquire(timeout=_PROMPT):
        return {"is_pending": True}
    return _samplers.pop(key).profile


def report_solo(store: Any, node: str) -> None:
    """Store the task and stack of a solo ``node``, which answers no command while it runs a task."""
    running = running_tasks(None)
    for task in running["tasks"]:
        task["stack"] = [stacks.described(line) for line in stacks.Reader(task["id"]).read()]
    with contextlib.suppress(RedisError, OSError):  # the node's next report logs it
        store.set(counters.SOLO + node, json.dumps(running), ex=_SOLO_KEPT)


class _Sampler:
    """Samples the stack of ``request`` in a new thread, and releases ``busy`` once ``profile`` is set."""

    def __init__(self, request: Any, pool: Any, seconds: float) -> None:
        self.profile: Profile = {"error": "the sampler failed; see the node's log"}
        self.expires = time.monotonic() + seconds + LONGEST_PROFILE
        probe = pool_probes.probes.get(request.worker_pid) if pool.uses_semaphore else None
        greenlet = green_pools.greenlet_of(pool, request.worker_pid) if pool.is_green else None
        reader = stacks.Reader(request.id, greenlet, request.request_dict)
        read = functools.partial(probe.read, request.id) if probe else reader.read
        self.busy = stacks.new_lock()
        self.busy.acquire()
        stacks.start_thread(self._run, request, read, seconds, stacks.native(time, "sleep"))

    def _run(self, request: Any, read: Any, seconds: float, sleep: Any) -> None:
        weights: dict[tuple[stacks.Line, ...], float] = defaultdict(float)
        started = last = time.monotonic()
        samples = 0
        try:
            while is_running := request in active_requests:
                lines, now = read(), time.monotonic()
                if lines:  # weighted by time, because a sample can wait for the GIL
                    weights[tuple(lines)] += now - last
                    samples += 1
                last = now
                if now - started >= (seconds if samples else seconds + _TIMEOUT):
                    break
                sleep(_INTERVAL)
            if samples:
                self.profile = _profile(weights, samples)
                self.profile["has_ended"] = not is_running
            elif is_running:
                self.profile = {"error": "its process does not answer; C code may hold the GIL"}
            else:
                self.profile = {"error": "the task has just finished"}
        finally:
            self.busy.release()


def _profile(weights: Mapping[tuple[stacks.Line, ...], float], samples: int) -> Profile:
    indexes: dict[stacks.Line, int] = {}
    kept = [
        ([indexes.setdefault(line, len(indexes)) for line in stack], weights[stack])
        for stack in sorted(weights, key=weights.__getitem__, reverse=True)[:_MAX_STACKS]
    ]
    frames = [stacks.described(line) for line in indexes]
    return {"frames": frames, "stacks": kept, "samples": samples, "seconds": sum(weights.values())}
