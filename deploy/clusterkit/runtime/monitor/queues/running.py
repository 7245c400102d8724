"""Lists the running tasks and reads their stacks, for `clusterkit task` and the Stack page."""

from __future__ import annotations

import json
import time
import uuid
from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Any, Final

from amqp.exceptions import AMQPError
from kombu.exceptions import OperationalError

from clusterkit.runtime.contract import counters
from clusterkit.runtime.contract.replies import RUNNING_COMMAND, STACK_COMMAND
from clusterkit.runtime.core.store import node_reports
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError
from clusterkit.runtime.monitor import task_ids

if TYPE_CHECKING:
    from celery import Celery

    from clusterkit.runtime.contract.replies import Frame, Profile, Running

Json = dict[str, Any]
#: Seconds: for a reply, between polls of a sampler, and between the records of a solo node.
TIMEOUT, _POLL, _SOLO_INTERVAL = 5.0, 0.2, 0.5
_BUSIEST: Final = 15
_STATUS: Final = "check clusterkit status"
NO_REPORTS: Final = "no worker node has reported to the result store in the last minute"
_SILENT: Final = "does not answer: it is stopping or down"
#: Pool -> what else keeps a node from answering.
_BLOCKED: Final = {
    **dict.fromkeys(("gevent", "eventlet"), ", or a task does not yield"),
    **dict.fromkeys(("threads", "asyncio", "solo"), ", or C code holds the GIL"),
}


def read(app: Celery, store: Any, prefix: str = "") -> Json:
    """Return the running `tasks` whose ids start with ``prefix``, longest first, and their `total`.

    `unknown` has a sentence for each node whose tasks are missing.

    Raises:
        ClusterUnreachableError: the broker does not answer.
    """
    pools = {node: report.pool for node, report in node_reports.read(store).items() if not report.final}
    asked = [node for node, pool in pools.items() if pool != "solo"]
    replies: dict[str, Running] = _ask(app, RUNNING_COMMAND, asked, prefix=prefix) if asked else {}
    tasks: list[Json] = []
    total, unknown = 0, [] if pools else [NO_REPORTS]
    for node, pool in sorted(pools.items()):
        reply = _of_solo(store, node) if pool == "solo" else replies.get(node, {})
        if "tasks" not in reply:
            why = "cannot list its tasks" if reply else _SILENT + _BLOCKED.get(pool, "")
            unknown.append(f"worker node {node} {why}")
        total += reply.get("total", 0)
        tasks += [{**task, "node": node, "pool": pool} for task in reply.get("tasks", ())]
    return {"tasks": sorted(tasks, key=lambda task: -task["seconds"]), "total": total, "unknown": unknown}


def stack(app: Celery, store: Any, task_id: str, seconds: float = 0) -> Json:
    """Return a running task with its `stack`. ``task_id`` may be shortened. Of several runs, take the oldest.

    After sampling for ``seconds``, `stack` is the most frequent one, and `busiest` has the lines with their
    shares of the time: as the innermost line (`own`), and with their calls (`total`).

    Raises:
        BadInputError: no node runs the task.
        ClusterUnreachableError: a node that may run the task does not answer, or cannot read the stack.
    """
    report = read(app, store, task_id)
    task_id = task_ids.expand(task_id, (task["id"] for task in report["tasks"]))
    runs = [task for task in report["tasks"] if task["id"] == task_id]
    if not runs and report["unknown"]:
        raise ClusterUnreachableError(
            f"task {task_id} was not found, but {'; '.join(report['unknown'])}", next_step=_STATUS
        )
    if not runs:
        raise BadInputError(f"task {task_id} is not running", next_step="see clusterkit task list")
    task: Json = runs[0]
    profile = _sample_solo(store, task, seconds) if task["pool"] == "solo" else _sample(app, task, seconds)
    if "stacks" not in profile:
        raise ClusterUnreachableError(
            f"worker node {task['node']} has no stack of task {task_id}: {profile.get('error', 'no reply')}",
            next_step="check clusterkit task list, and try again",
        )
    notes = ["The task ended during the sampling."] if profile.get("has_ended") else []
    notes += (
        f"Another run has the same ID: {run['name']} has run for {run['seconds']:,.0f} s on {run['node']}."
        for run in runs[1:]
    )
    return task | {
        "stack": [profile["frames"][index] for index in profile["stacks"][0][0]],
        "busiest": _busiest(profile) if seconds else [],
        "notes": notes,
        "profile": profile,
    }


def speedscope(task: Json) -> str:
    """Return the samples of `stack` in the format of https://www.speedscope.app/file-format-schema.json."""
    profile: Profile = task["profile"]
    weights = [seconds for _, seconds in profile["stacks"]]
    sampled = {"type": "sampled", "name": f"{task['name']}[{task['id']}]", "unit": "seconds"}
    data = {"samples": [indexes for indexes, _ in profile["stacks"]], "weights": weights}
    frames = [
        {"name": f"{frame['name']}:{frame['line']}", "file": frame["file"], "line": frame["line"]}
        for frame in profile["frames"]
    ]
    return json.dumps(
        {
            "$schema": "https://www.speedscope.app/file-format-schema.json",
            "shared": {"frames": frames},
            "profiles": [{**sampled, **data, "startValue": 0, "endValue": sum(weights)}],
        }
    )


def _ask(app: Celery, command: str, nodes: list[str], **arguments: Any) -> dict[str, Any]:
    try:
        replies: Any = app.control.broadcast(command, arguments, nodes, reply=True, timeout=TIMEOUT)
    except (OSError, AMQPError, OperationalError) as error:
        raise ClusterUnreachableError(
            f"the broker is not responding: {error!r}", next_step=_STATUS
        ) from error
    return {node: reply for answer in replies or () for node, reply in answer.items()}


def _sample(app: Celery, task: Json, seconds: float) -> Profile:
    arguments = {
        "task_id": task["id"],
        "started": task["started"],
        "key": uuid.uuid4().hex,
        "seconds": seconds,
    }
    done_at = time.monotonic() + seconds
    while True:
        reply: Profile = _ask(app, STACK_COMMAND, [task["node"]], **arguments).get(task["node"], {})
        if not reply.get("is_pending"):
            return reply
        time.sleep(min(max(done_at - time.monotonic(), _POLL), 10 * _POLL))


def _of_solo(store: Any, node: str) -> Running:
    running: Running = json.loads(store.get(counters.SOLO + node) or "{}")
    return running


def _sample_solo(store: Any, task: Json, seconds: float) -> Profile:
    """Collect the stacks that a solo node stores twice a second."""
    frames: list[Frame] = []
    samples: list[tuple[int, ...]] = []
    for number in range(max(round(seconds / _SOLO_INTERVAL), 1)):
        time.sleep(_SOLO_INTERVAL if number else 0)
        for solo_task in _of_solo(store, task["node"]).get("tasks", ()):
            if (solo_task["id"], solo_task["started"]) == (task["id"], task["started"]) and solo_task.get(
                "stack"
            ):
                frames += (frame for frame in solo_task["stack"] if frame not in frames)
                samples.append(tuple(map(frames.index, solo_task["stack"])))
    if not samples:
        return {"error": "the task has finished, or the node runs in degraded mode"}
    stacks = [(list(location), count * _SOLO_INTERVAL) for location, count in Counter(samples).most_common()]
    return {
        "frames": frames,
        "stacks": stacks,
        "samples": len(samples),
        "seconds": len(samples) * _SOLO_INTERVAL,
    }


def _busiest(profile: Profile) -> list[Json]:
    own, total = defaultdict[int, float](float), defaultdict[int, float](float)
    for indexes, seconds in profile["stacks"]:
        share = seconds / (profile["seconds"] or 1)
        own[indexes[-1]] += share
        for index in set(indexes):
            total[index] += share
    return [
        {**profile["frames"][index], "own": round(own[index], 3), "total": round(total[index], 3)}
        for index in sorted(total, key=lambda index: (-own[index], -total[index]))[:_BUSIEST]
    ]
