"""Save the progress of a RabbitMQ upgrade that stops all brokers at once, so that it can be resumed.

While the upgrade is unfinished, clients may be unable to connect, and only the upgrade command may start a
broker.
"""

from __future__ import annotations

import json
import time
from dataclasses import asdict, dataclass, field, replace
from typing import TYPE_CHECKING, Any, Literal, Self

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.state.credentials.vault import write_private
from clusterkit.ops.state.sharing import shared

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster

FILE = "broker-upgrade.json"
#: The next stage to run. Each stage can safely be repeated.
Stage = Literal["close", "exchange", "open"]


@dataclass(frozen=True)
class Holdings:
    """What the brokers hold: the names of queues and other declared objects, and each queue's length."""

    declared: tuple[str, ...]
    messages: dict[str, int]

    @property
    def total(self) -> int:
        """The total number of messages in all queues."""
        return sum(self.messages.values())


@dataclass(frozen=True)
class BrokerUpgrade:
    """An unfinished upgrade of RabbitMQ from version ``before`` to the package version ``after``."""

    before: str
    after: str
    release: str = ""
    """The Debian release to take the package from; empty to use the hosts' configured package sources."""
    stage: Stage = "close"
    held: Holdings = field(default=Holdings((), {}))
    """The brokers' contents after the last client disconnected."""
    since: float = 0.0
    """The Unix time at which clients were blocked."""
    left: Holdings | None = None
    """The brokers' contents when a run last reported missing messages or definitions."""

    @classmethod
    def load(cls, cluster: Cluster) -> Self | None:
        """Return the unfinished upgrade, or None if there is none.

        Raises:
            PreflightError: the file that records the upgrade is corrupt.
        """
        path = cluster.state_dir / FILE
        try:
            content = json.loads(path.read_text(encoding="utf-8"))
            held, left = content.pop("held"), content.pop("left", None)
            return cls(**content, held=_holdings(held), left=left and _holdings(left))
        except FileNotFoundError:
            return None
        except (ValueError, TypeError, KeyError) as error:
            raise PreflightError(
                f"a RabbitMQ upgrade is unfinished, and its progress file {path} is corrupt: {error}",
                next_step="correct the JSON in that file, then run"
                f" `{cluster.command('broker upgrade')}` to resume the upgrade",
            ) from error

    def at(self, cluster: Cluster, stage: Stage, held: Holdings | None = None) -> Self:
        """Save the ``stage`` at which an interrupted upgrade resumes, and return the updated record.

        ``held`` lists the brokers' queues and message counts. The caller must hold the cluster lock.
        """
        found = replace(self, stage=stage, held=held or self.held, since=self.since or time.time())
        write_private(cluster.state_dir / FILE, json.dumps(asdict(found)).encode())
        shared.push(cluster)
        return found


def forget(cluster: Cluster) -> None:
    """Delete the record of an upgrade that has finished or was rolled back."""
    (cluster.state_dir / FILE).unlink(missing_ok=True)
    shared.push(cluster)


def refuse(cluster: Cluster) -> None:
    """Refuse to continue, by raising `PreflightError`, while an upgrade of all brokers is unfinished."""
    if BrokerUpgrade.load(cluster):
        raise PreflightError(
            f"cannot run this command: cluster {cluster.name!r} has an unfinished RabbitMQ upgrade, and"
            " clients may be unable to connect until it finishes",
            next_step=f"resume the upgrade with `{cluster.command('broker upgrade')}` if it was interrupted",
        )


def _holdings(written: dict[str, Any]) -> Holdings:
    return Holdings(tuple(written["declared"]), written["messages"])
