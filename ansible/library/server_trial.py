#!/usr/bin/python
"""Ansible module: try the operator's settings on a temporary RabbitMQ node or Valkey server.

Neither server has a command that validates its configuration. The temporary server has no data, is reachable
only from this host, and runs only if the settings differ from the deployed ones.

Options:
    server: rabbitmq or valkey.
    programs: The possible paths of the server's program. Check mode skips the trial if none exists.
    erlang: The directory of `erl` and `epmd`.
    file, heading: The deployed configuration file, and the comment that precedes the operator's lines in it.
    lines, plugins: The operator's lines, and all plugins of RabbitMQ.
    user: The user who runs the server; by default, the module's.

Returns:
    added, removed: The lines and the plugins that differ from the deployed ones.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import re
import secrets
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = """
module: server_trial
short_description: Try settings on a temporary RabbitMQ node or Valkey server
description:
  - Fails with the server's reason if it rejects the settings. Leaves the running server alone.
  - Internal to clusterkit. The docstring of its source file has the details.
"""

# Seconds for the temporary server to start, as for a real node.
_TIMEOUT = 300
# Lines of a rejecting server's output that are shown. The cause comes first, and stack traces follow.
_SHOWN = 20
_LOOPBACK = "127.0.0.1"
# A port that the running node may hold.
_PORT = re.compile(r"(\S+\.(?:tcp|ssl)\.port) = \d+")


class RejectedError(Exception):
    """The server does not work with the settings."""


class Sandbox(contextlib.ExitStack):
    """A temporary directory in `parent`, and processes that run in it as `user` until the block ends."""

    def __init__(self, parent: Path, user: str) -> None:
        super().__init__()
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(dir=parent, prefix=".trial-")))
        self.environment = {"HOME": str(self.directory), "LANG": "C.UTF-8"}
        self._log = self.enter_context(tempfile.NamedTemporaryFile())  # noqa: SIM115 - this stack closes it
        self._identity: dict[str, Any] = {}
        if user:
            try:
                account = pwd.getpwnam(user)
            except KeyError:  # before the first deployment
                account = pwd.getpwnam("nobody")
            self._identity = {"user": account.pw_uid, "group": account.pw_gid, "extra_groups": []}

    def write(self, files: Mapping[str, list[str]]) -> None:
        """Write the lines of each file. Only then give the directory to the user, who could plant links."""
        for name, lines in files.items():
            (self.directory / name).write_text("\n".join([*lines, ""]), encoding="utf-8")
            (self.directory / name).chmod(0o644)
        os.chown(self.directory, self._identity.get("user", -1), -1)

    def start(self, *command: str) -> subprocess.Popen[bytes]:
        """Start `command`. It ends by itself if this module is killed."""
        process = subprocess.Popen(
            ["/usr/bin/timeout", "--signal=KILL", str(_TIMEOUT), *command],
            cwd=self.directory,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=self._log,
            stderr=self._log,
            start_new_session=True,
            **self._identity,
        )
        self.callback(_kill, process)
        return process

    def output(self) -> str:
        """Return what the processes have printed, without colors."""
        return re.sub(r"\x1b\[[0-9;]*m", "", Path(self._log.name).read_text("utf-8", "replace"))

    def wait(self, server: subprocess.Popen[bytes], is_ready: Callable[[], bool]) -> None:
        """Wait until `is_ready` returns true. Raise RejectedError with the output if `server` exits."""
        while not is_ready():
            if server.poll() is not None:
                output = self.output().partition("  supervisor: ")[0]  # Erlang's crash report follows
                lines = [line.rstrip() for line in output.splitlines() if line.strip()]
                errors = [line.partition("> ")[2] for line in lines if "[error]" in line]
                shown = [line for line in errors if line] or lines
                raise RejectedError("\n    ".join(["it did not start:", *shown[:_SHOWN]]))
            time.sleep(0.1)


def _kill(process: subprocess.Popen[bytes]) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def _free_port() -> str:
    with socket.create_server((_LOOPBACK, 0)) as listener:
        return str(listener.getsockname()[1])


def try_valkey(sandbox: Sandbox, program: str, options: Mapping[str, Any]) -> None:
    """Start a Valkey or Redis server with the settings. Raise RejectedError if it exits."""
    own = ["port 0", "unixsocket trial.sock", "appendonly yes", "loglevel notice"]
    sandbox.write({"valkey.conf": [*options["lines"], *own]})
    server = sandbox.start(program, "./valkey.conf")
    sandbox.wait(server, lambda: "ready to accept connections" in sandbox.output().lower())


def try_rabbitmq(sandbox: Sandbox, program: str, options: Mapping[str, Any]) -> None:
    """Start a RabbitMQ node with the settings. Raise RejectedError if it exits or raises an alarm."""
    # The log shows the start and the alarms, so the operator's levels must not hide them.
    lines = [re.sub(r"^(log\.default\.level) = .*", r"\1 = info", line) for line in options["lines"]]
    ports = {match[1] for match in map(_PORT.fullmatch, lines) if match} | {"management.tcp.port"}
    if "rabbitmq_prometheus" in options["plugins"]:
        ports.add("prometheus.tcp.port")
    settings = [
        *(line for line in lines if not _PORT.fullmatch(line)),
        *(f"{name} = {_free_port()}" for name in ports),
        f"listeners.tcp.1 = {_LOOPBACK}:{_free_port()}",
        f"management.tcp.ip = {_LOOPBACK}",
        f"default_pass = p{secrets.token_hex()}",
        "log.file = false",
        "log.console = true",
    ]
    sandbox.write({"rabbitmq.conf": settings, "enabled_plugins": [f"[{','.join(options['plugins'])}]."]})
    directory = sandbox.directory
    sandbox.environment |= {
        "PATH": f"{options['erlang']}:/usr/bin:/bin",
        "RUNNING_UNDER_SYSTEMD": "true",  # makes the start script exec the node
        "RABBITMQ_NODENAME": "trial@localhost",
        "RABBITMQ_DIST_PORT": _free_port(),
        "RABBITMQ_ERLANG_COOKIE": secrets.token_hex(),
        "RABBITMQ_MNESIA_BASE": f"{directory}/data",
        "RABBITMQ_LOG_BASE": f"{directory}/log",
        "RABBITMQ_CONFIG_FILE": f"{directory}/rabbitmq.conf",
        "RABBITMQ_ENABLED_PLUGINS_FILE": f"{directory}/enabled_plugins",
        # These do not exist; setting them keeps the node from reading /etc/rabbitmq.
        "RABBITMQ_CONFIG_FILES": f"{directory}/conf.d",
        "RABBITMQ_ADVANCED_CONFIG_FILE": f"{directory}/advanced.config",
        "RABBITMQ_CONF_ENV_FILE": f"{directory}/rabbitmq-env.conf",
        "ERL_CRASH_DUMP_BYTES": "0",
        "ERL_EPMD_PORT": _free_port(),
        "ERL_ZFLAGS": "-start_epmd false -kernel inet_dist_use_interface {127,0,0,1}",
    }
    sandbox.start("epmd", "-address", _LOOPBACK)
    sandbox.wait(sandbox.start(program), lambda: "Server startup complete" in sandbox.output())
    output = sandbox.output()
    # RabbitMQ starts without a plugin that it does not have.
    if missing := [name for name in options["plugins"] if not re.search(rf"\* {name}\b", output)]:
        raise RejectedError(f"it has no plugin {', '.join(missing)}")
    if alarm := re.search(r"(\w+) resource limit alarm set", output):
        raise RejectedError(f"an empty node raised a {alarm[1]} alarm, which would block all producers")


def _read(path: Path) -> str:
    return path.read_text(encoding="utf-8") if path.exists() else ""


def differences(options: Mapping[str, Any]) -> dict[str, list[str]]:
    """Return the lines and plugins that are `added` to and `removed` from the deployed ones."""
    file = Path(options["file"])
    deployed = _read(file).partition(f"{options['heading']}\n")[2].splitlines()
    # The first plugin is the kit's own.
    deployed += [
        f"plugin {name}" for name in re.findall(r"\w+", _read(file.with_name("enabled_plugins")))[1:]
    ]
    wanted = [*options["lines"], *(f"plugin {name}" for name in options["plugins"][1:])]
    return {
        "added": [line for line in wanted if line not in deployed],
        "removed": [line for line in deployed if line not in wanted],
    }


def run(options: Mapping[str, Any], *, check_mode: bool) -> dict[str, list[str]]:
    """Try the settings if they have changed, and return `differences`. Raise RejectedError or OSError."""
    result = differences(options)
    programs = [path for path in options["programs"] if Path(path).exists()]
    if any(result.values()) and (programs or not check_mode):
        # In the cluster's home, because RabbitMQ's disk alarm depends on the file system.
        parent = next(path for path in Path(options["file"]).parent.parents if path.exists())
        with Sandbox(parent, options["user"]) as sandbox:
            _TRIALS[options["server"]](sandbox, (programs or options["programs"])[0], options)
    return result


_TRIALS = {"rabbitmq": try_rabbitmq, "valkey": try_valkey}


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={
            "server": {"type": "str", "choices": list(_TRIALS), "required": True},
            "programs": {"type": "list", "elements": "path", "required": True},
            "erlang": {"type": "path", "default": "/usr/bin"},
            "file": {"type": "path", "required": True},
            "heading": {"type": "str", "required": True},
            "lines": {"type": "list", "elements": "str", "required": True},
            "plugins": {"type": "list", "elements": "str", "default": []},
            "user": {"type": "str", "default": ""},
        },
        supports_check_mode=True,
    )
    server = module.params["server"]
    try:
        result = run(module.params, check_mode=module.check_mode)
    except RejectedError as error:
        module.fail_json(
            msg=f"{server} keeps its old settings. A temporary server tried the new ones, and {error}\n"
            "Correct them in the inventory."
        )
    except OSError as error:
        module.fail_json(msg=f"cannot try the new settings of {server}: {error}")
    module.exit_json(changed=False, server=server, **result)


if __name__ == "__main__":
    main()
