"""Encrypt with Ansible Vault, and write files that only their owner can read."""

import contextlib
import fcntl
import os
import stat
import subprocess
import tempfile
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache, cached_property, lru_cache
from pathlib import Path
from typing import Any, Final
lazy from collections.abc import Iterator

lazy from ansible.errors import AnsibleError

from clusterkit.ops.common import durable, resources
from clusterkit.ops.common.errors import PreflightError

#: Names the vault password file; Ansible reads the same variable.
VAULT_VARIABLE: Final = "ANSIBLE_VAULT_PASSWORD_FILE"
#: The other sources of the vault password: the password itself, and a shell command that prints it.
PASSWORD_VARIABLE: Final = "CLUSTERKIT_VAULT_PASSWORD"  # noqa: S105 - a variable's name
COMMAND_VARIABLE: Final = "CLUSTERKIT_VAULT_PASSWORD_COMMAND"
#: The prefix of every encrypted file.
ENCRYPTED: Final = b"$ANSIBLE_VAULT;"
_DIRECTORY_MODE = 0o700
_read_only: ContextVar[bool] = ContextVar("read_only", default=False)


@dataclass(frozen=True)
class Vault:
    """Ansible Vault with one password."""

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
        encrypted: bytes = _library(self.password).encrypt(plain)
        return encrypted

    def opens(self, encrypted: bytes) -> bool:
        """Return whether ``encrypted`` is intact and was encrypted with this password."""
        return _decrypted(encrypted, self.password) is not None

    def decrypt(self, encrypted: bytes, path: Path) -> bytes:
        """Decrypt ``encrypted``; ``path`` is the file name to show in the error message.

        Raises:
            PreflightError: the password is wrong, or the file is damaged.
        """
        plain = _decrypted(encrypted, self.password)
        if plain is not None:
            return plain
        password = f"the password in {self.password_file}" if self.password_file else "this password"
        fix = f"set {VAULT_VARIABLE} to the file that contains the correct vault password"
        if self.variable:
            password, fix = f"the password from {self.variable}", f"correct {self.variable}"
        raise PreflightError(
            f"{path} cannot be decrypted with {password}",
            next_step=f"{fix}; if the password is correct, {path.name} is damaged: restore it from a backup",
        )

    @cached_property
    def password(self) -> bytes:
        """The password. Raises `PreflightError` if its file or command yields none."""
        if not self.password_file:
            return _printed_by(self.command) if self.command else self.typed.encode()
        with contextlib.suppress(OSError):
            if os.access(self.password_file, os.X_OK):
                script = [self.password_file.absolute()]
                done = subprocess.run(script, stdout=subprocess.PIPE, check=False)
                password = b"" if done.returncode else done.stdout.strip(b"\r\n")
            else:
                password = self.password_file.read_bytes().strip()
            if password:
                return password
        raise PreflightError(
            f"cannot get the vault password from {self.password_file}: it must be a file that contains "
            "the password, or a script that prints it",
            next_step=f"check that file and {VAULT_VARIABLE}; if it is a script, run the script by hand",
        )


@lru_cache(maxsize=4)
def _decrypted(encrypted: bytes, password: bytes) -> bytes | None:
    """Return the plain text of an Ansible Vault file, or None if it does not verify."""
    library = _library(password)

    try:
        return bytes(library.decrypt(encrypted))
    except AnsibleError, ValueError:
        return None


def _library(password: bytes) -> Any:
    """Return Ansible's `VaultLib`. Its import takes 0.3 s, and by default creates a directory in `~`."""
    resources.prepare_for_ansible()
    given = "ANSIBLE_LOCAL_TEMP" in os.environ
    os.environ.setdefault("ANSIBLE_LOCAL_TEMP", tempfile.gettempdir())
    try:
        from ansible.parsing.vault import VaultLib, VaultSecret  # noqa: PLC0415
    finally:
        if not given:
            with resources.ENVIRONMENT_LOCK:
                os.environ.pop("ANSIBLE_LOCAL_TEMP", None)
    return VaultLib([("default", VaultSecret(password))])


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
    name = os.environ.get(VAULT_VARIABLE)
    return Vault(Path(name).expanduser()) if name else None


@contextlib.contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Create ``directory`` with mode 0700, and lock it during the block. The lock is not re-entrant."""
    durable.make_directory(directory, _DIRECTORY_MODE)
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


def is_read_only() -> bool:
    """Return whether the caller is inside `read_only`."""
    return _read_only.get()


def write_private(path: Path, content: bytes) -> None:
    """Write ``path`` with mode 0600 (`durable.write`), unless `read_only`. Hold the directory's lock."""
    if not _read_only.get():
        durable.write(path, content)


def bytes_of(path: Path) -> bytes | None:
    """Return the content of the file ``path``, or None if it does not exist."""
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None
