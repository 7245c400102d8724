"""What the further `apps` of a cluster get on its servers: a virtual host, a login and a result store."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from clusterkit.ops.config import topology
from clusterkit.ops.config.servers import Servers
from clusterkit.ops.inventory.model.apps import APP

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster, GuestApp
    from clusterkit.ops.state.credentials.secrets import Secrets

#: The directory in a cluster's home that has a directory for each app's store, named after the app's user.
STORES: Final = "stores"
#: The ACL of an app on its own store. `@dangerous` has the commands that write files or reach other servers.
STORE_RULES: Final = "~* &* +@all -@dangerous +info +role +config|get"


def vhost(cluster: Cluster, name: str) -> str:
    """Return the virtual host of the app ``name``. It is no cluster's, because their names have no dot."""
    return f"{cluster.name}.{name}"


def store_host(cluster: Cluster, app: GuestApp) -> str:
    """Return the host that runs the result store of ``app``."""
    return app.results_host or cluster.group("results")[0]


def stores_on(cluster: Cluster, host: str) -> list[GuestApp]:
    """Return the apps whose result stores run on ``host``."""
    return [app for app in cluster.apps if store_host(cluster, app) == host]


def added(definitions: dict[str, Any], cluster: Cluster, secrets: Secrets) -> dict[str, Any]:
    """Return the cluster's RabbitMQ ``definitions`` with each app's virtual host and login.

    A `policymaker` can do everything within its virtual host, and sees no other.
    """
    servers = Servers(cluster, secrets)
    more: dict[str, list[dict[str, Any]]] = {"vhosts": [], "users": [], "permissions": []}
    for app in cluster.apps:
        own = vhost(cluster, app.name)
        more["vhosts"].append({"name": own})
        for user, password in servers.users(app.user).items():
            more["users"].append(topology.user_definition(user, password, ["policymaker"]))
            everything = dict.fromkeys(("configure", "write", "read"), ".*")
            more["permissions"].append({"user": user, "vhost": own, **everything})
    return definitions | {section: [*definitions[section], *items] for section, items in more.items()}


def removed(definitions: dict[str, Any], cluster: Cluster, secrets: Secrets) -> dict[str, Any]:
    """Return a broker's ``definitions`` without the apps' logins and virtual hosts, or anything in those."""
    prefixes = {"vhosts": vhost(cluster, ""), "users": secrets.scope.user_prefix + APP}

    def is_of_app(section: str, item: dict[str, Any]) -> bool:
        is_named = section in prefixes and item["name"].startswith(prefixes[section])
        return is_named or str(item.get("vhost")).startswith(prefixes["vhosts"])

    return {
        section: [item for item in items if not is_of_app(section, item)]
        if isinstance(items, list)
        else items
        for section, items in definitions.items()
    }


def urls(cluster: Cluster, secrets: Secrets, app: GuestApp) -> dict[str, str]:
    """Return the URLs for the inventory of ``app``, by key. Resolve the hosts' addresses first."""
    servers = Servers(cluster, secrets)
    address = f"{cluster.listen_address(store_host(cluster, app))}:{app.results_port}"
    scheme = "rediss" if cluster.has_ca else "redis"
    return {
        "broker_url": replace(servers.broker(app.user), path=vhost(cluster, app.name)).url,
        "broker_api_url": ";".join(servers.api(app.user).origins),
        "result_url": replace(servers.store(app.user), scheme=scheme, addresses=(address,), path="0").url,
    }
