"""Run the benchmark: start a cluster for the Celery pools, measure each workload, and write the report."""

import contextlib
import json
import os
import sysconfig
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final
lazy from collections.abc import Callable, Iterator, Sequence

lazy from rich.console import Console

from clusterkit.extras.compare import Selection, measure, report, summary, usage, workloads
from clusterkit.extras.compare.child import Child, ChildError
from clusterkit.extras.compare.measurements import Compared, Comparison, machine
from clusterkit.extras.compare.variants import chosen
from clusterkit.extras.comparison import app as comparison_app
from clusterkit.extras.comparison import calls as comparison
from clusterkit.ops.common.errors import ComparisonError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.common.signals import signals_interrupt
from clusterkit.ops.operations.deploy import down, restart, up
from clusterkit.ops.remote import session
from clusterkit.runtime.errors import BadInputError
lazy from clusterkit.extras.compare.workloads import Work
lazy from clusterkit.ops.inventory.model import Cluster

#: The app that a comparison cluster must run.
APP: Final = "clusterkit.extras.comparison.app:app"
#: Seconds to wait for the test site to start.
_SITE_START: Final = 30.0


@dataclass(frozen=True)
class Wanted:
    """The options of `clusterkit compare`. `function` and `arguments` (JSON) define a custom workload."""

    selection: Selection = "all"
    names: tuple[str, ...] = ()
    rounds: int = 3
    calls: int | None = None
    concurrency: int | None = None
    function: str = ""
    arguments: str = "[]"
    keep: bool = False


def run(
    cluster: Cluster, wanted: Wanted, console: Console, show: Callable[[Compared], None]
) -> tuple[Comparison, Path]:
    """Run the comparison, write its report, and return the results and the report's directory.

    ``show`` gets each workload's results as soon as they are measured.

    Raises:
        BadInputError: An option is invalid.
        ComparisonError: The test website of the crawl workload did not start.
        TaskFailedError: The function failed in the plain loop.
        PreflightError, ReleaseError, DeployError, ClusterUnhealthyError: The cluster did not start.
    """
    _check_cluster(cluster)
    variants = chosen(wanted.names)
    paths = _paths()
    comparison.add_paths(paths)
    custom = [workloads.own(wanted.function, wanted.arguments, wanted.calls)] if wanted.function else []
    cores = len(os.sched_getaffinity(0))
    setting = measure.Setting(wanted.rounds, cores, wanted.concurrency, paths, cluster)
    if custom and not wanted.calls and len(custom[0].calls) == 1:
        custom = [measure.sized(custom[0], setting)]
    started = time.time()
    with signals_interrupt(), contextlib.ExitStack() as stack:
        on_cluster = any(variant.celery for variant in variants)
        brokers = stack.enter_context(_celery(cluster, wanted, console)) if on_cluster else {}
        planned = custom or stack.enter_context(_builtin_workloads(wanted, cores))
        if on_cluster:
            _allow(cluster, planned, setting.paths)
        systems = stack.enter_context(measure.started(variants, setting))
        works = []
        for work in planned:
            entrants = systems
            if work.processes_only and not wanted.names:
                plain, *others = systems
                entrants = [plain, *(system for system in others if system.variant.kind == "processes")]
            with Progress(_title(len(entrants), cores), [work.name], console) as progress:
                progress.start(work.name)
                works.append(measure.compare(work, entrants, setting, progress))
            show(works[-1])
    compared = Comparison(
        started, cores, wanted.rounds, machine(brokers), tuple(works), summary.paragraphs(works)
    )
    stamp = time.strftime("%Y%m%d-%H%M%S", time.localtime(started))
    directory = cluster.state_dir / "compare" / stamp
    report.write(compared, directory)
    return compared, directory


def _check_cluster(cluster: Cluster) -> None:
    if cluster.celery_app != APP or cluster.service_backend != "supervisor":
        raise BadInputError(
            f"cannot run the comparison benchmark on cluster {cluster.name!r}: it needs a cluster on this"
            f" machine, with `service_backend: supervisor` and `celery_app: {APP}`",
            next_step="omit --cluster to use the benchmark's own cluster, `compare`",
        )


def _title(systems: int, cores: int) -> str:
    return f"compare {systems} systems on {cores} {'core' if cores == 1 else 'cores'}"


def _paths() -> tuple[str, ...]:
    named = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    return (str(Path.cwd()), *filter(None, named), sysconfig.get_path("purelib"))


@contextlib.contextmanager
def _builtin_workloads(wanted: Wanted, cores: int) -> Iterator[list[Work]]:
    """Yield the built-in workloads. Meanwhile, serve the test website that the crawl workload fetches."""
    cpu = [] if wanted.selection == "io" else workloads.cpu_works(cores, wanted.calls)
    if wanted.selection == "cpu":
        yield cpu
        return
    pages = wanted.calls or workloads.PAGES
    with Child("site", str(workloads.PAGE_DELAY), str(pages)) as site:
        try:
            url = site.read_line(_SITE_START)
        except ChildError as error:
            raise ComparisonError(
                f"the test website of the crawl workload did not start: {error}",
                next_step="try again, or skip that workload with clusterkit compare --work cpu",
            ) from error
        yield [*cpu, workloads.crawl(url, wanted.calls)]


def _allow(cluster: Cluster, planned: Sequence[Work], paths: Sequence[str]) -> None:
    """Write the file that allows the cluster's workers to call the functions of the ``planned`` workloads."""
    allowed = {"functions": sorted({work.function for work in planned}), "paths": list(paths)}
    (cluster.home / comparison_app.ALLOWED_FILE).write_text(json.dumps(allowed), encoding="utf-8")


@contextlib.contextmanager
def _celery(cluster: Cluster, wanted: Wanted, console: Console) -> Iterator[dict[str, str]]:
    if wanted.concurrency:
        nodes = tuple(
            node if node.pool == "solo" else node.model_copy(update={"concurrency": wanted.concurrency})
            for node in cluster.worker_nodes
        )
        cluster = cluster.model_copy(update={"worker_nodes": nodes})
    was_running = bool(usage.of_cluster(cluster))
    try:
        up.up(cluster, console, up.Options(allow_missing=True))
        if was_running and wanted.function:
            # The workers may have imported an older version of the function.
            restart.restart(cluster, [f"worker-{node.name}" for node in cluster.worker_nodes], console)
        yield {"RabbitMQ": session.monitor(cluster).version()}
    finally:
        (cluster.home / comparison_app.ALLOWED_FILE).unlink(missing_ok=True)
        if not wanted.keep:
            down.down(cluster, console)
