"""Runs services under the cluster's own supervisord, using XML-RPC over an owner-only Unix socket."""

from __future__ import annotations

import functools
import http.client
import os
import pwd
import re
import resource
import shutil
import socket
import subprocess
import xmlrpc.client
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ansible.module_utils import clusterkit_checksums as checksums
from ansible.module_utils.clusterkit_files import FileSet, read, replace
from ansible.module_utils.clusterkit_logs import last_lines, lines_since, size, with_lines
from ansible.module_utils.clusterkit_processes import MARKER, describe
from ansible.module_utils.clusterkit_programs import (
    MARK,
    Layout,
    check_private,
    checked,
    main_configuration,
    program,
    set_text,
)
from ansible.module_utils.clusterkit_services import (
    Installed,
    ServiceFailedError,
    ServiceManagerError,
    State,
    attempts,
    priority_groups,
    wait_until,
)
from ansible.module_utils.clusterkit_slots import ACTIVE, RETIRED

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from ansible.module_utils.basic import AnsibleModule

# Faults of supervisor.xmlrpc.Faults.
_BAD_NAME, _SPAWN_ERROR, _ALREADY_STARTED = 10, 50, 60
_NOT_RUNNING, _ALREADY_ADDED, _CANNOT_REREAD = 70, 90, 92

# The `wait` argument of startProcess and stopProcess. Programs are signalled first, then awaited together.
_NO_WAIT = False

# Seconds allowed for one call, for supervisord to start, and for it to exit.
_CALL_TIMEOUT, _START_TIMEOUT, _EXIT_TIMEOUT = 10, 15, 20

# Seconds allowed for rereading the configuration. supervisord's parser needs quadratic time for a variable:
# 0.25 s of CPU time for each program at Linux's limit of 128 KiB, and the machine may be busy.
_REREAD_TIMEOUT = 300

# Seconds allowed for a program to exit after SIGKILL.
_KILL_TIMEOUT = 15

# Open file limit, capped by the hard limit. A broker needs one descriptor per connection.
_OPEN_FILES = 65536


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: str, timeout: float) -> None:
        super().__init__("localhost", timeout=timeout)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)


class _UnixTransport(xmlrpc.client.Transport):
    def __init__(self, path: str, timeout: float) -> None:
        super().__init__()
        self._path, self._timeout = path, timeout

    def make_connection(self, host: Any) -> http.client.HTTPConnection:  # noqa: ARG002
        return _UnixConnection(self._path, self._timeout)


class _FaultError(ServiceManagerError):
    """supervisord rejected a call. `code` is one of supervisor.xmlrpc.Faults."""

    def __init__(self, fault: xmlrpc.client.Fault) -> None:
        super().__init__(fault.faultString)
        self.code = fault.faultCode


@dataclass(frozen=True)
class ProgramState(State):
    """The state of a supervisord program."""

    # Time of its last exit in seconds since the epoch, or 0.
    stopped: int = 0


def _state(info: Mapping[str, Any]) -> ProgramState:
    running = info["statename"] in {"STARTING", "RUNNING"}
    return ProgramState(
        word=info["statename"],
        pid=info["pid"],
        uptime=max(0, info["now"] - info["start"]) if running else 0,
        exit_status=info["exitstatus"],
        error=info["spawnerr"],
        stopped=info["stop"],
    )


class Supervisor:
    """The supervisord implementation of `clusterkit_services.Backend`."""

    def __init__(self, module: AnsibleModule) -> None:
        self._module = module
        self._options = module.params
        self._layout = Layout(Path(self._options["home"]).resolve())
        self.home = str(self._layout.home)
        self.files = FileSet(module)
        # Size of each service's log in bytes before it was started.
        self._log_offsets: dict[str, int] = {}

    def _call(self, method: str, *arguments: object, tolerated: tuple[int, ...] = ()) -> Any:
        timeout = _REREAD_TIMEOUT if method == "reloadConfig" else _CALL_TIMEOUT
        transport = _UnixTransport(str(self._layout.socket), timeout)
        server = xmlrpc.client.ServerProxy("http://localhost/RPC2", transport=transport)
        try:
            return getattr(server.supervisor, method)(*arguments)
        except TimeoutError:
            raise TimeoutError(f"supervisord did not answer {method} within {timeout} s; try again") from None
        except xmlrpc.client.Fault as fault:
            if fault.faultCode in tolerated:
                return None
            raise _FaultError(fault) from None
        except xmlrpc.client.Error as error:
            raise ServiceManagerError(f"supervisord: {error}") from None

    def pid(self) -> int:
        """Return supervisord's process ID, or 0 if it does not respond."""
        try:
            return int(self._call("getPID"))
        except (OSError, http.client.HTTPException):
            return 0

    def _reread(self) -> tuple[set[str], set[str], set[str]]:
        """Reload supervisord's configuration and return the added, changed and removed programs."""
        (added, changed, removed) = self._call("reloadConfig")[0]
        return set(added), set(changed), set(removed)

    def installed(self) -> dict[str, Installed]:
        """Return all installed services of the cluster on this host, by name."""
        return {
            name: Installed(
                name=name,
                set_name=set_name,
                priority=int(options["priority"]),
                start_seconds=int(options["startsecs"]),
                mark=options.get(MARK, ""),
                log=options["stdout_logfile"].replace("%%", "%"),
            )
            for set_name in self._layout.set_names()
            for name, options in self._layout.programs(set_name).items()
        }

    def _known(self) -> dict[str, ProgramState]:
        try:
            return {info["name"]: _state(info) for info in self._call("getAllProcessInfo")}
        except (FileNotFoundError, ConnectionError):
            return {}

    def states(self, names: Iterable[str]) -> dict[str, ProgramState]:
        """Return the state of each named service. A service that is not installed is STOPPED."""
        known = self._known()
        return {name: known.get(name, ProgramState()) for name in names}

    @functools.cached_property
    def _pending_restart(self) -> set[str]:
        """The programs whose configuration an earlier Ansible run changed without restarting them."""
        return self._reread()[1]

    def runs_as(self, service: Mapping[str, Any]) -> bool:
        """Return whether the running service was started with the definition and the files of `service`."""
        name = service["name"]
        current = self._layout.programs(service["set"]).get(name, {})
        return (
            name not in self._pending_restart
            and {**current, MARK: ""} == {**self._program(service), MARK: ""}
            and not checksums.started_edited(self._layout.edits(name))
        )

    def _program(self, service: Mapping[str, Any]) -> dict[str, str]:
        """Return a service's [program] options, with the check of the files that it reads."""
        options: dict[str, str] = program(service, self._options["log_directory"])
        if service["reads"]:
            options = checked(options, service["name"], self._layout)
        return options

    def write(self, services: list[dict[str, Any]]) -> bool:
        """Write the services' files and configuration. Return whether supervisord had to be started."""
        programs = {service["name"]: self._program(service) for service in services}
        listings = {
            service["name"]: checksums.listing(service, self._options["files"])
            for service in services
            if service["reads"]
        }
        self._write_files()
        for name, listing in listings.items():
            file = self._layout.checksums(name)
            self.files.write_all(
                [{"path": path.parent, "mode": "0700"} for path in (file, self._layout.edits(name))],
                [{"path": file, "content": listing, "mode": "0600"}],
            )
        path = self._layout.set_file(self._options["set"])
        previous = read(path)
        # Keep dropped programs in the file until they have been stopped.
        current = self._layout.programs(self._options["set"])
        text = set_text(programs | {name: current[name] for name in current if name not in programs})
        if text:
            self.files.write_all([], [{"path": path, "content": text, "mode": "0600"}])
        running = self.pid() != 0
        if not self._module.check_mode:
            if not running:
                self._start_supervisord()
            self._load_set(path, previous)
        return not running

    def _load_set(self, path: Path, previous: bytes | None) -> None:
        """Load the configuration file `path`. If the file is invalid, restore `previous` and raise."""
        try:
            self._drop_unlisted()
        except _FaultError as fault:
            # An invalid file would also prevent supervisord from starting.
            if fault.code == _CANNOT_REREAD and previous:
                replace(path, previous)
            elif fault.code == _CANNOT_REREAD:
                path.unlink(missing_ok=True)
            raise ServiceManagerError(f"supervisord cannot use {path}: {fault}") from None

    def _write_files(self) -> None:
        layout, log_directory = self._layout, self._options["log_directory"]
        supervisorctl = Path(self._options["supervisor_bin"], "supervisorctl")
        # A wrapper that passes the configuration, so that supervisorctl finds the socket.
        command = f'#!/bin/sh\nexec "{supervisorctl}" -c "{layout.configuration}" "$@"\n'
        configuration = main_configuration(layout, log_directory)
        private = [layout.home, layout.directory, layout.sets, log_directory]
        self.files.write_all(
            [
                *({"path": path, "mode": "0700"} for path in private),
                # Roles put commands here too. The home's mode already restricts access.
                {"path": layout.home / "bin", "mode": "0755"},
                *_without_owner(self._options["directories"]),
            ],
            [
                {"path": layout.configuration, "content": configuration, "mode": "0600"},
                {"path": layout.home / "bin" / "supervisorctl", "content": command, "mode": "0700"},
                *_without_owner(self._options["files"]),
            ],
        )

    def _start_supervisord(self) -> None:
        check_private(self._layout.socket.parent)
        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        limit = _OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, _OPEN_FILES)
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
        python = str(Path(self._options["supervisor_bin"], "python3"))
        done = subprocess.run(
            [python, "-P", "-m", "clusterkit.ops.common.supervisord", "-c", str(self._layout.configuration)],
            env=_clean_environment(self.home),
            cwd=self.home,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
            timeout=60,
        )
        if done.returncode or not wait_until(lambda: self.pid() != 0, _START_TIMEOUT):
            log = "\n".join(last_lines(Path(self._options["log_directory"], "supervisord.log"), 15))
            output = f"{done.stderr or done.stdout}\n{log}".strip()
            raise ServiceManagerError(
                f"supervisord failed to start (exit status {done.returncode}): {output}"
            )

    def _drop_unlisted(self) -> None:
        removed = self._reread()[2]
        self.stop(name for name, state in self.states(removed).items() if state.alive)
        for name in removed:
            self._call("removeProcessGroup", name, tolerated=(_BAD_NAME,))

    def start(self, names: Iterable[str], restart: set[str], timeout: float, *, wait: bool = True) -> None:
        """Start or restart the services in `restart`. If `wait`, wait until all services in `names` run."""
        if not self.pid():
            raise ServiceManagerError("supervisord is not running; start the cluster first")
        self.stop(name for name, state in self.states(restart).items() if state.alive)
        added, changed, _ = self._reread()
        for name in restart & changed:
            self._call("removeProcessGroup", name, tolerated=(_BAD_NAME,))
        for name in restart & (added | changed):
            self._call("addProcessGroup", name, tolerated=(_ALREADY_ADDED,))
        for group in priority_groups(names, self.installed()):
            self._start_together(group)
            if wait:
                self._wait_until_up(group, timeout)

    def _start_together(self, names: list[str]) -> None:
        installed = self.installed()
        self._log_offsets = {name: size(installed[name].log) for name in names}
        for name, state in self.states(names).items():
            if not state.running:
                try:
                    # supervisord retries after a spawn error, and `_wait_until_up` checks the outcome.
                    self._call("startProcess", name, _NO_WAIT, tolerated=(_ALREADY_STARTED, _SPAWN_ERROR))
                except _FaultError as fault:
                    raise self._failed(name, f"cannot be started: {fault}") from None

    def _wait_until_up(self, names: list[str], timeout: float) -> None:
        installed = self.installed()
        seconds = max(installed[name].start_seconds for name in names) + timeout
        exits: dict[str, set[int]] = {name: set() for name in names}
        max_attempts = {name: attempts(installed[name]) for name in names}
        if not wait_until(lambda: self._all_up(exits, max_attempts), seconds):
            name, state = next((n, s) for n, s in self.states(names).items() if s.word != "RUNNING")
            raise self._failed(name, f"is {state.word} after {seconds:.0f} s. {state.error}".strip())

    def _all_up(self, exits: dict[str, set[int]], max_attempts: dict[str, int]) -> bool:
        """Return whether all services named in `exits` are running. Add any exit times to `exits`.

        Raises:
            ServiceFailedError: A service has exited `max_attempts` times.
        """
        states = self.states(exits)
        for name, state in states.items():
            if state.word in {"BACKOFF", "EXITED"}:
                exits[name].add(state.stopped)
            if state.word == "FATAL" or len(exits[name]) >= max_attempts[name]:
                status = f" ({how})" if (how := self.last_exit(name, 0)) else ""
                raise self._failed(name, f"does not stay up: {state.error or 'the process exited'}{status}")
        return all(state.word == "RUNNING" for state in states.values())

    def _failed(self, name: str, message: str) -> ServiceFailedError:
        log = self.installed()[name].log
        lines = lines_since(log, self._log_offsets[name])
        return ServiceFailedError(name, with_lines(f"{name} {message}", log, lines))

    def stop(self, names: Iterable[str]) -> None:
        """Stop services in descending order of priority, and wait for them to exit.

        Raises:
            ServiceFailedError: A service survived both its stop timeout and SIGKILL.
        """
        for group in reversed(priority_groups(names, self.installed())):
            self._signal_stop(group)
            configured = {info["name"]: info["stopwaitsecs"] for info in self._call("getAllConfigInfo")}
            # If a program's section has been removed, use the longest timeout of all programs.
            longest = max(configured.get(name, max(configured.values(), default=60)) for name in group)
            if not wait_until(functools.partial(self._all_exited, group), longest + _KILL_TIMEOUT):
                name = next(name for name, state in self.states(group).items() if state.alive)
                message = f"{name} did not stop within {longest} s and survived SIGKILL"
                raise ServiceFailedError(name, message)

    def _all_exited(self, names: list[str]) -> bool:
        return not any(state.alive for state in self.states(names).values())

    def _signal_stop(self, names: Iterable[str]) -> None:
        for name in names:
            wait_until(functools.partial(self._has_executed, name), _START_TIMEOUT)
            self._call("stopProcess", name, _NO_WAIT, tolerated=(_NOT_RUNNING,))

    def _has_executed(self, name: str) -> bool:
        """Return False while a program is a fork of supervisord, whose handler would discard SIGTERM."""
        child = describe(self.states([name])[name].pid)
        parent = describe(child.parent) if child else None
        return not (child and parent and child.command == parent.command)

    def log_end(self, name: str, *, recent: bool = False) -> float:
        """Return the size of a service's log in bytes; with `recent`, 16 kB less."""
        start: int = size(self.installed()[name].log)
        return max(start - 16_000, 0) if recent else start

    def log_since(self, name: str, start: float) -> list[str]:
        """Return a service's log lines after the byte offset `start`."""
        lines: list[str] = lines_since(self.installed()[name].log, int(start))
        return lines

    def last_exit(self, name: str, start: float) -> str:  # noqa: ARG002 - a position in another log
        """Return how a service last exited, such as "exit status 3" or "terminated by SIGKILL", or ""."""
        log = "\n".join(lines_since(Path(self.installed()[name].log).with_name("supervisord.log"), 0))
        found: list[str] = re.findall(rf" exited: {re.escape(name)} \((.+); (?:not )?expected\)", log)
        return found[-1] if found else ""

    def promote(self, names: Iterable[str]) -> None:
        """Record that the new service instances `names` have taken over from the old instances."""
        self._mark(set(names), ACTIVE)

    def retire(self, names: Iterable[str]) -> None:
        """Signal services to stop and keep them from restarting. Do not wait for them to exit."""
        names = set(names)
        self._mark(names, RETIRED)
        self._signal_stop(names)

    def _mark(self, names: set[str], word: str) -> None:
        for set_name in self._sets_of(names):
            programs = self._layout.programs(set_name)
            for name in names & programs.keys():
                programs[name][MARK] = word
            self._layout.write(set_name, programs)

    def _sets_of(self, names: set[str]) -> set[str]:
        return {service.set_name for name, service in self.installed().items() if name in names}

    def forget(self, names: Iterable[str]) -> None:
        """Remove stopped services from supervisord's configuration."""
        names = set(names)
        for set_name in self._sets_of(names):
            programs = self._layout.programs(set_name)
            self._layout.write(set_name, {name: programs[name] for name in programs if name not in names})
        for name in names:
            self._layout.checksums(name).unlink(missing_ok=True)
            self._layout.edits(name).unlink(missing_ok=True)
        if self.pid():
            self._drop_unlisted()

    def shut_down(self) -> bool:
        """Stop all programs and supervisord itself. Return whether supervisord was running."""
        pid = self.pid()
        if self._module.check_mode:
            return pid != 0
        if pid:
            # Include programs whose files have already been removed.
            self.stop(name for name, state in self._known().items() if state.alive)
            self._call("shutdown")
            if not wait_until(lambda: describe(pid) is None, _EXIT_TIMEOUT):
                raise ServiceManagerError(
                    f"supervisord (process {pid}) did not exit within {_EXIT_TIMEOUT} s"
                )
        if self._layout.socket.parent != self._layout.directory:
            shutil.rmtree(self._layout.socket.parent, ignore_errors=True)
        return pid != 0

    def erase(self) -> bool:
        """Remove supervisord's own files. Return whether there were any."""
        existed: bool = self._layout.directory.is_dir()
        if not self._module.check_mode:
            shutil.rmtree(self._layout.directory, ignore_errors=True)
        return existed


def _without_owner(items: Iterable[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Clear the `owner` of each item, because only root could change ownership."""
    return [{**item, "owner": ""} for item in items]


def _clean_environment(home: str) -> dict[str, str]:
    """Return the environment for supervisord and its programs.

    Nothing is inherited, so that PYTHONPATH or RABBITMQ_* in the caller's shell cannot affect the cluster.
    """
    try:
        account = pwd.getpwuid(os.geteuid())
        user, user_home = account.pw_name, account.pw_dir
    except KeyError:
        # A numeric user without an account, as in some containers.
        user, user_home = str(os.geteuid()), home
    return {
        "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
        "HOME": user_home,
        "USER": user,
        "LOGNAME": user,
        "LANG": "C.UTF-8",
        MARKER: home,
    }
