"""The processes of a running `clusterkit dev`, recorded for `cluster status`."""

import json
import os
from dataclasses import asdict, dataclass, field
from typing import Final

from clusterkit.ops.common import durable
from clusterkit.ops.state import lock
lazy from clusterkit.ops.inventory.model import Cluster

#: Prefixes of the names of the services that import the app, which `clusterkit dev` replaces.
APP_SERVICES: Final = ("worker-", "scheduler")
_FILE: Final = "dev.json"


@dataclass(frozen=True)
class DevProcess:
    """A service that `clusterkit dev` runs. ``pid`` is 0 if it is down; ``started`` is a Unix time."""

    name: str
    pid: int = 0
    started: float = 0
    stopping: bool = False


@dataclass(frozen=True)
class DevSession:
    """A running `clusterkit dev`, which runs the app directly from the folder ``source``.

    ``processes`` run in place of the deployed services named in ``replaced``. ``owner`` is the command's PID.
    """

    source: str
    replaced: list[str]
    processes: list[DevProcess]
    owner: int = field(default_factory=os.getpid)


def save(cluster: Cluster, session: DevSession) -> None:
    """Write ``session`` atomically. The caller holds the cluster's lock."""
    durable.write(cluster.state_dir / _FILE, json.dumps(asdict(session)).encode())


def load(cluster: Cluster) -> DevSession | None:
    """Return the running `clusterkit dev` session, or None. A file left by a dead session is ignored."""
    try:
        saved = json.loads((cluster.state_dir / _FILE).read_text(encoding="utf-8"))
    except FileNotFoundError:
        return None
    holder = lock.holder(cluster)
    if not holder or holder.pid != saved["owner"]:
        return None
    return DevSession(**{**saved, "processes": [DevProcess(**process) for process in saved["processes"]]})


def remove(cluster: Cluster) -> None:
    """Delete the state file that lists the processes of a running `clusterkit dev`."""
    (cluster.state_dir / _FILE).unlink(missing_ok=True)
