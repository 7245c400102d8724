"""Report an unfinished rotation, and the clients that still run an export from before it.

The broker's list of connections is the evidence, so stock Celery producers and old replicas are covered too.
It does not show a client that is not connected, or one that uses only the result store or the HTTP API.
"""

lazy from collections.abc import Collection

from clusterkit.ops.config.servers import Servers
from clusterkit.ops.health import certificates
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.contract.cluster_file import NODE, SCALER
from clusterkit.runtime.errors import ClusterUnreachableError
from clusterkit.runtime.monitor.catalogue.credentials import Rotations
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.remote.management import Broker


def owners(cluster: Cluster) -> dict[str, tuple[str, str]]:
    """Return, for each account that can be exported, its commands' noun and its name: ("worker", "gpu")."""
    found = {producer.user: ("producer", producer.name) for producer in cluster.all_producers}
    for role in cluster.external_users:
        found[role] = "worker", role.removeprefix(NODE if role.startswith(NODE) else SCALER)
    return found


def outdated(cluster: Cluster, broker: Broker, roles: Collection[str]) -> list[str]:
    """Return a line for each client that is connected with an old password of the accounts ``roles``.

    Raises:
        ClusterUnreachableError: the broker does not answer.
    """
    servers, owner = Servers(cluster, secrets.of(cluster)), owners(cluster)
    old = {user: role for role in roles for user in servers.users(role) if user != servers.user(role)}
    found = set()
    for connection in broker.items("connections", "user", "peer_host", "client_properties") if old else ():
        if role := old.get(connection.get("user", "")):
            # A plain Celery client sends no name.
            name = (connection.get("client_properties") or {}).get("connection_name")
            where = f"{connection.get('peer_host')} ({name!r})" if name else connection.get("peer_host")
            found.add(f"{' '.join(owner[role])} on {where} still uses an old export")
    return sorted(found)


def observe(cluster: Cluster, broker: Broker | None) -> Rotations:
    """Return the unfinished rotations and the outdated clients. Without ``broker``, omit the clients."""
    owner = owners(cluster)
    roles = [role for role in secrets.of(cluster).unfinished if role in owner]
    unfinished: dict[str, tuple[str, ...]] = {"the CA": ("tls", "renew", "--finish")}
    if len(certificates.trusted_cas(cluster)) <= 1:
        unfinished = {
            f"{noun} {name}": (noun, "rotate", name, "--finish")
            for noun, name in map(owner.__getitem__, roles)
        }
    try:
        return Rotations(unfinished, tuple(outdated(cluster, broker, roles)) if broker else ())
    except ClusterUnreachableError as error:
        return Rotations(unfinished, error=str(error))
