"""``clusterkit cluster restart``, ``down`` and ``destroy``."""

from typing import Annotated

import typer

from clusterkit.ops.cli.broker import Timeout  # noqa: TC001 - typer reads it
from clusterkit.ops.cli.console import confirm, print_json, print_line, stderr
from clusterkit.ops.cli.options import ClusterName, Json, Yes, load, load_deployed, require_named
from clusterkit.ops.cli.waiting import locking
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.errors import BadInputError
lazy from clusterkit.ops.operations.deploy import contents
lazy from clusterkit.ops.operations.deploy import down as teardown
lazy from clusterkit.ops.operations.deploy import restart as restarting
lazy from clusterkit.ops.state.credentials import keystore


@locking
def restart(
    services: Annotated[
        list[str] | None, typer.Argument(metavar="SERVICE", help="Services to restart. Default: all.")
    ] = None,
    cluster: ClusterName = DEFAULT_CLUSTER,
    timeout: Timeout = 120,
    as_json: Json = False,
) -> None:
    """Restart services one at a time.

    Running tasks get up to `stop_timeout` to finish. A broker is restarted only if all brokers are
    healthy, as in `broker restart`, and the result store's master only if all replicas are in sync.

    \b
    Examples:
      clusterkit cluster restart
      clusterkit cluster restart worker-cpu flower
    """
    names = restarting.restart(load_deployed(cluster), services or [], stderr, timeout)
    if as_json:
        print_json({"restarted": names})
        return
    for name in names:
        print_line(f"restarted {name}")


@locking
def down(cluster: ClusterName = DEFAULT_CLUSTER) -> None:
    """Stop all services and keep the data.

    Messages, results and settings are available again after `up`.

    \b
    Examples:
      clusterkit cluster down
    """
    loaded = load_deployed(cluster, connects=False)
    teardown.down(loaded, stderr)
    print_line(
        f"cluster {loaded.name} is down; its data is kept in {loaded.home}."
        f" To start it: {loaded.command('up')}"
    )


@locking
def destroy(
    cluster: ClusterName = DEFAULT_CLUSTER,
    yes: Yes = False,
    keep_servers: Annotated[
        bool,
        typer.Option("--keep-servers", help="Delete nothing on the servers of broker_url and result_url."),
    ] = False,
) -> None:
    """Stop all services and delete the cluster's data.

    First lists and counts what it deletes: messages, results, the schedule, the history, the tasks' files,
    dropped tasks and secrets. System packages stay installed. On existing servers, it deletes only what the
    cluster has created.

    \b
    Examples:
      clusterkit cluster destroy
      clusterkit cluster destroy --yes
    """
    loaded = load(cluster)
    require_named(cluster, loaded)
    if lines := contents.describe(loaded, keep_servers=keep_servers):
        listing = "\n  ".join([f"destroying cluster {loaded.name} deletes:", *lines])
        stderr.print(listing, markup=False, emoji=False, highlight=False, soft_wrap=True)
    if not yes:
        refusal = BadInputError(
            f"destroying cluster {loaded.name!r} removes all its data",
            next_step=f"to confirm: {loaded.command('cluster destroy', '--yes')}",
        )
        question = f"Remove cluster {loaded.name!r} with all its data?"
        confirm(question, refusal, "nothing was removed")
    had_vault = keystore.belongs_in_git(loaded) and keystore.path_of(loaded).exists()
    teardown.destroy(loaded, stderr, keep_servers=keep_servers)
    print_line(f"cluster {loaded.name} was destroyed")
    if had_vault:
        print_line(f"commit the deletion of {keystore.path_of(loaded)}")
