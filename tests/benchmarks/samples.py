"""Benchmark samples and their statistics."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any


@dataclass(frozen=True)
class Sample:
    """One measurement of one system."""

    value: float
    """The workload's main result, usually in tasks per second."""
    cpu: float
    """CPU microseconds (user and system) per task, in the publisher or in all worker processes."""
    broker: float
    """CPU microseconds per task in the broker."""
    metrics: dict[str, float] = field(default_factory=dict)
    """Additional measurements by column name."""


@dataclass(frozen=True)
class Pair:
    """Consecutive measurements of the reference system and one peer."""

    peer: str
    reference: Sample
    other: Sample


@dataclass(frozen=True)
class Turn:
    """The order in which to measure the reference and one peer."""

    peer: str
    order: tuple[str, str]


def turns(reference: str, peers: Sequence[str], repeats: int) -> Iterator[Turn]:
    """Yield each pair ``repeats`` times, swapping its order in every round.

    Swapping cancels out drift in the machine's speed and any advantage of running second.
    """
    for number in range(repeats):
        for peer in peers:
            order = (reference, peer) if number % 2 == 0 else (peer, reference)
            yield Turn(peer, order)


@dataclass(frozen=True)
class Row:
    """A system's medians and its ratio to the reference."""

    name: str
    value: float
    lowest: float
    highest: float
    cpu: float
    broker: float
    metrics: dict[str, float]
    ratio: float | None
    """Median of the pairwise ratios reference / this system. None for the reference."""
    samples: int


@dataclass(frozen=True)
class Table:
    """The result of a workload."""

    bench: str
    title: str
    unit: str
    """The unit of the main value, such as tasks/s or ms."""
    rows: tuple[Row, ...]
    notes: tuple[str, ...]
    guarantees: dict[str, str]
    """By system."""
    seconds: float = 0.0
    """How long it took to measure."""

    def to_json(self) -> dict[str, Any]:
        """Return the table as JSON-serialisable values."""
        return asdict(self)


def rows(reference: str, pairs: Sequence[Pair]) -> tuple[Row, ...]:
    """Return the reference's row, then one row per peer in order of first measurement."""
    peers = list(dict.fromkeys(pair.peer for pair in pairs))
    return (
        row(reference, [pair.reference for pair in pairs]),
        *(row(peer, [pair.other for pair in own], own) for peer in peers for own in [_of(peer, pairs)]),
    )


def _of(peer: str, pairs: Sequence[Pair]) -> list[Pair]:
    return [pair for pair in pairs if pair.peer == peer]


def row(name: str, samples: Sequence[Sample], pairs: Sequence[Pair] = ()) -> Row:
    """Summarise a system's ``samples`` and its ``pairs`` with the reference."""
    values = [sample.value for sample in samples]
    return Row(
        name=name,
        value=statistics.median(values),
        lowest=min(values),
        highest=max(values),
        cpu=statistics.median(sample.cpu for sample in samples),
        broker=statistics.median(sample.broker for sample in samples),
        metrics={
            metric: statistics.median(sample.metrics[metric] for sample in samples)
            for metric in samples[0].metrics
        },
        ratio=_median_ratio([(pair.reference.value, pair.other.value) for pair in pairs]),
        samples=len(samples),
    )


def _median_ratio(values: Sequence[tuple[float, float]]) -> float | None:
    ratios = [mine / other for mine, other in values if other]
    return statistics.median(ratios) if ratios else None
