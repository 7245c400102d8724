"""The benchmarked systems: their publishers, workers and delivery guarantees."""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Final, Literal

import psutil

from tests.benchmarks.scene import Place, Scene

#: noop: empty tasks. nap: sleep 10 ms.
Kind = Literal["noop", "nap"]
#: Concurrency per process for tasks that sleep.
WAITING: Final[dict[Kind, int]] = {"nap": 100}

Workers = Callable[[Scene, Kind], AbstractContextManager[list[psutil.Process]]]


@dataclass(frozen=True)
class System:
    """One way to publish tasks and run them."""

    name: str
    module: str
    """The `benchwork` module that defines the tasks and the publisher."""
    publishes: str
    """The publisher's guarantees."""
    runs: str
    """The workers' guarantees. Empty if only the publisher is measured."""
    workers: Workers
    way: str = ""
    """The publishing mode, which the module interprets."""
    pipelined: bool = False
    """Whether many publishes are in flight at once. Such publishers are given more messages."""
    queue: str = ""
    """The queue for all kinds of task. If empty, the system or the kind determines the queue."""

    @property
    def environment(self) -> dict[str, str]:
        """Return the publisher's environment variables."""
        return {"BENCH_WAY": self.way, "BENCH_QUEUE": self.queue}

    def place(self, kind: Kind) -> Place:
        """Return the queue for tasks of this kind."""
        if self.module == "benchwork.kit":
            return Place(self.queue or _KIT_QUEUES[kind], peers=False)
        return Place(self.queue or _PEER_QUEUES[self.module])


_KIT_QUEUES: Final[dict[Kind, str]] = {"noop": "drain", "nap": "waits"}
_KIT_NODES: Final[dict[Kind, tuple[str, ...]]] = {"noop": ("drain",), "nap": ("waits-1", "waits-2")}
_PEER_QUEUES: Final = {
    "benchwork.stock": "celery",
    "benchwork.dramatiq_tasks": "dramatiq",
    "benchwork.taskiq_tasks": "taskiq",
    "benchwork.raw": "raw",
}


def _kit(scene: Scene, kind: Kind) -> AbstractContextManager[list[psutil.Process]]:
    return scene.nodes(*_KIT_NODES[kind])


def _node(name: str, scene: Scene, kind: Kind) -> AbstractContextManager[list[psutil.Process]]:
    del kind
    return scene.nodes(name)


def _stock(scene: Scene, kind: Kind, *options: str) -> AbstractContextManager[list[psutil.Process]]:
    worker = ("celery", "--app", "benchwork.stock", "worker", *options)
    if kind not in WAITING:
        return scene.processes((*worker, "--concurrency", str(scene.cores)))
    green = ("--pool", "gevent", "--concurrency", str(WAITING[kind]))
    return scene.processes(*((*worker, *green, "--hostname", f"{n}@bench") for n in range(scene.cores)))


def _no_heartbeat(scene: Scene, kind: Kind) -> AbstractContextManager[list[psutil.Process]]:
    return _stock(scene, kind, "--without-gossip", "--without-mingle", "--without-heartbeat")


def _stock_tuned(scene: Scene, kind: Kind) -> AbstractContextManager[list[psutil.Process]]:
    del kind
    worker = ("celery", "--app", "benchwork.stock", "worker", "--concurrency", str(scene.cores))
    return scene.processes(worker, BENCH_WAY="tuned")


def _dramatiq(
    scene: Scene, kind: Kind, /, **environment: str
) -> AbstractContextManager[list[psutil.Process]]:
    threads = {"noop": 8, **WAITING}[kind]
    return scene.processes(
        (
            "dramatiq",
            "benchwork.dramatiq_tasks",
            "--processes",
            str(scene.cores),
            "--threads",
            str(threads),
        ),
        **environment,
    )


def _taskiq(scene: Scene, kind: Kind) -> AbstractContextManager[list[psutil.Process]]:
    at_once = {"noop": 100, **WAITING}[kind]
    return scene.processes(
        (
            *("taskiq", "worker", "benchwork.taskiq_tasks:broker", "--workers", str(scene.cores)),
            *("--max-async-tasks", str(at_once), "--max-threadpool-threads", "1", "--log-level", "WARNING"),
        ),
        BENCH_PREFETCH=str(at_once),
    )


def _raw(scene: Scene, kind: Kind) -> AbstractContextManager[list[psutil.Process]]:
    del kind
    return scene.processes(*[("python", "-m", "benchwork.raw")] * scene.cores)


_LATE: Final = "late ack, redelivered if the worker dies"
_KIT_RUNS: Final = f"{_LATE}, dead-lettered after 20 redeliveries"
_STOCK_RUNS: Final = "early ack, lost if the worker dies"

KIT: Final = System(
    "kit", "benchwork.kit", "confirmed, `mandatory`, 1,000 in flight", _KIT_RUNS, _kit, pipelined=True
)
KIT_EACH: Final = System(
    "kit, apply_async", "benchwork.kit", "confirmed, `mandatory`, one at a time", "", _kit, "each"
)
KIT_THREADS: Final = System(
    "kit, apply_async, 8 threads",
    "benchwork.kit",
    "confirmed, `mandatory`, one at a time per thread",
    "",
    _kit,
    "threads",
)
#: clusterkit with default settings.
KIT_DEFAULT: Final = replace(KIT, workers=functools.partial(_node, "steady"), queue="steady")
CELERY: Final = System("Celery", "benchwork.stock", "not confirmed", _STOCK_RUNS, _stock)
CELERY_NO_HEARTBEAT: Final = System(
    "Celery, no heartbeat",
    "benchwork.stock",
    "not confirmed",
    f"{_STOCK_RUNS}; invisible to Flower",
    _no_heartbeat,
)
CELERY_TUNED: Final = System("Celery, tuned", "benchwork.stock", "not confirmed", _LATE, _stock_tuned)
CELERY_CONFIRMS: Final = System(
    "Celery, confirm_publish", "benchwork.stock", "confirmed, one at a time", "", _stock, "confirms"
)
CELERY_THREADS: Final = System(
    "Celery, confirm_publish, 8 threads",
    "benchwork.stock",
    "confirmed, one at a time per thread",
    "",
    _stock,
    "threads",
)
DRAMATIQ: Final = System("dramatiq", "benchwork.dramatiq_tasks", "not confirmed", _LATE, _dramatiq)
DRAMATIQ_TUNED: Final = replace(
    DRAMATIQ, name="dramatiq, tuned", workers=functools.partial(_dramatiq, dramatiq_queue_prefetch="100")
)
DRAMATIQ_CONFIRMS: Final = System(
    "dramatiq, confirm_delivery",
    "benchwork.dramatiq_tasks",
    "confirmed, `mandatory`, one at a time",
    "",
    _dramatiq,
    "confirms",
)
TASKIQ: Final = System("taskiq", "benchwork.taskiq_tasks", "confirmed, one at a time", _LATE, _taskiq)
TASKIQ_TOGETHER: Final = System(
    "taskiq, 1,000 at a time",
    "benchwork.taskiq_tasks",
    "confirmed, 1,000 in flight",
    _LATE,
    _taskiq,
    "together",
    pipelined=True,
)
RAW: Final = System(
    "raw py-amqp",
    "benchwork.raw",
    "confirmed, `mandatory`, 1,000 in flight",
    f"{_LATE}; no task framework",
    _raw,
    pipelined=True,
)
