"""Secret files that only their owner can read, replaced atomically and optionally encrypted.

Encryption uses Ansible Vault, so `ansible-vault view` can show a file. If ``$ANSIBLE_VAULT_PASSWORD_FILE``
is set, a plain file is encrypted the next time it is saved. An encrypted file never reverts to plain text.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import stat
import subprocess
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache, cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import yaml

from clusterkit.ops.common.errors import PreflightError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

#: Names the vault password file; Ansible reads the same variable.
VAULT_VARIABLE: Final = "ANSIBLE_VAULT_PASSWORD_FILE"
#: The other sources of the vault password: the password itself, and a shell command that prints it.
PASSWORD_VARIABLE: Final = "CLUSTERKIT_VAULT_PASSWORD"  # noqa: S105 - a variable's name
COMMAND_VARIABLE: Final = "CLUSTERKIT_VAULT_PASSWORD_COMMAND"
#: The prefix of every encrypted file.
ENCRYPTED: Final = b"$ANSIBLE_VAULT;"
_READABLE_BY_OTHERS = 0o077
_FILE_MODE = 0o600
_DIRECTORY_MODE = 0o700
_read_only: ContextVar[bool] = ContextVar("read_only", default=False)


@dataclass(frozen=True)
class SecretFile:
    """A private YAML file of secrets. ``description`` is used in errors, ``comment`` as a header."""

    path: Path
    description: str
    comment: str = ""

    @contextlib.contextmanager
    def opened(self) -> Iterator[OpenedFile]:
        """Lock the file and yield its content. The directory is created if needed, and set to mode 0700.

        Raises:
            PreflightError: other users can read the file, it is not a YAML mapping, or the vault password
                is missing or wrong. The file is unchanged.
        """
        with locked(self.path.parent):
            stored = self._stored()
            encrypted = stored is not None and stored.startswith(ENCRYPTED)
            # A password that is exported for a shared cluster must not encrypt the local cluster's files too.
            vault = _from_file() or (from_environment() if encrypted else None)
            content = {} if stored is None else self._parsed(self._plain(stored, vault))
            yield OpenedFile(self, content, vault, to_encrypt=bool(vault) and not encrypted)

    def damaged(self, reason: str) -> PreflightError:
        """Return the error to raise for invalid content; ``reason`` must not quote the content."""
        return PreflightError(
            f"cannot read {self.description} from {self.path}: {reason}",
            next_step="restore the file from a backup: the running cluster would reject new secrets",
        )

    def _stored(self) -> bytes | None:
        try:
            with self.path.open("rb") as file:
                mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode)
                if mode & _READABLE_BY_OTHERS:
                    raise PreflightError(
                        f"{self.path} has mode {mode:04o}: other users may have read {self.description}",
                        next_step=f"chmod 600 {self.path} ; or, only if the cluster has never been deployed,"
                        " delete the file so that new secrets are generated",
                    )
                return file.read()
        except FileNotFoundError:
            return None

    def _plain(self, stored: bytes, vault: Vault | None) -> bytes:
        if not stored.startswith(ENCRYPTED):
            return stored
        if vault is None:
            raise PreflightError(
                f"{self.path} is encrypted, and no vault password file is set",
                next_step=f"export {VAULT_VARIABLE}=<the file that contains its vault password>",
            )
        return vault.decrypt(stored, self.path)

    def _parsed(self, plain: bytes) -> dict[str, Any]:
        try:
            content = yaml.safe_load(plain)
        except (yaml.YAMLError, UnicodeDecodeError):
            # Drop the parser's error, which quotes the file.
            raise self.damaged("it is not valid YAML") from None
        if content in (None, {}):
            raise self.damaged("it is empty")
        if not isinstance(content, dict):
            raise self.damaged("it is not a mapping of YAML keys to values")
        return content


@dataclass
class OpenedFile:
    """The content of a ``SecretFile`` while it is locked."""

    file: SecretFile
    content: Mapping[str, Any] = field(repr=False)
    _vault: Vault | None
    to_encrypt: bool
    """Whether the file is plain text although a vault password is set, and so must be rewritten."""

    def save(self, content: Mapping[str, Any]) -> None:
        """Write ``content`` to the file if the content changed or the file still has to be encrypted."""
        if content == self.content and not self.to_encrypt:
            return
        text = (self.file.comment + yaml.safe_dump(dict(content), sort_keys=False)).encode()
        write_private(self.file.path, self._vault.encrypt(text) if self._vault else text)
        self.content, self.to_encrypt = content, False


@dataclass(frozen=True)
class Vault:
    """Ansible Vault with one password. Ansible is imported lazily, because the import is slow."""

    password_file: Path | None = None
    """A text file or a script that prints the password."""
    typed: str = field(default="", repr=False)
    """The password, if there is neither a file nor a command."""
    command: str = field(default="", repr=False)
    """A shell command that prints the password. It runs at most once in a process."""
    variable: str = ""
    """The environment variable that supplied ``typed`` or ``command``, for error messages."""

    def encrypt(self, plain: bytes) -> bytes:
        """Encrypt ``plain`` in the format of `ansible-vault`."""
        encrypted: bytes = self._library.encrypt(plain)
        return encrypted

    def decrypt(self, encrypted: bytes, path: Path) -> bytes:
        """Decrypt ``encrypted``; ``path`` is the file name to show in the error message.

        Raises:
            PreflightError: the password is wrong, or the file is damaged.
        """
        from ansible.errors import AnsibleError  # noqa: PLC0415

        library = self._library
        try:
            plain: bytes = library.decrypt(encrypted)
        except AnsibleError:
            # Drop Ansible's error, which references the encrypted data.
            password = f"the password in {self.password_file}" if self.password_file else "this password"
            fix = f"set {VAULT_VARIABLE} to the file that contains the correct vault password"
            if self.variable:
                password, fix = f"the password from {self.variable}", f"correct {self.variable}"
            raise PreflightError(
                f"{path} cannot be decrypted with {password}",
                next_step=f"{fix}; "
                f"if the password is correct, {path.name} is damaged: restore it from a backup",
            ) from None
        return plain

    @cached_property
    def _library(self) -> Any:
        from ansible.errors import AnsibleError  # noqa: PLC0415
        from ansible.parsing.dataloader import DataLoader  # noqa: PLC0415
        from ansible.parsing.vault import VaultLib, VaultSecret, get_file_vault_secret  # noqa: PLC0415

        if not self.password_file:
            password = _printed_by(self.command) if self.command else self.typed.encode()
            return VaultLib([("default", VaultSecret(password))])
        try:
            secret = get_file_vault_secret(filename=str(self.password_file), loader=DataLoader())
            secret.load()
        except AnsibleError:
            raise PreflightError(
                f"cannot get the vault password from {self.password_file}: it must be a file that contains "
                "the password, or a script that prints it",
                next_step=f"check {VAULT_VARIABLE}; if it names a script, run the script by hand",
            ) from None
        return VaultLib([("default", secret)])


@cache
def _printed_by(command: str) -> bytes:
    # stdin and stderr stay on the terminal, so that the command can prompt for a passphrase.
    done = subprocess.run(["/bin/sh", "-c", command], stdout=subprocess.PIPE, check=False)
    if done.returncode or not done.stdout.strip():
        problem = f"failed with exit code {done.returncode}" if done.returncode else "printed nothing"
        raise PreflightError(
            f"cannot get the vault password: the command in {COMMAND_VARIABLE} {problem}",
            next_step="run that password command in a shell to see why",
        )
    return done.stdout.strip()


def from_environment() -> Vault | None:
    """Return a `Vault` for the password, password command or password file set in the environment.

    The three sources are tried in that order. Return None if none is set.
    """
    if password := os.environ.get(PASSWORD_VARIABLE, "").strip():  # Ansible strips a password file too
        return Vault(typed=password, variable=PASSWORD_VARIABLE)
    if command := os.environ.get(COMMAND_VARIABLE):
        return Vault(command=command, variable=COMMAND_VARIABLE)
    return _from_file()


def _from_file() -> Vault | None:
    name = os.environ.get(VAULT_VARIABLE)
    return Vault(Path(name).expanduser()) if name else None


@contextlib.contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Create ``directory`` with mode 0700, and lock it during the block. The lock is not re-entrant."""
    directory.mkdir(mode=_DIRECTORY_MODE, parents=True, exist_ok=True)
    handle = os.open(directory, os.O_RDONLY)
    try:
        if stat.S_IMODE(os.fstat(handle).st_mode) != _DIRECTORY_MODE:
            os.fchmod(handle, _DIRECTORY_MODE)
        fcntl.flock(handle, fcntl.LOCK_EX)
        yield
    finally:
        os.close(handle)


@contextlib.contextmanager
def read_only() -> Iterator[None]:
    """Skip all writes of secret files during the block, so that new passwords and keys stay in memory."""
    token = _read_only.set(True)
    try:
        yield
    finally:
        _read_only.reset(token)


def write_private(path: Path, content: bytes) -> None:
    """Replace ``path`` atomically with ``content``, with mode 0600.

    The caller must hold the directory's lock, because the temporary file has a fixed name. With a fixed name,
    the next write overwrites any temporary file that a killed process left behind.
    """
    if _read_only.get():
        return
    partial = path.with_name(f".{path.name}.part")
    try:
        with os.fdopen(os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, _FILE_MODE), "wb") as file:
            os.fchmod(file.fileno(), _FILE_MODE)
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        partial.replace(path)
    except BaseException:
        partial.unlink(missing_ok=True)
        raise
