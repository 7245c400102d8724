"""Creates the system users that services run as, and restricts a directory to them."""

from __future__ import annotations

import errno
import grp
import os
import pwd
import stat
import struct
from typing import TYPE_CHECKING

from ansible.module_utils.clusterkit_durable import flush

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable
    from pathlib import Path

    from ansible.module_utils.basic import AnsibleModule

# A POSIX ACL as Linux stores it (linux/posix_acl_xattr.h). Hosts need not have setfacl.
_ACL, _ACL_VERSION = "system.posix_acl_access", 2
_OWNER, _USER, _GROUP, _MASK, _OTHERS, _NO_ID = 0x01, 0x02, 0x04, 0x10, 0x20, 0xFFFFFFFF
_PRIVATE = 0o700


def make_users(module: AnsibleModule, wanted: Iterable[str]) -> bool:
    """Create the missing users, except in check mode. Return whether any was missing, or raise OSError."""
    missing = [user for user in sorted(wanted) if not _exists(pwd.getpwnam, user)]
    for user in missing if not module.check_mode else ():
        group = ["--gid", user] if _exists(grp.getgrnam, user) else ["--user-group"]
        command = ["useradd", "--system", "--no-create-home", "--home-dir", "/nonexistent"]
        command += ["--shell", "/usr/sbin/nologin", "--comment", "clusterkit", *group, user]
        code, out, err = module.run_command(command)
        if code:
            raise OSError(f"cannot create the user {user}: {(err or out).strip()}")
        flush("/etc")  # useradd flushes its new files, but not their renaming
    return bool(missing)


def is_restricted(directory: Path, readers: Collection[str]) -> bool:
    """Return whether only the owner of `directory` and the users `readers` can enter it."""
    try:
        if readers:
            return os.getxattr(directory, _ACL) == _acl(readers)
        return stat.S_IMODE(directory.stat().st_mode) == _PRIVATE
    except (OSError, KeyError):  # the directory, the ACL or a user is missing
        return False


def restrict(directory: Path, readers: Collection[str]) -> None:
    """Restrict `directory` to its owner and the users `readers`, or raise OSError.

    An ACL applies to running processes at once. A new group would lock them out until they restart.
    """
    try:
        if readers:
            os.setxattr(directory, _ACL, _acl(readers))
        else:
            directory.chmod(_PRIVATE)
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        raise OSError(
            f"the file system of {directory} has no POSIX ACLs, which keep other users out: enable them"
            " (for ZFS, with the property acltype=posixacl), or choose another `home` in the inventory"
        ) from None
    flush(directory)


def _acl(readers: Collection[str]) -> bytes:
    read = os.R_OK | os.X_OK
    users = [(_USER, read, uid) for uid in sorted({pwd.getpwnam(user).pw_uid for user in readers})]
    entries = [(_OWNER, read | os.W_OK, _NO_ID), *users]
    entries += [(_GROUP, 0, _NO_ID), (_MASK, read, _NO_ID), (_OTHERS, 0, _NO_ID)]
    return struct.pack("<I", _ACL_VERSION) + b"".join(struct.pack("<HHI", *entry) for entry in entries)


def _exists(find: Callable[[str], object], name: str) -> bool:
    try:
        find(name)
    except KeyError:
        return False
    return True
