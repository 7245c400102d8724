"""The tree of the core's commands, and the commands that have no module of their own."""

from dataclasses import asdict, replace
from pathlib import Path
from typing import Annotated, Literal

import typer

from clusterkit.ops.build.images import RELEASES, Release
from clusterkit.ops.cli import (
    alerts,
    broker,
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
    worker,
)
from clusterkit.ops.cli.cluster import backup, diagnostics, metrics, plan, release, repair, status, takeover
from clusterkit.ops.cli.console import (
    confirm,
    print_json,
    print_line,
    print_rotation,
    print_warnings,
    single_phase,
    stderr,
    stdout,
)
from clusterkit.ops.cli.options import (
    ROOT,
    AllowMissing,
    AllowStopped,
    ChangeServer,
    ClusterName,
    Finish,
    Force,
    Json,
    Revoke,
    SkipUnreachable,
    Upgrade,
    Verbose,
    Yes,
    command_group,
    load,
    load_changed,
    load_deployed,
)
from clusterkit.ops.cli.tasks import failed, queue, schedule, task
from clusterkit.ops.cli.waiting import locking
from clusterkit.ops.common import resources
from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.runtime import __version__
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.errors import BadInputError
lazy from clusterkit.ops.build import bundle as bundles
lazy from clusterkit.ops.cli import submit as submitting
lazy from clusterkit.ops.cli import views
lazy from clusterkit.ops.compose import compose as compose_project
lazy from clusterkit.ops.compose.compose import read_logs
lazy from clusterkit.ops.config import host_requirements, monitoring
lazy from clusterkit.ops.health import certificates, checks, problems
lazy from clusterkit.ops.health.status import Status
lazy from clusterkit.ops.inventory.loader import POOL_FILE
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.operations.access import rotate
lazy from clusterkit.ops.operations.deploy import contents, prepare
lazy from clusterkit.ops.operations.deploy import down as teardown
lazy from clusterkit.ops.operations.deploy import restart as restarting
lazy from clusterkit.ops.operations.deploy import up as deployment
lazy from clusterkit.ops.operations.release import summary
lazy from clusterkit.ops.remote import logs as logfiles
lazy from clusterkit.ops.remote import timings
lazy from clusterkit.ops.state.credentials import keystore
lazy from clusterkit.ops.state.records import drain_marks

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
@cluster_commands.command()
def preflight(
    cluster: ClusterName = DEFAULT_CLUSTER, change_server: ChangeServer = None, as_json: Json = False
) -> None:
    """Check that the hosts and servers meet the cluster's requirements.

    Ends with the guarantees that hold, are weaker or are unknown. Changes nothing, but tests an existing
    broker with temporary queues.

    \b
    Examples:
      clusterkit cluster preflight --cluster lab
    """
    loaded = load_changed(cluster, change_server, yes=True)
    hosts, servers = prepare.preflight(loaded, stderr)
    if as_json:
        print_json(
            {"hosts": {name: facts.to_ansible() for name, facts in hosts.items()}, **servers.to_json()}
        )
    else:
        views.show_preflight(loaded, hosts, servers, stdout)
    servers.refuse()


@cluster_commands.command()
@locking
def up(
    cluster: ClusterName = DEFAULT_CLUSTER,
    pool: Annotated[
        Literal["prefork", "threads", "gevent", "eventlet"] | None,
        typer.Option(help="Try this pool on every worker node of a local cluster, until the next `up`."),
    ] = None,
    bundle: Annotated[
        Path | None,
        typer.Option(exists=True, dir_okay=False, help="Package bundle for hosts without a mirror."),
    ] = None,
    full: Annotated[
        bool,
        typer.Option("--full", help="Run every step, even if nothing changed since the last run."),
    ] = False,
    unpin: Annotated[
        bool, typer.Option("--unpin", help="Deploy the app's source and settings, despite a rollback.")
    ] = False,
    upgrade: Upgrade = False,
    allow_missing: AllowMissing = False,
    force: Force = False,
    skip_unreachable: SkipUnreachable = False,
    allow_stopped: AllowStopped = False,
    change_server: ChangeServer = None,
    yes: Yes = False,
    verbose: Verbose = False,
    show_times: Annotated[bool, typer.Option("--times", help="Show the duration of each step.")] = False,
    as_json: Json = False,
) -> None:
    """Deploy or update the cluster, then run a health check.

    Running the command again applies only what changed, and starts stopped services. Worker hosts switch as
    in `release`, a canary first. If nothing changed, the command finishes within seconds.
    The steps of the last deployment are in .cluster/NAME/ansible/deployment.log.

    \b
    Examples:
      clusterkit up
      clusterkit up --pool gevent
      clusterkit up --cluster lab
      clusterkit up --cluster ~/inventories/production
      clusterkit up --cluster lab --bundle .cluster/bundles/trixie.tar   # made by clusterkit bundle
      clusterkit up --cluster lab --times
    """
    loaded = load_changed(cluster, change_server, yes=yes, pool=pool or "")
    options = deployment.Options(
        bundle=bundle,
        full=full,
        unpin=unpin,
        upgrade=upgrade,
        allow_missing=allow_missing,
        force=force,
        skip_unreachable=skip_unreachable,
        allow_stopped=allow_stopped,
        verbose=verbose,
    )
    done = deployment.up(loaded, stderr, options)
    if pool:
        (loaded.state_dir / POOL_FILE).write_text(pool, encoding="utf-8")
    else:
        (loaded.state_dir / POOL_FILE).unlink(missing_ok=True)
    if nobody := monitoring.tells_nobody(loaded):
        print_warnings(f"{nobody}: {monitoring.ADD_RECEIVER}")
    if as_json:
        taken = {"times": [asdict(each) for each in timings.by_task(done.ran)]} if show_times else {}
        print_json({**done.to_json(loaded), **taken})
        return
    if show_times:
        stdout.print(timings.table(done.ran, done.seconds))
    views.show_deployed(loaded, done, stdout)
    views.show_drained(drain_marks.marks(loaded), stdout)
    summary.show_warnings(done, stdout)


@cluster_commands.command("status")
def show_status(
    cluster: ClusterName = DEFAULT_CLUSTER,
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Refresh every 3 s until Ctrl-C.")] = False,
    probe: Annotated[
        bool, typer.Option("--probe", help="Instead, send a probe task through each queue of each node.")
    ] = False,
    timeout: Annotated[
        float,
        typer.Option(min=0, help="Seconds to keep trying a slow server, or to wait for the probe tasks."),
    ] = 60.0,
    as_json: Json = False,
) -> None:
    """Show services, worker nodes, queues and problems.

    Exits with 7 if there is a problem, or 6 if the broker is unreachable. A certificate or CA that expires
    within 60 days is a problem. Values from unreachable components show as `unknown`. --watch also
    lists the tasks that fail or are retried while it runs.

    \b
    Examples:
      clusterkit status
      clusterkit status --watch
      clusterkit status --cluster compose
      clusterkit status --timeout 0             # report a timeout at once
      clusterkit status --probe --timeout 120   # allow for a backlog
      clusterkit status --json | jq '.nodes[] | {name, pool, running}'
    """

    def status_of(loaded: Cluster) -> Status:
        if loaded.service_backend == "compose":
            return compose_project.status_of(loaded, deadline=timeout, report=stderr.print)
        found = checks.status_of(loaded, deadline=timeout, report=stderr.print)
        return found if as_json else replace(found, urls=views.page_links(loaded))

    if probe:
        if watch:
            raise BadInputError("--probe cannot be combined with --watch", next_step="remove one of them")
        _probe(cluster, timeout, as_json=as_json)
    elif watch:
        status.watch(lambda: load_deployed(cluster, containers=True), status_of, as_json=as_json)
    else:
        loaded = load_deployed(cluster, containers=True, ask_source=True)
        status.print_once(status.with_counts(lambda: status_of(loaded), timeout), as_json=as_json)


cluster_commands.command()(plan.plan)
cluster_commands.command()(diagnostics.doctor)
cluster_commands.command()(metrics.metrics)


def _probe(cluster: str, deadline: float, *, as_json: bool) -> None:
    loaded = load_deployed(cluster, containers=True)
    probes = checks.check(loaded, deadline)
    if as_json:
        print_json(
            {
                "complete": probes.complete,
                "probes_ms": probes.answers,
                "missing": probes.missing,
                "paused": probes.paused,
                "drained": [asdict(mark) for mark in drain_marks.marks(loaded)],
            }
        )
    else:
        views.show_probes(probes, stdout)
        views.show_drained(drain_marks.marks(loaded), stdout)
    if not probes.complete:
        raise ClusterUnhealthyError(
            "\n  ".join(["some worker nodes did not answer the probe task:", *probes.describe_missing()]),
            next_step="for long queues, try --timeout 300;"
            f" otherwise {problems.probe_advice(loaded, probes)}",
        )


@cluster_commands.command()
def logs(
    cluster: ClusterName = DEFAULT_CLUSTER,
    service: Annotated[
        str, typer.Option("--service", "-s", help="Show only this service, e.g. worker-cpu.")
    ] = "",
    task: Annotated[
        str, typer.Option("--task", "-t", help="Show the entries for this task ID from all hosts.")
    ] = "",
    lines: Annotated[
        int | None,
        typer.Option("--lines", "-n", min=1, help="Lines per service. Default: 20, or all of a task."),
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Follow the logs until Ctrl-C.")] = False,
) -> None:
    """Show service logs, or the log entries of one task.

    \b
    Examples:
      clusterkit logs
      clusterkit logs --service worker-cpu --follow
      clusterkit logs --task 849ee2fc-1a95-4140-8d6a-596abcd32a19
    """
    if task and follow:
        raise BadInputError("--follow cannot be combined with --task", next_step="remove one of them")
    loaded = load_deployed(cluster, containers=True, connects=False)
    fetch: logfiles.Fetch | None = None
    if loaded.service_backend == "compose":
        fetch = read_logs
    if loaded.exported and not service:
        print_warnings(f"the logs of {', '.join(loaded.exported)} are not included: see your orchestrator's")
    if task:
        logfiles.show_task(
            loaded, task, service, entries=lines or logfiles.TASK_ENTRIES, console=stdout, fetch=fetch
        )
        return
    logfiles.show(loaded, service, lines=lines or logfiles.LINES, follow=follow, console=stdout, fetch=fetch)


@cluster_commands.command()
@locking
def restart(
    services: Annotated[
        list[str] | None, typer.Argument(metavar="SERVICE", help="Services to restart. Default: all.")
    ] = None,
    cluster: ClusterName = DEFAULT_CLUSTER,
    timeout: broker.Timeout = 120,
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


app.command()(up)
app.command("status")(show_status)
app.command()(logs)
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


@tls_commands.command()
@locking
def renew(
    cluster: ClusterName = DEFAULT_CLUSTER,
    new_ca: Annotated[
        bool, typer.Option("--new-ca", help="Add a new CA, and new passwords for all exports.")
    ] = False,
    if_due: Annotated[
        bool,
        typer.Option("--due", help="Renew only certificates that expire within 90 days."),
    ] = False,
    finish: Finish = False,
    revoke: Revoke = False,
) -> None:
    """Renew the hosts' TLS certificates, or replace the CA.

    Servers reload the certificates without closing connections. Only Sentinel, which holds no data, is
    restarted, one host at a time. After --new-ca, give every client a new export, then use --finish.

    \b
    Examples:
      clusterkit tls renew --cluster lab
      clusterkit tls renew --cluster lab --new-ca
      clusterkit tls renew --cluster lab --finish
      clusterkit tls renew --cluster lab --due   # for a timer
    """
    if if_due and new_ca:
        raise BadInputError(
            "--due cannot be combined with --new-ca",
            next_step="use --due alone: that option also replaces the CA when the CA is close to expiry",
        )
    if if_due and finish:
        raise BadInputError("--due cannot be combined with --finish", next_step="use one of them")
    if revoke and not (new_ca or finish):
        raise BadInputError("--revoke needs --new-ca or --finish", next_step="add one of them")
    loaded = load_deployed(cluster)
    due = certificates.due_of(loaded) if if_due else None
    if due is not None:
        print_line(due.line())
        if not due:
            return
        new_ca = due.ca
    # Imported late, so that a timer with nothing to renew does not load Celery and Ansible.

    only = due.hosts if due else ()
    certs = rotate.rotate(loaded, stderr, ca=new_ca, only=only, finish=finish, revoke=revoke)
    views.show_certificates(certs.expires(), stdout)
    if new_ca or finish:
        print_rotation(
            "export each producer and external node again",
            loaded.command("tls renew --finish") if certs.step == "trust" else "",
            finish=finish,
        )


@cluster_commands.command()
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


@cluster_commands.command()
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


@app.command()
def bundle(
    debian: Annotated[Release, typer.Option(help="Debian release of the hosts.")] = RELEASES[0],
    cluster: ClusterName = DEFAULT_CLUSTER,
    as_json: Json = False,
) -> None:
    """Bundle system packages for hosts without a package mirror.

    Writes a tar archive of Debian packages, including those that `system_packages` lists for the app.

    \b
    Examples:
      clusterkit bundle --debian bookworm --cluster lab
      clusterkit up --cluster lab --bundle .cluster/bundles/bookworm.tar
    """
    loaded = load(cluster)
    with single_phase(f"bundle for Debian {debian}", "Packages") as doing:
        made = bundles.build(ROOT, debian, host_requirements.alternatives(loaded), doing)
    megabytes = made.path.stat().st_size // 1_000_000
    if as_json:
        print_json({"path": str(made.path), "megabytes": megabytes, "packages": made.packages})
    else:
        packages = ", ".join(made.packages)
        line = f"{made.path} ({megabytes} MB, {made.architecture}): {packages}"
        print_line(line)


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
