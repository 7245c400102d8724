"""Back up and restore a cluster's inventory, secrets, broker definitions, schedule, pauses and drained hosts.

A backup is one encrypted file, without messages or results. During a restore, the only temporary decrypted
data on disk is a copy of the inventory, written for validation to an owner-only directory under `.cluster`.
"""

import base64
import contextlib
import enum
import fcntl
import json
import os
import shutil
import time
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final  # noqa: TID251
lazy from collections.abc import Iterator, Mapping

import redis.exceptions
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
from clusterkit.ops.operations.recovery import migrations
from clusterkit.ops.operations.schedule import ScheduleEntry
from clusterkit.ops.remote import definitions, session
from clusterkit.ops.state.credentials import keystore, secrets
from clusterkit.ops.state.credentials.vault import ENCRYPTED, PASSWORD_VARIABLE, Vault, write_private
from clusterkit.ops.state.lock import cluster_lock, locked_progress
from clusterkit.ops.state.records import configurations, drain_marks
from clusterkit.ops.state.records.configurations import Configuration
from clusterkit.ops.state.records.drain_marks import DrainMark
from clusterkit.ops.state.records.release_entry import ReleaseEntry
from clusterkit.ops.state.records.releases import Record
from clusterkit.ops.state.records.targets import Target
from clusterkit.ops.state.sharing import snapshot
from clusterkit.runtime.contract import formats, pauses
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.pauses import Pause
from clusterkit.runtime.contract.schedule_keys import STATICS
from clusterkit.runtime.contract.store_keys import SCAN_COUNT
from clusterkit.runtime.core.store import paused_queues, revokes
from clusterkit.runtime.core.store.connection import RETRY_TIMEOUT, store_client
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError
lazy from clusterkit.ops.inventory.model import Cluster

if TYPE_CHECKING:  # a dataclass would resolve these imports if they were lazy
    from clusterkit.ops.operations.deploy.up import Deployed

#: A backup's `format` is this, a space and the version.
_KIND: Final = "clusterkit backup"
FORMAT: Final = f"{_KIND} {formats.BACKUP.version}"
_STORE_TIMEOUT: Final = 5.0  # seconds
#: The mode bits to back up, and the mode for a file without recorded bits (it may contain a password).
_PERMISSIONS, _PRIVATE = 0o777, 0o600

type Files = dict[str, bytes]


@dataclass(frozen=True)
class Backup:
    """The contents of a backup. Files are stored as they are, so vault-encrypted files stay encrypted."""

    cluster: str
    made: datetime
    inventory: Files = field(repr=False)
    state: Files = field(repr=False)
    """The generated vault password, if any, and the vault file if it is not in the inventory."""
    definitions: dict[str, Any] = field(repr=False)
    schedule: tuple[ScheduleEntry, ...]
    modes: dict[str, int] = field(default_factory=dict)
    """Permissions of the inventory files."""
    shared: Files = field(default_factory=dict, repr=False)
    """The file that the inventory's `extends` names, if any. It belongs beside the inventory directory."""
    release: ReleaseEntry | None = None
    """The release that ran, if one was recorded."""
    paused: tuple[Pause, ...] = ()
    drained: tuple[DrainMark, ...] = ()
    statics: tuple[str, ...] = ()
    """The names of the entries from `beat_schedule`. The scheduler deletes those that its app lacks."""
    revoked: dict[str, float] = field(default_factory=dict, repr=False)
    """The revoked task ids and stamps (`revokes.entries`), so that a loaded dump does not run them."""
    configuration: dict[str, Any] | None = field(default=None, repr=False)
    """The `Configuration` that a rollback had pinned, which the inventory does not show."""
    removed: tuple[str, ...] = ()
    """The settings that were taken out of an older backup's inventory on reading. They are not stored."""

    @property
    def vault(self) -> bytes:
        """The cluster's encrypted vault file; empty if the backup has none."""
        return self.state.get(loader.VAULT_FILE) or self.inventory.get(loader.VAULT_FILE, b"")

    @property
    def password(self) -> bytes:
        """The content of the vault password file; empty if the operator supplies the password."""
        return self.state.get(keystore.PASSWORD_FILE, b"")

    def to_bytes(self) -> bytes:
        """Serialize the backup to JSON, unencrypted."""
        files = {name: _encode(getattr(self, name)) for name in ("inventory", "state", "shared")}
        content = {"format": FORMAT, **asdict(self), "made": self.made.isoformat(), **files}
        del content["removed"]
        return json.dumps(content).encode()

    @classmethod
    def from_bytes(cls, plain: bytes, path: Path) -> Backup:
        """Parse the decrypted contents of the backup file ``path``.

        Raises:
            BadInputError: the data is not a backup, or has a newer format.
            PreflightError: see `migrations.migrate`.
        """
        try:
            content = json.loads(plain)
            removed = migrations.migrate(content, _version(content["format"], path), path)
            return cls(
                cluster=content["cluster"],
                made=datetime.fromisoformat(content["made"]),
                inventory=_decode(content["inventory"]),
                state=_decode(content["state"]),
                definitions=content["definitions"],
                schedule=tuple(ScheduleEntry(**entry) for entry in content["schedule"]),
                modes={name: int(mode) for name, mode in content["modes"].items()},
                shared=_decode(content["shared"]),
                release=ReleaseEntry(**content["release"]) if content.get("release") else None,
                paused=tuple(Pause(**pause) for pause in content.get("paused", ())),
                drained=tuple(DrainMark(**mark) for mark in content.get("drained", ())),
                statics=tuple(content.get("statics", ())),
                revoked=dict(content.get("revoked", {})),
                configuration=content.get("configuration"),
                removed=tuple(removed),
            )
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise BadInputError(
                f"{path} is not a cluster backup: {error}",
                next_step="use a file created by clusterkit cluster backup",
            ) from None


def _version(declared: str, path: Path) -> int:
    kind, _, version = declared.rpartition(" ")
    if kind != _KIND:
        raise ValueError(f"the file's format is {declared!r}, not {FORMAT!r}")
    formats.BACKUP.check(version, path)
    return int(version)


def _encode(files: Files) -> dict[str, str]:
    return {name: base64.b64encode(content).decode() for name, content in files.items()}


def _decode(files: Mapping[str, str]) -> Files:
    for name in files:
        if Path(name).is_absolute() or ".." in Path(name).parts:
            raise ValueError(
                f"the archived file {name!r} points outside its directory: its path is absolute or has '..'"
            )
    return {name: base64.b64decode(content) for name, content in files.items()}


def default_path(cluster: Cluster) -> Path:
    """Return the default path for a new backup, outside the directories that `cluster destroy` deletes."""
    stamp = time.strftime("%Y%m%d-%H%M%S", time.gmtime())
    return cluster.root / ".cluster" / "backups" / f"{cluster.name}-{stamp}.backup"


def create(cluster: Cluster, path: Path, vault: Vault, console: Console) -> Backup:
    """Write an encrypted backup of the running ``cluster`` to the new file ``path``, with mode 0600.

    Raises:
        BadInputError: the file exists or cannot be written.
        ClusterUnreachableError: the broker or the result store is unreachable; nothing was written.
    """
    if path.exists():
        raise BadInputError(f"{path} already exists", next_step="choose another file name")
    phases = ["Definitions", "Schedule", "Files", "Encrypt"]
    with locked_progress(cluster, "backup", phases, console) as progress:
        progress.start("Definitions")
        # An existing broker's definitions belong to its operator, and include other tenants' passwords.
        exported = session.administrator(cluster).definitions() if cluster.own_broker else {}
        progress.start("Schedule")
        with _result_store(cluster) as store:
            entries = tuple(schedule.read(store))
            statics: Any = store.smembers(STATICS)
            # Not the pauses of hosts that missed a deployment: a restore deploys to every host.
            keys = store.scan_iter(f"{pauses.PREFIX}[^@]*", SCAN_COUNT)
            queues = (key.removeprefix(pauses.PREFIX) for key in keys)
            paused = paused_queues.read(store, sorted(queues))
            revoked: Any = dict(store.zscan_iter(revokes.KEY, count=revokes.BATCH))
        current, pinned = Record.load(cluster).target, configurations.pinned(cluster)
        progress.start("Files")
        files = _files(cluster.directory)
        backup = Backup(
            cluster.name,
            datetime.now(UTC),
            files,
            _state_files(cluster.state_dir),
            exported,
            entries,
            {name: (cluster.directory / name).stat().st_mode & _PERMISSIONS for name in files},
            {shared.name: shared.read_bytes()} if (shared := cluster.shared_file) else {},
            current and replace(current, tasks={}, signatures=None, findings=None),
            tuple(paused.values()),
            drain_marks.marks(cluster),
            tuple(sorted(statics)),
            revoked,
            asdict(pinned) if pinned else None,
        )
        progress.start("Encrypt")
        encrypted = vault.encrypt(backup.to_bytes())
        try:
            durable.make_directory(path.parent, 0o700)
            write_private(path, encrypted)
        except OSError as error:
            raise BadInputError(
                f"cannot write {path}: {error.strerror}",
                next_step="save the backup in a writable directory that has free space",
            ) from error
    return backup


def read(path: Path, vault: Vault) -> Backup:
    """Decrypt and validate a backup. Decryption detects any modification of the file.

    Raises:
        BadInputError: the file is unreadable or is not a backup.
        PreflightError: the file cannot be decrypted, or contains no secrets.
    """
    try:
        encrypted = path.read_bytes()
    except OSError as error:
        raise BadInputError(
            f"cannot read {path}: {error.strerror}",
            next_step="check the path and permissions of the backup file",
        ) from error
    if not encrypted.startswith(ENCRYPTED):
        raise BadInputError(
            f"{path} is not a cluster backup", next_step="use a file created by clusterkit cluster backup"
        )
    backup = Backup.from_bytes(vault.decrypt(encrypted, path), path)
    if not backup.vault.startswith(ENCRYPTED):
        raise PreflightError(
            f"the backup {path} contains no secrets for cluster {backup.cluster!r}, so it cannot be restored",
            next_step="use another backup, or create one with clusterkit cluster backup if the cluster still"
            " runs",
        )
    return backup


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
        if directory.exists() and _settings(_files(directory)) not in (
            {},
            _settings(backup.inventory),
        ):
            found.append(directory)
        shared = {directory.parent / name: content for name, content in backup.shared.items()}
        found += [path for path, content in shared.items() if path.exists() and path.read_bytes() != content]
    cluster = cluster.model_copy(update={"directory": directory})
    if compare_secrets(backup, cluster, directory) is Secrets.FOREIGN:
        # What was cached from the other cluster's hosts does not match the backup's vault.
        sealed = ("pki", keystore.EXISTING_FILE, keystore.CONFIGURATIONS_FILE)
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
            with _result_store(deployment.cluster) as store:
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


def _files(directory: Path) -> Files:
    files = {}
    for path in filter(Path.is_file, sorted(directory.rglob("*"))):
        with contextlib.suppress(FileNotFoundError):  # an editor's temporary file
            files[str(path.relative_to(directory))] = path.read_bytes()
    return files


def _state_files(state_dir: Path) -> Files:
    paths = (state_dir / name for name in (loader.VAULT_FILE, keystore.PASSWORD_FILE))
    return {path.name: path.read_bytes() for path in paths if path.exists()}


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


@contextlib.contextmanager
def _result_store(cluster: Cluster) -> Iterator[Redis]:
    file = ClusterFile.load(cluster.operator_file)
    client = store_client(file, retry_for=RETRY_TIMEOUT, timeout=_STORE_TIMEOUT, decode_responses=True)
    try:
        with contextlib.closing(client):
            yield client
    except redis.exceptions.RedisError as error:
        raise ClusterUnreachableError(
            f"the result store of cluster {cluster.name!r} is not responding: {error}",
            next_step=cluster.command("status"),
        ) from error
