"""Entry points to a running cluster: its Celery app, RabbitMQ's HTTP API and read-only playbooks.

Celery and redis-py take half a second to import, which would delay the start of every deployment. The
modules that need those libraries are therefore imported lazily.
"""

import contextlib
import json
import sys
from pathlib import Path
from typing import Any
lazy from collections.abc import Iterator

lazy from celery import Celery
lazy from redis import Redis
lazy from redis.exceptions import RedisError

from clusterkit.ops.config.servers import Servers
from clusterkit.ops.remote.management import Access, Broker
from clusterkit.ops.state import audit
from clusterkit.ops.state.credentials import secrets
from clusterkit.ops.state.sharing import shared
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.store_keys import AUDIT, AUDIT_KEPT, AUDIT_PREFIX, COMMITS, TASKS
from clusterkit.runtime.errors import ClusterkitError, ClusterUnreachableError, NoClusterError
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.remote import pages, playbook
lazy from clusterkit.ops.remote.outcomes import Outcome
lazy from clusterkit.ops.state.credentials.secrets import Role
lazy from clusterkit.runtime import client
lazy from clusterkit.runtime.contract.task_listing import Description
lazy from clusterkit.runtime.core.store.connection import RETRY_TIMEOUT, store_client
lazy from clusterkit.runtime.monitor import task_info


def query(cluster: Cluster, name: str, variables: dict[str, Any]) -> Outcome:
    """Run the read-only playbook ``name``. Unreachable hosts are returned in the outcome's ``failures``."""
    return playbook.run(cluster, name, {**base_variables(cluster), **variables}, partial=True)


def operator_app(cluster: Cluster) -> Celery:
    """Return a Celery app without tasks, connected as `operator`, the user that may send control commands.

    Raises:
        NoClusterError: the cluster was never deployed.
        ClusterUnreachableError: the cluster does not answer.
    """
    return client.connect(path=cluster.operator_file)


def monitor(cluster: Cluster) -> Broker:
    """Return a client of RabbitMQ's HTTP API, logged in as the read-only user."""
    return _broker(cluster, "monitor")


def administrator(cluster: Cluster) -> Broker:
    """Return a client of RabbitMQ's HTTP API, logged in as the administrator or as in `broker_url`."""
    return _broker(cluster, "operator")


def _broker(cluster: Cluster, role: Role) -> Broker:
    return broker_of(Servers(cluster, secrets.of(cluster)), role)


def broker_of(servers: Servers, role: Role) -> Broker:
    """Return a client of RabbitMQ's HTTP API, logged in as ``role``."""
    api = servers.api(role)
    access: Access = "administrator" if servers.secrets.existing.broker_url else "own"
    access = "policymaker" if servers.shared_login else access
    return Broker(api.origins, api.user, api.password, api.ca_file, servers.vhost, access=access)


def store_master(cluster: Cluster) -> str:
    """Return the host that runs the Redis master, or "". The hosts of ``cluster`` must have IP addresses.

    Raises:
        redis.exceptions.RedisError: no Sentinel answers, or no Sentinel knows a master.
    """
    if not cluster.sentinel:
        return next(iter(cluster.group("results")), "")
    file = ClusterFile.load(cluster.operator_file)
    with contextlib.closing(store_client(file, retry_for=RETRY_TIMEOUT)) as store:
        return master_of(cluster, store)


@contextlib.contextmanager
def store(cluster: Cluster) -> Iterator[Redis]:
    """Yield a client of the result store. Raise `ClusterUnreachableError` if one of its commands fails."""
    file = ClusterFile.load(cluster.operator_file)
    try:
        with contextlib.closing(store_client(file, retry_for=0)) as client:
            yield client
    except RedisError as error:
        raise ClusterUnreachableError(
            f"the result store does not answer: {error}",
            next_step=f"check {cluster.command('status')}",
        ) from error


def note_commit(cluster: Cluster, release_id: str, commit: str) -> None:
    """Store a release's ``commit`` for the pages, if it is known. A full store must not block a release."""
    if commit:
        with contextlib.suppress(ClusterkitError), store(cluster) as client:
            client.hset(COMMITS, release_id, commit)


def note_tasks(cluster: Cluster) -> None:
    """Store the task names of the operator's file, so that the pages skip the same retries as a command."""
    with contextlib.suppress(ClusterkitError), store(cluster) as client:
        client.set(TASKS, json.dumps(sorted(ClusterFile.load(cluster.operator_file).tasks)))


def describe_task(cluster: Cluster, task_id: str) -> Description:
    """Return `task_info.describe` for a whole or shortened ``task_id``, with the history if Flower answers.

    Raises:
        BadInputError: several ids start with ``task_id``.
        ClusterUnreachableError: neither the result store nor Flower answers.
    """
    try:
        with store(cluster) as client:
            whole = task_info.whole_id(client, task_id)
            task = task_info.describe(client, ClusterFile.load(cluster.operator_file), whole)
    except ClusterUnreachableError:
        with contextlib.suppress(ClusterUnreachableError):
            return pages.task(cluster, task_id)
        raise
    try:
        return pages.task(cluster, whole)
    except ClusterUnreachableError as error:
        task["notes"].append(f"Only the result store was read: {error}.")
    return task


def merge_page_actions(cluster: Cluster) -> str:
    """Copy the actions on Flower's pages from the result store to the audit log. Return the error, or "".

    The store then keeps only the newest ones. Flower cannot trim the list, or it could erase its own record.
    """
    try:
        with store(cluster) as client:
            stored: Any = client.lrange(AUDIT, 0, -1)
            _merge(cluster, stored)
            if len(stored) > AUDIT_KEPT:
                shared.push_audit(cluster)  # other operators can no longer get them from the store
                client.ltrim(AUDIT, -AUDIT_KEPT, -1)
    except ClusterkitError as error:
        return "" if isinstance(error, NoClusterError) else str(error)
    return ""


def _merge(cluster: Cluster, stored: list[bytes]) -> None:
    entries = {line: audit.validated(line) for line in (raw.decode(errors="replace") for raw in stored)}
    # Flower must not be able to record a command, such as a backup, that the status relies on.
    audit.merge(
        cluster, (line for line, entry in entries.items() if entry and entry.command.startswith(AUDIT_PREFIX))
    )


def master_of(cluster: Cluster, store: Redis) -> str:
    """Return the Redis master's host name, or its IP address if the inventory does not list that host.

    Raises:
        redis.exceptions.RedisError: no Sentinel answers, or no Sentinel knows a master.
    """
    pool: Any = store.connection_pool
    address, _ = pool.get_master_address()
    return next(
        (host for host in cluster.group("results") if cluster.listen_address(host) == address), address
    )


def base_variables(cluster: Cluster) -> dict[str, Any]:
    """Return the variables that every playbook needs."""
    variables: dict[str, Any] = {
        "cluster": cluster.to_ansible(),
        "service_backend": cluster.service_backend,
        "service_home": str(cluster.home),
        "service_log_directory": str(cluster.home / "log"),
        "service_supervisor_bin": str(Path(sys.executable).parent),
    }
    if cluster.service_backend == "supervisor":
        # A private cluster keeps Ansible's temporary files inside the checkout too.
        variables["ansible_remote_tmp"] = str(cluster.state_dir / "ansible" / "tmp")
    else:
        variables["ansible_become"] = True
    return variables
