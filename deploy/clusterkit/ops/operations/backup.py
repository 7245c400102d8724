"""Back up and restore a cluster's inventory, passwords, CA, broker definitions and schedule.

A backup is one encrypted file, without messages or results. During a restore, the only temporary decrypted
data on disk is a copy of the inventory, written for validation to an owner-only directory under `.cluster`.
"""

from __future__ import annotations

import base64
import contextlib
import fcntl
import json
import os
import shutil
import time
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import redis.exceptions

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config import topology
from clusterkit.ops.inventory import loader
from clusterkit.ops.operations import definitions, schedule, up
from clusterkit.ops.operations.schedule import ScheduleEntry
from clusterkit.ops.remote import session
from clusterkit.ops.state import keystore, secrets, snapshot
from clusterkit.ops.state.lock import cluster_lock, locked_progress
from clusterkit.ops.state.vault import ENCRYPTED, Vault, write_private
from clusterkit.runtime._store.connection import RETRY_TIMEOUT, store_client
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from redis import Redis
    from rich.console import Console

    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.operations.up import Deployed

FORMAT: Final = "clusterkit backup 2"
_STORE_TIMEOUT: Final = 5.0  # seconds
#: The mode bits to back up, and the mode for a file without recorded bits (it may contain a password).
_PERMISSIONS, _PRIVATE = 0o777, 0o600

Files = dict[str, bytes]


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
        return json.dumps({"format": FORMAT, **asdict(self), "made": self.made.isoformat(), **files}).encode()

    @classmethod
    def from_bytes(cls, plain: bytes, path: Path) -> Backup:
        """Parse the decrypted contents of the backup file ``path``.

        Raises:
            BadInputError: the data is not a backup, or has an unsupported format version.
        """
        try:
            content = json.loads(plain)
            _check_format(content["format"])
            return cls(
                cluster=content["cluster"],
                made=datetime.fromisoformat(content["made"]),
                inventory=_decode(content["inventory"]),
                state=_decode(content["state"]),
                definitions=content["definitions"],
                schedule=tuple(ScheduleEntry(**entry) for entry in content["schedule"]),
                modes={name: int(mode) for name, mode in content["modes"].items()},
                shared=_decode(content.get("shared", {})),
            )
        except (ValueError, KeyError, TypeError) as error:
            raise BadInputError(
                f"{path} is not a cluster backup: {error}",
                next_step="use a file created by clusterkit cluster backup",
            ) from None


def _check_format(found: str) -> None:
    if found != FORMAT:
        raise ValueError(f"the file's format is {found!r}, not {FORMAT!r}")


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
        found = session.administrator(cluster).definitions()
        progress.start("Schedule")
        with _result_store(cluster) as store:
            entries = tuple(schedule.read(store))
        progress.start("Files")
        files = _inventory_files(cluster.directory)
        backup = Backup(
            cluster.name,
            datetime.now(UTC),
            files,
            _state_files(cluster.state_dir),
            found,
            entries,
            {name: (cluster.directory / name).stat().st_mode & _PERMISSIONS for name in files},
            {shared.name: shared.read_bytes()} if (shared := cluster.shared_file) else {},
        )
        progress.start("Encrypt")
        encrypted = vault.encrypt(backup.to_bytes())
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_private(path, encrypted)
        except OSError as error:
            raise BadInputError(
                f"cannot write {path}: {error.strerror}",
                next_step="save the backup in a writable directory that has free space",
            ) from error
    return backup


def _inventory_files(directory: Path) -> dict[str, bytes]:
    """Read the inventory, except the list of autoscaled hosts, which would be stale at restore time."""
    return {name: content for name, content in _files(directory).items() if name != loader.SCALED_FILE}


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


def conflicts(
    backup: Backup, cluster: Cluster, directory: Path, *, keep_inventory: bool = False
) -> list[Path]:
    """Return the existing paths that a restore of ``backup`` to the inventory ``directory`` would replace."""
    found = []
    if not keep_inventory:
        if directory.exists() and _inventory_files(directory) != backup.inventory:
            found.append(directory)
        shared = {directory.parent / name: content for name, content in backup.shared.items()}
        found += [path for path, content in shared.items() if path.exists() and path.read_bytes() != content]
    cluster = cluster.model_copy(update={"directory": directory})
    if _has_other_secrets(backup, cluster):
        # What was cached from the other cluster's hosts does not match the backup's vault.
        cached = ("pki", *snapshot.FILES, snapshot.STAMP) if cluster.on_hosts else ()
        paths = [
            keystore.path_of(cluster),
            *(cluster.state_dir / n for n in (keystore.PASSWORD_FILE, *cached)),
        ]
        found += [path for path in paths if path.exists() and path.parent not in found]
    return found


def _has_other_secrets(backup: Backup, cluster: Cluster) -> bool:
    path = keystore.path_of(cluster)
    if not path.exists() or path.read_bytes() == backup.vault:
        return False
    # The inventory in Git may have a later revision of the vault than the backup.
    return not (cluster.on_hosts and keystore.is_revision(cluster, backup.vault, backup.password))


@dataclass(frozen=True)
class Restored:
    """The result of a restore."""

    deployed: Deployed
    definitions: tuple[str, ...]
    """The user-defined broker objects that were declared again, such as ``queue reports``."""
    not_restored: tuple[str, ...]
    """Users, permissions and policies that were skipped because they are not in the inventory."""
    schedule: int
    """The number of schedule entries restored."""
    kept: tuple[str, ...]
    """Schedule entries that the app had already created, and that were left unchanged."""


def restore_files(backup: Backup, cluster: Cluster, directory: Path, *, keep_inventory: bool) -> Path | None:
    """Restore the inventory to ``directory``, the vault file, and the vault password if it was generated.

    Existing files that differ from the backup are first moved to a separate directory. Return that directory,
    or None if no file was moved.
    """
    aside = None
    # The deployment that follows checks the cluster's home against the restored secrets.
    cluster = cluster.model_copy(update={"directory": directory})
    with cluster_lock(cluster, state_only=True, local_only=True):
        state_dir = cluster.state_dir
        found = conflicts(backup, cluster, directory, keep_inventory=keep_inventory)
        if found:
            aside = state_dir / time.strftime("replaced-%Y%m%d-%H%M%S", time.gmtime())
            aside.mkdir(mode=0o700)
            for path in found:
                # The inventory may be on a different file system from the state directory.
                shutil.move(path, aside / ("inventory" if path == directory else path.name))
        if not keep_inventory:
            _write_inventory(backup, directory)
        if aside and (scaled := aside / "inventory" / loader.SCALED_FILE).exists():
            shutil.copy(scaled, directory)  # the autoscaled machines still exist
        _write_secrets(backup, cluster, aside)
    return aside


def _write_secrets(backup: Backup, cluster: Cluster, aside: Path | None) -> None:
    path, password_file = keystore.path_of(cluster), cluster.state_dir / keystore.PASSWORD_FILE
    if not path.exists():
        write_private(path, backup.vault)
    if aside and password_file.exists():
        shutil.copy(password_file, aside)  # it may be the password of the vault that was moved there
    # A later revision that was kept may have another password.
    if Vault(typed=backup.password.decode().strip()).opens(path.read_bytes()):
        write_private(password_file, backup.password)


def finish_restore(backup: Backup, cluster: Cluster, *, force: bool, console: Console) -> Restored:
    """Deploy ``cluster`` from the restored files, then restore its broker definitions and schedule.

    Raises:
        PreflightError, ReleaseError, DeployError, ClusterUnhealthyError: the deployment failed (`up.up`).
    """
    deployed = up.up(cluster, console, allow_missing=force, force=force, allow_stopped=force)
    cluster = loader.load(cluster.directory, cluster.root) if cluster.derivation else cluster
    with Progress(f"cluster {cluster.name}: restore", ["Definitions", "Schedule"], console) as progress:
        progress.start("Definitions")
        managed = topology.definitions(cluster, secrets.of(cluster))
        restorable, skipped = definitions.additions(backup.definitions, managed)
        if restorable:
            session.administrator(cluster).add_definitions(restorable)
        progress.start("Schedule")
        with _result_store(cluster) as store:
            kept = schedule.write(store, list(backup.schedule), replace=force)
    return Restored(
        deployed,
        tuple(definitions.title(section, item) for section, items in restorable.items() for item in items),
        tuple(skipped),
        len(backup.schedule) - len(kept),
        tuple(kept),
    )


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
    for name, content in backup.inventory.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        write_private(path, content)
        path.chmod(backup.modes.get(name, _PRIVATE))
    for name, content in backup.shared.items():
        if not (directory.parent / name).exists():
            write_private(directory.parent / name, content)


@contextlib.contextmanager
def _result_store(cluster: Cluster) -> Iterator[Redis]:
    file = ClusterFile.load(cluster.state_dir / "operator.json")
    client = store_client(file, retry_for=RETRY_TIMEOUT, timeout=_STORE_TIMEOUT, decode_responses=True)
    try:
        with contextlib.closing(client):
            yield client
    except redis.exceptions.RedisError as error:
        raise ClusterUnreachableError(
            f"the result store of cluster {cluster.name!r} is not responding: {error}",
            next_step=cluster.command("cluster status"),
        ) from error
