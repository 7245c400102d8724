"""Benchmark a workload on each variant (a loop, threads, a Celery pool, ...), one variant at a time."""

import contextlib
import itertools
import json
import statistics
import time
from dataclasses import dataclass, field, replace
from typing import Final
lazy from collections.abc import Iterator, Sequence

lazy import psutil

from clusterkit.extras.compare import usage, workloads
from clusterkit.extras.compare.child import Child, ChildError
from clusterkit.extras.compare.measurements import Compared, Measurement
from clusterkit.extras.compare.variants import VARIANTS, Variant
from clusterkit.extras.comparison.app import AWAIT, CALL
from clusterkit.runtime.errors import TaskFailedError
lazy from clusterkit.extras.compare.workloads import Work
lazy from clusterkit.ops.common.progress import Progress
lazy from clusterkit.ops.inventory.model import Cluster

#: A round times out after this many seconds, or this multiple of the plain loop's time if that is longer.
_TIMEOUT, _TIMEOUT_FACTOR = 60.0, 10.0
#: Seconds allowed while the plain loop's time is still unknown.
_FIRST_TIMEOUT: Final = 600.0


@dataclass(frozen=True)
class Setting:
    """The benchmark options that are the same for the plain loop, threads, processes and Celery pools.

    `paths` lists the directories to add to `sys.path`, so that the user's function can be imported.
    """

    rounds: int
    cores: int
    concurrency: int | None
    paths: tuple[str, ...]
    cluster: Cluster


@dataclass(frozen=True)
class System:
    """A running system: the process that makes its calls, and the ids of its worker nodes and servers."""

    variant: Variant
    at_once: int
    child: Child
    nodes: list[int]
    servers: list[int]

    def own(self) -> list[psutil.Process]:
        """Return the calling process and the workers."""
        return [process for pid in (self.child.pid, *self.nodes) for process in usage.tree(pid)]

    def shared(self) -> list[psutil.Process]:
        """Return the processes of the broker and the result store."""
        return [process for pid in self.servers for process in usage.tree(pid)]


@dataclass
class _Trial:
    """One system on one workload: each round's measurements, and its error if it failed."""

    system: System
    calls: int
    seconds: list[float] = field(default_factory=list)
    queued: list[float] = field(default_factory=list)
    processor: list[float] = field(default_factory=list)
    server_processor: list[float] = field(default_factory=list)
    memory: int = 0
    digests: list[str] = field(default_factory=list)
    problem: str = ""


@contextlib.contextmanager
def started(variants: Sequence[Variant], setting: Setting) -> Iterator[list[System]]:
    """Start a process for each of `variants`, all at once, and yield the systems."""
    cluster, systems = setting.cluster, []
    with contextlib.ExitStack() as stack:
        for variant in variants:
            at_once = variant.at_once(setting.cores, setting.concurrency)
            job = {
                "variant": variant.name,
                "at_once": at_once,
                "paths": setting.paths,
                "client_file": str(cluster.state_dir / "client.json"),
                "task": AWAIT if variant.kind == "coroutines" else CALL,
            }
            child = stack.enter_context(Child("runner"))
            child.send(json.dumps(job))
            nodes = usage.of_node(cluster, variant.name) if variant.celery else []
            servers = usage.of_servers(cluster) if variant.celery else []
            systems.append(System(variant, at_once, child, nodes, servers))
        yield systems


def compare(work: Work, systems: Sequence[System], setting: Setting, progress: Progress) -> Compared:
    """Benchmark `work` on each of `systems`. Raise `TaskFailedError` if it fails in a plain loop."""
    progress.doing("warming up")
    trials = _warm_up(systems, work)
    plain = trials[0]
    start, foreign = time.monotonic(), usage.foreign_seconds(setting.cluster)
    for number in range(1, setting.rounds + 1):
        for trial in trials:
            progress.doing(f"round {number} of {setting.rounds}: {trial.system.variant.title}")
            _measure(trial, _round_timeout(plain))
        _check_baseline(plain, work)
    foreign = usage.foreign_seconds(setting.cluster) - foreign
    share = foreign / (setting.cores * (time.monotonic() - start))
    for trial in trials:
        _verify_results(trial, plain)
    _check_baseline(plain, work)
    return Compared(
        work.name, work.limit, work.what, tuple(map(_summarize, trials)), min(max(share, 0.0), 1.0)
    )


def sized(work: Work, setting: Setting) -> Work:
    """Return a copy of the workload with enough calls to run for about 1.5 s, based on a timed trial run.

    Raises:
        TaskFailedError: The workload's function failed in the trial run.
    """
    with started(VARIANTS[:1], setting) as systems:
        (trial,) = _warm_up(systems, work)
        _measure(trial, _FIRST_TIMEOUT)
        _check_baseline(trial, work)
        return work.filled(workloads.own_count(trial.seconds[0] / len(work.calls)))


def _warm_up(systems: Sequence[System], work: Work) -> list[_Trial]:
    trials = []
    for system in systems:  # nothing is timed, so all systems warm up at once
        calls = work.calls_for(system.at_once)
        system.child.send(f"warm {json.dumps([work.function, calls])}")
        trials.append(_Trial(system, len(calls)))
    for trial in trials:
        try:
            trial.system.child.reply(_FIRST_TIMEOUT)
        except ChildError as error:
            trial.problem = str(error)
    return trials


def _measure(trial: _Trial, timeout: float) -> None:
    if trial.problem:
        return
    try:
        shared = usage.processor_seconds(trial.system.shared())
        with usage.Usage(trial.system.own) as own:
            response = trial.system.child.request("run", timeout)
        shared = usage.processor_seconds(trial.system.shared()) - shared
    except ChildError as error:
        trial.problem = str(error)
        return
    trial.seconds.append(response["seconds"])
    trial.queued.append(response["queued"])
    trial.processor.append(own.seconds)
    trial.server_processor.append(max(shared, 0.0))
    trial.memory = max(trial.memory, own.peak)


def _round_timeout(plain: _Trial) -> float:
    return max(_TIMEOUT, _TIMEOUT_FACTOR * max(plain.seconds)) if plain.seconds else _FIRST_TIMEOUT


def _verify_results(trial: _Trial, plain: _Trial) -> None:
    if trial.problem:
        return
    try:
        trial.digests = trial.system.child.request("digests", _TIMEOUT)["digests"]
    except ChildError as error:
        trial.problem = f"cannot compare the results as JSON: {error}"
        return
    if len(trial.digests) != trial.calls:
        trial.problem = f"{len(trial.digests)} results of {trial.calls} calls"
        return
    pairs = zip(trial.digests, itertools.cycle(plain.digests))  # see `Work.calls_for`
    differ = [number for number, (own, expected) in enumerate(pairs) if own != expected]
    if differ:
        count = f"{len(differ)} of {trial.calls} results"
        trial.problem = f"{count} differ from the plain loop's, starting with call {differ[0] + 1}"


def _check_baseline(plain: _Trial, work: Work) -> None:
    if plain.problem:
        raise TaskFailedError(
            f"{work.function} failed when called directly, without Celery: {plain.problem}",
            next_step="fix the function or its arguments (ARGS), then run the comparison again",
        )


def _summarize(trial: _Trial) -> Measurement:
    variant, at_once, calls = trial.system.variant, trial.system.at_once, trial.calls
    result = Measurement(variant.name, variant.title, variant.kind, at_once, calls, problem=trial.problem)
    if not trial.seconds:
        return result
    return replace(
        result,
        seconds=statistics.median(trial.seconds),
        processor=statistics.median(trial.processor) / calls,
        servers=statistics.median(trial.server_processor) / calls,
        queued=statistics.median(trial.queued),
        memory=trial.memory,
        rates=tuple(calls / seconds for seconds in trial.seconds),
        processors=tuple(seconds / calls for seconds in trial.processor),
    )
