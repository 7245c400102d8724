"""Creates directories and writes files idempotently. Each change is on disk when its function returns."""

from __future__ import annotations

import os
import pwd
import shlex
import stat
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ansible.module_utils.clusterkit_durable import flush, make_directory

if TYPE_CHECKING:
    from collections.abc import Mapping

    from ansible.module_utils.basic import AnsibleModule

# The group is the owner's primary group. If empty, the module's default owner.
_OWNER = {"type": "str", "default": ""}

# The options `directories` and `files` of the modules that write files. List parents before their children.
DIRECTORIES: dict[str, Any] = {
    "type": "list",
    "elements": "dict",
    "default": [],
    "options": {
        "path": {"type": "path", "required": True},
        "mode": {"type": "str", "default": "0700"},
        "owner": _OWNER,
        "keep": {"type": "bool", "default": False},  # an existing directory keeps its mode and owner
    },
}
FILES: dict[str, Any] = {
    "type": "list",
    "elements": "dict",
    "default": [],
    "options": {
        "path": {"type": "path", "required": True},
        "content": {"type": "str", "required": True, "no_log": True},
        "mode": {"type": "str", "default": "0600"},
        "owner": _OWNER,
        "validate": {"type": "str", "default": ""},  # a command, in which %s is the new file
    },
}

# Makes os.chown keep the current ID.
_UNCHANGED = -1


class FileSetError(Exception):
    """A file or directory cannot be written as specified."""


def read(path: Path) -> bytes | None:
    """Return the file's content, or None if it does not exist."""
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None


def replace(
    path: Path,
    content: bytes,
    mode: int = 0o600,
    check: Any = None,
    owner: tuple[int, int] = (_UNCHANGED, _UNCHANGED),
) -> None:
    """Replace a file atomically and durably. If given, `check(temporary_path)` validates it first."""
    # A rename is atomic only within one file system. mkstemp creates the file with mode 0600.
    handle, name = tempfile.mkstemp(dir=path.parent, prefix=".new-")
    temporary = Path(name)
    try:
        with os.fdopen(handle, "wb") as file:
            file.write(content)
            file.flush()
            if check:
                check(temporary)
            # By descriptor, unlike atomic_move: a service user who owns the directory could plant a symlink.
            os.fchown(file.fileno(), *owner)
            os.fchmod(file.fileno(), mode)
            os.fsync(file.fileno())
        temporary.replace(path)
        flush(path.parent)
    finally:
        temporary.unlink(missing_ok=True)


class FileSet:
    """Writes the directories and files of one module call, and records the modified paths in `changed`.

    `owner` is the default owner; the group is that user's primary group. If `owner` is empty, none is set.
    """

    def __init__(self, module: AnsibleModule, owner: str = "") -> None:
        self._module = module
        self._owner = owner
        self.changed: list[str] = []

    def write_all(self, directories: list[Mapping[str, Any]], files: list[Mapping[str, Any]]) -> None:
        """Create the directories in order, then write the files.

        Raises:
            FileSetError: Validation failed, an owner does not exist, or a directory is an untrusted symlink.
            OSError: A path cannot be written.
        """
        for wanted in directories:
            self._directory(Path(wanted["path"]), wanted)
        for wanted in files:
            self._file(Path(wanted["path"]), wanted)

    def _directory(self, path: Path, wanted: Mapping[str, Any]) -> None:
        if not path.is_dir():
            self.changed.append(str(path))
            if self._module.check_mode:
                return
            umask = os.umask(0o022)  # on a hardened host, the owner could not enter the new parents
            try:
                make_directory(path, 0o700)
            finally:
                os.umask(umask)
        elif wanted.get("keep"):
            return
        self._attributes(path, wanted, os.O_DIRECTORY)

    def _file(self, path: Path, wanted: Mapping[str, Any]) -> None:
        content = wanted["content"].encode()
        if path.is_symlink() or read(path) != content:
            self.changed.append(str(path))
            if not self._module.check_mode:
                check = wanted.get("validate", "")
                replace(
                    path,
                    content,
                    int(wanted["mode"], 8),
                    lambda new: self._validate(path, new, check),
                    self._ids(wanted),
                )
            return
        self._attributes(path, wanted, 0)

    def _validate(self, path: Path, new: Path, command: str) -> None:
        if not command:
            return
        arguments = [part.replace("%s", str(new)) for part in shlex.split(command)]
        code, out, err = self._module.run_command(arguments)
        if code:
            raise FileSetError(
                f"the new content of {path} is not valid; the file is unchanged: {(err or out).strip()}"
            )

    def _attributes(self, path: Path, wanted: Mapping[str, Any], flags: int) -> None:
        """Set the mode and owner of `path`. Raise FileSetError for a symlink in another user's directory."""
        mode, (user, group) = int(wanted["mode"], 8), self._ids(wanted)
        # Follow symlinks in directories of root or the current user: the home may link to a larger disk.
        trusted = path.parent.stat().st_uid in {0, os.geteuid()}
        try:
            handle = os.open(path, os.O_RDONLY | os.O_NONBLOCK | flags | (0 if trusted else os.O_NOFOLLOW))
        except OSError:
            if path.is_symlink():
                raise FileSetError(
                    f"{path} is a symbolic link in another user's directory; remove it"
                ) from None
            raise
        try:
            status = os.fstat(handle)
            other_mode = stat.S_IMODE(status.st_mode) != mode
            other_owner = user not in {_UNCHANGED, status.st_uid} or group not in {_UNCHANGED, status.st_gid}
            if (other_mode or other_owner) and not self._module.check_mode:
                os.fchown(handle, user, group)
                os.fchmod(handle, mode)
                os.fsync(handle)
        finally:
            os.close(handle)
        if (other_mode or other_owner) and str(path) not in self.changed:
            self.changed.append(str(path))

    def _ids(self, wanted: Mapping[str, Any]) -> tuple[int, int]:
        name = wanted.get("owner") or self._owner
        if not name:
            return _UNCHANGED, _UNCHANGED
        try:
            account = pwd.getpwnam(name)
        except KeyError:
            if self._module.check_mode:
                # A real run would have created the user.
                return _UNCHANGED, _UNCHANGED
            raise FileSetError(f"cannot set the owner of {wanted['path']} to {name}: no such user") from None
        return account.pw_uid, account.pw_gid
