"""The kit's services under a cluster's private supervisord, which is spoken to by XML-RPC.

Everything is reached through a unix socket that only the user the cluster runs as can open.
"""

from __future__ import annotations

import functools
import http.client
import os
import pwd
import resource
import shutil
import socket
import subprocess
import xmlrpc.client
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ansible.module_utils.clusterkit_files import FileSet, read, replace
from ansible.module_utils.clusterkit_logs import last_lines, lines_since, size, with_log
from ansible.module_utils.clusterkit_processes import MARKER, describe
from ansible.module_utils.clusterkit_programs import (
    MARK,
    Layout,
    check_private,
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
    wait_until,
    waves,
)
from ansible.module_utils.clusterkit_slots import ACTIVE, RETIRED

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from ansible.module_utils.basic import AnsibleModule

# Faults of supervisor.xmlrpc.Faults.
_BAD_NAME, _SPAWN_ERROR, _ALREADY_STARTED, _NOT_RUNNING, _ALREADY_ADDED, _CANNOT_REREAD = (
    10,
    50,
    60,
    70,
    90,
    92,
)

# The last argument of startProcess and stopProcess: many are asked first, and then waited for together.
_NO_WAIT = False

# Seconds that a call may take, and that supervisord may need until it answers, and until it has ended.
_CALL, _ANSWER, _END = 10, 15, 20

# Seconds in which a program has ended once it was killed.
_KILLED = 15

# Files a process may have open, as far as the hard limit allows: brokers count each connection.
_OPEN_FILES = 65536


class _UnixConnection(http.client.HTTPConnection):
    """HTTP over a unix socket."""

    def __init__(self, path: str, timeout: float) -> None:
        super().__init__("localhost", timeout=timeout)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)


class _UnixTransport(xmlrpc.client.Transport):
    """XML-RPC over a unix socket."""

    def __init__(self, path: str, timeout: float) -> None:
        super().__init__()
        self._path = path
        self._timeout = timeout

    def make_connection(self, host: Any) -> http.client.HTTPConnection:  # noqa: ARG002
        return _UnixConnection(self._path, self._timeout)


class _FaultError(ServiceManagerError):
    """supervisord refused a call; `code` is one of supervisor.xmlrpc.Faults."""

    def __init__(self, fault: xmlrpc.client.Fault) -> None:
        super().__init__(fault.faultString)
        self.code = fault.faultCode


@dataclass(frozen=True)
class ProgramState(State):
    """What supervisord says of one program."""

    # When it ended last, in seconds since the epoch; 0 for never.
    stopped: int = 0


def _state(info: Mapping[str, Any]) -> ProgramState:
    runs = info["statename"] in {"STARTING", "RUNNING"}
    return ProgramState(
        word=info["statename"],
        pid=info["pid"],
        uptime=max(0, info["now"] - info["start"]) if runs else 0,
        exit_status=info["exitstatus"],
        error=info["spawnerr"],
        stopped=info["stop"],
    )


class Supervisor:
    """The back end `supervisor` (clusterkit_services.Backend)."""

    def __init__(self, module: AnsibleModule) -> None:
        self._module = module
        self._options = module.params
        self._layout = Layout(Path(self._options["home"]).resolve())
        self.home = str(self._layout.home)
        self.files = FileSet(module)
        # How long the logs were, in bytes, before their services were started.
        self._logged: dict[str, int] = {}
        transport = _UnixTransport(str(self._layout.socket), _CALL)
        self._server = xmlrpc.client.ServerProxy("http://localhost/RPC2", transport=transport)

    def _call(self, method: str, *arguments: object, tolerated: tuple[int, ...] = ()) -> Any:
        """Call a method of supervisord; a fault that is tolerated returns None."""
        try:
            return getattr(self._server.supervisor, method)(*arguments)
        except xmlrpc.client.Fault as fault:
            if fault.faultCode in tolerated:
                return None
            raise _FaultError(fault) from None
        except xmlrpc.client.Error as error:
            raise ServiceManagerError(f"supervisord: {error}") from None

    def pid(self) -> int:
        """Return supervisord's process id, or 0 when none answers."""
        try:
            return int(self._call("getPID"))
        except (OSError, http.client.HTTPException):
            return 0

    def _reread(self) -> tuple[set[str], set[str], set[str]]:
        """Have supervisord read the files; return the programs that are new, changed and gone."""
        (added, changed, removed) = self._call("reloadConfig")[0]
        return set(added), set(changed), set(removed)

    def installed(self) -> dict[str, Installed]:
        """Return name -> service, for all sets."""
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
        """Return name -> state, for all programs that supervisord has; none when it does not run."""
        try:
            return {info["name"]: _state(info) for info in self._call("getAllProcessInfo")}
        except (FileNotFoundError, ConnectionError):
            return {}

    def states(self, names: Iterable[str]) -> dict[str, ProgramState]:
        """Return name -> state, also for services that are not installed."""
        known = self._known()
        return {name: known.get(name, ProgramState()) for name in names}

    @functools.cached_property
    def _waiting(self) -> set[str]:
        """Programs that an earlier run changed, and that run as they were before it."""
        return self._reread()[1]

    def runs_as(self, service: Mapping[str, Any]) -> bool:
        """Tell whether a service that runs was started as it is described."""
        wanted = program(service, self._options["log_directory"])
        there = self._layout.programs(service["set"]).get(service["name"], {})
        return service["name"] not in self._waiting and {**there, MARK: ""} == {**wanted, MARK: ""}

    def write(self, services: list[dict[str, Any]]) -> bool:
        """Write the set's files and its programs; tell whether supervisord had to be started."""
        programs = {service["name"]: program(service, self._options["log_directory"]) for service in services}
        self._write_files()
        path = self._layout.set_file(self._options["set"])
        previous = read(path)
        # What left the set is stopped first, and then forgotten.
        there = self._layout.programs(self._options["set"])
        text = set_text(programs | {name: there[name] for name in there if name not in programs})
        if text:
            self.files.write_all([], [{"path": path, "content": text, "mode": "0600"}])
        running = self.pid() != 0
        if not self._module.check_mode:
            if not running:
                self._start_supervisord()
            self._take_over(path, previous)
        return not running

    def _take_over(self, path: Path, previous: bytes | None) -> None:
        """Have supervisord read the set's file; it is as it was before if it cannot be used."""
        try:
            self._drop_unlisted()
        except _FaultError as fault:
            # supervisord would not come up with it either.
            if fault.code == _CANNOT_REREAD and previous:
                replace(path, previous)
            elif fault.code == _CANNOT_REREAD:
                path.unlink(missing_ok=True)
            raise ServiceManagerError(f"supervisord cannot use {path}: {fault}") from None

    def _write_files(self) -> None:
        """Write what supervisord itself needs, and the directories and files of the set."""
        layout, log_directory = self._layout, self._options["log_directory"]
        supervisorctl = Path(self._options["supervisor_bin"], "supervisorctl")
        # Finds the socket by itself.
        command = f'#!/bin/sh\nexec "{supervisorctl}" -c "{layout.configuration}" "$@"\n'
        configuration = main_configuration(layout, log_directory)
        private = [layout.home, layout.directory, layout.sets, log_directory]
        self.files.write_all(
            [
                *({"path": path, "mode": "0700"} for path in private),
                # Roles put commands there, too; whoever may not enter the home does not come here either.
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
        """Start supervisord as a daemon and wait until it answers.

        Raises:
            ServiceManagerError: it did not; with what it said.
        """
        check_private(self._layout.socket.parent)
        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        limit = _OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, _OPEN_FILES)
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
        program = str(Path(self._options["supervisor_bin"], "supervisord"))
        done = subprocess.run(
            [program, "-c", str(self._layout.configuration)],
            env=_clean_environment(self.home),
            cwd=self.home,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
            timeout=60,
        )
        if done.returncode or not wait_until(lambda: self.pid() != 0, _ANSWER):
            log = "\n".join(last_lines(Path(self._options["log_directory"], "supervisord.log"), 15))
            said = f"{done.stderr or done.stdout}\n{log}".strip()
            raise ServiceManagerError(f"supervisord does not start (exit status {done.returncode}): {said}")

    def _drop_unlisted(self) -> None:
        """Have supervisord forget the programs that are in no file any more."""
        removed = self._reread()[2]
        self.stop(name for name, state in self.states(removed).items() if state.there)
        for name in removed:
            self._call("removeProcessGroup", name, tolerated=(_BAD_NAME,))

    def start(self, names: Iterable[str], again: set[str], timeout: float, *, wait: bool = True) -> None:
        """Start or restart those in `again`, in the order of priorities; `wait` until all `names` stay up.

        Raises:
            ServiceFailedError: one does not stay up.
            ServiceManagerError: supervisord does not run.
        """
        if not self.pid():
            raise ServiceManagerError("supervisord does not run; bring the cluster up first")
        self.stop(name for name, state in self.states(again).items() if state.there)
        added, changed, _ = self._reread()
        for name in again & changed:
            self._call("removeProcessGroup", name, tolerated=(_BAD_NAME,))
        for name in again & (added | changed):
            self._call("addProcessGroup", name, tolerated=(_ALREADY_ADDED,))
        for wave in waves(names, self.installed()):
            self._start_together(wave)
            if wait:
                self._wait_until_up(wave, timeout)

    def _start_together(self, names: list[str]) -> None:
        """Start those that do not run."""
        installed = self.installed()
        self._logged = {name: size(installed[name].log) for name in names}
        for name, state in self.states(names).items():
            if not state.runs:
                try:
                    # A first attempt that ended at once is followed by others, which are waited for.
                    self._call("startProcess", name, _NO_WAIT, tolerated=(_ALREADY_STARTED, _SPAWN_ERROR))
                except _FaultError as fault:
                    raise self._failed(name, f"cannot be started: {fault}") from None

    def _wait_until_up(self, names: list[str], timeout: float) -> None:
        installed = self.installed()
        seconds = max(installed[name].start_seconds for name in names) + timeout
        ends: dict[str, set[int]] = {name: set() for name in names}
        most = {name: attempts(installed[name]) for name in names}
        if not wait_until(lambda: self._all_up(ends, most), seconds):
            name, state = next((n, s) for n, s in self.states(names).items() if s.word != "RUNNING")
            raise self._failed(name, f"is {state.word} after {seconds:.0f} s. {state.error}".strip())

    def _all_up(self, ends: dict[str, set[int]], most: dict[str, int]) -> bool:
        """Tell whether all services in `ends` are up; note there when an attempt of one ended.

        Raises:
            ServiceFailedError: one ended as often as `most` says.
        """
        states = self.states(ends)
        for name, state in states.items():
            if state.word in {"BACKOFF", "EXITED"}:
                ends[name].add(state.stopped)
            if state.word == "FATAL" or len(ends[name]) >= most[name]:
                status = f" (exit status {state.exit_status})" if state.exit_status else ""
                raise self._failed(name, f"does not stay up: {state.error or 'it ended'}{status}")
        return all(state.word == "RUNNING" for state in states.values())

    def _failed(self, name: str, message: str) -> ServiceFailedError:
        """Return an error with what the service logged since it was started."""
        log = self.installed()[name].log
        return ServiceFailedError(name, with_log(f"{name} {message}", log, self._logged[name]))

    def stop(self, names: Iterable[str]) -> None:
        """Stop services, those of the highest priority number first, and wait until they have ended.

        Each has its own stop time-out, after which supervisord kills it.

        Raises:
            ServiceFailedError: one did not stop in its time.
        """
        for wave in reversed(waves(names, self.installed())):
            self._ask_to_end(wave)
            configured = {info["name"]: info["stopwaitsecs"] for info in self._call("getAllConfigInfo")}
            # A program whose section is gone already: as long as the longest of all.
            longest = max(configured.get(name, max(configured.values(), default=60)) for name in wave)
            if not wait_until(functools.partial(self._ended, wave), longest + _KILLED):
                name = next(name for name, state in self.states(wave).items() if state.there)
                message = f"{name} did not stop within {longest} s, nor when it was killed"
                raise ServiceFailedError(name, message)

    def _ended(self, names: list[str]) -> bool:
        return not any(state.there for state in self.states(names).values())

    def _ask_to_end(self, names: Iterable[str]) -> None:
        for name in names:
            self._call("stopProcess", name, _NO_WAIT, tolerated=(_NOT_RUNNING,))

    def log_end(self, name: str) -> float:
        """Return how far the log of a service has come, in bytes."""
        start: int = size(self.installed()[name].log)
        return start

    def log_since(self, name: str, start: float) -> list[str]:
        """Return what a service has logged since `log_end` was `start`."""
        lines: list[str] = lines_since(self.installed()[name].log, int(start))
        return lines

    def promote(self, names: Iterable[str]) -> None:
        """Mark services as the ones that serve."""
        self._mark(set(names), ACTIVE)

    def retire(self, names: Iterable[str]) -> None:
        """Ask services to end, once and for all, and do not wait: each may take its whole stop time-out."""
        names = set(names)
        self._mark(names, RETIRED)
        self._ask_to_end(names)

    def _mark(self, names: set[str], word: str) -> None:
        for set_name in self._sets_of(names):
            programs = self._layout.programs(set_name)
            for name in names & programs.keys():
                programs[name][MARK] = word
            self._layout.write(set_name, programs)

    def _sets_of(self, names: set[str]) -> set[str]:
        return {one.set_name for name, one in self.installed().items() if name in names}

    def forget(self, names: Iterable[str]) -> None:
        """Remove the programs of services that have ended."""
        names = set(names)
        for set_name in self._sets_of(names):
            programs = self._layout.programs(set_name)
            self._layout.write(set_name, {name: programs[name] for name in programs if name not in names})
        if self.pid():
            self._drop_unlisted()

    def shut_down(self) -> bool:
        """End supervisord with all that it still runs; tell whether it was there."""
        pid = self.pid()
        if self._module.check_mode:
            return pid != 0
        if pid:
            # Those too whose files are gone already.
            self.stop(name for name, state in self._known().items() if state.there)
            self._call("shutdown")
            if not wait_until(lambda: describe(pid) is None, _END):
                raise ServiceManagerError(f"supervisord (process {pid}) did not end within {_END} s")
        if self._layout.socket.parent != self._layout.directory:
            shutil.rmtree(self._layout.socket.parent, ignore_errors=True)
        return pid != 0

    def erase(self) -> bool:
        """Remove supervisord's own files; tell whether there were any."""
        there: bool = self._layout.directory.is_dir()
        if not self._module.check_mode:
            shutil.rmtree(self._layout.directory, ignore_errors=True)
        return there


def _without_owner(items: Iterable[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Return directories or files as the user's who runs the module: only root could give them away."""
    return [{**item, "owner": ""} for item in items]


def _clean_environment(home: str) -> dict[str, str]:
    """Return the environment supervisord starts with, and its programs inherit.

    Nothing of the caller's: a PYTHONPATH or RABBITMQ_* variable of the shell must not change the cluster.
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
