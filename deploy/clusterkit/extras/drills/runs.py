"""Select drills (one by name, all, or a random sample), run them, and save their results."""

import os
import random
import time
from dataclasses import replace
from typing import Final
lazy from pathlib import Path

lazy from rich.console import Console

from clusterkit.extras.drills import drill, report
from clusterkit.extras.drills.faults import Fault
from clusterkit.extras.drills.outcome import Run
from clusterkit.ops.common.errors import ClusterUnhealthyError, PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.common.signals import signals_interrupt
from clusterkit.ops.config import addresses
from clusterkit.ops.state.lock import cluster_lock
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.errors import ClusterkitError, InterruptedByUserError
lazy from clusterkit.extras.drills.drill import Plan
lazy from clusterkit.ops.inventory.model import Cluster

ALL, RANDOM = "all", "random"
#: The number of drills in a random run.
_SOME: Final = 5


def refuse_unless_marked(cluster: Cluster) -> None:
    """Raise PreflightError unless the inventory allows fault injection with `drills: true`."""
    if not cluster.drills:
        raise PreflightError(
            f"drills kill processes and hosts, and cluster {cluster.name!r} does not allow them",
            next_step=f"if it is a test cluster, set drills: true in {cluster.directory}/group_vars/all.yml",
        )


def obstacles(cluster: Cluster) -> dict[Fault, str]:
    """Return the faults that cannot be injected on ``cluster``, each mapped to the reason."""
    existing = {fault: cluster.not_own(fault.value.acts_on) for fault in Fault if fault.value.acts_on}
    return {fault: why for fault in Fault if (why := existing.get(fault) or fault.value.obstacle(cluster))}


def chosen(name: str, seed: int, impossible: dict[Fault, str]) -> list[Fault]:
    """Return the faults to inject. ``name`` is a fault's name, `all`, or `random` for a seeded sample.

    Raises:
        BadInputError: there is no such drill.
        PreflightError: the named fault is in ``impossible``, the faults that this cluster cannot run.
    """
    possible = [fault for fault in Fault if fault not in impossible]
    if name == ALL:
        return possible
    if name == RANDOM:
        return random.Random(seed).sample(possible, min(_SOME, len(possible)))  # noqa: S311 - to be repeated
    fault = Fault.of(name)
    if fault in impossible:
        raise PreflightError(f"the drill {name} cannot run on this cluster: {impossible[fault]}")
    return [fault]


def run(cluster: Cluster, name: str, plan: Plan, console: Console) -> tuple[Run, Path]:
    """Run the drills selected by ``name`` in sequence; return the run and its directory.

    Results are saved after each drill. The run stops early only if the cluster stays unhealthy.

    Raises:
        PreflightError: the cluster does not allow drills, or does not support the selected drill.
        ClusterUnhealthyError: the cluster is unhealthy before the first drill.
        InterruptedByUserError: the user pressed Ctrl-C or closed the terminal. The fault was undone.
    """
    refuse_unless_marked(cluster)
    cluster = addresses.resolved(cluster)
    impossible = obstacles(cluster)
    faults = chosen(name, plan.seed, impossible)
    if not ClusterFile.load(cluster.operator_file).drills:
        raise PreflightError(
            f"cannot run drills on cluster {cluster.name!r} yet: `drills: true` is set, but not deployed",
            next_step=cluster.command("up"),
        )
    started = time.time()
    stamp = time.strftime("%Y%m%d-%H%M%S", time.localtime(started))
    directory = cluster.state_dir / "drills" / f"{stamp}-{name}"
    found = Run(
        name,
        cluster.name,
        cluster.celery_settings,
        plan.tasks,
        plan.rate,
        plan.seed,
        started,
        _machine(cluster),
        planned=tuple(fault.title for fault in faults),
        bulk=plan.bulk,
        skipped={fault.title: why for fault, why in impossible.items()} if name == ALL else {},
    )
    with cluster_lock(cluster), signals_interrupt():
        directory.mkdir(parents=True)
        found.write(directory)
        for number, fault in enumerate(faults, 1):
            title = f"drill {number} of {len(faults)} on {cluster.name}: {fault.title}"
            unhealthy = False
            try:
                with Progress(title, drill.PHASES, console) as progress:
                    result = drill.run(cluster, fault, plan, directory, progress)
                found = replace(found, outcomes=(*found.outcomes, result))
            except KeyboardInterrupt, InterruptedByUserError:
                raise InterruptedByUserError(
                    f"interrupted in drill {number} of {len(faults)}, {fault.title};"
                    " the failure that the drill injected was undone",
                    next_step=f"see {directory / report.REPORT} for the {number - 1} earlier drills",
                ) from None
            except (ClusterkitError, *drill.AWAY) as error:  # the next drill may still work
                unhealthy = isinstance(error, ClusterUnhealthyError)
                if unhealthy and not found.outcomes:
                    raise
                found = replace(found, failed={**found.failed, fault.title: str(error)})
            finally:
                found.write(directory)
                report.write(found, directory)
            if unhealthy:
                break
    return found, directory


def _machine(cluster: Cluster) -> str:
    hosts = len(cluster.hosts)
    where = "1 host" if hosts == 1 else f"{hosts} hosts"
    return f"{where}, {os.cpu_count()} cores in all" if not cluster.on_hosts else where
