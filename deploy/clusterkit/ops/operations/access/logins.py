"""Replace the password of one of Flower's logins."""

lazy from rich.console import Console

from clusterkit.ops.operations.deploy import up
from clusterkit.ops.state.credentials import secrets
from clusterkit.ops.state.lock import cluster_lock
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.util.suggest import did_you_mean
lazy from clusterkit.ops.inventory.model import Cluster


def rotate(cluster: Cluster, name: str, console: Console) -> bool:
    """Give the login ``name`` a new password. Return whether it was deployed, which Compose does later.

    Raises:
        BadInputError: no such login has a password. For the other errors, see `up.up`.
    """
    if name not in (names := secrets.flower_logins(cluster)):
        raise BadInputError(
            f"no login {name!r} has a password. {did_you_mean(name, names, otherwise='Those that have one')}",
            next_step="to add or remove a person, edit `logins` in the inventory; see docs/howto/logins.md",
        )
    with cluster_lock(cluster):
        secrets.renew_flower(cluster, name)
        if cluster.service_backend == "compose":
            return False
        up.redeploy(cluster, console)
    return True
