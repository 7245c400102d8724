"""Hand out the URLs of a cluster's further `apps`, and keep their waiting tasks from being deleted."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import TYPE_CHECKING, Final

import yaml

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config import addresses, apps
from clusterkit.ops.config.servers import Servers
from clusterkit.ops.inventory.model.apps import APP
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.remote.management import Broker
from clusterkit.ops.state.clone import Clone
from clusterkit.ops.state.credentials import keystore, secrets
from clusterkit.ops.state.lock import locked_progress
from clusterkit.runtime._util.suggest import did_you_mean
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError

if TYPE_CHECKING:
    from rich.console import Console

    from clusterkit.ops.inventory.model import Cluster, GuestApp

#: YAML. Ansible would read a `.yml` file in an inventory as a list of hosts.
SECRETS_FILE: Final = "servers-secrets.cfg"
CA_FILE: Final = "servers-ca.pem"
_STORE_TIMEOUT: Final = 30  # seconds


def find(cluster: Cluster, name: str) -> GuestApp:
    """Return the app ``name``. If there is none, raise `BadInputError` and suggest a similar name."""
    by_name = {app.name: app for app in cluster.apps}
    if name in by_name:
        return by_name[name]
    hint = did_you_mean(name, by_name, otherwise="It has") if by_name else ""
    raise BadInputError(
        f"cluster {cluster.name!r} has no app {name!r}. {hint}".rstrip(),
        next_step="to add it, edit `apps` in the inventory; see docs/howto/existing-servers.md",
    )


def export(cluster: Cluster, name: str, folder: Path) -> list[Path]:
    """Log in as the app ``name``, then write its URLs and the CA to ``folder``. Return the files' paths.

    Raises:
        BadInputError: the app does not exist.
        ClusterUnreachableError: the app has not been deployed yet, or a server is not responding.
    """
    import redis  # noqa: PLC0415 - see `session`

    from clusterkit.ops.operations.access.producers import write_texts  # noqa: PLC0415

    app, cluster, passwords = find(cluster, name), addresses.resolved(cluster), secrets.of(cluster)
    api, urls = Servers(cluster, passwords).api(app.user), apps.urls(cluster, passwords, app)
    broker = Broker(api.origins, api.user, api.password, api.ca_file, apps.vhost(cluster, name))
    trust = {"ssl_ca_certs": api.ca_file} if api.ca_file else {}
    try:
        broker.queues()
        with redis.Redis.from_url(urls["result_url"], socket_timeout=_STORE_TIMEOUT, **trust) as store:
            store.ping()
    except (ClusterUnreachableError, redis.RedisError) as error:
        raise ClusterUnreachableError(
            f"nothing was exported: app {name!r} cannot log in to cluster {cluster.name!r}: {error}",
            next_step=f"deploy the app's login and store with {cluster.command('cluster up')}",
        ) from error
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    written = write_texts(folder, {SECRETS_FILE: yaml.safe_dump(urls)})
    if api.ca_file:  # public, so Git may have it
        (folder / CA_FILE).write_bytes(Path(api.ca_file).read_bytes())
        written.append(folder / CA_FILE)
    return written


def settings(cluster: Cluster) -> list[str]:
    """Return the lines with which an app's inventory uses the files of `export`."""
    lines = [f"{key}: {{file: {SECRETS_FILE}}}" for key in ("broker_url", "broker_api_url", "result_url")]
    return lines + [f"{key}: {CA_FILE}" for key in ("broker_ca_file", "result_ca_file") if cluster.has_ca]


def remove(cluster: Cluster, name: str, console: Console, *, discard: bool = False) -> None:
    """Delete the virtual host, login and store of the app ``name``, which has left the inventory.

    Raises:
        BadInputError: the app is in the inventory, or is unknown.
        PreflightError: the app still has queues, and ``discard`` is false; nothing was changed.
        ClusterUnreachableError, DeployError: a step failed; run the command again.
    """
    if name in {app.name for app in cluster.apps}:
        raise BadInputError(
            f"cannot remove app {name!r} while it is in the inventory",
            next_step="delete it from `apps`, then repeat this command",
        )
    phases = playbook.phases(cluster, "app_remove")
    with locked_progress(cluster, f"remove app {name}", phases, console) as progress:
        Clone(cluster).check_inventory()  # another operator may have added the app
        broker, own = session.administrator(cluster), apps.vhost(cluster, name)
        # A restored vault may lack the app. The name becomes part of a path.
        has_vhost = "/" not in name and own in broker.vhosts()
        if not has_vhost and name not in (known := secrets.apps(cluster)):
            raise BadInputError(
                f"cluster {cluster.name!r} has no app {name!r} to remove",
                next_step=did_you_mean(name, known, otherwise="It has") if known else "check the name",
            )
        if not discard and (held := _held(cluster, name)):
            raise PreflightError(
                f"nothing was removed: {held}",
                next_step="let the app finish its tasks, run `clusterkit cluster destroy` with its inventory,"
                " and repeat this command; or add --discard to delete its tasks",
            )
        login = secrets.of(cluster).scope.user_prefix + APP + name
        for user in broker.items("users", "name"):
            if secrets.role_of(user["name"]) == login:
                broker.remove_user(user["name"])
        if has_vhost:
            broker.remove_vhost(own)
        store = {"set": APP + name, "directory": f"{cluster.home}/{apps.STORES}/{APP}{name}"}
        playbook.run(cluster, "app_remove", {**session.base_variables(cluster), "app_store": store}, progress)
        secrets.forget_app(cluster, name)  # last, so that an interrupted run can be repeated


def refuse_destroy(cluster: Cluster) -> None:
    """Raise `PreflightError` if an app, listed or not yet removed, has queues or may have some."""
    if not keystore.has_secrets(cluster):  # never deployed
        return
    names = {app.name for app in cluster.apps}
    with contextlib.suppress(PreflightError):  # a local cluster whose vault is lost can only be destroyed
        names.update(secrets.apps(cluster))
    try:
        holdings = [held for name in sorted(names) if (held := _held(cluster, name))]
    except (ClusterUnreachableError, PreflightError) as error:
        holdings = [f"cannot count the tasks of {', '.join(sorted(names))}: {error}"]
    if holdings:
        raise PreflightError(
            f"nothing was removed: other apps keep their tasks on the servers of cluster {cluster.name!r}:",
            holdings,
            next_step="run `clusterkit cluster destroy` with each app's inventory first, or add --with-apps"
            " to delete their tasks too",
        )


def _held(cluster: Cluster, name: str) -> str:
    """Describe the queues of the app ``name``, or return "" if it has none that can hold a task.

    Empty queues count too: RabbitMQ's statistics lag by 5 s, and a producer may publish at any time.
    """
    broker = session.administrator(cluster)
    broker.vhost = apps.vhost(cluster, name)
    if broker.vhost not in broker.vhosts():
        return ""
    queues = broker.items(broker.scoped("queues"), "name", "auto_delete", "arguments", "messages")
    # Celery's control and event queues delete themselves.
    kept = [queue for queue in queues if not (queue["auto_delete"] or "x-expires" in queue["arguments"])]
    counts = [queue.get("messages") for queue in kept]
    number = "an unknown number of" if None in counts else f"{sum(filter(None, counts)):,}"
    return f"app {name} has {number} message(s) in {len(kept)} queue(s)" if kept else ""
