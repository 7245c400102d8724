"""Measure `make cluster-up` and the idle cluster's memory: `make bench BENCH=startup [AGAINST=checkout]`.

Each checkout's last commit is cloned into a temporary folder with caches of its own.
"""

from __future__ import annotations

import contextlib
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

import psutil

from tests.benchmarks.processes import MeasureError, end

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

NAME: Final = "startup"
#: Seconds between two samples of CPU time. The end of each process is missed, so short ones are undercounted.
_INTERVAL: Final = 0.4
#: Seconds from the end of a deployment until its cluster counts as idle.
_SETTLE: Final = 15
#: Kind of process -> a pattern of its command line. The first match counts.
_KINDS: Final = {
    "RabbitMQ": r"beam\.smp|epmd|erl_child_setup|inet_gethost",
    "Valkey": r"valkey-server|redis-server",
    "supervisord": r"(bin/|common\.)supervisord",
    "Ansible": r"ansible-playbook|/python[\d.]*$",  # a module arrives on standard input
    "compiler": r"compileall",
    "the command": r"clusterkit\.entry",
    "installers": r"/uv |/pip |build\.conda|setuptools",
    "Flower": r" flower ",
    "exporter": r"services\.exporter",
    "workers": r"worker-",
    "scheduler": r"scheduler",
    "other": r"",
}


@dataclass(frozen=True)
class Result:
    """A wall time in seconds with the CPU seconds by kind of process, or PSS in MiB with its ``parts``."""

    case: str
    checkout: str
    value: float
    parts: dict[str, float]


def measure(
    checkouts: Mapping[str, Path], report: Callable[[str], None], *, repeats: int, port_base: int
) -> Iterator[Result]:
    """Measure ``checkouts`` (label -> path) in turn. Raise `MeasureError` if a command fails."""
    for label, source in [*checkouts.items()] * repeats:
        with tempfile.TemporaryDirectory(prefix="bench-") as folder:
            clone = _Clone(label, Path(folder).resolve(), report)
            clone.create(source, port_base)
            try:
                yield clone.make("fresh clone, empty caches (s)", "cluster-up")
                yield clone.make("destroy (s)", "cluster-destroy", "YES=yes")
                yield clone.make("new cluster, full caches (s)", "cluster-up")
                yield clone.idle_memory()
                with (clone.root / "tasks/tasks/text.py").open("a") as file:
                    file.write("# edited\n")
                yield clone.make("one-line edit (s)", "cluster-up")
            finally:
                end(*(process for process, _ in clone.processes()))


class _Clone:
    def __init__(self, label: str, folder: Path, report: Callable[[str], None]) -> None:
        self._label, self._folder, self._report = label, folder, report
        self.root = folder / "kit"
        self._strangers = set(psutil.pids())

    def create(self, source: Path, port_base: int) -> None:
        subprocess.run(["git", "clone", "-qc", "advice.detachedHead=false", source, self.root], check=True)
        settings = self.root / "deploy/clusters/local/group_vars/all.yml"
        settings.write_text(re.sub(r"(?m)^port_base:.*", f"port_base: {port_base}", settings.read_text()))

    def processes(self) -> Iterator[tuple[psutil.Process, str]]:
        """Yield each process that works in the clone or belongs to its cluster, and its kind."""
        for pid in set(psutil.pids()) - self._strangers:
            with contextlib.suppress(psutil.Error):
                process = psutil.Process(pid)
                variables = process.environ()
                if str(self._folder) in process.cwd() + variables.get("CLUSTERKIT_HOME", ""):
                    text = " ".join([variables.get("SUPERVISOR_PROCESS_NAME", ""), *process.cmdline()])
                    yield process, next(kind for kind, pattern in _KINDS.items() if re.search(pattern, text))

    def _cpu_seconds(self) -> dict[int, tuple[str, float]]:
        seconds = {}
        for process, kind in self.processes():
            with contextlib.suppress(psutil.Error):
                seconds[process.pid] = kind, sum(process.cpu_times()[:2])
        return seconds

    def make(self, case: str, *arguments: str) -> Result:
        self._report(f"{self._label}: {case}")
        dropped = ("MAKE", "PYTHONPATH", "CLUSTER=", "ANSIBLE_HOME")
        environment = {key: value for key, value in os.environ.items() if not f"{key}=".startswith(dropped)}
        environment["XDG_CACHE_HOME"] = str(self._folder / "cache")
        environment["PYTHON"] = os.path.realpath(sys.executable)
        before = self._cpu_seconds()
        after = dict(before)
        log, started = self._folder / "output", time.monotonic()
        with (
            log.open("wb") as output,
            subprocess.Popen(
                ["make", *arguments], cwd=self.root, env=environment, stdout=output, stderr=output
            ) as command,
        ):
            while command.poll() is None:
                after |= self._cpu_seconds()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    command.wait(_INTERVAL)
        wall = time.monotonic() - started
        if command.returncode:
            raise MeasureError(f"make {arguments[0]} failed for {self._label}:\n{log.read_text()}")
        parts: dict[str, float] = defaultdict(float)
        for pid, (kind, seconds) in after.items():
            parts[kind] += seconds - before.get(pid, (kind, 0))[1]
        return Result(case, self._label, wall, dict(parts))

    def idle_memory(self) -> Result:
        time.sleep(_SETTLE)
        parts: dict[str, float] = defaultdict(float)
        for process, kind in self.processes():
            with contextlib.suppress(psutil.Error):
                parts[kind] += process.memory_full_info().pss / 2**20
        return Result("idle memory, PSS (MiB)", self._label, sum(parts.values()), dict(parts))


def markdown(results: Sequence[Result]) -> str:
    """Return a table of the medians. A ratio compares a checkout with the one that was measured first."""
    cases: dict[str, dict[str, list[Result]]] = defaultdict(lambda: defaultdict(list))
    for result in results:
        cases[result.case][result.checkout].append(result)
    lines = ["| case | checkout | median | ratio | by process: CPU s, or MiB |", "| --- " * 5 + "|"]
    for case, checkouts in cases.items():
        reference = 0.0
        for label, runs in checkouts.items():
            value = statistics.median(run.value for run in runs)
            reference = reference or value
            parts = [(statistics.median(run.parts.get(kind, 0) for run in runs), kind) for kind in _KINDS]
            text = ", ".join(f"{kind} {size:.1f}" for size, kind in sorted(parts, reverse=True) if size)
            lines.append(f"| {case} | {label} | {value:.1f} | {value / reference:.2f} | {text} |")
    return "\n".join(lines)
