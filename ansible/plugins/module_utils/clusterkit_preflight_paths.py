"""Check the cluster's home, and the workers' directories and devices. This runs on Python 3.9."""

from __future__ import annotations

import os
import pwd
import re
import socket
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path

from ansible.module_utils.clusterkit_preflight import MEGABYTE, Host, Problem, run

# Characters with no special meaning to shells, supervisord's configuration (%, ;, #) or Erlang's arguments.
_PLAIN_PATH = re.compile(r"[\w./+@,=~-]+")


def nearest_directory(path: Path) -> Path:
    """Return `path`, or its closest ancestor that is an existing directory."""
    return next(directory for directory in [path, *path.parents] if directory.is_dir())


def check_home(host: Host, disk_free_mb: int) -> Iterator[Problem]:
    """Yield the problems with the cluster's installation directory: path, permissions and file system."""
    directory = nearest_directory(Path(host.home))
    move = f"move the checkout, or {host.set_variable('home')} to another path"
    if not _PLAIN_PATH.fullmatch(host.home):
        characters = "".join(sorted(set(_PLAIN_PATH.sub("", host.home))))
        what = f"the path {host.home} contains {characters!r}, which breaks the start scripts of the services"
        yield Problem(what, move, "home")
    owner = directory.stat().st_uid
    if str(directory) == host.home and owner != os.geteuid():
        what = f"{host.home} belongs to the user with id {owner}, but the current user has id {os.geteuid()}"
        yield Problem(what, "run the command as the owner, or remove the directory as the owner")
    elif not os.access(directory, os.W_OK | os.X_OK):
        yield Problem(f"cannot create {host.home}: {directory} is not writable", move, "home")
    elif os.statvfs(directory).f_bavail:  # this test fails on a full disk, which is reported below
        yield from check_sockets(directory, move)
    status = os.statvfs(directory)
    if status.f_flag & os.ST_NOEXEC:
        yield Problem(
            f"programs cannot be run from {directory}: its file system is mounted noexec", move, "home"
        )
    free = status.f_bavail * status.f_frsize // MEGABYTE
    if free < disk_free_mb:
        what = f"{free} MB are free in the file system of {directory}, {disk_free_mb} MB are needed"
        yield Problem(what, f"free disk space, or {move}", "home")


def check_writable(paths: list[str], user: str) -> Iterator[Problem]:
    """Yield a problem for each of `paths` that `user` (if empty, the current user) cannot write to."""
    for path in paths:
        place = nearest_directory(Path(path))
        missing = str(place) != path
        if missing and Path(path).exists():
            yield Problem(f"worker nodes need to write to {path}, but it is not a directory", "remove it")
        elif not missing and user and not may_write(user, path):
            what = f"worker nodes run as {user}, who may not write to {path}"
            yield Problem(
                what, f"as root: chown {user} {path}; or remove it so that the deployment creates it"
            )
        elif not user and not os.access(place, os.W_OK | os.X_OK):
            what = f"worker nodes need to write to {path}, but this user may not write to {place}"
            yield Problem(what, f'sudo install -d -o "$(id -un)" {path}')


def may_write(user: str, path: str) -> bool:
    """Return whether `user` can write to `path`. If `user` does not exist yet, test the user `nobody`."""
    try:
        pwd.getpwnam(user)
    except KeyError:
        user = "nobody"
    # The shell's `test`: Ubuntu 26.04's program ignores ACLs and supplementary groups (uutils #13197).
    return not run(["runuser", "-u", user, "--", "sh", "-c", 'test -w "$0" -a -x "$0"', path]).returncode


def check_devices(host: Host, paths: list[str]) -> Iterator[Problem]:
    """Yield a problem for each of `paths` that is not a character device that a service could open."""
    for path in paths:
        if not Path(path).is_char_device():
            what = f"worker nodes need the character device {path}, but this host has none"
            advice = "load its driver at boot (NVIDIA: `nvidia-smi; nvidia-modprobe -u -c 0`, as root), or "
            yield Problem(what, f"{advice}{host.set_variable('devices')} to this host's devices", "devices")
            continue
        found = Path(path).stat()
        # A service gets the device's group, unless that is root's.
        modes = (stat.S_IROTH | stat.S_IWOTH, *([stat.S_IRGRP | stat.S_IWGRP] if found.st_gid else []))
        if not any(found.st_mode & mode == mode for mode in modes):
            what = (
                f"worker nodes cannot open {path}: it is {stat.filemode(found.st_mode)}, group {found.st_gid}"
            )
            yield Problem(what, "give it the mode 0660 and a group such as video, in a udev rule", "devices")


def check_sockets(directory: Path, move: str) -> Iterator[Problem]:
    """Yield a problem if `directory` does not support Unix sockets and hard links to them.

    supervisord hard-links its socket and retries forever if linking fails. `move` is the fix to suggest.
    """
    with tempfile.TemporaryDirectory(dir=directory, prefix=".preflight-") as place:
        here = Path.cwd()
        os.chdir(place)
        try:
            # Use a relative name: the full path may exceed the length limit for socket addresses.
            with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as server:
                server.bind("a")
                os.link("a", "b")
        except OSError as error:
            yield Problem(f"cannot create Unix sockets in {directory}: {error.strerror}", move, "home")
        finally:
            os.chdir(here)
