"""The ``clusterkit compose`` commands, which run a cluster in Docker Compose."""

import shlex
from pathlib import Path
from typing import Annotated, Literal

import typer

from clusterkit.ops.build.images import COMPOSE_RELEASES, ComposeRelease
from clusterkit.ops.cli.console import print_json, print_line, print_warnings, stderr, stdout
from clusterkit.ops.cli.options import ROOT, AllowMissing, Json, OwnClusterName, command_group
from clusterkit.ops.cli.waiting import locking
from clusterkit.ops.common import resources
from clusterkit.runtime.errors import BadInputError, NoClusterError
from clusterkit.runtime.util.plurals import counted
lazy from clusterkit.ops.cli import views
lazy from clusterkit.ops.compose import compose, plan
lazy from clusterkit.ops.compose import export as exporting
lazy from clusterkit.ops.inventory import loader
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.operations.deploy import prepare
lazy from clusterkit.ops.state import identity

DEFAULT_CLUSTER = "compose"

commands = command_group(
    "Run the cluster with Docker Compose.\n\nTo inspect it, use status or logs with --cluster compose."
)


@commands.command()
@locking
def up(
    variant: Annotated[
        str, typer.Option(help="Pool of the worker named 'io': gevent, eventlet or threads.")
    ] = "",
    brokers: Annotated[int, typer.Option(help="Number of brokers: 1, or 3 to tolerate one failure.")] = 1,
    debian: Annotated[
        ComposeRelease | None,
        typer.Option(help=f"Debian release. Default: that of the existing data, or {COMPOSE_RELEASES[0]}."),
    ] = None,
    allow_missing: AllowMissing = False,
    cluster: OwnClusterName = DEFAULT_CLUSTER,
    as_json: Json = False,
) -> None:
    """Build and start the containers, then run a health check.

    Running the command again replaces only the containers that changed, and starts any stopped containers.

    \b
    Examples:
      clusterkit compose up
      clusterkit compose up --brokers 3
      clusterkit compose up --variant gevent
      clusterkit compose up --debian forky
    """
    loaded = _load(cluster)
    prepare.refuse_high_ports(loaded)
    if brokers not in plan.BROKER_COUNTS:
        raise BadInputError(f"unsupported number of brokers: {brokers}", next_step="use 1 or 3")
    project = plan.project(loaded, [variant], brokers)
    done = compose.up(project, debian, stderr, allow_missing=allow_missing)
    if as_json:
        print_json(
            {
                "cluster": loaded.name,
                "project": project.name,
                "changes": done.changes,
                "seconds": round(done.seconds, 1),
                "release": done.release,
                "probes_ms": done.probes.answers,
            }
        )
        return
    views.show_probes(done.probes, stdout)
    changes = f"{counted(done.changes, 'container')} started" if done.changes else "no change"
    summary = f"{changes}, {done.seconds:.0f} s, release {done.release}"
    views.show_up(project.cluster, summary, stdout)


@commands.command()
@locking
def export(
    directory: Annotated[Path, typer.Argument(help="A new folder, or that of an earlier export.")],
    debian: Annotated[
        ComposeRelease | None,
        typer.Option(help=f"Debian release. Default: that of the earlier export, or {COMPOSE_RELEASES[0]}."),
    ] = None,
    arch: Annotated[
        Literal["x86_64", "aarch64"] | None,
        typer.Option(help="CPU of the machine that will run the project. Default: this machine's."),
    ] = None,
    force: Annotated[
        bool, typer.Option("--force", help="Replace edited files, other passwords or another Debian release.")
    ] = False,
    cluster: OwnClusterName = DEFAULT_CLUSTER,
    as_json: Json = False,
) -> None:
    """Write a Compose project that runs without clusterkit.

    Start it with `docker compose up --build`, or include it in your app's Compose file. Export again after
    a change to the app or the inventory; passwords and data are kept. Exits with 4 if that would replace a
    file that you have edited.

    \b
    Examples:
      clusterkit compose export cluster
      clusterkit compose export /tmp/cluster --arch aarch64
    """
    loaded = _load(cluster)
    done = exporting.export(loaded, directory, stderr, debian=debian, machine=arch, force=force)
    if as_json:
        print_json({"cluster": loaded.name, "directory": str(directory.resolve()), **vars(done)})
        return
    start = shlex.join(["docker", "compose", "-f", str(directory / "compose.yaml"), "up", "--build"])
    include = f"include {directory / 'compose.yaml'} in your project"
    lines = {
        "exported": f"release {done.release} to {directory}",
        "services": ", ".join(done.services),
        "edited": ", ".join(f"{name} (kept)" for name in done.kept),
        "flower": f"http://127.0.0.1:{loaded.ports.flower}; login in {directory / exporting.FLOWER_LOGIN}",
        "secrets": f"{directory / 'secrets'}; Git ignores it",
        "next": f"{include if loaded.compose_networks else f'{start}, or {include}'}: docs/howto/compose.md",
    }
    for label, line in lines.items():
        if line:
            print_line(f"{label:10}{line}")


@commands.command()
@locking
def down(
    volumes: Annotated[
        bool, typer.Option("--volumes", help="Also delete messages, results and the schedule.")
    ] = False,
    cluster: OwnClusterName = DEFAULT_CLUSTER,
) -> None:
    """Stop and remove the containers.

    Running tasks get up to `stop_timeout` to finish. Messages, results and the schedule are kept unless
    --volumes is given.

    \b
    Examples:
      clusterkit compose down
      clusterkit compose down --volumes
    """
    loaded = _load(cluster)
    compose.down(loaded, stderr, volumes=volumes)
    data = "its data is deleted" if volumes else "its data is kept. To start it: clusterkit compose up"
    print_line(f"the Compose project of cluster {loaded.name} is down, {data}")


def _load(name: str) -> Cluster:
    clusters = ROOT / "deploy" / "clusters"
    if name == DEFAULT_CLUSTER and clusters.is_dir() and not (clusters / name).exists():
        copy = shlex.join(["cp", "-r", str(resources.KIT / "deploy" / "clusters" / name), str(clusters)])
        raise NoClusterError(
            f"no cluster {name!r} found in {clusters}",
            next_step=f"copy the template with `{copy}`, and set its celery_app and app_source;"
            " see docs/howto/compose.md",
        )
    cluster = loader.load(name, ROOT)
    identity.check_inventory(cluster)
    if cluster.service_backend != "compose":
        raise BadInputError(
            f"cluster {cluster.name!r} is not a Compose project: its service_backend is"
            f" {cluster.service_backend}",
            next_step=f"clusterkit up --cluster {name}",
        )
    print_warnings(*cluster.warnings)
    return cluster
