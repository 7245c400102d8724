"""The tree of the core's commands, and ``clusterkit submit``, whose own module must not import typer."""

from typing import Annotated

import typer

from clusterkit.ops.cli import (
    alerts,
    broker,
    bundle,
    check,
    compose,
    dev,
    drain,
    fixture,
    headings,
    init,
    login,
    producer,
    scale,
    secrets,
    tls,
    worker,
)
from clusterkit.ops.cli.cluster import (
    backup,
    deploy,
    diagnostics,
    lifecycle,
    logs,
    metrics,
    plan,
    release,
    repair,
    status,
    takeover,
)
from clusterkit.ops.cli.options import ClusterName, command_group, load_deployed
from clusterkit.ops.cli.tasks import failed, queue, schedule, task
from clusterkit.ops.common import resources
from clusterkit.runtime import __version__
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
lazy from clusterkit.ops.cli import submit as submitting

EXIT_CODES = """
Exit codes: 0 success; 2 usage error; 3 invalid inventory; 4 preflight failed (nothing was changed);
5 deployment failed; 6 cluster unreachable; 7 cluster unhealthy; 8 release failed; 9 task failed;
10 unknown task; 11 result timed out; 12 publish not confirmed; 13 no such cluster;
14 task rejected by the broker; 15 comparison failed; 16 permission denied; 17 changes pending (plan);
130 interrupted.
"""


app = typer.Typer(
    cls=headings.Root,
    no_args_is_help=True,
    add_completion=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    context_settings={"help_option_names": ["-h", "--help"]},
    help="Deploy and operate Celery clusters that lose no task.",
    epilog=f"{EXIT_CODES}\n\b\nGuides: {resources.DOCS}",
)


def _show_version(requested: bool) -> None:  # noqa: FBT001 - typer's signature
    if requested:
        typer.echo(f"clusterkit {__version__}")
        raise typer.Exit


@app.callback()
def _main(
    version: Annotated[
        bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Print the version.")
    ] = False,
) -> None:
    pass


cluster_commands = command_group("Deploy, release, inspect, back up and stop a cluster.", headings.Cluster)
host_commands = command_group("Drain, stop, start and measure hosts.")
tls_commands = command_group("Renew the hosts' certificates and their CA.")
app.add_typer(cluster_commands, name="cluster")
app.add_typer(host_commands, name="host")
app.add_typer(broker.commands, name="broker")
app.add_typer(task.commands, name="task")
app.add_typer(failed.commands, name="failed")
app.add_typer(queue.commands, name="queue")
app.add_typer(schedule.commands, name="schedule")
app.add_typer(alerts.commands, name="alerts")
app.add_typer(secrets.commands, name="secrets")
app.add_typer(login.commands, name="login")
app.add_typer(producer.commands, name="producer")
app.add_typer(worker.commands, name="worker")
app.add_typer(tls_commands, name="tls")
app.add_typer(compose.commands, name="compose")
app.command()(init.init)
app.command()(check.check)


# The help shows the first sentence of each docstring. For the order of commands, see `headings`.
cluster_commands.command()(deploy.preflight)
cluster_commands.command()(deploy.up)
cluster_commands.command("status")(status.show_status)
cluster_commands.command()(plan.plan)
cluster_commands.command()(diagnostics.doctor)
cluster_commands.command()(metrics.metrics)
cluster_commands.command()(logs.logs)
cluster_commands.command()(lifecycle.restart)
app.command()(deploy.up)
app.command("status")(status.show_status)
app.command()(logs.logs)
app.command()(release.release)
app.command()(release.rollback)
cluster_commands.command()(repair.repair)
app.command()(repair.repair)
cluster_commands.command()(release.release)
cluster_commands.command()(release.rollback)
cluster_commands.command()(release.releases)
host_commands.command()(drain.drain)
host_commands.command()(drain.undrain)
host_commands.command()(drain.stop)
host_commands.command()(drain.start)
host_commands.command()(scale.discover)
cluster_commands.command()(takeover.takeover)
cluster_commands.command()(backup.backup)
cluster_commands.command()(backup.restore)
cluster_commands.command()(diagnostics.audit)
cluster_commands.command()(lifecycle.down)
cluster_commands.command()(lifecycle.destroy)
tls_commands.command()(tls.renew)
app.command()(bundle.bundle)
app.command()(dev.dev)
_RUNS = {"allow_interspersed_args": False}
app.command(options_metavar="[OPTIONS] --", context_settings=_RUNS)(dev.run)
app.command("exec", options_metavar="[OPTIONS] --", context_settings=_RUNS)(dev.execute)


@app.command()
def submit(
    task: Annotated[str, typer.Argument(help="Task name; see --list.")] = "",
    args: Annotated[str, typer.Argument(help="Task arguments, as a JSON list or object.")] = "[]",
    cluster: ClusterName = DEFAULT_CLUSTER,
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="Wait for the result, and print it.")] = True,
    timeout: Annotated[float | None, typer.Option(help="Seconds to wait for the result.")] = None,
    queue: Annotated[str, typer.Option(help="Queue to use instead of the task's default.")] = "",
    countdown: Annotated[int | None, typer.Option(help="Delay the task by this many seconds.")] = None,
    listed: Annotated[bool, typer.Option("--list", help="List the tasks and their queues.")] = False,
) -> None:
    """Submit a task by name and print its result.

    \b
    Examples:
      clusterkit submit --list
      clusterkit submit tasks.hello.add '[1, 2]'
      clusterkit submit tasks.probes.sleep '[5]' --no-wait --countdown 60
    """
    if submitting.has_vault(cluster):
        load_deployed(cluster)
    submitting.run(  # its `parse` has the same options
        cluster,
        task=task,
        args=args,
        listed=listed,
        queue=queue,
        countdown=countdown,
        wait=wait,
        timeout=timeout,
    )


app.command()(login.flower)
app.command(hidden=True)(fixture.fixture)
