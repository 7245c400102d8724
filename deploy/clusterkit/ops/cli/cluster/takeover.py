"""``clusterkit cluster takeover``: replace the CA and all passwords."""

from clusterkit.ops.cli.console import confirm_steps, print_json, print_line, stderr
from clusterkit.ops.cli.options import ClusterName, Json, Yes, load
from clusterkit.ops.cli.waiting import locking
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
lazy from clusterkit.ops.operations.recovery import takeover as operation
lazy from clusterkit.ops.state.records.takeover import GUIDE


@locking
def takeover(cluster: ClusterName = DEFAULT_CLUSTER, yes: Yes = False, as_json: Json = False) -> None:
    """Replace the CA and all passwords, even if they are lost.

    Needs only SSH and sudo on the hosts. The whole cluster restarts with its current release, and no task is
    lost. Afterwards, give each producer its new credentials with `producer export`. The command shows its
    plan and asks for confirmation. If the command is interrupted, run it again to resume.

    \b
    Examples:
      clusterkit cluster takeover --cluster production
    """
    loaded = load(cluster, secrets=False)
    operation.check(loaded)
    confirm_steps(operation.steps(loaded), "a takeover restarts the whole cluster", yes=yes)
    done = operation.take_over(loaded, stderr)
    if as_json:
        print_json(done)
        return
    how = "the interrupted takeover is complete" if done.resumed else f"the restart took {done.pause:.0f} s"
    print_line(
        f"[green]done[/]      release {done.release} runs with a new CA and new passwords; {how}", markup=True
    )
    for name in done.producers:
        export = loaded.command("producer export", name, "OUT")
        print_line(f"next      {export}, then copy the files and restart the producer")
    for name in loaded.exported:
        print_line(f"next      {loaded.export_command(name)}, then deploy it")
    print_line(f"next      {loaded.command('cluster backup')}; for other clients, see {GUIDE}")
