"""The systems to compare (variants), and the concurrency of each."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Literal

from clusterkit.ops.inventory.model import AUTO_CONCURRENCY, POOLS, Pool
from clusterkit.runtime._util.suggest import did_you_mean
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from collections.abc import Iterable

Kind = Literal["one at a time", "processes", "threads", "greenlets"]

#: The baseline variant.
PLAIN: Final = "plain"


@dataclass(frozen=True)
class Variant:
    """A system to compare, with its `name` on the command line and its `title` in tables."""

    name: str
    title: str
    kind: Kind
    pool: Pool
    """The Celery pool, or the pool whose `concurrency: auto` this variant borrows."""
    celery: bool = False

    def at_once(self, cores: int, wanted: int | None = None) -> int:
        """Return the concurrency: `wanted`, or the pool's `auto` value for `cores` cores."""
        if self.kind == "one at a time":
            return 1
        return wanted or AUTO_CONCURRENCY[self.pool].on(cores)


_POOL_KINDS: Final[dict[Pool, Kind]] = {
    "prefork": "processes",
    "threads": "threads",
    "gevent": "greenlets",
    "eventlet": "greenlets",
    "solo": "one at a time",
}

VARIANTS: Final[tuple[Variant, ...]] = (
    Variant(PLAIN, "plain loop", "one at a time", "solo"),
    Variant("threading", "threading", "threads", "threads"),
    Variant("multiprocessing", "multiprocessing", "processes", "prefork"),
    Variant("ppft", "Parallel Python", "processes", "prefork"),
    *(Variant(pool, f"Celery {pool}", _POOL_KINDS[pool], pool, celery=True) for pool in POOLS),
)


def chosen(names: Iterable[str]) -> tuple[Variant, ...]:
    """Return the plain loop and the variants in `names` (all if empty). Unknown names are an error."""
    known = [variant.name for variant in VARIANTS]
    wanted = {*names}
    for name in sorted(wanted.difference(known)):
        raise BadInputError(
            f"there is no system {name!r} to compare. {did_you_mean(name, known, otherwise='There are')}"
        )
    return tuple(variant for variant in VARIANTS if not wanted or variant.name in {PLAIN, *wanted})
