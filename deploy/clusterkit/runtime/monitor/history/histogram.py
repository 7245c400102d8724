"""Counts durations in buckets that are 19 % wide, so that percentiles can be read from added totals."""

from __future__ import annotations

import math
from array import array
from collections import Counter
from collections.abc import Iterable
from typing import Final

#: The middle of the first bucket in seconds, and the buckets for each doubling.
_SHORTEST: Final = 0.0001
_PER_DOUBLING: Final = 4
#: An entry of 32 bits has the bucket's number, and above it the count. The last bucket starts at 3.5 days.
_BUCKETS: Final = 128
_MAX_COUNT: Final = 2**32 // _BUCKETS - 1


def of(durations: Iterable[float]) -> bytes:
    """Return the histogram of ``durations``, which are in seconds."""
    doublings = (math.log2(max(seconds / _SHORTEST, 1)) for seconds in durations)
    return _packed(Counter(min(round(_PER_DOUBLING * each), _BUCKETS - 1) for each in doublings))


def add(first: bytes, second: bytes) -> bytes:
    """Return the sum of two histograms."""
    return _packed(_counts(first + second))


def percentiles(histograms: Iterable[bytes], *shares: float) -> list[float | None]:
    """Return, within 10 %, the seconds that each share of all durations does not exceed, or None."""
    counts = _counts(b"".join(histograms))
    return [_percentile(counts, share * sum(counts.values())) for share in shares]


def _percentile(counts: dict[int, int], rank: float) -> float | None:
    for bucket in sorted(counts):
        rank -= counts[bucket]
        if rank <= 0:
            return _SHORTEST * math.pow(2, bucket / _PER_DOUBLING)
    return None


def _counts(entries: bytes) -> dict[int, int]:
    counts: dict[int, int] = {}
    for entry in array("I", entries):
        count, bucket = divmod(entry, _BUCKETS)
        counts[bucket] = counts.get(bucket, 0) + count
    return counts


def _packed(counts: dict[int, int]) -> bytes:
    return array(
        "I", [min(count, _MAX_COUNT) * _BUCKETS + bucket for bucket, count in counts.items()]
    ).tobytes()
