"""Rotate the TLS certificates, the CA and the exported passwords of a running cluster.

Whatever an export contains is replaced in two steps. The first adds the new secret, and the second
(``finish``) retires the old one. A new CA comes with new passwords, because a client's login is the only
evidence of which export, and so which CAs, it has.
"""

import contextlib
from dataclasses import replace
from typing import Any, Final
lazy from collections.abc import Callable, Collection, Iterator

lazy from rich.console import Console

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config import addresses, cluster_files, sizes
from clusterkit.ops.config.roles import flower
from clusterkit.ops.config.servers import Servers
from clusterkit.ops.health import certificates, checks, rotation, store_size
from clusterkit.ops.operations.deploy import existing_servers, extra_vars, prepare
from clusterkit.ops.operations.deploy.credentials import Credentials
from clusterkit.ops.operations.deploy.prepare import PREFLIGHT
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.state.clone import Clone
from clusterkit.ops.state.credentials import app_environment, pki, secrets
from clusterkit.ops.state.lock import locked_progress
from clusterkit.runtime.contract.cluster_file import ClusterFile
lazy from clusterkit.ops.common.progress import Progress
lazy from clusterkit.ops.inventory.model import Cluster

#: Returns the playbook's variables.
type _Variables = Callable[[Credentials], dict[str, Any]]

_ALERTMANAGER: Final = "alertmanager"


def rotate(  # noqa: PLR0913 - the command's options
    cluster: Cluster,
    console: Console,
    *,
    ca: bool = False,
    only: Collection[str] = (),
    finish: bool = False,
    revoke: bool = False,
) -> pki.Pki:
    """Replace the host certificates without dropping connections, and return the deployed certificates.

    ``only`` limits the rotation to the named hosts. ``ca`` adds a new CA and new passwords, and stops at the
    step "trust". ``finish`` retires the old ones. ``revoke`` retires them at once, whoever still uses them.
    Every host trusts the new CA before any server presents a certificate signed by that CA. A rerun resumes
    an interrupted rotation.

    Raises:
        PreflightError: the cluster has no certificates, or the rotation cannot be finished.
        DeployError: a step failed.
    """
    certificates.require(cluster)
    cluster = addresses.resolved(cluster)
    identities, roles = addresses.identities(cluster), list(rotation.owners(cluster))
    with _started(cluster, "rotate", console) as (progress, variables):
        is_settled = pki.stored(cluster).step == "settled"
        if finish:
            _check_finish(cluster, roles, force=revoke, has_new_ca=not is_settled)
            certs = pki.ensure(cluster, identities)
        elif ca:
            if is_settled or revoke:  # first, so that no crash leaves a new CA with the old passwords
                secrets.renew(cluster, roles, revoke=revoke)
            certs = pki.rotate(cluster, identities, ca=True)
        else:
            certs = pki.renew(cluster, identities, only) if only else pki.rotate(cluster, identities)
        # After the step "trust", as with an expired CA, no old export can connect.
        retires = finish or revoke or certs.step in {"issue", "drop"}
        while True:
            keys = Credentials(secrets.of(cluster), certs)
            _deploy(cluster, keys, variables, progress, retired=roles if retires else ())
            if not retires:
                return certs
            if certs.step == "drop":  # before the rotation counts as finished, so that a rerun repeats it
                _restart_ca_readers(cluster, progress)
            certs = pki.advance(cluster, identities, certs)
            if certs.step == "settled":  # every host already has the final certificates
                return certs


def passwords(
    cluster: Cluster, roles: list[str], console: Console, *, finish: bool = False, revoke: bool = False
) -> None:
    """Give the accounts ``roles``, which are those of one export, new passwords. No service is restarted.

    For the options, see `rotate`. Retiring a password closes the connections that have used it.

    Raises:
        PreflightError, DeployError: a check or a step failed; run the command again.
    """
    cluster = addresses.resolved(cluster)
    _, name = rotation.owners(cluster)[roles[0]]
    if Servers(cluster, secrets.of(cluster)).shared_login:
        cluster.require_own("brokers", f"without an administrator's login, rotating {name}")
    with _started(cluster, f"rotate {name}", console) as (progress, variables):
        if not cluster.own_store:
            progress.notify(
                "old exports keep their access to the result store until result_url's login changes"
            )
        if finish:
            _check_finish(cluster, roles, force=revoke)
        else:
            secrets.renew(cluster, roles, revoke=revoke)
        _deploy(
            cluster, Credentials.load(cluster), variables, progress, retired=roles if finish or revoke else ()
        )


@contextlib.contextmanager
def _started(cluster: Cluster, title: str, console: Console) -> Iterator[tuple[Progress, _Variables]]:
    certificate = app_environment.certificate(cluster)  # this may prompt, so it precedes the progress display
    phases = [PREFLIGHT, *playbook.phases(cluster, "rotate")]
    with locked_progress(cluster, title, phases, console) as progress:
        Clone(cluster).check_inventory()  # the playbook also applies the firewall, queues and users
        hosts = prepare.check_hosts(cluster, progress)
        progress.notify(*store_size.check(cluster, sizes.memory_of(hosts)))
        yield progress, lambda keys: extra_vars.for_servers(cluster, keys, hosts, certificate)


def _check_finish(cluster: Cluster, roles: list[str], *, force: bool, has_new_ca: bool = False) -> None:
    unfinished = [role for role in secrets.of(cluster).unfinished if role in roles]
    if not (unfinished or has_new_ca):
        raise PreflightError(
            "there is no rotation to finish", next_step="to start one, run the command without --finish"
        )
    if not force and cluster.own_store and Servers(cluster, secrets.of(cluster)).shared_login:
        raise PreflightError(
            "the rotation was not finished: the clients share a login, so old exports cannot be seen",
            next_step="once every client has a new export, run the command again with --revoke",
        )
    if unfinished and not force and (old := rotation.outdated(cluster, session.monitor(cluster), unfinished)):
        raise PreflightError(
            "the rotation was not finished, because it would lock out these clients",
            old,
            next_step="restart them with a new export, and run the command again; or add --revoke",
        )


def _deploy(
    cluster: Cluster,
    keys: Credentials,
    variables: _Variables,
    progress: Progress,
    retired: Collection[str],
) -> None:
    """Apply ``keys`` without the old passwords of the accounts ``retired``."""
    keys = replace(keys, secrets=keys.secrets.retired(retired))
    playbook.run(cluster, "rotate", variables(keys), progress)
    existing_servers.declare(cluster, keys.secrets, progress)
    keys.write_ca(cluster)
    if retired or keys.secrets.unfinished:
        keys.write_cluster_files(cluster, ClusterFile.load(cluster_files.path_of(cluster, "client")).tasks)
        secrets.retire(cluster, retired)  # last, so the status reports them while a server may accept them


def _restart_ca_readers(cluster: Cluster, progress: Progress) -> None:
    """Restart the services that read the CA only at start-up. Nothing depends on them."""
    services = list(flower.SERVICES)
    # If `prometheus: true` was just added, Alertmanager does not exist until the next `up`.
    if cluster.prometheus and any(service.name == _ALERTMANAGER for service in checks.services(cluster)):
        services = [*services, _ALERTMANAGER]
    variables = {**extra_vars.for_brokers(cluster), "cluster_services": services}
    playbook.run(cluster, "restart", variables, progress)
