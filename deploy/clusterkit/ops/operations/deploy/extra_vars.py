"""Build the extra variables that playbooks need in addition to the inventory."""

from typing import Any, Final

from clusterkit.ops.build import helpers, release, servers
from clusterkit.ops.config import broker_packages, footprint, operators, sizes
from clusterkit.ops.config.roles import (
    flower,
    host,
    packages,
    prometheus,
    proxy,
    rabbitmq,
    scheduler,
    valkey,
    worker,
)
from clusterkit.ops.config.roles import release as release_role
from clusterkit.ops.config.roles.app import App
from clusterkit.ops.config.servers import Servers
from clusterkit.ops.operations.deploy.credentials import Credentials
from clusterkit.ops.remote import session
lazy from clusterkit.ops.config.host_requirements import HostFacts
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.credentials.app_environment import AppEnvironment
lazy from clusterkit.ops.state.credentials.flower_certificate import OwnCertificate

#: The inventory groups whose hosts get the release.
APP_GROUPS: Final = ("workers", "schedulers", "monitors")


def targets(cluster: Cluster, hosts: dict[str, HostFacts]) -> dict[str, release.Target]:
    """Return the Python version and architecture of each host in ``hosts`` that runs the app."""
    app_hosts = {name for group in APP_GROUPS for name in cluster.group(group)}
    return {
        name: release.Target(facts.python, facts.machine)
        for name, facts in hosts.items()
        if name in app_hosts
    }


def for_release(
    cluster: Cluster,
    keys: Credentials,
    environment: AppEnvironment,
    built: release.Release,
    hosts: dict[str, HostFacts],
) -> dict[str, Any]:
    """Return the variables for playbooks that deploy the release ``built`` to the cluster."""
    archives = {name: built.archives[target] for name, target in targets(cluster, hosts).items()}
    variables = for_servers(cluster, keys, hosts, environment.certificate)
    app = App(cluster, keys.secrets, environment, built.id)
    monitors = {
        name: helpers.environment(archives[name]) for name in cluster.group("monitors") if name in archives
    }
    roles = {
        **variables["cluster_roles"],
        "release": release_role.entries(app, archives, monitors),
        "worker": worker.entries(app, {name: facts.cores for name, facts in hosts.items()}),
        "scheduler": scheduler.entries(app),
        "flower": flower.entries(cluster, keys.secrets, monitors),
        "prometheus": prometheus.entries(cluster, keys.secrets, environment.alerts, sizes.disk_of(hosts)),
    }
    return {
        **variables,
        "cluster_roles": {
            role: {name: data for name, data in entries.items() if name not in cluster.skipped}
            for role, entries in roles.items()
        },
        "cluster_app_environments": environment.to_ansible(),  # only to redact secrets from errors
        "cluster_footprint": footprint.command(cluster),
    }


def for_brokers(cluster: Cluster) -> dict[str, Any]:
    """Return the variables for playbooks that act on running brokers. Resolve host addresses first."""
    return for_servers(cluster, Credentials.load(cluster), {})


def for_servers(
    cluster: Cluster,
    keys: Credentials,
    hosts: dict[str, HostFacts],
    certificate: OwnCertificate | None = None,
) -> dict[str, Any]:
    """Return the variables for playbooks that configure brokers, result stores, the proxy and the network.

    A playbook that applies the proxy's role needs the inventory's ``certificate``.
    """
    authorities = Servers(cluster, keys.secrets).authorities
    return {
        **session.base_variables(cluster),
        "cluster_roles": {
            "host": host.entries(cluster, keys.pki, operators.wanted(cluster, hosts), authorities),
            "packages": packages.entries(cluster, broker_packages.pack(cluster)),
            "rabbitmq": rabbitmq.entries(
                cluster, keys.secrets, keys.pki, *servers.rabbitmq_paths(cluster), disks=sizes.disk_of(hosts)
            ),
            "proxy": proxy.entries(cluster, keys.secrets, keys.pki, certificate),
            "valkey": valkey.entries(cluster, keys.secrets, keys.pki, sizes.memory_of(hosts)),
        },
        "cluster_bundle": "",
    }
