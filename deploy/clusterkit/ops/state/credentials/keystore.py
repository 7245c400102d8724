"""Store a cluster's secrets, encrypted.

- `vault.yml` holds the passwords, the CA, a revision number and a random key. It is encrypted with Ansible
  Vault, and rewritten only when a password or the CA changes. For a cluster on hosts, the file is in the
  inventory folder, so that any clone can operate the cluster. Otherwise it is in the state directory.
- `vault-password`, in the state directory, is generated with the vault unless the operator sets a password.
- The file `sealed`, stored on the hosts, holds the host certificates, the clients' connection settings and
  each release's configuration, which change without a Git commit.
  It also has a copy of the newest `vault.yml`, used to detect and update
  an outdated clone. `sealed` is encrypted with the random key, so a compromised host can neither forge the
  file nor use it to guess the vault password. A cluster without hosts has no such file.

An outdated clone is refused. Silently using the hosts' newer vault would leave Git outdated until the hosts
were lost. Encryption is not optional, because every operation would then have two code paths.
"""

import contextlib
import copy
import hashlib
import hmac
import json
import os
import secrets
import shutil
import stat
import subprocess
import sys
import zlib
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime
from functools import lru_cache
from shlex import quote
from typing import Any, Final, Literal
lazy from collections.abc import Callable, Iterator, Mapping
lazy from pathlib import Path

import yaml
lazy from cryptography.fernet import Fernet, InvalidToken

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.inventory.loader import VAULT_FILE
from clusterkit.ops.state.credentials import cached_files, vault
from clusterkit.ops.state.credentials.vault import bytes_of, locked, write_private
from clusterkit.runtime.contract import formats
lazy from clusterkit.ops.inventory.model import Cluster

#: In the state directory.
SEALED_FILE, PASSWORD_FILE = "sealed", "vault-password"
#: Shared with the hosts in plain text. It exists if the vault has a `vhost`, which `reset` must know even
#: if the vault is unreadable.
_OWN_VHOST_FILE: Final = "own-vhost"
#: In the state directory: the hosts' copy of `vault.yml`, written when this clone's file is outdated.
_NEWEST_FILE: Final = "newest-vault.yml"
GUIDE: Final = "docs/howto/team.md"
_FIELDS: Final = frozendict(
    {"cluster": str, "revision": int, "changed": str, "key": str, "passwords": dict, "ca": dict}
)
_READABLE_BY_OTHERS: Final = 0o077
_CI_VARIABLES: Final = ("GITHUB_ACTIONS", "GITLAB_CI")
_COMMENT: Final = "# The passwords and the CA of this cluster. Edit only the values under `passwords`.\n"

#: State directory -> the function that copies its state to the hosts, while this process holds the lock.
_pushers: dict[Path, Callable[[], None]] = {}


@dataclass(frozen=True, repr=False)
class _Sealed:
    """The decrypted content of the file `sealed`: the secrets that the hosts store for all operators."""

    vault: dict[str, Any]
    superseded: list[str] = field(default_factory=list)
    """Digests of the vault's earlier contents. `ansible-vault edit` does not increase the revision."""
    hosts: dict[str, Any] = field(default_factory=dict)
    """Host name -> certificate and private key."""
    files: dict[str, str] = field(default_factory=dict)
    """Path in the state directory -> text."""


@dataclass(frozen=True)
class Section:
    """The passwords or the certificates in a cluster's encrypted `vault.yml`, accessed with `opened`."""

    cluster: Cluster
    name: Literal["passwords", "ca"]

    @property
    def path(self) -> Path:
        """The path of `vault.yml`, the cluster's Ansible Vault file."""
        return path_of(self.cluster)

    @contextlib.contextmanager
    def opened(self) -> Iterator[OpenedSection]:
        """Yield the decrypted secrets under a file lock. Raise `PreflightError` if they cannot be read."""
        cluster = self.cluster
        with locked(cluster.state_dir):
            if not has_secrets(cluster):
                _refuse_if_deployed(cluster)
                if _is_writable(cluster):
                    _refuse_in_ci(cluster)
                    _start_empty(cluster, own_vhost=True)
            content, vhost = {}, cluster.name
            if has_secrets(cluster):
                current = _load(cluster)
                content, vhost = current.vault[self.name], current.vault.get("vhost", "")
                if content and self.name == "ca":
                    content = {**content, "hosts": current.hosts}
            yield OpenedSection(self, content, vhost)

    def damaged(self, reason: str) -> PreflightError:
        """Return the error to raise for invalid content; ``reason`` must not quote the content."""
        return _damaged(self.path, reason)


@dataclass
class OpenedSection:
    """The decrypted passwords or certificates that `Section.opened` yields. Use only inside that block."""

    section: Section
    content: Mapping[str, Any] = field(repr=False)
    vhost: str
    """The cluster's own virtual host, or "" if its vault names none."""

    def save(self, content: Mapping[str, Any]) -> None:
        """Encrypt and save ``content``, unless this command may only read the secrets."""
        cluster, name = self.section.cluster, self.section.name
        if not _is_writable(cluster):
            return
        self.content = content
        current, values = _load(cluster), dict(content)
        if name == "ca":
            current = replace(current, hosts=values.pop("hosts"))
        if values == current.vault[name]:
            _seal(cluster, current)
            return
        if name == "passwords" and _users(values) - _users(current.vault[name]):
            _refuse_new_password_in_ci(cluster)
        changed = {
            **current.vault,
            name: values,
            "revision": current.vault["revision"] + 1,
            "changed": _now(),
        }
        # The hosts come first. Otherwise, after a crash, two clones could each write the same revision.
        _seal(cluster, replace(current, vault=changed))
        _write_vault(path_of(cluster), changed, _password(cluster))


def path_of(cluster: Cluster) -> Path:
    """Return the path of the cluster's vault file, which may not exist."""
    return (cluster.directory if cluster.on_hosts else cluster.state_dir) / VAULT_FILE


def belongs_in_git(cluster: Cluster) -> bool:
    """Return whether the vault file must be committed. A lab's inventory is specific to this machine."""
    return cluster.on_hosts and not (cluster.state_dir / "lab").is_dir()


def _is_writable(cluster: Cluster) -> bool:
    # Only the holder of the cluster lock can update the hosts' copy of the vault.
    return not vault.is_read_only() and (not cluster.on_hosts or cluster.state_dir in _pushers)


def _is_deployed(cluster: Cluster) -> bool:
    return (cluster.state_dir / "releases.json").exists()


def has_secrets(cluster: Cluster) -> bool:
    """Return whether the cluster's passwords have been generated, without decrypting them."""
    return path_of(cluster).exists() or (cluster.state_dir / SEALED_FILE).exists()


def last_change(cluster: Cluster) -> float:
    """Return the Unix time at which the cluster's passwords or certificates last changed."""
    return datetime.fromisoformat(_read_vault(cluster)["changed"]).timestamp()


def sign(cluster: Cluster, text: str) -> str:
    """Return a digest of ``text`` that no host can forge. Raise `PreflightError` without the vault."""
    return hmac.new(_read_vault(cluster)["key"].encode(), text.encode(), "sha256").hexdigest()


def refresh(cluster: Cluster) -> bool:
    """Update this clone's connection files and CA certificates with other operators' changes.

    The hosts store the newest versions in an encrypted file, which the caller must first download with
    `shared.pull`. Return whether any local file changed. Do nothing for a cluster without hosts.

    Raises:
        PreflightError: the vault file is missing, outdated or damaged, or its password is missing or wrong.
    """
    if not (cluster.on_hosts and has_secrets(cluster)):
        return False
    with locked(cluster.state_dir):
        sealed = _load(cluster)
        return cached_files.restore(cluster, sealed.files, sealed.vault["ca"])


@contextlib.contextmanager
def publishing(cluster: Cluster) -> Iterator[None]:
    """Upload the client connection files that the ``with`` block writes, so that other operators get them.

    The files are stored on the hosts, encrypted. Nothing is uploaded unless this command holds the cluster
    lock.
    """
    if not (cluster.state_dir in _pushers and cluster.on_hosts and has_secrets(cluster)):
        yield
        return
    with locked(cluster.state_dir):  # a concurrent `refresh` would undo the writes
        yield
        _seal(cluster, replace(_load(cluster), files=cached_files.read(cluster)))


@contextlib.contextmanager
def writable(cluster: Cluster, push: Callable[[], None]) -> Iterator[None]:
    """Allow changes to the secrets of a cluster on hosts inside the ``with`` block.

    On exit, say where a newly generated vault password is, and remind the operator to commit a changed
    `vault.yml`. The caller must hold the cluster lock. ``push`` is the function that uploads changed secrets
    to the hosts. It must raise if the upload fails.
    """
    path, password_file = path_of(cluster), cluster.state_dir / PASSWORD_FILE
    before, old_password = bytes_of(path), bytes_of(password_file)
    is_new_lab = before is None and not belongs_in_git(cluster)
    _pushers[cluster.state_dir] = push
    if cluster.on_hosts:
        cached_files.hide_cache(cluster.root)
    try:
        yield
    finally:
        del _pushers[cluster.state_dir]
        if cluster.on_hosts and bytes_of(password_file) not in {None, old_password}:
            sys.stderr.write(
                f"the vault password is in {password_file}: save it in a password manager. Colleagues and CI"
                f" jobs need it as {vault.PASSWORD_VARIABLE}; see {GUIDE}\n"
            )
        status = _git_status(path) if belongs_in_git(cluster) and path.exists() else b""
        if status or (cluster.on_hosts and bytes_of(path) not in {None, before} and not is_new_lab):
            sys.stderr.write(f"commit and push {path}: other clones cannot operate the cluster without it\n")
            if status.startswith(b"!!"):
                sys.stderr.write("Git ignores that file: add it with `git add --force`\n")


def reset(cluster: Cluster) -> None:
    """Replace `vault.yml` with an empty one, even if it is unreadable, so that new secrets are generated.

    The new file is encrypted with the environment's vault password, or else with a newly generated one.
    Other clones then need the new file. The virtual host stays, because it has the queued tasks.
    The caller must hold the cluster lock.

    Raises:
        PreflightError: the environment's vault password is unusable; nothing was changed.
    """
    with locked(cluster.state_dir):
        _start_empty(cluster, own_vhost=(cluster.state_dir / _OWN_VHOST_FILE).exists())


def saved_password(cluster: Cluster) -> vault.Vault | None:
    """Return a `Vault` for the password file in the state directory, or None if there is no such file.

    Raises:
        PreflightError: other users can read the file.
    """
    path = cluster.state_dir / PASSWORD_FILE
    if not path.exists():
        return None
    if (mode := stat.S_IMODE(path.stat().st_mode)) & _READABLE_BY_OTHERS:
        raise PreflightError(
            f"{path} has mode {mode:04o}: other users may have read the vault password",
            next_step=f"chmod 600 {path}",
        )
    return vault.Vault(path)


@dataclass(frozen=True)
class Edition:
    """Identifies one version of a vault file. The revisions of a vault share a key; `reset` replaces it."""

    key: str = field(repr=False)
    revision: int
    changed: datetime


def edition(cluster: Cluster, stored: bytes, password: bytes) -> Edition | None:
    """Return the version of the vault file with the content ``stored``, or None if it cannot be decrypted.

    ``password`` is a vault password to try besides this machine's.
    """
    known = [vault.Vault(typed=password.decode().strip()), saved_password(cluster), _given_password(cluster)]
    for secret in known:
        if secret and secret.opens(stored):
            content = _decrypted(stored, secret, path_of(cluster))
            return Edition(content["key"], content["revision"], datetime.fromisoformat(content["changed"]))
    return None


def _given_password(cluster: Cluster) -> vault.Vault | None:
    # A password that is exported for production must not become necessary for the local cluster too.
    return vault.from_environment() if cluster.on_hosts else None


def _password(cluster: Cluster) -> vault.Vault:
    """Return the password of the existing vault file. Raise `PreflightError` if there is none to try."""
    path = path_of(cluster)
    saved, given = saved_password(cluster), _given_password(cluster)
    # The environment may have another cluster's password, and the saved one may have been replaced.
    if saved and saved.opens(path.read_bytes()):
        return saved
    if given:
        return given
    file = cluster.state_dir / PASSWORD_FILE
    variables = f"{vault.PASSWORD_VARIABLE}, {vault.COMMAND_VARIABLE} or {vault.VAULT_VARIABLE}"
    raise PreflightError(
        f"{path} cannot be decrypted with the password in {file}"
        if saved
        else f"{path} cannot be decrypted: it needs a vault password, and {file} does not exist",
        next_step=f"set {variables}; if the password is lost or the file is damaged, {_if_lost(cluster)}"
        if cluster.on_hosts
        else _if_lost(cluster),
    )


def _if_lost(cluster: Cluster) -> str:
    last_resort = (
        f"replace all secrets with {cluster.command('cluster takeover')}"
        if cluster.on_hosts
        else f"delete the cluster and its queued tasks with {cluster.command('cluster destroy')}"
    )
    if cluster.service_backend == "compose":
        return f"run {cluster.command('compose down', '--volumes')}, then delete {cluster.state_dir}"
    return f"restore a backup with {cluster.command('cluster restore', 'FILE')}, or {last_resort}"


def in_ci() -> bool:
    """Return whether this process runs in GitHub Actions or GitLab CI."""
    return any(os.environ.get(name) for name in _CI_VARIABLES)


def _refuse_if_deployed(cluster: Cluster) -> None:
    if _is_deployed(cluster):  # its services would reject new secrets
        raise _missing(cluster)


def _refuse_in_ci(cluster: Cluster) -> None:
    if in_ci() and belongs_in_git(cluster):
        raise PreflightError(
            f"a CI job cannot create {path_of(cluster)}: the cluster's secrets would be lost with the runner",
            next_step=f"run {cluster.command('up')} on your machine, then commit {VAULT_FILE}",
        )


def _refuse_new_password_in_ci(cluster: Cluster) -> None:
    """Raise `PreflightError` in a CI job if the cluster's passwords are in a vault file kept in Git.

    The job does not commit that file, so a new password would leave every clone with an outdated copy.
    """
    if in_ci() and belongs_in_git(cluster):
        raise PreflightError(
            f"a CI job cannot write a new password to {path_of(cluster)}: the change would be lost with the"
            " runner, and every clone would be out of date",
            next_step="run the job's command on your machine, with the job's clusterkit version, then"
            f" commit {VAULT_FILE}",
        )


def _users(passwords: Mapping[str, Any]) -> set[tuple[str, str]]:
    return {(group, user) for group, users in passwords.items() if isinstance(users, dict) for user in users}


def _start_empty(cluster: Cluster, *, own_vhost: bool) -> None:
    key, password_file = Fernet.generate_key().decode(), cluster.state_dir / PASSWORD_FILE
    content = {
        "format": formats.VAULT.version,
        "cluster": cluster.name,
        **({"vhost": cluster.name} if own_vhost else {}),
        "revision": 1,
        "changed": _now(),
        "key": key,
        "passwords": {},
        "ca": {},
    }
    given = _given_password(cluster)
    if not given:
        write_private(password_file, f"{secrets.token_hex(32)}\n".encode())
    # Before `sealed`, because the vault has the only readable copy of the key.
    _write_vault(path_of(cluster), content, given or vault.Vault(password_file))
    if given:
        password_file.unlink(missing_ok=True)
    if cluster.on_hosts:
        _write_sealed(cluster, _Sealed(content))
    shutil.rmtree(cluster.state_dir / "pki", ignore_errors=True)  # cached from an earlier CA


def _load(cluster: Cluster) -> _Sealed:
    """Return the secrets from `vault.yml` and the hosts. Raise `PreflightError` if that file is outdated."""
    content = _read_vault(cluster)
    sealed = _read_sealed(cluster, content["key"])
    if not sealed and cluster.on_hosts and _is_deployed(cluster):
        raise PreflightError(
            f"cluster {cluster.name!r} was not deployed with the secrets in {path_of(cluster)}",
            next_step=f"get the right {VAULT_FILE} from Git; if it is lost, {_if_lost(cluster)}",
        )
    sealed = sealed or _Sealed(content)
    if _is_outdated(content, sealed):
        newest = cluster.state_dir / _NEWEST_FILE
        _write_vault(newest, sealed.vault, _password(cluster))
        raise PreflightError(
            f"{path_of(cluster)} is out of date: the passwords or the CA of cluster {cluster.name!r} were"
            " changed since it was written",
            next_step="git pull; if the change was never committed, use the hosts' copy:"
            f" cp {quote(str(newest))} {quote(str(path_of(cluster)))}",
        )
    return replace(sealed, vault=content)


def _is_outdated(content: dict[str, Any], sealed: _Sealed) -> bool:
    return content["revision"] < sealed.vault["revision"] or _digest(content) in sealed.superseded


def _read_vault(cluster: Cluster) -> dict[str, Any]:
    path = path_of(cluster)
    stored = bytes_of(path)
    if stored is None:
        raise _missing(cluster)
    if b"<<<<<<<" in stored:
        raise PreflightError(
            f"{path} has a merge conflict",
            next_step="resolve the conflict with either side; the next command says if that side is outdated",
        )
    if not stored.startswith(vault.ENCRYPTED):
        raise PreflightError(
            f"{path} is not encrypted: do not commit it", next_step=f"ansible-vault encrypt {path}"
        )
    content = copy.deepcopy(_decrypted(stored, _password(cluster), path))
    if content["cluster"] != cluster.name:
        raise PreflightError(
            f"{path} holds the secrets of cluster {content['cluster']!r}, not of {cluster.name!r}",
            next_step="if you copied another cluster's inventory, delete that file from the copy",
        )
    return content


@lru_cache(maxsize=1)
def _decrypted(stored: bytes, secret: vault.Vault, path: Path) -> dict[str, Any]:
    try:
        content = yaml.safe_load(secret.decrypt(stored, path))
    except yaml.YAMLError, UnicodeDecodeError:
        raise _damaged(path, "it is not valid YAML") from None  # the parser's error quotes the file
    try:
        formats.VAULT.check(content.get("format") if isinstance(content, dict) else None, path)
    except ValueError:
        raise _damaged(path, "`format` is invalid") from None
    for name, kind in _FIELDS.items():
        if not (isinstance(content, dict) and isinstance(content.get(name), kind)):
            raise _damaged(path, f"`{name}` is missing or invalid")
    return dict(content)


def _missing(cluster: Cluster) -> PreflightError:
    pull = "git pull, or ask the file's creator to commit it; if the file is lost, "
    return PreflightError(
        f"cluster {cluster.name!r} keeps its passwords in {path_of(cluster)}, which is missing",
        next_step=(pull if belongs_in_git(cluster) else "") + _if_lost(cluster),
    )


def _damaged(path: Path, reason: str) -> PreflightError:
    return PreflightError(
        f"cannot read a cluster's secrets from {path}: {reason}",
        next_step="restore the file from Git or a backup, or correct it with `ansible-vault edit`",
    )


def _write_vault(path: Path, content: dict[str, Any], secret: vault.Vault) -> None:
    text = _COMMENT + yaml.safe_dump(content, sort_keys=False)
    write_private(path, secret.encrypt(text.encode()))


def _read_sealed(cluster: Cluster, key: str) -> _Sealed | None:
    stored = bytes_of(cluster.state_dir / SEALED_FILE)
    if stored is None:
        return None
    try:
        return _Sealed(**json.loads(zlib.decompress(Fernet(key).decrypt(stored))))
    except InvalidToken, ValueError:
        raise PreflightError(
            f"{path_of(cluster)} does not match the hosts of cluster {cluster.name!r}: the cluster's secrets"
            " were replaced, or the cluster was recreated",
            next_step=f"git pull to get the new {VAULT_FILE}; if that file is lost, see {GUIDE}",
        ) from None


def _seal(cluster: Cluster, sealed: _Sealed) -> None:
    """Encrypt the secrets ``sealed`` and upload them to the hosts, unless they are unchanged."""
    before = _read_sealed(cluster, sealed.vault["key"])
    if before and before.vault != sealed.vault:
        sealed = replace(sealed, superseded=[*before.superseded, _digest(before.vault)])
    if cluster.on_hosts and sealed != before:
        _write_sealed(cluster, sealed)


def _write_sealed(cluster: Cluster, sealed: _Sealed) -> None:
    plain = zlib.compress(json.dumps(asdict(sealed)).encode())
    write_private(cluster.state_dir / SEALED_FILE, Fernet(sealed.vault["key"]).encrypt(plain))
    if "vhost" in sealed.vault:
        write_private(cluster.state_dir / _OWN_VHOST_FILE, b"")
    else:
        (cluster.state_dir / _OWN_VHOST_FILE).unlink(missing_ok=True)
    _pushers[cluster.state_dir]()


def _git_status(path: Path) -> bytes:
    """Return the file's line of `git status`, which is empty if it is committed or in no repository."""
    git = shutil.which("git")
    if not git:
        return b""
    command = [git, "--no-optional-locks", "status", "--porcelain", "--ignored", "-uall", "--", path.name]
    return subprocess.run(command, cwd=path.parent, capture_output=True, check=False).stdout


def _digest(content: dict[str, Any]) -> str:
    return hashlib.sha256(json.dumps(content, sort_keys=True, default=str).encode()).hexdigest()


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")
