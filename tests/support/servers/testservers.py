"""Locates the RabbitMQ and Valkey of a new local cluster, for tests that start a server themselves."""

from __future__ import annotations

import functools
import os
from dataclasses import dataclass
from pathlib import Path

from clusterkit.ops.build import conda, servers
from clusterkit.ops.state.records.servers import system_programs

ROOT = Path(__file__).resolve().parents[3]


@dataclass(frozen=True)
class Programs:
    """The paths of the server programs."""

    valkey: str
    rabbitmq: Path
    """The directory of `rabbitmq-server` and `rabbitmqctl`."""
    path: str
    """The PATH that RabbitMQ's scripts need, which includes `epmd`."""


@functools.cache
def programs() -> Programs:
    """Return the pinned servers, downloaded if needed, or the machine's own; raise if there are none."""
    try:
        found = servers.cached(conda.pinned(ROOT / servers.LOCK), lambda _: None)
    except conda.UnavailableError as error:
        own = system_programs()
        if not all(own.values()):
            error.add_note(
                "The machine has no RabbitMQ and Valkey or Redis of its own either."
                " Run `make cluster-up` first: it installs the distribution's packages."
            )
            raise
        return Programs(own["valkey-server"], Path(own["rabbitmq-server"]).parent, os.environ["PATH"])
    return Programs(str(found.valkey), found.rabbitmq.parent, f"{found.erlang}:{os.environ['PATH']}")
