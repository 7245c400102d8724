"""What the app needs of its hosts: packages of the distribution, and directories to write to."""

from __future__ import annotations

import re
from pathlib import PurePosixPath
from typing import Final

#: Debian's policy, 5.6.7.
_PACKAGE = re.compile(r"[a-z0-9][a-z0-9+.-]+")
#: Letters that no file of a service reads otherwise.
_PLAIN_PATH = re.compile(r"/[\w./+@,=~-]*")
#: Nothing here or below is the app's.
_SYSTEM: Final = (
    *("/bin", "/boot", "/dev", "/etc", "/lib", "/lib32", "/lib64", "/proc", "/run", "/sbin", "/sys"),
    # Each service has its own of these two, which nobody else sees (PrivateTmp).
    *("/usr", "/tmp", "/var/tmp"),  # noqa: S108 - refused
)
#: These hold what others have, too; a directory below may be the app's.
_SHARED: Final = ("/", "/home", "/media", "/mnt", "/opt", "/root", "/srv", "/var", "/var/lib", "/var/log")


def package(value: str) -> str:
    """Return ``value`` if a package of the distribution can be called so.

    Raises:
        ValueError: it cannot.
    """
    if not _PACKAGE.fullmatch(value):
        raise ValueError(f"{value!r} is no package's name: write it as apt has it, without a version")
    return value


def directory(value: str) -> str:
    """Return the path ``value`` if worker nodes may be allowed to write there.

    Raises:
        ValueError: it is not absolute, or belongs to the system.
    """
    path = PurePosixPath(value)
    if not _PLAIN_PATH.fullmatch(value) or ".." in path.parts:
        raise ValueError(
            f"{value!r} is no absolute path of letters, digits and ./+@,=~-_: write one such as /srv/reports"
        )
    if str(path) in _SHARED or any(path.is_relative_to(one) for one in _SYSTEM):
        raise ValueError(f"{value!r} is the system's: name a directory of the app, such as /srv/reports")
    return str(path)
