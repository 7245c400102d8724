"""Back up a cluster's inventory, secrets, broker definitions, schedule, pauses and drained hosts.

A backup is one encrypted file, without messages or results.
"""

import base64
import contextlib
import json
import time
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final
lazy from collections.abc import Iterator, Mapping

import redis.exceptions
lazy from redis import Redis
lazy from rich.console import Console

from clusterkit.ops.common import durable
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.inventory import loader
from clusterkit.ops.operations import schedule
from clusterkit.ops.operations.recovery import migrations
from clusterkit.ops.operations.schedule import ScheduleEntry
from clusterkit.ops.remote import session
from clusterkit.ops.state.credentials import keystore
from clusterkit.ops.state.credentials.vault import ENCRYPTED, Vault, write_private
from clusterkit.ops.state.lock import locked_progress
from clusterkit.ops.state.records import configurations, drain_marks
from clusterkit.ops.state.records.drain_marks import DrainMark
from clusterkit.ops.state.records.release_entry import ReleaseEntry
from clusterkit.ops.state.records.releases import Record
from clusterkit.runtime.contract import formats, pauses
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.pauses import Pause
from clusterkit.runtime.contract.schedule_keys import STATICS
from clusterkit.runtime.contract.store_keys import SCAN_COUNT
from clusterkit.runtime.core.store import paused_queues, revokes
from clusterkit.runtime.core.store.connection import RETRY_TIMEOUT, store_client
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError
lazy from clusterkit.ops.inventory.model import Cluster

#: A backup's `format` is this, a space and the version.
_KIND: Final = "clusterkit backup"
FORMAT: Final = f"{_KIND} {formats.BACKUP.version}"
_STORE_TIMEOUT: Final = 5.0  # seconds
#: The mode bits to back up.
_PERMISSIONS: Final = 0o777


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
        with result_store(cluster) as store:
            entries = tuple(schedule.read(store))
            statics: Any = store.smembers(STATICS)
            # Not the pauses of hosts that missed a deployment: a restore deploys to every host.
            keys = store.scan_iter(f"{pauses.PREFIX}[^@]*", SCAN_COUNT)
            queues = (key.removeprefix(pauses.PREFIX) for key in keys)
            paused = paused_queues.read(store, sorted(queues))
            revoked: Any = dict(store.zscan_iter(revokes.KEY, count=revokes.BATCH))
        current, pinned = Record.load(cluster).target, configurations.pinned(cluster)
        progress.start("Files")
        files = files_in(cluster.directory)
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


def files_in(directory: Path) -> Files:
    """Return the content of each file below ``directory``, by relative path."""
    files = {}
    for path in filter(Path.is_file, sorted(directory.rglob("*"))):
        with contextlib.suppress(FileNotFoundError):  # an editor's temporary file
            files[str(path.relative_to(directory))] = path.read_bytes()
    return files


def _state_files(state_dir: Path) -> Files:
    paths = (state_dir / name for name in (loader.VAULT_FILE, keystore.PASSWORD_FILE))
    return {path.name: path.read_bytes() for path in paths if path.exists()}


@contextlib.contextmanager
def result_store(cluster: Cluster) -> Iterator[Redis]:
    """Yield a client of the result store. Raise `ClusterUnreachableError` for any error of the store."""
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
