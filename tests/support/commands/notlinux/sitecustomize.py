"""Takes /proc, /sys and the calls that macOS lacks from each Python process with `harness.NOT_LINUX`."""

import errno
import importlib
import os
import sys

# `select` comes first: importing `socket` chooses the default selector.
_LINUX_ONLY = {
    "select": "epoll POLLRDHUP",
    "os": """sched_getaffinity sched_setaffinity pipe2 memfd_create pidfd_open eventfd fdatasync getresuid
        posix_fallocate posix_fadvise splice copy_file_range getrandom waitid getxattr setxattr listxattr
        O_TMPFILE O_PATH O_DIRECT O_NOATIME""",
    "socket": """TCP_USER_TIMEOUT TCP_CORK TCP_KEEPIDLE TCP_QUICKACK SO_PEERCRED SOCK_NONBLOCK SOCK_CLOEXEC
        AF_NETLINK""",
    "signal": "SIGRTMIN SIGRTMAX sigtimedwait sigwaitinfo pidfd_send_signal",
    "time": "CLOCK_BOOTTIME",
    "resource": "prlimit",
}


def _refuse(event: str, arguments: tuple[object, ...]) -> None:
    if event in {"open", "os.listdir", "os.scandir"} and f"{arguments[0]}/".startswith(("/proc/", "/sys/")):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])


for module, names in _LINUX_ONLY.items():
    for name in names.split():
        vars(importlib.import_module(module)).pop(name, None)
vars(os)["process_cpu_count"] = os.cpu_count  # as Python 3.13 defines it without sched_getaffinity
sys.addaudithook(_refuse)
