"""Reads the variables of Flower's pages, for commands that need the monitors' task history."""

from __future__ import annotations

import socket
import ssl
from typing import TYPE_CHECKING, Any, Final

import httpx

from clusterkit.ops.config import urls
from clusterkit.ops.config.roles import flower
from clusterkit.ops.config.servers import CA_FILE
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.runtime.contract.task_listing import Listing

#: Seconds. A search makes two queries of up to 10 s each.
_TIMEOUT: Final = httpx.Timeout(30, connect=5)


def search(cluster: Cluster, filters: dict[str, str], limit: int) -> Listing:
    """Return the newest ``limit`` tasks that match ``filters``, the parameters of the Tasks page.

    Raises:
        BadInputError: a filter is invalid.
        ClusterUnreachableError: no monitor can read its history.
    """
    page = read(cluster, "tasks", limit=limit, **filters)
    if page["refusal"]:
        raise BadInputError(page["refusal"])
    listing: Listing = page["listing"]
    return listing


def read(cluster: Cluster, path: str, **query: str | int) -> dict[str, Any]:
    """Return the variables of the page at ``path``, from the first monitor that can provide them.

    Raises:
        ClusterUnreachableError: no monitor can.
    """
    (admin,) = (instance for instance in flower.instances(cluster) if not instance.read_only)
    errors = []
    for host, port in urls.monitors(cluster):
        try:
            address = socket.gethostbyname(host) if cluster.on_hosts else host  # as in its certificate
            response = httpx.get(
                f"{urls.scheme(cluster)}://{address}:{port}{admin.path}{path}",
                params=query | {"format": "json"},
                auth=("admin", secrets.of(cluster).flower["admin"]),
                verify=cluster.has_ca and ssl.create_default_context(cafile=cluster.state_dir / CA_FILE),
                timeout=_TIMEOUT,
                trust_env=False,
            )
            values = response.json() if response.is_success else {"unavailable": response.reason_phrase}
        except (httpx.HTTPError, OSError, ValueError) as error:
            values = {"unavailable": str(error) or type(error).__name__}
        reason = values.get("unavailable") or values.get("history_error")
        if not reason:
            return dict(values)
        errors.append(f"Flower on {host}: {reason}")
    raise ClusterUnreachableError(
        f"the task history is unavailable ({'; '.join(errors)})",
        next_step=f"check {cluster.command('cluster status')}",
    )
