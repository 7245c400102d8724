"""Restore a cluster from a `Backup`.

The only temporary decrypted data on disk is a copy of the inventory, which is written for validation to an
owner-only directory under `.cluster`.
"""

import enum
import fcntl
import json
import os
import shutil
import time
from dataclasses import dataclass
from typing import Final
lazy from collections.abc import Iterator
lazy from pathlib import Path

lazy from redis import Redis
lazy from rich.console import Console

from clusterkit.ops.build import release
from clusterkit.ops.common import durable
from clusterkit.ops.common.errors import PreflightError, ReleaseError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config import topology
from clusterkit.ops.inventory import loader
from clusterkit.ops.operations import schedule
from clusterkit.ops.operations.deploy import up
from clusterkit.ops.operations.recovery.backup import Backup, Files, files_in, result_store
from clusterkit.ops.remote import definitions, session
from clusterkit.ops.state.credentials import cached_files, keystore, secrets
from clusterkit.ops.state.credentials.vault import PASSWORD_VARIABLE, Vault, write_private
from clusterkit.ops.state.lock import cluster_lock
from clusterkit.ops.state.records import drain_marks
from clusterkit.ops.state.records.configurations import Configuration
from clusterkit.ops.state.records.releases import Record
from clusterkit.ops.state.records.targets import Target
from clusterkit.ops.state.sharing import snapshot
from clusterkit.runtime.contract import pauses
from clusterkit.runtime.contract.schedule_keys import STATICS
from clusterkit.runtime.core.store import paused_queues, revokes
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.operations.deploy.up import Deployed
lazy from clusterkit.ops.state.records.drain_marks import DrainMark
lazy from clusterkit.ops.state.records.release_entry import ReleaseEntry

#: The mode of a file whose own was not recorded. It may contain a password.
_PRIVATE: Final = 0o600


def load_cluster(backup: Backup, root: Path, directory: Path | None = None) -> Cluster:
    """Load and validate the inventory in ``backup``.

    Relative paths in the inventory are resolved from ``directory``, the destination of the restore.

    Raises:
        InventoryError: the inventory is invalid, or this version of clusterkit does not support it.
    """
    state = root / ".cluster"
    state.mkdir(mode=0o700, exist_ok=True)
    # A fixed name, used under a lock, lets the next restore clean up after a killed one.
    scratch, lock = state / ".restore", os.open(state, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        shutil.rmtree(scratch, ignore_errors=True)
        scratch.mkdir(mode=0o700)
        _write_inventory(backup, scratch / backup.cluster)
        return loader.load(scratch / backup.cluster, root, directory)
    finally:
        shutil.rmtree(scratch, ignore_errors=True)
        os.close(lock)


class Secrets(enum.Enum):
    """How the vault file in the checkout relates to that of a backup."""

    SAME = enum.auto()
    OLDER = enum.auto()
    """The checkout has an earlier revision, or no vault file."""
    LATER = enum.auto()
    """The checkout has a later revision."""
    REPLACED = enum.auto()
    """The checkout has a new vault, as after a takeover."""
    FOREIGN = enum.auto()
    """The checkout has another vault, which cannot have revoked the backup's secrets."""

    @property
    def stay(self) -> bool:
        """Whether a restore keeps the checkout's secrets instead of the backup's."""
        return self in {Secrets.LATER, Secrets.REPLACED}


def compare_secrets(backup: Backup, cluster: Cluster, directory: Path) -> Secrets:
    """Compare the vault file of the inventory ``directory`` with that of ``backup``.

    If the hosts have still later secrets, the deployment refuses both (`keystore`).

    Raises:
        PreflightError: the checkout's file may be the later one, but cannot be decrypted.
    """
    cluster = cluster.model_copy(update={"directory": directory})
    path = keystore.path_of(cluster)
    if not path.exists():
        return Secrets.OLDER
    if path.read_bytes() == backup.vault:
        return Secrets.SAME
    ours, saved = (
        keystore.edition(cluster, vault, backup.password) for vault in (path.read_bytes(), backup.vault)
    )
    if ours and saved and ours.key == saved.key:
        # `ansible-vault edit` changes a password without a new revision. A lower revision with a later
        # time has branched off, as after the restore of an older backup, and may have revoked something.
        is_later = ours.revision >= saved.revision or ours.changed > saved.changed
        return Secrets.LATER if is_later else Secrets.OLDER
    # Only a cluster on hosts can be taken over.
    if not cluster.on_hosts:
        return Secrets.FOREIGN
    if not ours:
        raise PreflightError(
            f"nothing was changed: {path} differs from the backup and cannot be decrypted, so it may have"
            " replaced the backup's secrets",
            next_step=f"set {PASSWORD_VARIABLE} to its password. If that is lost or the file is damaged,"
            " delete the file, repeat this command, and then revoke the restored secrets with"
            f" {cluster.command('cluster takeover')}",
        )
    return Secrets.FOREIGN if saved and ours.changed < saved.changed else Secrets.REPLACED


def conflicts(
    backup: Backup, cluster: Cluster, directory: Path, *, keep_inventory: bool = False
) -> list[Path]:
    """Return the existing paths that a restore of ``backup`` to the inventory ``directory`` would replace."""
    found = []
    if not keep_inventory:
        if directory.exists() and _settings(files_in(directory)) not in (
            {},
            _settings(backup.inventory),
        ):
            found.append(directory)
        shared = {directory.parent / name: content for name, content in backup.shared.items()}
        found += [path for path, content in shared.items() if path.exists() and path.read_bytes() != content]
    cluster = cluster.model_copy(update={"directory": directory})
    if compare_secrets(backup, cluster, directory) is Secrets.FOREIGN:
        # What was cached from the other cluster's hosts does not match the backup's vault.
        sealed = ("pki", cached_files.EXISTING_FILE, cached_files.CONFIGURATIONS_FILE)
        cached = (*sealed, *snapshot.FILES, snapshot.STAMP) if cluster.on_hosts else ()
        paths = [
            keystore.path_of(cluster),
            *(cluster.state_dir / n for n in (keystore.PASSWORD_FILE, *cached)),
        ]
        found += [path for path in paths if path.exists()]
    return found


def _settings(inventory: Files) -> Files:
    return {name: content for name, content in inventory.items() if name != loader.VAULT_FILE}


@dataclass(frozen=True)
class Options:
    """The options of `finish_restore`. ``source`` replaces the inventory's `app_source`."""

    force: bool = False
    source: str = ""
    other_release: bool = False


@dataclass(frozen=True)
class Restored:
    """The result of a restore."""

    deployed: Deployed
    definitions: tuple[str, ...]
    """The user-defined broker objects that were declared again, such as ``queue reports``."""
    not_restored: tuple[str, ...]
    """Everything that the restore could not bring back, each with the reason."""
    schedule: int
    """The number of schedule entries restored."""
    kept: tuple[str, ...]
    """Schedule entries that already existed, and have kept their definitions."""
    drained: tuple[DrainMark, ...]


def restore_files(backup: Backup, cluster: Cluster, directory: Path, *, keep_inventory: bool) -> Path | None:
    """Restore the inventory to ``directory``, and the vault file and its password unless later ones exist.

    Existing files that differ from the backup are first moved to a separate directory. Return that directory,
    or None if no file was moved.
    """
    aside = None
    # The deployment that follows checks the cluster's home against the restored secrets.
    cluster = cluster.model_copy(update={"directory": directory})
    with cluster_lock(cluster, state_only=True, local_only=True):
        present = compare_secrets(backup, cluster, directory)
        conflicting = conflicts(backup, cluster, directory, keep_inventory=keep_inventory)
        if conflicting:
            aside = cluster.state_dir / time.strftime("replaced-%Y%m%d-%H%M%S", time.gmtime())
            aside.mkdir(mode=0o700)
            for path in conflicting:
                _move_aside(path, aside, is_inventory=path == directory)
        if not keep_inventory:
            _write_inventory(backup, directory)
        path = keystore.path_of(cluster)
        if present in {Secrets.OLDER, Secrets.FOREIGN}:
            write_private(path, backup.vault)
        # A later revision that was kept may have another password.
        if Vault(typed=backup.password.decode().strip()).opens(path.read_bytes()):
            write_private(cluster.state_dir / keystore.PASSWORD_FILE, backup.password)
    return aside


def _move_aside(path: Path, aside: Path, *, is_inventory: bool) -> None:
    # The inventory may be on a different file system from the state directory.
    if not is_inventory:
        shutil.move(path, aside / path.name)
        return
    (aside / "inventory").mkdir()
    for child in sorted(path.iterdir()):
        # Later secrets never move, so an interruption cannot lose them.
        if child.name != loader.VAULT_FILE:
            shutil.move(child, aside / "inventory" / child.name)


def require_release(cluster: Cluster, wanted: ReleaseEntry | None, built: str) -> None:
    """Raise `ReleaseError` if a release is ``wanted``, and ``built`` is the id of other code."""
    if wanted and not release.is_same_app(wanted.id, built):
        raise ReleaseError(
            f"no service was changed: the cluster ran release {wanted.id} ({wanted.how} by {wanted.who},"
            f" {wanted.when}, from {wanted.source}), but {cluster.app_source} builds release {built}",
            next_step="check out that version of the app, or name it with --app-source, and repeat this"
            " command with the clusterkit version of the backup; to deploy this build instead, pass"
            " --other-release",
        )


def _is_stored(cluster: Cluster, release_id: str) -> bool:
    """Return whether the release's archive exists, with a runtime library that this version can deploy."""
    entry = Record.load(cluster).find(release_id)
    is_old = entry and entry.is_too_old
    return not is_old and bool(release.targets_of(cluster, release_id))


def _deploy(
    backup: Backup, cluster: Cluster, options: Options, console: Console
) -> tuple[Deployed, list[str], list[str]]:
    """Run the phases of `up.up` with the backup's release, and fill the store before the app starts.

    Return the result, with those of `restore_store` and `later_pauses`.
    """
    force, source = options.force, options.source
    wanted = None if options.other_release or cluster.servers_only else backup.release
    if source:
        cluster = cluster.model_copy(update={"app_source": source})
    if backup.release and backup.release.findings is not None:
        cluster = cluster.model_copy(update={"restored_findings": tuple(backup.release.findings)})
    overrides = up.Options(source=source, allow_missing=force, force=force, allow_stopped=force)
    deployment = up.Deployment(cluster, console, overrides)
    deployment.check_existing_servers()
    with deployment.locked():
        if source or wanted:
            is_stored = wanted and not source and _is_stored(deployment.cluster, wanted.id)
            target = Target(
                # A release that was rolled back to must not run its hooks again.
                "rollback" if wanted and wanted.how == "rollback" else "up",
                wanted.id if wanted and is_stored else "",
                pinned=bool(source or (wanted and wanted.pinned)),
            )
            pinned = backup.configuration if wanted else None
            deployment.build(target, Configuration.from_json(pinned) if pinned else None)
        else:
            deployment.build()
        require_release(cluster, wanted, deployment.ready.built.id)
        deployment.check_source()
        deployment.install()
        deployment.check_servers()
        with deployment.hooks():
            deployment.converge()
            deployment.check_own_servers()
            with result_store(deployment.cluster) as store:
                kept = list(restore_store(backup, store, replace_entries=force))
                paused = list(later_pauses(backup, store, deployment.cluster))
            deployment.roll_out()
            probes = deployment.verify()
        return deployment.finish(probes), kept, paused


def finish_restore(
    backup: Backup, cluster: Cluster, present: Secrets, options: Options, console: Console
) -> Restored:
    """Deploy ``cluster`` from the restored files, with the backup's release, schedule, pauses and drains.

    ``present`` is what `compare_secrets` returned before the files were restored.

    Raises:
        PreflightError, ReleaseError, DeployError, ClusterUnhealthyError: the deployment failed (`up.up`), or
            the app builds another release than the backup's.
    """
    with cluster_lock(cluster):
        drain_marks.restore(cluster, backup.drained)
        deployed, kept, paused = _deploy(backup, drain_marks.without(cluster), options, console)
        cluster = loader.load(cluster.directory, cluster.root) if cluster.derivation else cluster
        with Progress(f"cluster {cluster.name}: restore", ["Definitions"], console) as progress:
            progress.start("Definitions")
            managed = topology.definitions(cluster, secrets.of(cluster))
            restorable, skipped = definitions.additions(backup.definitions, managed)
            if restorable:
                session.administrator(cluster).add_definitions(restorable)
    return Restored(
        deployed,
        tuple(definitions.title(section, item) for section, items in restorable.items() for item in items),
        (
            *paused,
            *(f"{what}: it is not in the inventory, or was rotated" for what in skipped),
            *_losses(backup, cluster, present, deployed.release),
        ),
        len(backup.schedule) - len(kept),
        tuple(kept),
        drain_marks.marks(cluster),
    )


def restore_store(backup: Backup, store: Redis, *, replace_entries: bool) -> list[str]:
    """Write the pauses, revokes and schedule to the store. Return the entries that keep their definitions.

    Call this before the app starts: a worker would consume a paused queue, and a scheduler would count a
    crontab from its own start.
    """
    for pause in backup.paused:
        store.set(pauses.PREFIX + pause.queue, json.dumps(pause.to_json()), nx=True)
    marks = list(backup.revoked.items())
    for start in range(0, len(marks), revokes.BATCH):
        revokes.add(dict(marks[start : start + revokes.BATCH]), store)
    if backup.statics:
        store.sadd(STATICS, *backup.statics)
    return schedule.restore(store, list(backup.schedule), replace=replace_entries)


def later_pauses(backup: Backup, store: Redis, cluster: Cluster) -> list[str]:
    """Describe the pauses that ``backup`` lacks. They stay, because their reason may still hold."""
    later = paused_queues.read(store, cluster.queues).keys() - {pause.queue for pause in backup.paused}
    return [
        f"queue {name} was paused after the backup, and stays paused: {cluster.command('queue resume', name)}"
        for name in sorted(later)
    ]


def _losses(backup: Backup, cluster: Cluster, present: Secrets, deployed: str) -> Iterator[str]:
    yield from backup.removed
    yield "waiting, delayed and failed tasks, and dead letters: load any dumps with clusterkit queue load"
    yield "results, open chords, the audit log and earlier releases: a backup has none"
    if not backup.release:
        yield f"the release, pauses and drained hosts: this backup has no record of them; {deployed} runs now"
    elif release.original(backup.release.id) != release.original(deployed) and not cluster.servers_only:
        yield f"release {backup.release.id}: {deployed} runs instead"
    for mark in backup.drained:
        if mark.host not in cluster.group("workers"):
            yield f"the drain of {mark.host}: the inventory has no such worker host"
    if not cluster.own_broker:
        yield "queues and exchanges that others have added to the virtual host of broker_url"
    if cluster.app_scheduler:
        yield "last runs that the app's own scheduler class keeps outside the result store"
    made = backup.made.isoformat(timespec="seconds")
    yield f"tasks revoked after {made}, if the result store was lost: revoke them before you load a dump"
    if present.stay:
        yield f"rotations that {keystore.path_of(cluster)} lacks: if it was not up to date, repeat them"
    else:
        yield f"rotations after {made}: none was found; repeat any, because their old secrets work again"


def _write_inventory(backup: Backup, directory: Path) -> None:
    durable.make_directory(directory)
    for name, content in _settings(backup.inventory).items():
        path = directory / name
        durable.make_directory(path.parent)
        write_private(path, content)
        path.chmod(backup.modes.get(name, _PRIVATE))
    for name, content in backup.shared.items():
        if not (directory.parent / name).exists():
            write_private(directory.parent / name, content)
