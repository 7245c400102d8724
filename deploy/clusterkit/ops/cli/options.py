"""What the modules of the command ``clusterkit`` share: options, ways to load a cluster, where they print."""

from __future__ import annotations

import json
import os
import platform
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.console import Console
from rich.markup import escape

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.inventory import loader
from clusterkit.ops.state import drain_marks, identity
from clusterkit.runtime.errors import BadInputError, InterruptedByUserError, NoClusterError

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster

#: The checkout. The command belongs to one: clusters, roles and clients are its files.
ROOT = Path(__file__).resolve().parents[4]


class _Progress(Console):
    """Tells of work that goes on when nobody reads that any more: `make cluster-up 2>&1 | head`."""

    def on_broken_pipe(self) -> None:
        """Say no more."""
        os.dup2(os.open(os.devnull, os.O_WRONLY), self.file.fileno())


#: The cluster that this process's command is about, as soon as it is known.
loaded: list[Cluster] = []

stdout = Console()
#: Standard output of a command that must keep running when its reader is gone.
live_stdout = _Progress()
stderr = _Progress(stderr=True)


def _complete(incomplete: str) -> list[str]:
    return [name for name in loader.clusters(ROOT) if name.startswith(incomplete)]


def _cluster(variable: str | None) -> Any:
    """Return the option that names a cluster; ``variable`` is the environment variable that may do so."""
    return typer.Option(
        "--cluster",
        "-c",
        envvar=variable,
        metavar="NAME|DIRECTORY",
        autocompletion=_complete,
        help="Inventory below deploy/clusters/, or the path of one.",
    )


ClusterName = Annotated[str, _cluster("CLUSTER")]
#: Of a command whose cluster is another than that of all others: $CLUSTER does not name it.
OwnClusterName = Annotated[str, _cluster(None)]
Json = Annotated[bool, typer.Option("--json", help="Print JSON instead of a table.")]
AllowMissing = Annotated[
    bool,
    typer.Option("--allow-missing", help="Go on without task names that the release before knew."),
]
Yes = Annotated[bool, typer.Option("--yes", "-y", envvar="YES", help="Do not ask.")]


def load(name: str, *, containers: bool = False) -> Cluster:
    """Load a cluster without the worker nodes of drained hosts; ``containers``: one of Compose's will do.

    Errors from then on advise what is to be typed for this cluster.
    """
    cluster = drain_marks.without(loader.load(name, ROOT))
    loaded[:] = [cluster]
    identity.check_inventory(cluster)
    if cluster.service_backend == "compose" and not containers:
        raise BadInputError(
            f"cluster {cluster.name!r} is a Compose project",
            next_step="make compose-up, compose-status, compose-down",
        )
    if cluster.service_backend == "supervisor" and platform.system() != "Linux":
        raise PreflightError("a private cluster needs Linux: on macOS, run `make compose-up` instead")
    for warning in cluster.warnings:
        stderr.print(f"[yellow]warning[/] {escape(str(warning))}", highlight=False, soft_wrap=True)
    return cluster


def confirm(question: str, refusal: BadInputError, kept: str) -> None:
    """Ask whether to go on.

    Raises:
        BadInputError: nobody is there to answer: ``refusal``.
        InterruptedByUserError: the answer is no; ``kept`` says that nothing was done.
    """
    if not sys.stdin.isatty():
        raise refusal
    if not typer.confirm(question, err=True):
        raise InterruptedByUserError(kept)


def confirm_steps(steps: str, warning: str, *, yes: bool) -> None:
    """Show the ``steps`` of a change, and ask whether to go on unless the answer is ``yes`` already.

    Raises:
        BadInputError: nobody is there to answer; it has the ``warning``.
        InterruptedByUserError: the answer is no.
    """
    stderr.print(steps, highlight=False, soft_wrap=True)
    if yes:
        return
    refusal = BadInputError(
        f"nothing was changed: {warning}", next_step="the same command with YES=yes, or --yes"
    )
    confirm("Do that now?", refusal, "nothing was changed")


def print_json(value: Any) -> None:
    """Print ``value`` for programs."""
    typer.echo(json.dumps(value, indent=2))


def brought_up(name: str, *, containers: bool = False) -> Cluster:
    """Load a cluster that must have been brought up from this checkout."""
    cluster = load(name, containers=containers)
    if not (cluster.state_dir / "secrets.yml").exists():
        raise NoClusterError(
            f"cluster {cluster.name!r} was never brought up from this checkout",
            next_step="if it was deployed from another checkout, run the command there, or restore its backup"
            f" here; for a new cluster: make cluster-up CLUSTER={name}",
        )
    return cluster
