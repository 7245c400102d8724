"""Paths and contents of the configuration files of the supervisord instance that runs one cluster."""

from __future__ import annotations

import configparser
import hashlib
import os
import re
import shlex
import stat
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ansible.module_utils.clusterkit_checksums import CHECK
from ansible.module_utils.clusterkit_durable import flush
from ansible.module_utils.clusterkit_files import replace
from ansible.module_utils.clusterkit_services import ServiceManagerError

# sockaddr_un.sun_path holds 108 bytes with the closing NUL (unix(7)); supervisord first binds
# "<path>.<pid>", and a pid has seven digits at most (PID_MAX_LIMIT, 4194304).
_LONGEST_SOCKET_PATH = 107 - len(".4194304")

# The option that stores the state of a program's slot. supervisord ignores it.
MARK = "clusterkit_slot"

# The option that stores the service's own command, if `checked` has wrapped it. supervisord ignores it too.
_COMMAND = "clusterkit_command"
# supervisord has no hook that runs before a start.
_WRAPPER = CHECK.format(checksums='"$1"', record='"$2"') + '; shift 2; exec "$@"'

_LOG_BYTES, _LOG_BACKUPS = 20_000_000, 3

# Text that supervisord's configuration cannot represent: its parser treats whitespace followed by ; or # as a
# comment, and expands %(here)s even if % is doubled (supervisor.options.UnhosedConfigParser.expand_here).
_UNWRITABLE = re.compile(r"[\r\n\0]|\s[;#]|%\(here\)s")
_UNWRITABLE_TEXT = "a line break, a space before ; or #, or %(here)s"


@dataclass(frozen=True)
class Layout:
    """The paths of supervisord's files under `home`, the cluster's resolved installation directory."""

    home: Path

    @property
    def directory(self) -> Path:
        """The directory that contains supervisord's configuration."""
        return self.home / "supervisor"

    @property
    def sets(self) -> Path:
        """The directory with one configuration file per service set (services deployed together)."""
        return self.directory / "sets"

    @property
    def configuration(self) -> Path:
        """The configuration file of supervisord itself."""
        return self.directory / "supervisord.conf"

    @property
    def socket(self) -> Path:
        """The path of supervisord's Unix socket. It is under /tmp if the usual path would be too long.

        $XDG_RUNTIME_DIR is not used, because it is removed at logout while the cluster keeps running.
        """
        path = self.directory / "supervisor.sock"
        if len(os.fsencode(path)) <= _LONGEST_SOCKET_PATH:
            return path
        digest = hashlib.sha256(os.fsencode(self.home)).hexdigest()[:16]
        # /tmp is world-writable, so check_private() verifies the directory before use.
        return Path(f"/tmp/clusterkit-{os.geteuid()}-{digest}/supervisor.sock")  # noqa: S108

    def checksums(self, service: str) -> Path:
        """Return the path of the checksums of the files that `service` reads."""
        return self.directory / "checksums" / service

    def edits(self, service: str) -> Path:
        """Return the path of the record of the files that differed when `service` last started."""
        return self.directory / "run" / f"{service}.edited"

    def set_file(self, name: str) -> Path:
        """Return the path of the configuration file for the group of services called `name`."""
        return self.sets / f"{name}.conf"

    def set_names(self) -> list[str]:
        """Return the sorted names of the service sets (groups of services) that have a file."""
        return sorted(path.stem for path in self.sets.glob("*.conf"))

    def programs(self, set_name: str) -> dict[str, dict[str, str]]:
        """Return the [program] options of each service in the group `set_name`, by service name."""
        parser = configparser.RawConfigParser()
        parser.read(self.set_file(set_name), encoding="utf-8")
        return {
            section.partition(":")[2]: dict(parser.items(section))
            for section in parser.sections()
            if section.startswith("program:")
        }

    def write(self, set_name: str, programs: Mapping[str, Mapping[str, str]]) -> None:
        """Write the configuration file of a group of services, or delete it if `programs` is empty."""
        if programs:
            replace(self.set_file(set_name), set_text(programs).encode())
        else:
            self.set_file(set_name).unlink(missing_ok=True)
            flush(self.sets)


def check_private(directory: Path) -> None:
    """Create `directory` with mode 0700 or, if it exists, check that only the current user can access it.

    Raises:
        ServiceManagerError: The directory is a symlink, or is owned by or accessible to another user.
            Another user could then start programs through supervisord's socket in the directory.
    """
    try:
        directory.mkdir(mode=0o700)
    except FileExistsError:
        status = directory.lstat()
        if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid() or status.st_mode & 0o077:
            message = f"{directory} is not a directory that only this user can open; remove it"
            raise ServiceManagerError(message) from None


def quote(value: str) -> str:
    """Quote `value` for supervisord's ``environment`` option, or raise ValueError if that is impossible.

    The parser (supervisor.datatypes.dict_of_key_value_pairs) has no escapes inside quotes, strips quotes from
    both ends, and expands ``%``.
    """
    if _UNWRITABLE.search(value):
        raise ValueError(f"contains {_UNWRITABLE_TEXT}")
    if value[:1] in {'"', "'"} or value[-1:] in {'"', "'"} or ('"' in value and "'" in value):
        raise ValueError("starts or ends with a quote, or contains both kinds of quote")
    mark = "'" if '"' in value else '"'
    return mark + value.replace("%", "%%") + mark


def main_configuration(layout: Layout, log_directory: str) -> str:
    """Return the text of supervisord's own configuration."""
    # Without this line, supervisord warns at every start that it runs as root.
    user = "user = root\n" if os.geteuid() == 0 else ""

    def literal(path: Path | str) -> str:
        return str(path).replace("%", "%%")

    return f"""\
; Written by the role `service`; changes are lost at the next run.
[supervisord]
logfile = {literal(Path(log_directory, "supervisord.log"))}
logfile_maxbytes = 10MB
logfile_backups = 2
pidfile = {literal(layout.directory / "supervisord.pid")}
directory = {literal(layout.home)}
umask = 077
{user}nocleanup = true

[unix_http_server]
file = {literal(layout.socket)}
chmod = 0600

[supervisorctl]
serverurl = unix://{literal(layout.socket)}

[rpcinterface:supervisor]
supervisor.rpcinterface_factory = supervisor.rpcinterface:make_main_rpcinterface

[include]
files = {literal(layout.sets)}/*.conf
"""


def set_text(programs: Mapping[str, Mapping[str, str]]) -> str:
    """Render one supervisord [program] section for each of `programs` (name -> options)."""
    return "\n".join(
        f"[program:{name}]\n" + "".join(f"{option} = {value}\n" for option, value in options.items())
        for name, options in programs.items()
    )


def program(service: Mapping[str, Any], log_directory: str) -> dict[str, str]:
    """Return a service's [program] options. Raise ValueError if supervisord cannot represent a value."""
    if _UNWRITABLE.search(service["command"]):
        raise ValueError(f"{service['name']}: the command contains {_UNWRITABLE_TEXT}")
    options = {
        "command": service["command"],
        "directory": service["working_directory"],
        "environment": _environment(service),
        "priority": service["priority"],
        # The role starts programs in order. supervisord would start them all at once.
        "autostart": "false",
        "autorestart": "true",
        "startsecs": service["start_seconds"],
        # Effectively unlimited: the delay between attempts grows by one second each time.
        "startretries": 1000,
        "stopsignal": service["stop_signal"],
        "stopwaitsecs": service["stop_timeout"],
        # Signal only the main process, so that a worker's children finish their tasks. Kill the whole group
        # after the timeout.
        "stopasgroup": "false",
        "killasgroup": "true",
        "redirect_stderr": "true",
        "stdout_logfile": Path(log_directory, service["name"] + ".log"),
        "stdout_logfile_maxbytes": _LOG_BYTES,
        "stdout_logfile_backups": _LOG_BACKUPS,
        **({MARK: service["mark"]} if service["mark"] else {}),
    }
    # The environment is quoted already.
    return {
        name: str(value) if name == "environment" else str(value).replace("%", "%%")
        for name, value in options.items()
    }


def checked(options: Mapping[str, str], service: str, layout: Layout) -> dict[str, str]:
    """Return the [program] `options` with a command that checks the files of `service`, then executes it."""
    paths = (layout.checksums(service), layout.edits(service))
    wrapper = shlex.join(["/bin/sh", "-c", _WRAPPER, service, *map(str, paths)]).replace("%", "%%")
    return {**options, "command": f"{wrapper} {options['command']}", _COMMAND: options["command"]}


def _environment(service: Mapping[str, Any]) -> str:
    # supervisord compares the environment, so a changed fingerprint causes a restart.
    variables = {**service["environment"], "CLUSTERKIT_FINGERPRINT": service["fingerprint"]}
    pairs = []
    for name, value in sorted(variables.items()):
        if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", name):
            raise ValueError(f"{service['name']}: {name!r} is not the name of an environment variable")
        try:
            pairs.append(f"{name}={quote(value)}")
        except ValueError as error:
            message = f"{service['name']}: the value of {name} {error}; put it into a file the service reads"
            raise ValueError(message) from None
    return ",".join(pairs)
