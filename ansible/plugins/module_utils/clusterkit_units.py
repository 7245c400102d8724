"""Renders a service's systemd unit and environment file."""

from __future__ import annotations

import contextlib
import hashlib
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ansible.module_utils import clusterkit_unit_options as common
from ansible.module_utils.clusterkit_checksums import CHECK
from ansible.module_utils.clusterkit_service_options import SERVICE
from ansible.module_utils.clusterkit_slots import ACTIVE

# Directories of the unit files and of the <service>.env files.
UNITS = Path("/etc/systemd/system")
ENVIRONMENTS = Path("/etc/clusterkit")

# Each start of a service records its fingerprint here, in a file named after the service. Cleared at boot.
RECORDS = Path("/run/clusterkit")

# The journal namespace for services that run the app, whose log volume is unbounded.
JOURNAL = "clusterkit"
JOURNALS = Path("/var/log/journal")

# The variable with the fingerprint, in a service's environment file.
FINGERPRINT = "CLUSTERKIT_FINGERPRINT"

# Prefix of the unit line that stores the slot's mark.
MARK = "X-ClusterkitSlot="

# What ProtectHome hides.
_HOMES = (Path("/home"), Path("/root"), Path("/run/user"))

_OTHERS_RW = 0o006

_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


def unit_name(service: str) -> str:
    """Return the name of the service's unit."""
    return f"clusterkit-{service}.service"


def _line(value: str) -> str:
    """Return `value`. Raise ValueError if it has a line break, which would inject a unit file option."""
    if re.search(r"[\r\n\0]", value):
        raise ValueError(f"{value!r} contains a line break")
    return value


def _literal(value: str) -> str:
    """Escape a single-line value so that systemd expands no specifiers in it."""
    return _line(value).replace("%", "%%")


def _quoted(path: str) -> str:
    return '"' + _literal(path).replace("\\", "\\\\").replace('"', '\\"') + '"'


# `version` hashes the rendered unit, so even editing a comment in these templates restarts every service.
_UNIT = """\
# Written by the role `service`; changes are lost at the next run. What `systemctl edit` adds to it stays.
[Unit]
Description=clusterkit {set}: {name}
After={after}
{common_unit}
X-ClusterkitSet={set}
X-ClusterkitPriority={priority}
X-ClusterkitStartSeconds={start_seconds}
{slot}
[Service]
{common_service}
User={user}
WorkingDirectory={working_directory}
EnvironmentFile={environment_file}
# Records the running version for the role. Runs as root, outside the sandbox.
ExecStartPre=-+/bin/sh -c 'mkdir -p {records} && echo "$${fingerprint}" >{records}/{name}'
{check}ExecStart={command}
KillSignal=SIG{stop_signal}
TimeoutStopSec={stop_timeout}
{watchdog}TimeoutStartSec={start_timeout}
SyslogIdentifier={name}
{journal}{limits}UMask=0077
# The system is read-only except for the service's directories, and privileges cannot be gained.
NoNewPrivileges=true
CapabilityBoundingSet={capabilities}
AmbientCapabilities={capabilities}
ProtectSystem=strict
ReadWritePaths={writable}
ProtectHome={protect_home}
PrivateTmp=true
PrivateDevices=true
ProtectClock=true
ProtectControlGroups=true
ProtectHostname=true
ProtectKernelLogs=true
ProtectKernelModules=true
ProtectKernelTunables=true
ProtectProc=invisible
RestrictNamespaces=true
RestrictRealtime=true
RestrictSUIDSGID=true
LockPersonality=true
SystemCallArchitectures=native
SystemCallFilter=@system-service
# Other system calls fail with an error instead of killing the process.
SystemCallErrorNumber=EPERM
# AF_NETLINK: programs list the host's addresses through it.
RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK
{unit_settings}
[Install]
WantedBy=multi-user.target
"""


# Not a part of `version`, because it has no effect on a running service.
_CHECK = f"""\
# Records the files that differ from those that were deployed.
ExecStartPre=-+/bin/sh -c '{CHECK}'
"""

# Added for services with `own_journal`.
_OWN_JOURNAL = f"""\
# A separate journal keeps a busy app from displacing other services' lines, and allows bursts. Its size
# is journald's default: a tenth of the disk, 4 GB at most (/etc/systemd/journald@{JOURNAL}.conf).
LogNamespace={JOURNAL}
# Lines allowed per second. With 0, journald's own limit would apply (systemd #22034).
LogRateLimitIntervalSec=1s
LogRateLimitBurst=100000000
"""

# Added for services with a `watchdog`.
_WATCHED = """\
# The service enables the watchdog once it has started. If it hangs, it dumps its stacks and is killed.
# While stopping, it extends the timeout for as long as tasks are running.
NotifyAccess=main
TimeoutAbortSec={last_words}
"""

# Seconds for a hung service to dump its stacks, and for a stopping one to first report running tasks.
_ABORT_TIMEOUT, _FIRST_NOTIFY_TIMEOUT = 10, 20


def text(service: Mapping[str, Any]) -> str:
    """Render a service's unit file. Raise ValueError if the user is unset or a value has a line break."""
    name, watchdog = service["name"], service["watchdog"]
    if not service["user"]:
        raise ValueError(f"the service {name} has no user; set `user` for the service or its set")
    try:
        return _UNIT.format(
            common_unit=common.UNIT,
            common_service=common.SERVICE,
            name=name,
            set=_literal(service["set"]),
            after=" ".join(["network-online.target", *map(unit_name, service["after"])]),
            priority=service["priority"],
            start_seconds=service["start_seconds"],
            slot=f"{MARK}{service['mark']}\n" if service["mark"] else "",
            user=_literal(service["user"]),
            working_directory=_literal(service["working_directory"]),
            environment_file=_literal(str(environment_path(name))),
            records=RECORDS,
            fingerprint=FINGERPRINT,
            check=_check(name),
            command=_literal(service["command"]).replace("$", "$$"),
            stop_signal=service["stop_signal"],
            stop_timeout=_stop_timeout(service["stop_timeout"], watchdog),
            watchdog=_WATCHED.format(last_words=_ABORT_TIMEOUT) if watchdog else "",
            start_timeout=service["start_timeout"],
            journal=_OWN_JOURNAL if service["own_journal"] else "",
            limits=_limits(service) + "".join(map(_device, service["devices"])),
            capabilities=" ".join(map(_literal, service["capabilities"])),
            writable=" ".join(map(_quoted, service["writable"])),
            unit_settings="".join(f"{_line(line)}\n" for line in service["unit_settings"]),
            protect_home=_protect_home([service["working_directory"], *service["writable"]]),
        )
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None


def version(service: Mapping[str, Any]) -> str:
    """Return a hash of a service's configuration. The service needs a restart when the hash changes."""
    unit = text({**service, "mark": service["mark"] and ACTIVE}).replace(_check(service["name"]), "")
    variables = (f"{name}={value}" for name, value in sorted(service["environment"].items()))
    return hashlib.sha256("\0".join([unit, service["fingerprint"], *variables]).encode()).hexdigest()


def _check(service: str) -> str:
    return _CHECK.format(checksums=checksums_path(service), record=edits_path(service))


def checksums_path(service: str) -> Path:
    """Return the path of the checksums of a service's unit, environment file and configuration files."""
    return ENVIRONMENTS / f"{service}.sha256"


def edits_path(service: str) -> Path:
    """Return the path of the record of the files that differed when a service last started."""
    return RECORDS / f"{service}.edited"


def environment_path(service: str) -> Path:
    """Return the path of a service's environment file."""
    return ENVIRONMENTS / f"{service}.env"


def environment_text(service: Mapping[str, Any]) -> str:
    """Render a service's environment file. Raise ValueError for an invalid name or a value with a NUL."""
    lines = ["# Written by the role `service`; changes are lost at the next run.\n"]
    for name, value in sorted({**service["environment"], FINGERPRINT: version(service)}.items()):
        if not _VARIABLE.fullmatch(name):
            raise ValueError(f"{service['name']}: {name!r} is not the name of an environment variable")
        if "\0" in value:
            raise ValueError(f"{service['name']}: the value of {name} contains a NUL")
        # These four characters are special inside double quotes (systemd.exec(5), EnvironmentFile).
        escaped = re.sub(r'([\\"$`])', r"\\\1", value)
        lines.append(f'{name}="{escaped}"\n')
    return "".join(lines)


def _limits(service: Mapping[str, Any]) -> str:
    given = [
        (option["unit_option"], service[name])
        for name, option in SERVICE.items()
        if "unit_option" in option and service[name]
    ]
    return "".join(f"{name}={_line(value)}\n" for name, value in given)


def _device(path: str) -> str:
    """Return the options that add one device to the private /dev. Other devices stay hidden and denied."""
    lines = f"BindPaths={_literal(path)}\nDeviceAllow={_literal(path)} rw\n"
    with contextlib.suppress(OSError):  # the preflight check reports it
        status = Path(path).stat()
        if status.st_gid and status.st_mode & _OTHERS_RW != _OTHERS_RW:
            lines += f"SupplementaryGroups={status.st_gid}\n"
    return lines


def _stop_timeout(wanted: int, watchdog: int) -> int:
    """Return TimeoutStopSec. A service with a watchdog gets a short timeout, and extends it as needed."""
    return min(wanted, watchdog + _FIRST_NOTIFY_TIMEOUT) if watchdog else wanted


def _protect_home(used: list[str]) -> str:
    """Return the ProtectHome value: "read-only" if a `used` path is in a home directory, else "true"."""
    inside = any(Path(path).is_relative_to(home) for path in used for home in _HOMES)
    return "read-only" if inside else "true"
