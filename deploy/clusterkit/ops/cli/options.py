"""Options and cluster loading shared by the commands."""

import platform
import re
import shlex
from functools import partial
from typing import Annotated, Any
lazy from collections.abc import Callable

import typer
lazy from typer.core import TyperGroup

from clusterkit.ops.cli import cluster_variable
from clusterkit.ops.cli.console import confirm_steps, print_warnings
from clusterkit.ops.cli.headings import SHORT
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.inventory import project_root
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.errors import BadInputError, NoClusterError
lazy from clusterkit.ops.inventory import loader
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.remote import reachability
lazy from clusterkit.ops.state import identity
lazy from clusterkit.ops.state.credentials import keystore
lazy from clusterkit.ops.state.records import configurations, drain_marks, source_hosts
lazy from clusterkit.ops.state.sharing import shared

#: The project root, which holds the inventories and the clusters' state.
ROOT = project_root.find()


#: The most recently loaded cluster. `main` passes it to `advice` for errors.
loaded: list[Cluster] = []
_GROUPS_WITH_CLUSTER = (
    "cluster",
    "host",
    "broker",
    "queue",
    "task",
    "failed",
    "login",
    "producer",
    "worker",
    "tls",
    "alerts",
)


def _complete(incomplete: str) -> list[str]:
    return [name for name in loader.clusters(ROOT) if name.startswith(incomplete)]


class ImpliedName(str):
    """A cluster's name that is not on the command line: the default, or the value of $CLUSTER."""

    __slots__ = ()


def _mark_source(context: typer.Context, name: str) -> str:
    source = context.get_parameter_source("cluster")
    if context.resilient_parsing or (source and source.name == "COMMANDLINE"):
        return name
    if source and source.name == "ENVIRONMENT":
        cluster_variable.announce(name)
    return ImpliedName(name)


def require_named(name: str, cluster: Cluster) -> None:
    """Raise `BadInputError` if ``cluster`` has data on other machines, and its ``name`` was only implied.

    Call this before deleting data. The default cluster may use existing servers without being named.
    """
    uses_servers = name != DEFAULT_CLUSTER and not (cluster.own_broker and cluster.own_store)
    if isinstance(name, ImpliedName) and (cluster.on_hosts or uses_servers):
        raise BadInputError(
            f"nothing was changed: a command that deletes data of cluster {cluster.name!r} needs that name"
            " on its command line",
            next_step=f"repeat the command with --cluster {shlex.quote(cluster.typed)}",
        )


def _cluster(variable: str | None) -> Any:
    """Return the --cluster option, which defaults to the environment variable ``variable``, if given."""
    return typer.Option(
        "--cluster",
        "-c",
        envvar=variable,
        callback=_mark_source if variable else None,
        metavar="NAME|DIRECTORY",
        autocompletion=_complete,
        help="Name of an inventory in deploy/clusters/, or its path.",
    )


ClusterName = Annotated[str, _cluster(cluster_variable.VARIABLE)]
#: For commands that have their own default cluster and ignore $CLUSTER.
OwnClusterName = Annotated[str, _cluster(None)]
Verbose = Annotated[bool, typer.Option("--verbose", help="Show every step.")]
Json = Annotated[bool, typer.Option("--json", help="Print JSON instead of a table.")]
Finish = Annotated[
    bool, typer.Option("--finish", help="Retire the old secrets, unless a client still uses them.")
]
Revoke = Annotated[
    bool, typer.Option("--revoke", help="Retire the old secrets now, and lock out their clients.")
]
AllowMissing = Annotated[
    bool,
    typer.Option(
        "--allow-missing", help="Accept missing tasks, and parameters that can break waiting calls."
    ),
]
Force = Annotated[
    bool, typer.Option("--force", help="Deploy even if this clone lacks changes that others have deployed.")
]
SkipUnreachable = Annotated[
    bool,
    typer.Option(
        "--skip-unreachable", help="Leave out unreachable hosts. They run no task until they catch up."
    ),
]
Upgrade = Annotated[
    bool,
    typer.Option("--upgrade-dependencies", help="Use the newest versions of unpinned dependencies."),
]
AllowStopped = Annotated[
    bool, typer.Option("--allow-stopped", help="Deploy a stopped release, or the next one without evidence.")
]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Skip the confirmation prompt.")]
ChangeServer = Annotated[
    list[str] | None,
    typer.Option(
        metavar="HOST",
        help="Accept that hosts_from removes this broker or result store host, or changes its address.",
    ),
]


def load_changed(name: str, accepted: list[str] | None, *, yes: bool, pool: str | None = None) -> Cluster:
    """Like `load`, but use the hosts that `hosts_from` has now, and not the deployed ones.

    Of the servers, only the ``accepted`` ones may change. Other losses need ``yes`` or a confirmation.
    """

    def follow(cluster: Cluster) -> None:
        if changes := source_hosts.follow(cluster, accepted or ()):
            steps = "\n  ".join(["hosts_from differs from the deployed hosts. A deployment will:", *changes])
            confirm_steps(steps, "removing a host or changing its address needs your confirmation", yes=yes)

    return load(name, compare=follow, pool=pool)


def _warn_of_source(cluster: Cluster, *, always: bool = False) -> None:
    print_warnings(*source_hosts.check(cluster, always=always))


def load(
    name: str,
    *,
    containers: bool = False,
    secrets: bool = True,
    compare: Callable[[Cluster], None] = _warn_of_source,
    pool: str | None = None,
) -> Cluster:
    """Load a cluster's inventory, omitting the worker nodes of hosts that `host drain` has stopped.

    Raise `BadInputError` for a cluster that runs in Docker Compose, unless ``containers`` is true.

    If ``secrets`` is true, update this machine's connection settings from the vault file and the hosts.
    ``compare`` is called for a cluster that has `hosts_from`, once the deployed hosts are known.
    `loader.load` describes ``pool``.
    """
    project_root.check_owns(ROOT, name)
    cluster = loader.load(name, ROOT, pool=pool)
    loaded[:] = [cluster]
    identity.check_inventory(cluster)
    if cluster.on_hosts:
        shared.pull(cluster)
        if cluster.hosts_from:
            compare(cluster)
        if secrets:
            keystore.refresh(cluster)
        cluster = loader.load(name, ROOT)
    reachability.register(cluster)
    cluster = drain_marks.without(cluster)
    if cluster.service_backend == "compose" and not containers:
        raise BadInputError(
            f"cluster {cluster.name!r} is a Compose project, which this command cannot manage",
            next_step="use clusterkit compose up or clusterkit compose down",
        )
    if cluster.service_backend == "supervisor" and platform.system() != "Linux":
        raise PreflightError(
            f"cluster {cluster.name!r} runs its services directly on this machine, which requires Linux;"
            " on macOS, use `clusterkit compose up` to run a cluster in Docker"
        )
    print_warnings(*cluster.warnings)
    return cluster


def advice(cluster: Cluster, next_step: str) -> str:
    """Return an error's ``next_step``, with a reminder if a command in it lacks the cluster's option.

    Code that has no `Cluster`, such as the runtime library, cannot use `Cluster.command`.
    """
    has_command = any(f"clusterkit {group} " in next_step for group in _GROUPS_WITH_CLUSTER)
    has_command = has_command or bool(re.search(rf"clusterkit ({'|'.join(SHORT)})\b", next_step))
    if has_command and cluster.option and "--cluster" not in next_step:
        return f"{next_step} (for this cluster, add {cluster.option})"
    return next_step


def command_group(summary: str, cls: type[TyperGroup] | None = None) -> typer.Typer:
    """Return a Typer command group that has ``summary`` as its help text, without Rich formatting."""
    return typer.Typer(cls=cls, no_args_is_help=True, rich_markup_mode=None, help=summary)


def load_deployed(
    name: str,
    *,
    containers: bool = False,
    connects: bool = True,
    ask_source: bool = False,
    pinned: bool = True,
) -> Cluster:
    """Load a cluster's inventory. Raise `NoClusterError` if this checkout lacks the cluster's passwords.

    ``connects`` means that the caller will connect to the broker or result store. In that case, raise
    `PreflightError` if neither a route nor SSH leads there. ``containers`` allows a Docker Compose cluster.
    ``ask_source`` reads the inventory in `hosts_from`, to warn if it fails or lacks deployed hosts.
    ``pinned`` gives the nodes the pools and limits that a rollback has restored.
    """
    cluster = load(name, containers=containers, compare=partial(_warn_of_source, always=ask_source))
    if not keystore.has_secrets(cluster):
        there = (
            "commit its vault.yml there, and run git pull here"
            if cluster.on_hosts
            else "run the command there, or restore its backup here"
        )
        up = "compose up" if cluster.service_backend == "compose" else "up"
        raise NoClusterError(
            f"cluster {cluster.name!r} is not deployed from this checkout",
            next_step=f"if it was deployed from another checkout, {there};"
            f" for a new cluster: clusterkit {up} --cluster {name}",
        )
    if connects:
        reachability.check(cluster)
    return configurations.as_deployed(cluster) if pinned else cluster
