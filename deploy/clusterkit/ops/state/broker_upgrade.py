"""An upgrade for which all brokers stop at once: how far it is, remembered on the control machine.

As long as there is one, clients may be shut out, and nothing but the upgrade itself may start a broker.
"""

from __future__ import annotations

import json
import time
from dataclasses import asdict, dataclass, field, replace
from typing import TYPE_CHECKING, Any, Literal, Self

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.state.vault import write_private

if TYPE_CHECKING:
    from pathlib import Path

    from clusterkit.ops.inventory.model import Cluster

#: In the cluster's state directory.
FILE = "broker-upgrade.json"
#: What is to be done next. Each can be begun again.
Stage = Literal["close", "exchange", "open"]


@dataclass(frozen=True)
class Holdings:
    """What the brokers hold: what is declared, as it is called in messages, and messages by queue."""

    declared: tuple[str, ...]
    messages: dict[str, int]

    @property
    def total(self) -> int:
        """Messages in all queues: those with a delay go from queue to queue."""
        return sum(self.messages.values())


@dataclass(frozen=True)
class BrokerUpgrade:
    """From which version to which, and which release has the package: without one the hosts' own."""

    before: str
    after: str
    """The package's version."""
    release: str = ""
    stage: Stage = "close"
    held: Holdings = field(default=Holdings((), {}))
    """What the brokers held when the last client had gone."""
    since: float = 0.0
    """When clients were shut out, in seconds since the epoch."""
    left: Holdings | None = None
    """What they held when a run last said that something is missing."""

    @classmethod
    def load(cls, cluster: Cluster) -> Self | None:
        """Return the upgrade that is not finished; None when there is none.

        Raises:
            PreflightError: the file is damaged.
        """
        try:
            content = json.loads(_path(cluster).read_text(encoding="utf-8"))
            held, left = content.pop("held"), content.pop("left", None)
            return cls(**content, held=_holdings(held), left=left and _holdings(left))
        except FileNotFoundError:
            return None
        except (ValueError, TypeError, KeyError) as error:
            raise PreflightError(
                f"{_path(cluster)} does not say how far the upgrade of the brokers is: {error}",
                next_step="docs/howto/brokers.md says what the stages are",
            ) from error

    def at(self, cluster: Cluster, stage: Stage, held: Holdings | None = None) -> Self:
        """Remember that ``stage`` is next, and return it so; called with the lock held."""
        found = replace(self, stage=stage, held=held or self.held, since=self.since or time.time())
        write_private(_path(cluster), json.dumps(asdict(found)).encode())
        return found


def forget(cluster: Cluster) -> None:
    """Forget the upgrade: it is finished, or was taken back."""
    _path(cluster).unlink(missing_ok=True)


def refuse(cluster: Cluster) -> None:
    """Raise while an upgrade is not finished: a broker must not be started or restarted by anything else.

    Raises:
        PreflightError: says what finishes it.
    """
    if BrokerUpgrade.load(cluster):
        raise PreflightError(
            f"the brokers of cluster {cluster.name!r} are being upgraded, and clients are shut out",
            next_step=f"{cluster.make('broker-upgrade')} goes on with it",
        )


def _holdings(written: dict[str, Any]) -> Holdings:
    return Holdings(tuple(written["declared"]), written["messages"])


def _path(cluster: Cluster) -> Path:
    return cluster.state_dir / FILE
