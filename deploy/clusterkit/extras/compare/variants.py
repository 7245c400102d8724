"""The systems that the benchmark compares, called variants: a loop, threads, processes and Celery pools."""

from dataclasses import dataclass
from typing import Final, Literal
lazy from collections.abc import Iterable

from clusterkit.ops.inventory.model import AUTO_CONCURRENCY, POOLS, Pool
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.util.suggest import did_you_mean

type Kind = Literal["one at a time", "processes", "threads", "coroutines", "greenlets"]

#: The baseline variant.
PLAIN: Final = "plain"


@dataclass(frozen=True)
class Variant:
    """A system to benchmark. `name` selects it on the command line, and `title` is its label in tables."""

    name: str
    title: str
    kind: Kind
    pool: Pool
    """The Celery pool. A system other than Celery uses only this pool's default concurrency."""
    celery: bool = False

    def at_once(self, cores: int, wanted: int | None = None) -> int:
        """Return how many calls the compared tool runs at once: `wanted`, or its default on `cores` CPUs."""
        if self.kind == "one at a time":
            return 1
        return wanted or AUTO_CONCURRENCY[self.pool].on(cores)


_POOL_KINDS: Final[frozendict[Pool, Kind]] = frozendict(
    {
        "prefork": "processes",
        "threads": "threads",
        "asyncio": "coroutines",
        "gevent": "greenlets",
        "eventlet": "greenlets",
        "solo": "one at a time",
    }
)

VARIANTS: Final[tuple[Variant, ...]] = (
    Variant(PLAIN, "plain loop", "one at a time", "solo"),
    Variant("threading", "threading", "threads", "threads"),
    Variant("multiprocessing", "multiprocessing", "processes", "prefork"),
    Variant("ppft", "Parallel Python", "processes", "prefork"),
    *(Variant(pool, f"Celery {pool}", _POOL_KINDS[pool], pool, celery=True) for pool in POOLS),
)


def chosen(names: Iterable[str]) -> tuple[Variant, ...]:
    """Return the baseline loop plus the systems in `names`, or all systems if `names` is empty.

    Raise `BadInputError` for an unknown name.
    """
    known = [variant.name for variant in VARIANTS]
    wanted = {*names}
    for name in sorted(wanted.difference(known)):
        raise BadInputError(
            f"there is no system {name!r} to compare. {did_you_mean(name, known, otherwise='There are')}"
        )
    return tuple(variant for variant in VARIANTS if not wanted or variant.name in {PLAIN, *wanted})
