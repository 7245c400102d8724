"""The results of the `clusterkit compare` benchmark, and their conversion to JSON and CSV."""

import csv
import io
import platform
import re
from dataclasses import asdict, dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final

from clusterkit.extras.compare.variants import PLAIN
from clusterkit.ops.common import resources
from clusterkit.ops.inventory.model import POOLS

MEGABYTE: Final = 1_000_000
#: Rates are unreliable if other programs took this fraction of the CPU.
DISTURBED: Final = 0.15
#: The packages whose versions the report lists.
_PACKAGES: Final = ("celery", "kombu", "gevent", "eventlet")


@dataclass(frozen=True)
class Measurement:
    """The benchmark result of one system (such as threads or a Celery pool) on one workload.

    Times are in seconds, and are medians over the repeated runs.

    Attributes:
        seconds: The elapsed time for all calls.
        processor: The CPU time that the benchmarked system used per call.
        servers: The CPU time that the broker and the result store used per call.
        queued: How long the process that made the calls waited for a free CPU core.
        memory: The peak memory use, in bytes.
        rates: The calls per second of each round.
        processors: The CPU time per call of each round.
        problem: A description of an error or of wrong results; otherwise empty.
    """

    variant: str
    title: str
    kind: str
    at_once: int
    calls: int
    seconds: float = 0.0
    processor: float = 0.0
    servers: float = 0.0
    queued: float = 0.0
    memory: int = 0
    rates: tuple[float, ...] = ()
    processors: tuple[float, ...] = ()
    problem: str = ""

    @property
    def celery(self) -> bool:
        """Whether the benchmarked system is a Celery worker pool."""
        return self.variant in POOLS

    @property
    def ran(self) -> bool:
        """Whether the benchmarked system completed the workload at least once."""
        return self.seconds > 0

    @property
    def rate(self) -> float:
        """The throughput, in function calls per second."""
        return self.calls / self.seconds if self.seconds else 0.0

    @property
    def cores(self) -> float:
        """The average number of CPU cores that the benchmarked system kept busy."""
        return self.processor * self.calls / self.seconds if self.seconds else 0.0

    def spread(self, other: Measurement) -> tuple[float, float]:
        """Return the lowest and highest ratio of the rate in any round to `other`'s rate in any round."""
        return min(self.rates) / max(other.rates), max(self.rates) / min(other.rates)


@dataclass(frozen=True)
class Compared:
    """The measurements of all benchmarked systems (variants) on one workload.

    `foreign` is the fraction of the machine's CPU time that other programs took meanwhile.
    """

    work: str
    limit: str
    what: str
    measurements: tuple[Measurement, ...]
    foreign: float = 0.0

    @property
    def plain(self) -> Measurement:
        """The baseline measurement, in which the function is called in a plain Python loop."""
        return next(result for result in self.measurements if result.variant == PLAIN)

    def times(self, result: Measurement) -> float:
        """Return the throughput of `result` as a multiple of the throughput of a plain Python loop."""
        return result.rate / self.plain.rate if self.plain.rate else 0.0

    @property
    def disturbed(self) -> float:
        """The fraction of the CPU that other programs took, from the machine or from the baseline loop."""
        return max(self.foreign, self.plain.queued / self.plain.seconds if self.plain.seconds else 0.0)

    @property
    def quiet(self) -> bool:
        """Whether the machine was idle enough during the benchmark for the throughputs to be reliable."""
        return self.disturbed < DISTURBED

    @property
    def ran(self) -> list[Measurement]:
        """The measurements of the systems that completed the workload."""
        return [result for result in self.measurements if result.ran]


@dataclass(frozen=True)
class Comparison:
    """The benchmark results of all workloads. `started` is a Unix time, and `reading` is the summary text."""

    started: float
    cores: int
    rounds: int
    machine: dict[str, str]
    works: tuple[Compared, ...] = ()
    reading: tuple[str, ...] = ()

    @property
    def problems(self) -> list[str]:
        """One message for each system that failed, or whose results differ from the baseline's."""
        return [
            f"{compared.work}, {result.title}: {result.problem}"
            for compared in self.works
            for result in compared.measurements
            if result.problem
        ]

    def to_json(self) -> dict[str, Any]:
        """Return the results as a JSON-serializable dict, with memory in bytes and times in seconds."""
        works = [
            {**asdict(work), "measurements": [_row(work, result) for result in work.measurements]}
            for work in self.works
        ]
        return {**asdict(self), "works": works, "reading": list(self.reading), "problems": self.problems}

    def to_csv(self) -> str:
        """Return CSV with a header and one row per workload and variant."""
        text = io.StringIO()
        rows = [
            {"work": work.work, "limit": work.limit, **_row(work, result)}
            for work in self.works
            for result in work.measurements
        ]
        writer = csv.DictWriter(text, list(rows[0]), lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)
        return text.getvalue()


def _row(compared: Compared, result: Measurement) -> dict[str, Any]:
    return {
        **asdict(result),
        "rates": list(result.rates),
        "processors": list(result.processors),
        "rate": round(result.rate, 2),
        "times_plain": round(compared.times(result), 3),
        "cores_used": round(result.cores, 2),
    }


def machine(brokers: dict[str, str]) -> dict[str, str]:
    """Return this machine's CPU, OS and software versions, merged with the server versions in `brokers`."""
    lock = (resources.KIT / "requirements" / "worker.txt").read_text(encoding="utf-8")
    pinned = dict(re.findall(r"^([\w-]+)==(\S+)", lock, re.MULTILINE))
    return {
        "processor": _processor(),
        "system": f"{platform.system()} {platform.release()}",
        "Python": platform.python_version(),
        **{name: pinned[name] for name in _PACKAGES},
        "ppft": version("ppft"),
        **brokers,
    }


def _processor() -> str:
    for line in Path("/proc/cpuinfo").read_text(encoding="utf-8", errors="replace").splitlines():
        name, _, value = line.partition(":")
        if name.strip() == "model name":
            return value.strip()
    return platform.machine()
