"""The commands that run the app's code: ``clusterkit dev``, ``run`` and ``exec``."""

from typing import Annotated

import typer

from clusterkit.ops.cli.console import live_stdout, stderr
from clusterkit.ops.cli.options import AllowMissing, ClusterName, load, load_deployed
from clusterkit.ops.cli.waiting import locking
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
lazy from clusterkit.ops.dev import session
lazy from clusterkit.ops.dev.producer import run as run_producer
lazy from clusterkit.ops.operations.execute import execute as run_on_host

Source = Annotated[str, typer.Option("--app-source", help="Folder to run. Default: `app_source`.")]
Command = Annotated[list[str], typer.Argument(metavar="COMMAND", help="The program and its arguments.")]


@locking
def dev(
    cluster: ClusterName = DEFAULT_CLUSTER, source: Source = "", allow_missing: AllowMissing = False
) -> None:
    """Run the workers from source and restart them on every save.

    Starts the local cluster's servers if they are down, and runs its workers and scheduler in the active
    virtual environment or the project's .venv. breakpoint() in a task opens a debugger in this terminal.
    Running tasks finish on the code they started with. Ctrl-C restores the deployed release, if any.

    \b
    Examples:
      clusterkit dev
      pipenv run clusterkit dev                   # in an environment that is elsewhere
      clusterkit dev --app-source ../mycompany    # if the inventory names a wheel or a git URL
    """
    session.run(load(cluster, containers=True), source, live_stdout, stderr, allow_missing=allow_missing)


def run(
    command: Command,
    cluster: ClusterName = DEFAULT_CLUSTER,
    producer: Annotated[str, typer.Option(help="Whose login to use. Default: web, or else client.")] = "",
) -> None:
    """Run your web server or a script, connected to the local cluster.

    The command gets your working copy, and the inventory's variables and secrets. Its packages come from the
    active virtual environment, the project's .venv, or else the deployed release.

    \b
    Examples:
      clusterkit run -- python manage.py runserver
      clusterkit run --producer shop -- flask --app shop run
    """
    run_producer(
        load_deployed(cluster, connects=False), producer, command, lambda line: typer.echo(line, err=True)
    )


def execute(
    command: Command,
    cluster: ClusterName = DEFAULT_CLUSTER,
    node: Annotated[str, typer.Option(help="Worker node whose variables to use. Default: the first.")] = "",
    host: Annotated[str, typer.Option(help="Worker host. Default: the first that runs the node.")] = "",
) -> None:
    """Run a command in the deployed release on a worker host.

    The command gets a worker node's user, folder, variables and secrets, and your terminal. Exits with the
    command's exit code. The audit log records the command; releases can be deployed while it runs.

    \b
    Examples:
      clusterkit exec --cluster lab -- python manage.py shell
      clusterkit exec --cluster lab --host h2 --node io -- python - <backfill.py
    """
    run_on_host(load_deployed(cluster, connects=False), command, node, host)
