"""Validate the apt package names (`system_packages`) and directories (`writable`) that an app needs."""

import re
from pathlib import PurePosixPath
from typing import Final

#: Debian Policy Manual, section 5.6.7.
_PACKAGE = re.compile(r"[a-z0-9][a-z0-9+.-]+")
#: Characters that need no escaping in service definitions.
_PLAIN_PATH = re.compile(r"/[\w./+@,=~-]*")
#: These directories and everything in them are rejected.
_SYSTEM: Final = (
    *("/bin", "/boot", "/dev", "/etc", "/lib", "/lib32", "/lib64", "/proc", "/run", "/sbin", "/sys"),
    # Each service has a private /tmp and /var/tmp (PrivateTmp).
    *("/usr", "/tmp", "/var/tmp"),  # noqa: S108 - refused
)
#: These directories are rejected, but their subdirectories are allowed.
_SHARED: Final = ("/", "/home", "/media", "/mnt", "/opt", "/root", "/srv", "/var", "/var/lib", "/var/log")


def package(value: str) -> str:
    """Return ``value`` if it is a valid Debian package name, otherwise raise ValueError."""
    if not _PACKAGE.fullmatch(value):
        raise ValueError(f"invalid package name {value!r}: use the apt package name, without a version")
    return value


def directory(value: str) -> str:
    """Return the path ``value``, normalized. Raise ValueError for a relative path or a system directory."""
    path = PurePosixPath(value)
    if not _PLAIN_PATH.fullmatch(value) or ".." in path.parts:
        raise ValueError(
            f"{value!r} must be an absolute path of letters, digits and ./+@,=~-_, such as /srv/reports"
        )
    if str(path) in _SHARED or any(path.is_relative_to(folder) for folder in _SYSTEM):
        raise ValueError(f"{value!r} is a system directory: use a dedicated one, such as /srv/reports")
    return str(path)
