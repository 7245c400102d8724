"""One step of the benchmark `history`, which prints its figures as JSON: `search|record TASKS FOLDER`.

This runs in the environment of the checkout that it measures.
"""

from __future__ import annotations

import contextlib
import json
import statistics
import sys
import tempfile
import time
import uuid
import zlib
from pathlib import Path
from typing import Any, Final

from clusterkit.runtime.contract import attempts
from clusterkit.runtime.monitor.history import queries
from clusterkit.runtime.monitor.history import writer as history_writer

_NAME, _NODE, _RELEASE = "shop.tasks.pay", "default@worker-1", "20270104-101500-1a2b3c"
#: Tasks per second, and so per transaction of the recorder.
_RATE: Final = 100
_SEARCHES: Final = 100


def _task_id(index: int) -> str:
    return str(uuid.uuid5(uuid.NAMESPACE_OID, str(index)))


def _customer(index: int) -> str:
    return f"customer{index}@example.org"


def _events(index: int, sent: float) -> list[dict[str, Any]]:
    """Return the announcement of a task, and the events of its node."""
    call = {"name": _NAME, "queue": "default", "args": repr((_customer(index), 42)), "kwargs": "{}"}
    waited, runtime = 0.004 + index % 97 / 7_000, 0.05 + index % 89 / 700
    ended: dict[str, Any] = {"result": "'done'", "runtime": runtime}
    attempt = attempts.Attempt(attempts.State.RECEIVED, _NODE, _RELEASE, sent=sent)
    received = attempt.to_event()
    attempt.state, attempt.started, attempt.waited = attempts.State.SUCCESS, sent + waited, waited
    attempt.runtime, attempt.cpu, attempt.memory = runtime, runtime / 5, 0 if index % 100 else 2**20
    ended |= attempt.to_event()
    shared = {"uuid": _task_id(index), "hostname": _NODE, "published": sent}
    return [
        shared | {"type": "task-sent", "timestamp": sent} | call,
        shared | {"type": "task-received", "timestamp": sent + 0.003} | call | received,
        shared | {"type": "task-started", "timestamp": sent + waited},
        shared | {"type": "task-succeeded", "timestamp": sent + waited + runtime + 0.001} | ended,
    ]


def _fill(path: Path, count: int, per_transaction: int) -> float:
    """Record ``count`` tasks. Return the CPU seconds for decoding and writing their events."""
    writer = history_writer.Writer(path)
    first = time.time() - count / _RATE
    heartbeat = {"type": "worker-heartbeat", "hostname": _NODE, "release": _RELEASE}
    seconds = 0.0
    with contextlib.closing(writer.database):
        for start in range(0, count, per_transaction):
            indexes = range(start, min(start + per_transaction, count))
            tasks = [_events(index, first + index / _RATE) for index in indexes]
            reported = [heartbeat, *(event for events in tasks for event in events[1:])]
            body = json.dumps([reported, [events[0] for events in tasks]])
            seconds -= time.process_time()
            with writer.database:
                writer.database.execute("BEGIN IMMEDIATE")
                writer.record(*json.loads(body))
            seconds += time.process_time()
    return seconds


def _record(count: int, folder: Path) -> dict[str, float]:
    with tempfile.TemporaryDirectory(dir=folder) as directory:
        return {
            "CPU time of recording a task, µs": 1e6 * _fill(Path(directory, "file"), count, _RATE) / count
        }


def _search(count: int, folder: Path) -> dict[str, float]:
    package = Path(str(history_writer.__file__)).parent
    sources = Path(__file__), package / "schema.py", package / "writer.py"
    path = folder / f"{count}-{zlib.crc32(b''.join(file.read_bytes() for file in sources)):x}.db"
    if not path.exists():
        with tempfile.TemporaryDirectory(dir=folder) as directory:
            _fill(Path(directory, "file"), count, 10 * _RATE)
            Path(directory, "file").rename(path)
    history = queries.History(path)
    figures = {"Tasks": count, "Bytes per task": path.stat().st_size / count}
    for title, sought in (("an argument", _customer), ("an id", _task_id)):
        seconds = []
        for index in range(0, count, count // _SEARCHES):
            began = time.perf_counter()
            tasks = history.search(queries.Filter(sought(index)))
            seconds.append(time.perf_counter() - began)
            if [task.id for task in tasks] != [_task_id(index)]:
                sys.exit(f"the search for {sought(index)} returned {tasks}")
        figures[f"Search for {title}, ms"] = 1_000 * statistics.median(seconds)
    return figures


if __name__ == "__main__":
    step = {"record": _record, "search": _search}[sys.argv[1]]
    sys.stdout.write(json.dumps(step(int(sys.argv[2]), Path(sys.argv[3]))))
