"""Benchmark a workload on each variant (a loop, threads, a Celery pool, ...), one variant at a time."""

from __future__ import annotations

import contextlib
import json
import statistics
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

from clusterkit.extras.compare import usage, workloads
from clusterkit.extras.compare.child import Child, ChildError
from clusterkit.extras.compare.measurements import Compared, Measurement
from clusterkit.extras.compare.variants import VARIANTS, Variant
from clusterkit.extras.comparison.app import AWAIT, CALL
from clusterkit.runtime.errors import TaskFailedError

if TYPE_CHECKING:
    from collections.abc import Sequence

    import psutil

    from clusterkit.extras.compare.workloads import Work
    from clusterkit.ops.common.progress import Progress
    from clusterkit.ops.inventory.model import Cluster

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


@dataclass
class _Trial:
    """One system under benchmark: its processes, each round's measurements, and its error if it failed."""

    variant: Variant
    child: Child
    nodes: list[int]
    servers: list[int]
    seconds: list[float] = field(default_factory=list)
    queued: list[float] = field(default_factory=list)
    processor: list[float] = field(default_factory=list)
    server_processor: list[float] = field(default_factory=list)
    memory: int = 0
    digests: list[str] = field(default_factory=list)
    problem: str = ""

    def own(self) -> list[psutil.Process]:
        return [process for pid in (self.child.pid, *self.nodes) for process in usage.tree(pid)]

    def shared(self) -> list[psutil.Process]:
        return [process for pid in self.servers for process in usage.tree(pid)]


def compare(work: Work, variants: Sequence[Variant], setting: Setting, progress: Progress) -> Compared:
    """Benchmark `work` on each system in `variants`. Raise `TaskFailedError` if it fails in a plain loop."""
    with contextlib.ExitStack() as stack:
        trials = []
        for variant in variants:
            progress.doing(f"{variant.title}: warming up")
            trials.append(_prepare(variant, work, setting, stack))
        plain = trials[0]
        for number in range(1, setting.rounds + 1):
            for trial in trials:
                progress.doing(f"round {number} of {setting.rounds}: {trial.variant.title}")
                _measure(trial, _round_timeout(plain))
            _check_baseline(plain, work)
            progress.done(f"{work.name}, round {number} of {setting.rounds}")
        for trial in trials:
            _verify_results(trial, plain)
        _check_baseline(plain, work)
        measurements = tuple(_summarize(trial, work, setting) for trial in trials)
    return Compared(work.name, work.limit, work.what, measurements)


def sized(work: Work, setting: Setting) -> Work:
    """Return a copy of the workload with enough calls to run for about 1.5 s, based on a timed trial run.

    Raises:
        TaskFailedError: The workload's function failed in the trial run.
    """
    with contextlib.ExitStack() as stack:
        trial = _prepare(VARIANTS[0], work, setting, stack)
        _measure(trial, _FIRST_TIMEOUT)
        _check_baseline(trial, work)
        return work.filled(workloads.own_count(trial.seconds[0] / len(work.calls)))


def _prepare(variant: Variant, work: Work, setting: Setting, stack: contextlib.ExitStack) -> _Trial:
    child = stack.enter_context(Child("runner"))
    cluster = setting.cluster
    trial = _Trial(
        variant,
        child,
        usage.of_node(cluster, variant.name) if variant.celery else [],
        usage.of_servers(cluster) if variant.celery else [],
    )
    job = {
        "variant": variant.name,
        "function": work.function,
        "calls": work.calls,
        "at_once": variant.at_once(setting.cores, setting.concurrency),
        "paths": setting.paths,
        "client_file": str(cluster.state_dir / "client.json"),
        "task": AWAIT if variant.kind == "coroutines" else CALL,
    }
    child.send(json.dumps(job))
    try:
        child.request("warm", _FIRST_TIMEOUT)
    except ChildError as error:
        trial.problem = str(error)
    return trial


def _measure(trial: _Trial, timeout: float) -> None:
    if trial.problem:
        return
    try:
        shared = usage.processor_seconds(trial.shared())
        with usage.Usage(trial.own) as own:
            response = trial.child.request("run", timeout)
        shared = usage.processor_seconds(trial.shared()) - shared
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
        trial.digests = trial.child.request("digests", _TIMEOUT)["digests"]
    except ChildError as error:
        trial.problem = f"cannot compare the results as JSON: {error}"
        return
    if len(trial.digests) != len(plain.digests):
        trial.problem = f"{len(trial.digests)} results, not the plain loop's {len(plain.digests)}"
        return
    pairs = zip(trial.digests, plain.digests, strict=True)
    differ = [number for number, (own, expected) in enumerate(pairs) if own != expected]
    if differ:
        count = f"{len(differ)} of {len(plain.digests)} results"
        trial.problem = f"{count} differ from the plain loop's, starting with call {differ[0] + 1}"


def _check_baseline(plain: _Trial, work: Work) -> None:
    if plain.problem:
        raise TaskFailedError(
            f"{work.function} failed when called directly, without Celery: {plain.problem}",
            next_step="fix the function or its arguments (ARGS), then run the comparison again",
        )


def _summarize(trial: _Trial, work: Work, setting: Setting) -> Measurement:
    variant, calls = trial.variant, len(work.calls)
    at_once = variant.at_once(setting.cores, setting.concurrency)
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
    )
