"""Replaces the certificates of a cluster while it runs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config import addresses, flower
from clusterkit.ops.operations import extra_vars, prepare
from clusterkit.ops.operations.credentials import Keys
from clusterkit.ops.operations.prepare import PREFLIGHT
from clusterkit.ops.remote import certificates, playbook, session
from clusterkit.ops.state import pki
from clusterkit.ops.state import secrets as secret_store
from clusterkit.ops.state.lock import cluster_lock

if TYPE_CHECKING:
    from collections.abc import Collection
    from datetime import datetime

    from rich.console import Console

    from clusterkit.ops.inventory.model import Cluster

_ALERTMANAGER: Final = "alertmanager"


def rotate(
    cluster: Cluster, console: Console, *, authority: bool = False, only: Collection[str] = ()
) -> dict[str, datetime]:
    """Replace every host's certificate, or with ``authority`` the authority too; return when they end.

    ``only`` names hosts whose certificates alone are replaced; with ``authority`` all are.

    Servers take new certificates while they run, so no connection is cut. Another authority is trusted by
    every host before the first certificate of it is shown; interrupted, a rerun goes on with its steps.

    Raises:
        PreflightError: the cluster is private to this machine and has no certificates.
        DeployError: a step failed.
    """
    certificates.require(cluster)
    cluster = addresses.resolved(cluster)
    directory, wanted = cluster.state_dir / "pki", addresses.identities(cluster)
    names = [PREFLIGHT, *playbook.phases(cluster, "rotate")]
    with cluster_lock(cluster), Progress(f"cluster {cluster.name}: rotate", names, console) as progress:
        hosts = prepare.look(cluster, progress)
        secrets = secret_store.of(cluster)
        if only and not authority:
            kept = pki.renew(directory, wanted, only)
        else:
            kept = pki.rotate(directory, wanted, ca=authority)
        while True:
            keys = Keys(secrets, kept)
            variables = extra_vars.for_servers(cluster, keys, hosts)
            playbook.run(cluster, "rotate", variables, progress)
            keys.write_authority(cluster)
            kept = pki.advance(directory, wanted, kept)
            if kept.step == "settled":  # what that has, every host has by now
                break
        if authority:
            # They read whom to trust when they start; nothing waits for them.
            services = flower.services(cluster)
            # Where `prometheus: true` is new in the inventory, the next `up` brings it.
            if cluster.prometheus and any(one.name == _ALERTMANAGER for one in session.services(cluster)):
                services = [*services, _ALERTMANAGER]
            variables = {**extra_vars.for_brokers(cluster), "cluster_services": services}
            playbook.run(cluster, "restart", variables, progress)
    return kept.expires()
