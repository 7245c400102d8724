"""The commands ``clusterkit cluster backup`` and ``clusterkit cluster restore``."""

import sys
from pathlib import Path
from typing import Annotated

import typer

from clusterkit.ops.cli.console import print_json, print_line, stderr
from clusterkit.ops.cli.options import (
    ROOT,
    ChangeServer,
    ClusterName,
    Json,
    Yes,
    load,
    load_changed,
    load_deployed,
)
from clusterkit.ops.cli.waiting import locking
from clusterkit.ops.inventory import project_root
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.util.plurals import counted
lazy from clusterkit.ops.operations.recovery import backup as backups
lazy from clusterkit.ops.operations.recovery import restoration
lazy from clusterkit.ops.operations.recovery.backup import Backup
lazy from clusterkit.ops.operations.recovery.restoration import Restored
lazy from clusterkit.ops.operations.release.commands import source_option
lazy from clusterkit.ops.state.credentials import vault
lazy from clusterkit.ops.state.credentials.vault import Vault

_EXCLUDED = "Messages and results are not included; clusterkit queue dump saves a queue to a file."


PasswordFile = Annotated[
    Path | None,
    typer.Option(
        exists=True,
        dir_okay=False,
        help="File or program that supplies the backup password. Default: a vault password that you have set,"
        " else a prompt.",
    ),
]


@locking
def backup(
    file: Annotated[
        Path | None,
        typer.Argument(dir_okay=False, help="File to create. Default: in .cluster/backups/."),
    ] = None,
    cluster: ClusterName = DEFAULT_CLUSTER,
    password_file: PasswordFile = None,
    as_json: Json = False,
) -> None:
    """Back up configuration and secrets to an encrypted file.

    The file contains the inventory, passwords, CA, RabbitMQ definitions, schedule, pauses, drained hosts
    and the release's id, but not messages, results or the app. It is encrypted with Ansible Vault.

    \b
    Examples:
      clusterkit cluster backup
      clusterkit cluster backup /mnt/backups/monday.backup --password-file ~/.backup-password
    """
    loaded = load_deployed(cluster)
    path = file or backups.default_path(loaded)
    made = backups.create(loaded, path, _vault(password_file, new=True), stderr)
    if as_json:
        print_json(
            {
                "cluster": made.cluster,
                "file": str(path),
                "bytes": path.stat().st_size,
                "schedule": len(made.schedule),
                "queues": len(made.definitions["queues"]),
                "files": [*made.inventory, *made.shared, *made.state],
            }
        )
        return
    print_line(
        f"{path}: {path.stat().st_size // 1000} kB,"
        f" {counted(len(made.schedule), 'schedule entry', 'schedule entries')}. {_EXCLUDED}",
        markup=False,
    )
    print_line("Store the file and its password on another machine.")


@locking
def restore(
    file: Annotated[Path, typer.Argument(exists=True, dir_okay=False, help="The backup file.")],
    cluster: ClusterName = DEFAULT_CLUSTER,
    force: Annotated[
        bool, typer.Option("--force", help="Replace existing files; they are moved aside.")
    ] = False,
    keep_inventory: Annotated[
        bool,
        typer.Option("--keep", help="Keep the existing inventory, e.g. for new hosts."),
    ] = False,
    app_source: Annotated[
        str, typer.Option("--app-source", help="Build the backup's release from this path, URL or package.")
    ] = "",
    other_release: Annotated[
        bool, typer.Option("--other-release", help="Accept another release than the backup's.")
    ] = False,
    change_server: ChangeServer = None,
    yes: Yes = False,
    password_file: PasswordFile = None,
    as_json: Json = False,
) -> None:
    """Restore a cluster from a backup.

    Restores the inventory, secrets, release, schedule, pauses, drained hosts and broker definitions.
    Secrets that were rotated after the backup are kept. Stops if the app builds another release. Ends with
    a list of what is not restored. If the command is interrupted, run it again to resume.

    \b
    Examples:
      clusterkit cluster restore monday.backup --cluster lab
      clusterkit cluster restore monday.backup --cluster lab --keep   # new hosts
    """
    options = restoration.Options(force, app_source and source_option(app_source), other_release)
    content = backups.read(file, _vault(password_file, new=False))
    directory = _directory(cluster, content.cluster)
    if keep_inventory:
        described = load(str(directory), secrets=False)
    else:
        described = restoration.load_cluster(content, ROOT, directory)
    present = restoration.compare_secrets(content, described, directory)
    if present is restoration.Secrets.REPLACED and not force:
        raise BadInputError(
            f"{directory / 'vault.yml'} has replaced the backup's secrets: cluster {content.cluster!r} was"
            " taken over or created again",
            next_step="--force restores the backup with these later secrets",
        )
    conflicts = restoration.conflicts(content, described, directory, keep_inventory=keep_inventory)
    if conflicts and not force:
        raise BadInputError(
            "\n  ".join(
                [f"cluster {content.cluster!r} already exists here, and these files differ from the backup:"]
                + [str(path) for path in conflicts]
            ),
            next_step="--force moves them aside; --keep keeps the existing inventory",
        )
    moved_to = restoration.restore_files(content, described, directory, keep_inventory=keep_inventory)
    if moved_to:  # reported now, because the next step fails if the hosts reject the backup's CA
        stderr.print(
            f"moved aside: the previous files are in {moved_to}",
            highlight=False,
            markup=False,
            soft_wrap=True,
        )
    loaded = load_changed(str(directory), change_server, yes=yes)
    done = restoration.finish_restore(content, loaded, present, options, stderr)
    if as_json:
        print_json(
            {
                "cluster": content.cluster,
                "made": content.made.isoformat(),
                "release": done.deployed.release,
                "later_secrets": present.stay,
                "paused": [pause.queue for pause in content.paused],
                "drained": [mark.host for mark in done.drained],
                "definitions": list(done.definitions),
                "not_restored": list(done.not_restored),
                "schedule": done.schedule,
                "schedule_kept": list(done.kept),
                "moved_to": str(moved_to) if moved_to else None,
                "changes": done.deployed.changes,
                "seconds": round(done.deployed.seconds, 1),
            }
        )
        return
    _show(done, content, has_later_secrets=present.stay)


def _show(done: Restored, content: Backup, *, has_later_secrets: bool) -> None:
    kept = f"; {len(done.kept)} already existed" if done.kept else ""
    whose = "this checkout's, which are later than the backup's" if has_later_secrets else "the backup's"
    lines = [
        f"secrets    {whose}",
        f"release    {done.deployed.release}",
        *(f"declared   {what}" for what in done.definitions),
        f"schedule   {counted(done.schedule, 'entry', 'entries')} restored{kept}",
        *(f"paused     {pause}" for pause in content.paused),
        *(f"drained    {mark}" for mark in done.drained),
        f"restored   cluster {content.cluster}, {done.deployed.seconds:.0f} s",
        "Not restored:",
        *(f"  {what}" for what in done.not_restored),
    ]
    for line in lines:
        print_line(line, markup=False)


def _directory(cluster: str, name: str) -> Path:
    """Return the inventory directory of ``cluster``. Raise `BadInputError` if it is not called ``name``."""
    project_root.check_owns(ROOT, cluster)
    directory = Path(cluster).expanduser() if "/" in cluster else ROOT / "deploy" / "clusters" / cluster
    if directory.name != name:
        raise BadInputError(
            f"this is a backup of cluster {name!r}, not of {directory.name!r}",
            next_step=f"pass --cluster {name}",
        )
    return directory.resolve()


def _vault(password_file: Path | None, *, new: bool) -> Vault:
    if password_file:
        return vault.Vault(password_file)
    if given := vault.from_environment():
        return given
    if not sys.stdin.isatty():
        raise BadInputError(
            "cannot prompt for the backup password: standard input is not a terminal",
            next_step=f"put the password in a file and pass --password-file or set {vault.VAULT_VARIABLE}",
        )
    password = typer.prompt("Backup password", hide_input=True, confirmation_prompt=new, err=True)
    return vault.Vault(typed=password)
