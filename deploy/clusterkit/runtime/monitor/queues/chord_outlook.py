"""Says what the retry of a failed member does to its chord.

A chord is judged when its last member ends. Until then, the member's success replaces its failure.
"""

from __future__ import annotations

from collections import Counter
from enum import Enum
from typing import TYPE_CHECKING

from clusterkit.runtime.util.plurals import counted

if TYPE_CHECKING:
    from collections.abc import Iterable

    from redis import Redis

    from clusterkit.runtime.contract.cluster_file import ClusterFile


class Outlook(Enum):
    """The state of a chord with a failed member. The value says so of one chord, and of several."""

    OPEN = (
        "still waits for other members. Its callback runs only if the retry succeeds before they have ended.",
        "still wait for other members. A callback runs only if the retry succeeds before they have ended.",
    )
    FAILED = (
        "has already failed, so its callback does not run: send the chord again.",
        "have already failed, so their callbacks do not run: send the chords again.",
    )
    UNKNOWN = (
        "may have failed already. If so, its callback does not run: send the chord again.",
        "may have failed already. If so, their callbacks do not run: send the chords again.",
    )


def read(store: Redis, file: ClusterFile, group_id: str) -> Outlook:
    """Return the outlook of the chord whose header has ``group_id``. Raise `RedisError`."""
    if file.app_backend or not group_id:
        return Outlook.UNKNOWN
    # The size is deleted when the chord ends.
    return Outlook.OPEN if store.exists(f"celery-taskset-meta-{group_id}.s") else Outlook.FAILED


def sentences(outlooks: Iterable[Outlook]) -> list[str]:
    """Return a sentence for each outlook that one of the chords has."""
    return [
        f"{counted(number, 'chord')} {outlook.value[number > 1]}"
        for outlook, number in Counter(outlooks).items()
    ]
