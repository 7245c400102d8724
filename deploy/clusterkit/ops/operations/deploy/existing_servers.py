"""Use a broker or result store that clusterkit does not install, inside one virtual host and one database.

A marker in each names the cluster that owns it. clusterkit claims only an unused one, and changes or removes
nothing without its marker. All functions do nothing for a cluster with its own servers.
"""

import contextlib
import hmac
import itertools
import json
from dataclasses import replace
from http import HTTPStatus
from typing import Any, Final
lazy from collections.abc import Iterator

lazy from redis.exceptions import RedisError

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config import cluster_files
from clusterkit.ops.config.servers import Servers
from clusterkit.ops.inventory.model.existing import GUIDE, Existing
from clusterkit.ops.operations.deploy.existing_vhost import MARKER, VirtualHost
from clusterkit.ops.remote import reachability, session
from clusterkit.ops.remote.management import ApiError
from clusterkit.ops.state.credentials import existing, secrets, vault
from clusterkit.ops.state.records.releases import Record
from clusterkit.runtime.contract.store_keys import OWN_PREFIXES, OWNER, RESULT_PREFIXES
from clusterkit.runtime.errors import ClusterUnreachableError
lazy from clusterkit.ops.common.progress import Progress
lazy from clusterkit.ops.health import checks
lazy from clusterkit.ops.health.preflight import store
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.credentials.secrets import Secrets
lazy from clusterkit.runtime.core.store.connection import store_client

PHASE: Final = "Existing servers"
#: Seconds.
_STORE_TIMEOUT: Final = 10.0
#: Keys per command.
_BATCH: Final = 1_000
_EXAMPLES: Final = 3


def resolved(cluster: Cluster, *, force: bool = False) -> Cluster:
    """Return ``cluster`` with `existing` read from the inventory, after logging in. Change no server.

    Call this before showing progress, in case a secret prompts for a passphrase. With ``force``, a deployed
    cluster may leave an existing server for another.

    Raises:
        PreflightError: a setting is invalid, a login is refused, the virtual host or the database is in use,
            or the cluster was deployed on other servers.
        ClusterUnreachableError: a server does not answer.
    """
    before, is_deployed = existing.recorded(cluster), bool(Record.load(cluster).entries)
    for key in ("broker_url", "result_url"):
        if getattr(before, key) and not getattr(cluster, key):
            raise _moved(cluster, f"the inventory no longer has the {key} that the cluster was deployed with")
    if cluster.own_broker and cluster.own_store:
        return cluster
    current = replace(existing.read(cluster), store_replicas=before.store_replicas)
    cluster = cluster.model_copy(update={"existing": current})
    reachability.check(cluster)
    with vault.read_only():
        if not cluster.own_broker:
            cluster = cluster.with_existing(administrator=_is_administrator(cluster))
        unclaimed = _unclaimed(_servers(cluster))
        for key in unclaimed:
            old, new = (_place(record, key) for record in (before, current))
            if is_deployed and old == new:  # the server has lost its data
                continue
            if is_deployed and not (force and old):
                what = f"the cluster was deployed on {old or 'its own server'}, but {key} is {new}"
                raise _moved(cluster, what, can_force=bool(old))
            (_refuse_used_vhost if key == "broker_url" else _refuse_used_database)(_servers(cluster))
    return cluster


def checked(cluster: Cluster) -> Cluster:
    """Return ``cluster`` with the store's replicas. Raise `PreflightError` if a server is unsafe."""
    with vault.read_only():
        report = checks.require(cluster, own=False)
    return cluster if cluster.own_store else cluster.with_existing(store_replicas=report.store_replicas)


def converge(cluster: Cluster, progress: Progress) -> None:
    """Record and claim the servers that `resolved` has checked, and declare the cluster's users and queues.

    The caller must hold the cluster lock.

    Raises:
        PreflightError: another cluster has claimed a server in the meantime, or an object is in the way.
        DeployError, ClusterUnreachableError: the broker refused a change, or a server does not answer.
    """
    if not cluster.existing:
        return
    progress.start(PHASE)
    existing.save(cluster, cluster.existing)  # first, so that `destroy` finds whatever follows
    servers = _servers(cluster)
    if unclaimed := _unclaimed(servers):
        if "broker_url" in unclaimed:
            _vhost(servers).claim(_owner(servers))
        if "result_url" in unclaimed:
            with _store(servers) as store:
                store.set(OWNER, json.dumps(_owner(servers)), nx=True)
        _unclaimed(servers)  # of two clusters that start at once, only one has its marker now
        progress.done(
            f"claimed {' and '.join(_place(cluster.existing, server) for server in unclaimed)}", changed=True
        )
    declare(cluster, servers.secrets, progress)


def declare(cluster: Cluster, passwords: Secrets, progress: Progress) -> None:
    """Declare the queues, and the users with ``passwords``, in the cluster's claimed virtual host."""
    if passwords.existing.broker_url:
        servers = Servers(cluster, passwords)
        if "broker_url" in _unclaimed(servers):
            raise PreflightError(
                f"the virtual host of broker_url lacks the cluster's exchange {MARKER}",
                next_step=cluster.command("up"),
            )
        done = _vhost(servers).declare()
        progress.done(f"users, policies and queues ({len(done)} differences)", changed=bool(done))


def pending(cluster: Cluster) -> list[str]:
    """Return what `converge` would change on the broker, in the words of `rabbitmq_definitions`."""
    return [] if cluster.own_broker else [step.what for step in _vhost(_servers(cluster)).steps()]


def remove(cluster: Cluster, progress: Progress) -> None:
    """Delete what the cluster has created on the servers of its last deployment, messages and results too."""
    given = existing.recorded(cluster)
    if not (given.broker_url or given.result_url):
        return
    progress.start(PHASE)
    urls = {key: getattr(given, key) for key in ("broker_url", "result_url")}  # the inventory may differ
    servers = _servers(cluster.model_copy(update={"existing": given, **urls}))
    for key, owner in _owners(servers).items():
        place = _place(given, key)
        if owner.get("id") != _owner(servers)["id"]:
            progress.notify(f"{place} is not marked as this cluster's, so nothing was removed there")
            continue
        if key == "result_url":
            with _store(servers) as store:
                keys = _keys(cluster, store)
                while batch := list(itertools.islice(keys, _BATCH)):
                    store.unlink(*batch)
                store.delete(OWNER)
        elif others := _vhost(servers).remove():
            progress.notify(f"{place} keeps what clusterkit has not created: {', '.join(others)}")
        progress.done(f"removed the cluster from {place}", changed=True)


def _servers(cluster: Cluster) -> Servers:
    return Servers(cluster, secrets.of(cluster))


def _vhost(servers: Servers) -> VirtualHost:
    return VirtualHost(servers, session.broker_of(servers, "operator"))


@contextlib.contextmanager
def _store(servers: Servers) -> Iterator[Any]:
    file = cluster_files.cluster_file(servers.cluster, servers.secrets, "operator")
    try:
        with contextlib.closing(store_client(file, retry_for=0, timeout=_STORE_TIMEOUT)) as client:
            yield client
    except RedisError as error:
        if store.is_sharded(error):
            store.SHARDED.refuse()
        raise ClusterUnreachableError(
            # Without the runtime's advice, which is for a deployed cluster.
            f"cannot use the result store at {servers.secrets.existing.store.place}:"
            f" {str(error).partition(' (cause: ')[0]}",
            next_step="use a database that the store has; a store in cluster mode is not supported"
            if "DB index" in str(error)
            else f"check result_url, result_ca_file and the network; see {GUIDE}",
        ) from error


def _owner(servers: Servers) -> dict[str, str]:
    """Return the cluster's marker. Its id is the same in every clone, and after a restore."""
    digest = hmac.digest(servers.secrets.erlang_cookie.encode(), b"owner", "sha256")
    return {"cluster": servers.cluster.name, "id": digest.hex()[:16]}


def _owners(servers: Servers) -> dict[str, dict[str, Any]]:
    """Return the marker of each existing server, or {} if it has none, by the server's inventory key."""
    owners = {}
    if servers.secrets.existing.broker_url:
        vhost = _vhost(servers)
        owners["broker_url"] = vhost.owner() if vhost.exists() else {}
    if servers.secrets.existing.result_url:
        with _store(servers) as store:
            owners["result_url"] = json.loads(store.get(OWNER) or "{}")
    return owners


def _unclaimed(servers: Servers) -> list[str]:
    """Return the keys of the servers without a marker. Raise `PreflightError` for another cluster's."""
    owners = _owners(servers)
    for key, owner in owners.items():
        if owner and owner.get("id") != _owner(servers)["id"]:
            part, marker = ("virtual host", f"exchange {MARKER}") if "broker" in key else ("database", OWNER)
            raise PreflightError(
                f"{key}: another cluster, called {owner.get('cluster')!r}, uses the {part}"
                f" {_place(servers.secrets.existing, key)}",
                next_step=f"give each cluster its own {part}. If that cluster no longer exists, restore its"
                f" backup, or empty the {part} and delete {marker}",
            )
    return [key for key, owner in owners.items() if not owner]


def _place(given: Existing, key: str) -> str:
    return (given.broker if key == "broker_url" else given.store).place if getattr(given, key) else ""


def _is_administrator(cluster: Cluster) -> bool:
    """Return whether the broker's login is an administrator. Raise `PreflightError` if it is too weak."""
    servers = _servers(cluster)
    vhost, url = _vhost(servers), servers.secrets.existing.broker
    login = f"the login {url.user!r} of broker_url"
    try:
        vhost.broker.version()  # first, because it refuses other brokers than RabbitMQ
        tags = vhost.broker.get("whoami")["tags"]
        if not ("administrator" in tags or "policymaker" in tags):
            raise PreflightError(
                f"{login} cannot set policies, without which the queues can lose tasks",
                next_step="give the user the tag policymaker or administrator",
            )
        if vhost.exists():
            vhost.owner()  # needs a permission in the virtual host
        elif "administrator" not in tags:
            raise PreflightError(
                f"{login} has no virtual host {url.path!r}",
                next_step="end broker_url with the name of an empty virtual host in which the user has full"
                " permissions",
            )
    except ApiError as error:
        if error.status not in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}:
            raise
        raise PreflightError(
            f"RabbitMQ refuses {login}: {error}",
            next_step="check the password, and that the user has the tag policymaker or administrator and"
            f" full permissions in the virtual host {url.path!r}",
        ) from error
    return "administrator" in tags


def _refuse_used_vhost(servers: Servers) -> None:
    vhost = _vhost(servers)
    classic, others = vhost.contents() if vhost.exists() else ([], [])
    if obstacles := [*(f"classic queue {name}" for name in classic), *others]:
        move = servers.cluster.command("cluster import", "--from", "URL")
        more = f" and {len(obstacles) - _EXAMPLES} more" if obstacles[_EXAMPLES:] else ""
        raise PreflightError(
            f"broker_url: the virtual host {servers.secrets.existing.broker.place} is in use; it has"
            f" {', '.join(obstacles[:_EXAMPLES])}{more}",
            next_step="give the cluster an empty virtual host"
            + (f", deploy it, and move the waiting tasks with {move}" if classic else ""),
        )


def _refuse_used_database(servers: Servers) -> None:
    with _store(servers) as store:
        key = next(_keys(servers.cluster, store), None)
    if key:
        move = servers.cluster.command("cluster import", "--from", "URL", "--results", "URL")
        raise PreflightError(
            f"result_url: another cluster or Celery app uses the database"
            f" {servers.secrets.existing.store.place}; it has the key {key.decode(errors='replace')!r}",
            next_step=f"give the cluster another database, deploy it, and copy an app's results with {move}",
        )


def _keys(cluster: Cluster, store: Any) -> Iterator[bytes]:
    """Yield the keys with names like the cluster's, except the marker."""
    prefixes = OWN_PREFIXES + (RESULT_PREFIXES if cluster.result_backend == "cluster" else ())
    keys = store.scan_iter(count=_BATCH)
    return (key for key in keys if key.startswith(prefixes) and key != OWNER.encode())


def _moved(cluster: Cluster, what: str, *, can_force: bool = False) -> PreflightError:
    force = f". If the old server is gone, run {cluster.command('up', '--force')}"
    return PreflightError(
        f"nothing was changed: {what}, so its waiting tasks or results would be left behind",
        next_step="undo that change. To switch servers, deploy a second cluster and import this one into it"
        f" (docs/howto/migrate.md#move-to-another-cluster){force if can_force else ''}",
    )
