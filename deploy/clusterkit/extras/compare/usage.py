"""Measure the CPU time and memory of process trees, including short-lived children."""

import contextlib
import os
import threading
import time
from dataclasses import dataclass
from typing import Final, Self
lazy from collections.abc import Callable, Iterable

import psutil

lazy from clusterkit.ops.inventory.model import Cluster

type Processes = Callable[[], Iterable[psutil.Process]]

#: Seconds between memory samples.
INTERVAL: Final = 0.5
#: The process names of the broker and the result store.
_SERVERS: Final = ("beam.smp", "valkey-server", "redis-server")


def tree(pid: int) -> list[psutil.Process]:
    """Return a process and all its descendants."""
    with contextlib.suppress(psutil.Error):
        process = psutil.Process(pid)
        return [process, *process.children(recursive=True)]
    return []


def of_cluster(cluster: Cluster) -> list[tuple[psutil.Process, str]]:
    """Return a (process, service name) pair for each process of a cluster on this machine.

    The name is empty for a process that belongs to no service.
    """
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            environment = process.environ()
            if environment.get("CLUSTERKIT_HOME") == str(cluster.home):
                found.append((process, environment.get("CLUSTERKIT_SERVICE", "").partition(".")[0]))
    return found


def of_node(cluster: Cluster, node: str) -> list[int]:
    """Return the process ids of the main processes of the worker node `node`."""
    mine = {process.pid: process for process, name in of_cluster(cluster) if name == node}
    return [pid for pid, process in mine.items() if process.ppid() not in mine]


def of_servers(cluster: Cluster) -> list[int]:
    """Return the process ids of the cluster's broker and result store."""
    found = []
    for process, _ in of_cluster(cluster):
        with contextlib.suppress(psutil.Error):
            if process.name() in _SERVERS:
                found.append(process.pid)
    return found


def processor_seconds(processes: Iterable[psutil.Process]) -> float:
    """Return the user and system time of `processes`, including their exited children."""
    total = 0.0
    for process in processes:
        with contextlib.suppress(psutil.Error):
            times = process.cpu_times()
            total += times.children_user + times.children_system
            try:
                # The clock of clock_getcpuclockid(3). The 10 ms ticks of /proc are too coarse for a round.
                total += time.clock_gettime(~process.pid << 3 | 2)
            except OSError:
                total += times.user + times.system
    return total


def foreign_seconds(cluster: Cluster) -> float:
    """Return a counter of the CPU seconds that other programs and virtual machines have taken.

    It covers the cores that this process may use, and excludes this process, its children and `cluster`.
    """
    roots = [os.getpid(), *(process.pid for process, _ in of_cluster(cluster))]
    own = {process for pid in roots for process in tree(pid)}
    allowed = os.sched_getaffinity(0)
    cores = [times for number, times in enumerate(psutil.cpu_times(percpu=True)) if number in allowed]
    return sum(core.user + core.nice + core.system + core.steal for core in cores) - processor_seconds(own)


def memory(processes: Iterable[psutil.Process]) -> int:
    """Return the memory of `processes` in bytes, counting shared pages once (PSS)."""
    total = 0
    for process in processes:
        with contextlib.suppress(psutil.Error):
            total += process.memory_full_info().pss
    return total


@dataclass
class Usage:
    """Measures the CPU time (`seconds`) and peak memory (`peak`, bytes) of processes in a `with` block."""

    processes: Processes
    seconds: float = 0.0
    peak: int = 0

    def __enter__(self) -> Self:
        self._stop = threading.Event()
        self._before = processor_seconds(self.processes())
        self._watcher = threading.Thread(target=self._watch, daemon=True)
        self._watcher.start()
        return self

    def __exit__(self, *_: object) -> None:
        now = list(self.processes())
        self.seconds = max(processor_seconds(now) - self._before, 0.0)
        self._stop.set()
        self._watcher.join()
        self.peak = max(self.peak, memory(now))

    def _watch(self) -> None:
        while not self._stop.wait(INTERVAL):
            self.peak = max(self.peak, memory(list(self.processes())))
