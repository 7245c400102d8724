"""The command ``clusterkit``: parses, calls, prints. What it does is in the modules beside it."""

from __future__ import annotations

import os
import sys
import time
import webbrowser
from contextlib import suppress
from dataclasses import asdict
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import typer
from typer.core import TyperGroup

from clusterkit.ops.build.images import RELEASES, Release
from clusterkit.ops.cli import (
    audit,
    autoscale,
    backup,
    broker,
    compare,
    compose,
    dev,
    dlq,
    doctor,
    drain,
    drills,
    lab,
    metrics,
    move,
    options,
    producer,
    queue,
    release,
    scale,
    secrets,
    top,
    tune,
    upgrade,
)
from clusterkit.ops.cli.options import (
    ROOT,
    AllowMissing,
    ClusterName,
    Json,
    Yes,
    brought_up,
    load,
    print_json,
    stderr,
    stdout,
)
from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.runtime import __version__
from clusterkit.runtime._config.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime._util.pipes import is_read
from clusterkit.runtime.errors import (
    BadInputError,
    ClusterkitError,
    ClusterUnreachableError,
    InterruptedByUserError,
    report,
)

if TYPE_CHECKING:
    from clusterkit.ops.remote.status import Status

EXIT_CODES = """
Exit codes: 0 done; 2 usage; 3 inventory; 4 preflight (nothing was changed); 5 deployment;
6 the cluster does not answer; 7 it answers but is not well; 8 the app's release; 9 the task failed;
10 unknown task; 11 no result in time; 12 not confirmed by the broker; 13 no such cluster;
14 the broker refused a task; 15 a comparison found a difference; 16 not allowed; 130 interrupted.
"""


#: Seconds between updates of `status --watch`.
_WATCH_INTERVAL = 3
#: Commands removed in 0.3.0, and their replacements.
_REPLACED = {
    "cluster check": "cluster status --probe",
    "drill list": "drill --list",
    "drill run": "drill",
    "drill table": "drill --table",
}


class _GroupsFirst(TyperGroup):
    """Lists groups of commands before commands, for with them one begins."""

    def list_commands(self, ctx: Any) -> list[str]:
        names = super().list_commands(ctx)
        return sorted(names, key=lambda name: not isinstance(self.commands[name], TyperGroup))


app = typer.Typer(
    cls=_GroupsFirst,
    no_args_is_help=True,
    add_completion=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    context_settings={"help_option_names": ["-h", "--help"]},
    help=f"Deploys and operates Celery clusters that lose no task.\n{EXIT_CODES}",
)


def _show_version(wanted: bool) -> None:  # noqa: FBT001 - typer's signature
    if wanted:
        typer.echo(f"clusterkit {__version__}")
        raise typer.Exit


@app.callback()
def _main(
    version: Annotated[
        bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Print the version.")
    ] = False,
) -> None:
    pass


cluster_commands = typer.Typer(
    no_args_is_help=True, rich_markup_mode=None, help="Bring a cluster up, look at it, take it down."
)
broker_commands = typer.Typer(
    no_args_is_help=True, rich_markup_mode=None, help="Restart, upgrade, remove and replace brokers."
)
app.add_typer(cluster_commands, name="cluster")
app.add_typer(broker_commands, name="broker")
app.add_typer(dlq.commands, name="dlq", short_help="Dead letters: look at them, replay them, drop them.")
app.add_typer(queue.commands, name="queue")
app.add_typer(secrets.commands, name="secrets")
app.add_typer(producer.commands, name="producer")
app.add_typer(lab.commands, name="lab", short_help="Blank hosts on this machine, to try clusters out on.")
app.add_typer(compose.compose_commands, name="compose")
broker_commands.command("restart", short_help="Restart the brokers one after the other.")(broker.restart)
broker_commands.command("upgrade", short_help="Bring a newer RabbitMQ to them alike.")(broker.upgrade)


# In the order in which the help lists them.
@cluster_commands.command(short_help="Look for all that would keep it from coming up.")
def preflight(cluster: ClusterName = DEFAULT_CLUSTER, as_json: Json = False) -> None:
    """Look for everything that would keep the cluster from coming up, on every host; change nothing.

    \b
    Examples:
      clusterkit cluster preflight --cluster lab
    """
    from clusterkit.ops.cli import views
    from clusterkit.ops.operations import prepare

    loaded = load(cluster)
    found = prepare.preflight(loaded, stderr)
    if as_json:
        print_json({name: facts.to_ansible() for name, facts in found.items()})
    else:
        views.show_preflight(loaded, found, stdout)


@cluster_commands.command(short_help="Make the hosts what the inventory says, and prove it.")
def up(
    cluster: ClusterName = DEFAULT_CLUSTER,
    bundle: Annotated[
        Path | None,
        typer.Option(
            exists=True, dir_okay=False, help="Distribution packages for hosts that reach no registry."
        ),
    ] = None,
    full: Annotated[
        bool,
        typer.Option("--full", help="Go through every step, also when nothing changed since the last run."),
    ] = False,
    allow_missing: AllowMissing = False,
    show_times: Annotated[bool, typer.Option("--times", help="Also show which step took how long.")] = False,
    as_json: Json = False,
) -> None:
    """Make the hosts what the inventory says, and prove it with probe tasks.

    Running it again changes only what differs, and starts what is down. When nothing changed since the last
    run it says so within seconds.

    \b
    Examples:
      clusterkit cluster up
      clusterkit cluster up --cluster lab
      clusterkit cluster up --cluster ~/inventories/production
      clusterkit cluster up --cluster lab --bundle .cluster/bundles/trixie.tar   # made by clusterkit bundle
      clusterkit cluster up --cluster lab --times
    """
    from clusterkit.ops.cli import views
    from clusterkit.ops.operations import up
    from clusterkit.ops.remote import timings
    from clusterkit.ops.state import drain_marks

    loaded = load(cluster)
    done = up.up(loaded, stderr, bundle, full=full, allow_missing=allow_missing)
    if as_json:
        taken = {"times": [asdict(each) for each in timings.by_task(done.ran)]} if show_times else {}
        print_json({**done.to_json(loaded), **taken})
        return
    if show_times:
        stdout.print(timings.table(done.ran, done.seconds))
    views.show_deployed(loaded, done, stdout)
    views.show_drained(drain_marks.marks(loaded), stdout)


@cluster_commands.command("status", short_help="Show services, worker nodes, queues, what is wrong.")
def show_status(
    cluster: ClusterName = DEFAULT_CLUSTER,
    watch: Annotated[
        bool, typer.Option("--watch", "-w", help="Again every few seconds, until Ctrl-C.")
    ] = False,
    probe: Annotated[
        bool, typer.Option("--probe", help="Instead, send a probe task through each queue of each node.")
    ] = False,
    deadline: Annotated[float, typer.Option(help="Seconds to wait for the probe tasks.")] = 30.0,
    as_json: Json = False,
) -> None:
    """Show services, worker nodes and queues, until when certificates are good, and what is wrong.

    The exit code is then 7, or 6 when the broker does not answer. A certificate, or the authority, that ends
    in less than 60 days is wrong. What nobody could be asked is unknown.

    \b
    Examples:
      clusterkit cluster status
      clusterkit cluster status --watch
      clusterkit cluster status --probe --deadline 120   # allow for a backlog
      clusterkit cluster status --json | jq '.nodes[] | {name, pool, running}'
    """
    from clusterkit.ops.remote import session

    if probe:
        if watch:
            raise BadInputError("--probe cannot be combined with --watch", next_step="remove one of them")
        _probe(cluster, deadline, as_json=as_json)
        return
    loaded = brought_up(cluster)
    if watch:
        with suppress(KeyboardInterrupt, InterruptedByUserError):  # who watched has seen enough
            while True:
                found = session.status_of(loaded)
                stdout.clear()
                _print_status(found, as_json=as_json)
                time.sleep(_WATCH_INTERVAL)
        return
    found = session.status_of(loaded)
    _print_status(found, as_json=as_json)
    if found.problems:
        kind = ClusterUnhealthyError if found.broker_version else ClusterUnreachableError
        raise kind(
            f"{len(found.problems)} problem(s) with cluster {found.cluster!r}: {found.problems[0]}",
            next_step=found.next_step,
        )


def _print_status(found: Status, *, as_json: bool) -> None:
    from clusterkit.ops.cli import views

    if as_json:
        print_json(found.to_json())
    else:
        views.show(found, stdout)


cluster_commands.command(short_help="Look for what will hurt: limits, policies, room, backups.")(
    doctor.doctor
)
cluster_commands.command(short_help="Show what Prometheus gets: nodes, tasks, queues in numbers.")(
    metrics.metrics
)
cluster_commands.command(short_help="Watch queues, worker nodes, tasks and problems, live.")(top.top)


def _probe(cluster: str, deadline: float, *, as_json: bool) -> None:
    from clusterkit.ops.cli import views
    from clusterkit.ops.remote import problems, session
    from clusterkit.ops.state import drain_marks

    loaded = brought_up(cluster, containers=True)
    probes = session.check(loaded, deadline)
    if as_json:
        print_json(
            {
                "complete": probes.complete,
                "answers_ms": probes.answers,
                "missing": probes.missing,
                "drained": [asdict(mark) for mark in drain_marks.marks(loaded)],
            }
        )
    else:
        views.show_probes(probes, stdout)
        views.show_drained(drain_marks.marks(loaded), stdout)
    if not probes.complete:
        raise ClusterUnhealthyError(
            "\n  ".join(["not every worker node answered:", *probes.describe_missing()]),
            next_step=f"DEADLINE=300 behind a backlog; else {problems.probe_advice(loaded, probes)}",
        )


@cluster_commands.command()
def logs(
    cluster: ClusterName = DEFAULT_CLUSTER,
    service: Annotated[
        str, typer.Option("--service", "-s", help="Only this service, such as worker-cpu.")
    ] = "",
    task: Annotated[
        str, typer.Option("--task", "-t", help="All entries about the task with this id, on all hosts.")
    ] = "",
    lines: Annotated[int, typer.Option("--lines", "-n", min=1, help="Last lines of each service.")] = 20,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Go on as lines come, until Ctrl-C.")
    ] = False,
) -> None:
    """Show the services' last log lines, or what became of a task.

    \b
    Examples:
      clusterkit cluster logs
      clusterkit cluster logs --service worker-cpu --follow
      clusterkit cluster logs --task 849ee2fc-1a95-4140-8d6a-596abcd32a19
    """
    from clusterkit.ops.remote import logs as logfiles

    if task:
        if follow:
            raise BadInputError("--follow does not go with --task", next_step="one of the two")
        logfiles.show_task(brought_up(cluster), task, service, entries=lines, console=stdout)
        return
    logfiles.show(brought_up(cluster), service, lines=lines, follow=follow, console=stdout)


@cluster_commands.command(short_help="Restart services one after the other.")
def restart(
    services: Annotated[
        list[str] | None, typer.Argument(metavar="[SERVICE]...", help="Which; default: all.")
    ] = None,
    cluster: ClusterName = DEFAULT_CLUSTER,
    timeout: broker.Timeout = 120,
    as_json: Json = False,
) -> None:
    """Restart services one after the other; running tasks finish first, as long as stop_timeout allows.

    A broker waits for its turn as with broker restart.

    \b
    Examples:
      clusterkit cluster restart
      clusterkit cluster restart worker-cpu flower
    """
    from clusterkit.ops.operations import restart

    names = restart.restart(brought_up(cluster), services or [], stderr, timeout)
    if as_json:
        print_json({"restarted": names})
        return
    for name in names:
        stdout.print(f"restarted {name}", highlight=False)


release.register(cluster_commands)
cluster_commands.command(short_help="Let a worker node run N tasks at once, from now on.")(scale.scale)
cluster_commands.command(short_help="Add or remove worker hosts, as the work takes.")(autoscale.autoscale)
cluster_commands.command(short_help="Show what the hosts have, and what of it is used.")(tune.discover)
cluster_commands.command(short_help="Measure the tasks; propose concurrency and prefetch.")(tune.tune)
cluster_commands.command(short_help="Have a host run no tasks; what runs there ends first.")(drain.drain)
cluster_commands.command(short_help="Have a drained host work again.")(drain.undrain)
cluster_commands.command(short_help="Bring the hosts to Debian's next release, one by one.")(upgrade.upgrade)
cluster_commands.command(short_help="Hand all work over to another cluster.")(move.move)
cluster_commands.command(short_help="Write all but messages into one encrypted file.")(backup.backup)
cluster_commands.command(short_help="Make a blank cluster what a backed-up one was.")(backup.restore)
cluster_commands.command(short_help="Show who changed the cluster, when, with what command.")(audit.audit)


@cluster_commands.command()
def rotate(
    cluster: ClusterName = DEFAULT_CLUSTER,
    authority: Annotated[
        bool, typer.Option("--authority", help="A new certificate authority, too; three steps.")
    ] = False,
    if_due: Annotated[
        bool,
        typer.Option("--due", "--if-due", help="Only what ends within 90 days; for a timer."),
    ] = False,
) -> None:
    """Give every host a new certificate. No connection is cut: servers take it over while they run.

    Only Sentinel, which holds nothing, is restarted, one after the other.

    \b
    Examples:
      clusterkit cluster rotate --cluster lab
      clusterkit cluster rotate --cluster lab --authority
      clusterkit cluster rotate --cluster lab --due   # for a timer
    """
    from clusterkit.ops.config.cluster_files import CA_FILE
    from clusterkit.ops.remote import certificates

    if if_due and authority:
        raise BadInputError(
            "--if-due and --authority contradict each other",
            next_step="--if-due alone replaces the authority, too, when that is due",
        )
    loaded = brought_up(cluster)
    due = certificates.due_of(loaded) if if_due else None
    if due is not None:
        stdout.print(due.line(), highlight=False, soft_wrap=True)
        if not due:
            return
        authority = due.ca
    # Celery and Ansible are not waited for by a timer that has nothing to do.
    from clusterkit.ops.cli import views
    from clusterkit.ops.operations import rotate

    ends = rotate.rotate(loaded, stderr, authority=authority, only=due.hosts if due else ())
    views.show_certificates(ends, stdout)
    if authority:
        stdout.print(
            f"authority another one: programs of yours with a copy of it need {loaded.state_dir / CA_FILE}",
            highlight=False,
            soft_wrap=True,
        )


@cluster_commands.command()
def down(cluster: ClusterName = DEFAULT_CLUSTER) -> None:
    """Stop every service. Messages, results and settings stay for the next up.

    \b
    Examples:
      clusterkit cluster down
    """
    from clusterkit.ops.operations import down

    loaded = brought_up(cluster)
    down.down(loaded, stderr)
    stdout.print(
        f"cluster {loaded.name} is down; its data stays in {loaded.home}. Again: {loaded.make('cluster-up')}",
        highlight=False,
        soft_wrap=True,
    )


@cluster_commands.command(short_help="Stop every service and remove all of the cluster.")
def destroy(cluster: ClusterName = DEFAULT_CLUSTER, yes: Yes = False) -> None:
    """Stop every service and remove all that was made for the cluster: messages, results, secrets.

    The distribution's packages stay.

    \b
    Examples:
      clusterkit cluster destroy
      clusterkit cluster destroy --yes
    """
    from clusterkit.ops.operations import down

    loaded = load(cluster)
    if not yes:
        refusal = BadInputError(
            f"destroying cluster {loaded.name!r} removes its messages and results",
            next_step=f"{loaded.make('cluster-destroy', YES='yes')}, or --yes",
        )
        question = f"Remove cluster {loaded.name!r} with its messages, results and secrets in {loaded.home}?"
        options.confirm(question, refusal, "nothing was removed")
    down.destroy(loaded, stderr)
    stdout.print(f"cluster {loaded.name} is gone", highlight=False)


BrokerHost = Annotated[str, typer.Argument(help="The host, as the inventory names it.")]


@broker_commands.command("remove", short_help="Take a broker host out of the cluster.")
def remove_broker(host: BrokerHost, cluster: ClusterName = DEFAULT_CLUSTER) -> None:
    """Take a broker host out: its queues' members, its membership, its data. It may be dead.

    Nothing is done when the others could not do without it.

    \b
    Examples:
      clusterkit broker remove h5 --cluster lab   # then take h5 out of the group brokers
    """
    from clusterkit.ops.operations import brokers

    loaded = brought_up(cluster)
    brokers.remove(loaded, host, stderr)
    stdout.print(
        f"{host} is no broker of {loaded.name} any more; take it out of the group brokers in"
        f" {loaded.directory / 'hosts.yml'}",
        highlight=False,
        soft_wrap=True,
    )


@broker_commands.command("replace", short_help="Forget a broker host that lost its data.")
def replace_broker(host: BrokerHost, cluster: ClusterName = DEFAULT_CLUSTER) -> None:
    """Make the brokers forget a host that lost its data, so that cluster up has it join anew.

    \b
    Examples:
      clusterkit broker replace h3 --cluster lab && clusterkit cluster up --cluster lab
    """
    from clusterkit.ops.operations import brokers

    loaded = brought_up(cluster)
    brokers.remove(loaded, host, stderr)
    stdout.print(
        f"the brokers have forgotten {host}. Next: {loaded.make('cluster-up')}",
        highlight=False,
        soft_wrap=True,
    )


@app.command(short_help="Collect the distribution's packages in one file.")
def bundle(
    debian: Annotated[Release, typer.Option(help="The hosts' release.")] = RELEASES[0],
    cluster: ClusterName = DEFAULT_CLUSTER,
    as_json: Json = False,
) -> None:
    """Collect the distribution's packages in one file, for hosts that reach no registry of them.

    The packages that the app of the cluster needs (`system_packages`) are among them.

    \b
    Examples:
      clusterkit bundle --debian bookworm --cluster lab
      clusterkit cluster up --cluster lab --bundle .cluster/bundles/bookworm.tar
    """
    from clusterkit.ops.build import bundle as bundles
    from clusterkit.ops.common.progress import Progress
    from clusterkit.ops.config import host_requirements

    loaded = load(cluster)
    with Progress(f"bundle for Debian {debian}", ["Packages"], stderr) as progress:
        progress.start("Packages")
        made = bundles.build(ROOT, debian, host_requirements.alternatives(loaded), progress.doing)
    megabytes = made.path.stat().st_size // 1_000_000
    if as_json:
        print_json({"path": str(made.path), "megabytes": megabytes, "packages": made.packages})
    else:
        packages = ", ".join(made.packages)
        line = f"{made.path} ({megabytes} MB, {made.architecture}): {packages}"
        stdout.print(line, highlight=False, soft_wrap=True)


app.command(short_help="Run the workers from your source folder; restart them on every save.")(dev.dev)


@app.command(short_help="Submit a task by name, and wait for its result.")
def submit(
    task: Annotated[str, typer.Argument(help="Its name, as the list has it.")] = "",
    args: Annotated[str, typer.Argument(help="Its arguments: JSON, a list or an object.")] = "[]",
    cluster: ClusterName = DEFAULT_CLUSTER,
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="Wait for the result, and print it.")] = True,
    timeout: Annotated[float | None, typer.Option(help="Wait no longer than so many seconds.")] = None,
    queue: Annotated[str, typer.Option(help="Another queue than the task's own.")] = "",
    countdown: Annotated[int | None, typer.Option(help="Run it no earlier than in so many seconds.")] = None,
    listed: Annotated[bool, typer.Option("--list", help="List the tasks and their queues.")] = False,
) -> None:
    """Submit a task by name and wait for its result, as clients/submit.py does.

    \b
    Examples:
      clusterkit submit --list
      clusterkit submit tasks.compute.fibonacci '[30]'
      clusterkit submit tasks.probes.sleep '[5]' --no-wait --countdown 60
    """
    values = {"--timeout": timeout, "--queue": queue or None, "--countdown": countdown}
    flags = {"--wait": wait and not listed, "--list": listed}
    arguments = [
        *("--cluster", cluster),
        *(word for name, value in values.items() if value is not None for word in (name, str(value))),
        *(name for name, is_set in flags.items() if is_set),
        *(["--", task, args] if task else []),
    ]
    script = ROOT / "clients" / "submit.py"
    os.execv(sys.executable, [sys.executable, str(script), *arguments])  # noqa: S606 - becomes the script


@app.command()
def flower(
    cluster: ClusterName = DEFAULT_CLUSTER,
    open_browser: Annotated[bool, typer.Option("--open", help="Open it in a browser.")] = False,
    as_json: Json = False,
) -> None:
    """Say where Flower is and where its password is.

    \b
    Examples:
      clusterkit flower
      clusterkit flower --open
    """
    from clusterkit.ops.config import urls

    loaded = brought_up(cluster, containers=True)
    where = loaded.state_dir / "secrets.yml"
    pages = urls.flower_pages(loaded)
    url = pages["admin"]
    if as_json:
        print_json({"pages": pages, "password_file": str(where), "password_key": "flower"})
    else:
        for user, page in pages.items():
            stdout.print(f"{page}  user {user}", highlight=False, soft_wrap=True)
        stdout.print(f"passwords: under `flower` in {where}", highlight=False, soft_wrap=True)
    if open_browser and not webbrowser.open(url):
        stderr.print("no browser could be opened here; open the address yourself")


app.command(short_help="Inject a fault and count lost and duplicated tasks.")(drills.drill)
app.command(short_help="Run the same work under nine systems.")(compare.compare)


@cache
def parser() -> Any:
    """Return what typer makes of ``app``: options and help of all commands, once for `make` and ``main``."""
    return typer.main.get_command(app)


def main() -> NoReturn:
    """Run the command and end the process with the code of what happened; with 0 if `| head` has enough."""
    if (old := " ".join(sys.argv[1:3])) in _REPLACED:
        sys.exit(report(BadInputError(f"`clusterkit {old}` is now `clusterkit {_REPLACED[old]}`")))
    printed = os.dup(1)  # rich redirects descriptor 1 after a broken pipe
    try:
        parser()(prog_name="clusterkit")  # ends the process, with 2 for a usage error and 130 for Ctrl-C
    except ClusterkitError as error:
        for cluster in options.loaded:
            error.next_step = cluster.named(error.next_step)
        sys.exit(report(error))
    except SystemExit as end:
        sys.exit(0 if end.code == 1 and not is_read(printed) else end.code)
    sys.exit(0)
