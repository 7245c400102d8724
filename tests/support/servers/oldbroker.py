"""An empty virtual host on the shared RabbitMQ, from which a live cluster imports."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import amqp
from rich.console import Console

from clusterkit.extras.imports import importing
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.queues.server_url import ServerUrl
from tests.support.clusters.livecluster import LiveCluster


@dataclass
class OldBroker:
    """The virtual host at ``url``, and a channel on it."""

    cluster: LiveCluster
    url: str
    channel: Any = None

    def opened(
        self, queues: dict[str, str] | None = None, *, has_api: bool = True, **options: bool
    ) -> contextlib.AbstractContextManager[importing.Import]:
        """Open an import of ``queues`` (default: all)."""
        api = self.cluster.shared.api.url if has_api else "http://127.0.0.1:1"
        source = ServerUrl.parse(f"{self.url}?management_url={api}", "--from")
        return importing.opened(self.cluster.model, importing.Request(source, None, queues or {}, **options))

    def run(
        self, queues: dict[str, str] | None = None, *, force: bool = False, allow_missing: bool = True
    ) -> importing.Report:
        """Forward the messages of ``queues``, without a survey."""
        with self.opened(queues, force=force, allow_missing=allow_missing) as job:
            return job.run(Progress("", importing.PHASES, Console()), 0)


@contextlib.contextmanager
def running(cluster: LiveCluster) -> Iterator[OldBroker]:
    """Create the virtual host and its user, and delete both after the block."""
    api, name, address = cluster.shared.api, f"old-{cluster.name}", f"127.0.0.1:{cluster.model.ports.amqp}"
    api.request("PUT", f"vhosts/{name}", {})
    api.request("PUT", f"users/{name}", {"password": "secret", "tags": "management"})
    try:
        api.request("PUT", f"permissions/{name}/{name}", dict.fromkeys(("configure", "write", "read"), ".*"))
        settings = {socket.TCP_USER_TIMEOUT: 0}  # py-amqp gives a busy broker only one second to read
        with amqp.Connection(
            address, name, "secret", virtual_host=name, socket_settings=settings
        ) as connection:
            yield OldBroker(cluster, f"amqp://{name}:secret@{address}/{name}", connection.channel())
    finally:
        api.request("DELETE", f"vhosts/{name}")
        api.request("DELETE", f"users/{name}")
