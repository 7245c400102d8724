"""Compare Flower's logins in the inventory with those that were last deployed."""

from clusterkit.ops.state.credentials import secrets
from clusterkit.ops.state.records import deployed
from clusterkit.runtime.contract.logins import PROXY
lazy from clusterkit.ops.inventory.model import Cluster


def roles(cluster: Cluster) -> dict[str, str]:
    """Return login -> role in the inventory, including any single sign-on proxy."""
    return {**cluster.logins, **({PROXY: "proxy"} if cluster.single_sign_on else {})}


def pending(cluster: Cluster) -> dict[str, str]:
    """Return login -> deployed role, for each login that the next deployment changes. A new one has "".

    The result is empty if nothing was recorded, as for an export.
    """
    before, now = deployed.load(cluster).logins, roles(cluster)
    if not before:
        return {}
    return {name: before.get(name, "") for name in before | now if before.get(name) != now.get(name)}


def record(cluster: Cluster) -> list[str]:
    """Record that the inventory's logins are deployed. Return one message about the changes, or [] if none.

    The caller must hold the cluster lock.
    """
    now = roles(cluster)
    changes = [
        f"{name} is now {now[name]}" if name in now else f"{name} was removed" for name in pending(cluster)
    ]
    secrets.forget_flower(cluster)
    deployed.update(cluster, logins=now)
    return [f"Flower's logins: {', '.join(changes)}"] if changes else []
