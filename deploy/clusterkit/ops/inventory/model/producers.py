"""Producers and their permissions."""

from typing import Final

from pydantic import Field

from clusterkit.ops.inventory.model.fields import Name, Names
from clusterkit.ops.inventory.strict import Model
from clusterkit.runtime.contract.cluster_file import user_of


class Producer(Model):
    """An entry of `producers`: an application that submits tasks, with its own credentials."""

    name: Name
    """Producer name. `clusterkit producer export NAME` exports the producer's addresses and credentials."""

    queues: Names = Field(default=(), min_length=1)
    """Queues the producer may publish to. Each must be defined in the top-level `queues`. Default: all."""

    results: bool = True
    """Allow reading task results, including those of other producers."""

    forget: bool = False
    """Allow deleting results with `forget()`, including those of other producers."""

    chords: bool = False
    """Allow sending chords even with `results: false`. Grants write access to stored chord data."""

    revoke: bool = False
    """Allow revoking and aborting tasks, including those of other producers."""

    inspect: bool = False
    """Allow `ping()` and the read-only commands of `inspect()`. They show the IDs and arguments of all
    running and prefetched tasks, except hidden arguments."""

    app_queues: bool = False
    """Allow full access to the top-level `app_queues` and `app_exchanges`. Through them, the producer can
    also reach every task queue, and revoke tasks."""

    schedule: bool = False
    """Allow [saving, reading and deleting RedBeat entries](../howto/schedule.md#add-entries-at-run-time),
    including those of `beat_schedule`."""

    @property
    def user(self) -> str:
        """The producer's user name on the broker and the result store."""
        return user_of(self.name)

    @property
    def permissions(self) -> list[str]:
        """The keys of this entry that grant a permission, such as `results`."""
        return [key for key, value in self if value is True]


#: The producers behind `client.json` and `revoker.json` on the control machine.
BUILTIN_PRODUCERS: Final = (
    Producer(name="client", forget=True),
    Producer(name="revoker", forget=True, revoke=True),
)
