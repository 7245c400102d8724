"""Runs services as systemd units and reads their logs from the journal."""

from __future__ import annotations

import dataclasses
import os
import re
import shutil
import subprocess
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ansible.module_utils import clusterkit_checksums as checksums
from ansible.module_utils import clusterkit_units as units
from ansible.module_utils import clusterkit_unitstates as unitstates
from ansible.module_utils.clusterkit_durable import flush
from ansible.module_utils.clusterkit_files import FileSet, read, replace
from ansible.module_utils.clusterkit_logs import with_lines
from ansible.module_utils.clusterkit_services import (
    Installed,
    ServiceFailedError,
    ServiceManagerError,
    State,
    attempts,
    priority_groups,
)
from ansible.module_utils.clusterkit_slots import ACTIVE, NEW, RETIRED
from ansible.module_utils.clusterkit_units import MARK, unit_name
from ansible.module_utils.clusterkit_users import make_users

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from ansible.module_utils.basic import AnsibleModule

# Seconds between state queries while waiting.
_POLL = 0.2

# Exit statuses that mean systemd could not execute the program, so a retry would fail too (systemd.exec(5),
# "Process exit codes").
_NOT_EXECUTED = range(200, 246)

# siginfo's si_code, which systemctl shows as ExecMainCode (sigaction(2)).
_EXITED = 1

# Reads both the apps' journal, if it exists, and the host's, which has systemd's messages about a service.
_JOURNALS = f"--namespace=+{units.JOURNAL}"

# Prefix of the last line of `journalctl --show-cursor`.
_CURSOR = "-- cursor: "

_PROPERTIES = (
    "Id,ActiveState,SubState,UnitFileState,NeedDaemonReload,MainPID,ActiveEnterTimestampMonotonic,"
    "ExecMainCode,ExecMainStatus,ExecMainExitTimestampMonotonic,Result"
)


@dataclass(frozen=True)
class UnitState(State):
    """The state of a systemd unit."""

    enabled: bool = False
    needs_reload: bool = False
    # Time of its last exit in microseconds since boot, or 0.
    exited_at: int = 0
    # Whether a retry would fail the same way.
    fatal: bool = False


def _state(properties: Mapping[str, str]) -> UnitState:
    active = properties["ActiveState"]
    code, status = int(properties["ExecMainCode"]), int(properties["ExecMainStatus"])
    word = unitstates.supervisor_state(properties)
    running, error = word == "RUNNING", ""
    if not running and properties["Result"] != "success":
        how = "exit status" if code == _EXITED else "signal"
        error = f"{properties['Result']}, {how} {status}" if code else properties["Result"]
    since = int(properties["ActiveEnterTimestampMonotonic"]) / 1e6
    return UnitState(
        word=word,
        pid=int(properties["MainPID"]),
        uptime=max(0.0, time.clock_gettime(time.CLOCK_MONOTONIC) - since) if running else 0.0,
        exit_status=0 if running else status,
        error=error,
        enabled=properties["UnitFileState"] == "enabled",
        needs_reload=properties["NeedDaemonReload"] == "yes",
        exited_at=int(properties["ExecMainExitTimestampMonotonic"]),
        fatal=not running
        and ((code == _EXITED and status in _NOT_EXECUTED) or active in {"inactive", "failed"}),
    )


def systemctl(*arguments: str, check: bool = True) -> str:
    """Run systemctl. If `check` is true, return stdout, and raise ServiceManagerError on failure.

    If `check` is false, ignore the exit status and return stderr.
    """
    done = _run(["systemctl", "--no-pager", *arguments])
    if check and done.returncode:
        output = (done.stderr or done.stdout).strip()
        raise ServiceManagerError(
            f"systemctl {' '.join(arguments)}: {output} (exit status {done.returncode})"
        )
    return done.stdout if check else done.stderr


def _set_enabled(verb: str, *arguments: str) -> None:
    """Run `systemctl enable` or `disable`, and flush the links that decide which units start at boot."""
    systemctl(verb, *arguments)
    flush(*units.UNITS.glob("multi-user.target.wants"), units.UNITS)


def _run(command: list[str]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command,
        env={**os.environ, "LC_ALL": "C"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        errors="replace",
        check=False,
    )


def installed_units() -> dict[str, Installed]:
    """Return the services whose systemd units clusterkit has written, by name."""
    found = {}
    for path in units.UNITS.glob(unit_name("*")):
        lines = path.read_text(encoding="utf-8", errors="replace").splitlines()
        options = dict(line.partition("=")[::2] for line in lines if line.startswith("X-Clusterkit"))
        if "X-ClusterkitSet" in options:
            name = path.name.removeprefix("clusterkit-").removesuffix(".service")
            found[name] = Installed(
                name=name,
                set_name=options["X-ClusterkitSet"],
                priority=int(options.get("X-ClusterkitPriority", 0)),
                start_seconds=int(options.get("X-ClusterkitStartSeconds", 1)),
                mark=options.get(MARK.rstrip("="), ""),
                log=f"journalctl {_JOURNALS} --unit={path.name}",
            )
    return dict(sorted(found.items()))


class Systemd:
    """The systemd implementation of `clusterkit_services.Backend`."""

    def __init__(self, module: AnsibleModule) -> None:
        self._module = module
        self._options = module.params
        self.home: str = self._options["home"]
        self.files = FileSet(module, self._options.get("user", ""))
        # Cached, so that a run without changes calls systemctl only once.
        self._states: dict[str, UnitState] = {}

    def installed(self) -> dict[str, Installed]:
        """Return all installed services of the cluster on this host, by name."""
        return installed_units()

    def states(self, names: Iterable[str]) -> dict[str, UnitState]:
        """Return the state of each named service. A service that is not installed is STOPPED."""
        by_unit = {unit_name(name): name for name in names}
        if not by_unit:
            return {}
        blocks = systemctl("show", f"--property={_PROPERTIES}", *by_unit).split("\n\n")
        properties = [dict(line.partition("=")[::2] for line in block.splitlines()) for block in blocks]
        states = {by_unit[unit["Id"]]: _state(unit) for unit in properties}
        self._states.update(states)
        return states

    def runs_as(self, service: Mapping[str, Any]) -> bool:
        """Return whether the service was last started with the definition and the files of `service`."""
        try:
            record = (units.RECORDS / service["name"]).read_text(encoding="utf-8")
        except OSError:
            return False
        is_edited = checksums.started_edited(units.edits_path(service["name"]))
        return bool(record.strip() == units.version(service)) and not is_edited

    def write(self, services: list[dict[str, Any]]) -> bool:
        """Create users, files and units. Return whether a user was created or a unit was enabled."""
        texts = {unit_name(service["name"]): units.text(service) for service in services}
        environments = {service["name"]: units.environment_text(service) for service in services}
        listings = {
            units.checksums_path(name): checksums.line(units.UNITS / unit_name(name), texts[unit_name(name)])
            + checksums.line(units.environment_path(name), environments[name])
            + checksums.listing(service, self._options["files"])
            for name, service in ((service["name"], service) for service in services)
        }
        # The default owner is needed only if there is something to own.
        owner = {self._options["user"]} if self._options["directories"] or self._options["files"] else set()
        made = make_users(self._module, ({service["user"] for service in services} | owner) - {""})
        own = [(self.home, "0755"), (units.ENVIRONMENTS, "0700")]
        self.files.write_all(
            [
                *({"path": path, "mode": mode, "owner": "root"} for path, mode in own),
                *self._options["directories"],
            ],
            self._options["files"],
        )
        changed = self._write_units(texts)
        # New slots are enabled only when they are promoted.
        enabled = self._enable(service["name"] for service in services if service["mark"] != NEW)
        changed |= enabled or any(self._states[service["name"]].needs_reload for service in services)
        if changed and not self._module.check_mode:
            systemctl("daemon-reload")
        # Write these last: the next start records the version and checks the files.
        self._write({units.environment_path(name): text for name, text in environments.items()}, "0600")
        self._write(listings, "0600")
        return made or enabled

    def _write_units(self, texts: Mapping[str, str]) -> bool:
        changed = {name: text for name, text in texts.items() if read(units.UNITS / name) != text.encode()}
        if changed and not self._module.check_mode:
            verify(changed)
        self._write({units.UNITS / name: text for name, text in texts.items()}, "0644")
        return bool(changed)

    def _write(self, texts: Mapping[Path, str], mode: str) -> None:
        self.files.write_all(
            [],
            [{"path": path, "content": text, "mode": mode, "owner": "root"} for path, text in texts.items()],
        )

    def _enable(self, names: Iterable[str]) -> bool:
        disabled = sorted(name for name in names if not self._states[name].enabled)
        if disabled and not self._module.check_mode:
            _set_enabled("enable", "--no-reload", *map(unit_name, disabled))
            self._states |= {n: dataclasses.replace(self._states[n], enabled=True) for n in disabled}
        return bool(disabled)

    def start(self, names: Iterable[str], restart: set[str], timeout: float, *, wait: bool = True) -> None:
        """Start or restart the services in `restart`. If `wait`, wait until all services in `names` run."""
        installed = self.installed()
        names = list(names)
        self.states({*restart, *names} - self._states.keys())
        # `shut_down` may have disabled them.
        self._enable(name for name in restart if installed[name].mark != NEW)
        for batch in priority_groups(names, installed):
            if not wait:
                if restart.intersection(batch):
                    # A failure is reported, with the journal, by the check that follows.
                    systemctl("restart", *map(unit_name, sorted(restart.intersection(batch))), check=False)
            elif restart.intersection(batch) or any(
                not self._states[name].up_for(installed[name].start_seconds) for name in batch
            ):
                self._restart(restart.intersection(batch), {name: installed[name] for name in batch}, timeout)

    def _restart(self, restart: Iterable[str], batch: Mapping[str, Installed], timeout: float) -> None:
        started = time.time()
        # Do not fail here: if a program exits immediately, the journal explains more than systemctl.
        output = (
            systemctl("restart", *map(unit_name, sorted(restart)), check=False).strip() if restart else ""
        )
        exits: dict[str, set[int]] = {name: set() for name in batch}
        deadline = (
            time.monotonic() + max((service.start_seconds for service in batch.values()), default=0) + timeout
        )
        while True:
            states = self.states(batch)
            for name, state in states.items():
                if not state.running and state.exited_at:
                    exits[name].add(state.exited_at)
                if state.fatal or len(exits[name]) >= attempts(batch[name]):
                    raise _failed(name, f"does not stay up: {state.error or output or state.word}", started)
            late = [name for name, state in states.items() if not state.up_for(batch[name].start_seconds)]
            if not late:
                return
            if time.monotonic() > deadline:
                state = states[late[0]]
                message = f"is {state.word} after {time.time() - started:.0f} s. {state.error}".strip()
                raise _failed(late[0], message, started)
            time.sleep(_POLL)

    def stop(self, names: Iterable[str]) -> None:
        """Stop services in descending order of priority. systemd kills any that exceed the stop timeout."""
        for batch in reversed(priority_groups(names, self.installed())):
            systemctl("stop", *map(unit_name, batch))

    def log_end(self, name: str, *, recent: bool = False) -> float:  # noqa: ARG002 - one journal for all
        """Return the current Unix time as a position in the journal; with `recent`, 30 s earlier."""
        return time.time() - 30 if recent else time.time()

    def log_since(self, name: str, start: float) -> list[str]:
        """Return the lines that a service has logged since the Unix time `start`."""
        return logged_since(name, start)

    def last_exit(self, name: str, start: float) -> str:
        """Return how a service last exited since the Unix time `start`, such as "exit status 3", or ""."""
        for line in reversed(logged_since(name, start)):
            if match := re.search(r"\.service: Main process exited, code=(\w+), status=(\d+)", line):
                return f"{'exit status' if match[1] == 'exited' else 'signal'} {match[2]}"
            if line.endswith(".service: Deactivated successfully."):
                return "exit status 0"
        return ""

    def promote(self, names: Iterable[str]) -> None:
        """Record that the new service instances `names` have taken over, and enable their units at boot."""
        names = list(names)
        _mark(names, ACTIVE)
        _set_enabled("enable", "--no-reload", *map(unit_name, names))  # `retire` follows, and reloads

    def retire(self, names: Iterable[str]) -> None:
        """Disable the services' units and signal them to stop. Do not wait for them to exit."""
        names = sorted(names)
        if names:
            _mark(names, RETIRED)
            _set_enabled("disable", *map(unit_name, names))
            systemctl("stop", "--no-block", *map(unit_name, names))
        else:  # the next run would otherwise find a promoted unit rewritten, and report a change
            systemctl("daemon-reload")

    def forget(self, names: Iterable[str]) -> None:
        """Remove the unit files, environment files and runtime files of stopped services."""
        names = sorted(names)
        if not names:
            return
        _set_enabled("disable", "--no-reload", *map(unit_name, names))
        for name in names:
            for path in (units.UNITS / unit_name(name), units.environment_path(name), units.RECORDS / name):
                path.unlink(missing_ok=True)
            units.checksums_path(name).unlink(missing_ok=True)
            units.edits_path(name).unlink(missing_ok=True)
        flush(units.UNITS)
        systemctl("daemon-reload")
        # A failed unit would stay listed forever. The command fails harmlessly for the other units.
        systemctl("reset-failed", *map(unit_name, names), check=False)

    def shut_down(self) -> bool:
        """Disable the cluster's units, so that none starts at boot. Return whether any was enabled."""
        enabled = [unit_name(name) for name, state in self.states(self.installed()).items() if state.enabled]
        if enabled and not self._module.check_mode:
            _set_enabled("disable", *enabled)
        return bool(enabled)

    def erase(self) -> bool:
        """Remove clusterkit's environment files, runtime files and journal. Return whether any existed."""
        existed: bool = units.ENVIRONMENTS.is_dir()
        if not self._module.check_mode:
            # Stop its sockets too, or they would restart it. These units exist only if an app has run.
            systemctl("stop", f"systemd-journald*@{units.JOURNAL}.*", check=False)
            journals = units.JOURNALS.glob(f"*.{units.JOURNAL}")
            for path in (units.ENVIRONMENTS, units.RECORDS, *journals):
                shutil.rmtree(path, ignore_errors=True)
        return existed


def _mark(names: Iterable[str], word: str) -> None:
    """Record in each service's unit file whether the instance is "active" or "retired" (stopped for good)."""
    for name in names:
        path = units.UNITS / unit_name(name)
        before = path.read_text(encoding="utf-8")
        lines = before.splitlines(keepends=True)
        at = next(n for n, line in enumerate(lines) if line.startswith("X-ClusterkitStartSeconds=")) + 1
        lines[at : at + lines[at].startswith(MARK)] = [f"{MARK}{word}\n"]
        replace(path, "".join(lines).encode(), 0o644)
        if listing := read(units.checksums_path(name)):  # an edited unit has no line there, and gets none
            old, new = (checksums.line(path, text).encode() for text in (before, "".join(lines)))
            replace(units.checksums_path(name), listing.replace(old, new))


def verify(texts: Mapping[str, str]) -> None:
    """Check unit files (name -> content) with systemd-analyze. Raise ServiceManagerError on any warning."""
    with tempfile.TemporaryDirectory() as directory:
        paths = [Path(directory, name) for name in texts]
        for path in paths:
            path.write_text(texts[path.name], encoding="utf-8")
        done = _run(["systemd-analyze", "verify", "--recursive-errors=no", "--man=no", *map(str, paths)])
    # systemd-analyze only warns about an invalid value.
    lines = [line.replace(f"{directory}/", "") for line in done.stderr.splitlines()]
    output = [line for line in lines if any(name in line for name in texts)]
    if done.returncode or output:
        raise ServiceManagerError(
            "systemd-analyze rejected a unit: " + ("\n".join(output) or done.stderr.strip())
        )


def _failed(service: str, message: str, since: float) -> ServiceFailedError:
    return ServiceFailedError(
        service, with_lines(f"{service} {message}", "the journal", logged_since(service, since))
    )


def journal(service: str, *arguments: str) -> str:
    """Return a service's journal, including systemd's messages. Raise ServiceManagerError on failure."""
    place = f"--unit={unit_name(service)}"
    done = _run(["journalctl", _JOURNALS, "--no-pager", "--quiet", "--output=cat", place, *arguments])
    if done.returncode:
        raise ServiceManagerError(f"cannot read the journal of {service}: {done.stderr.strip()}")
    return done.stdout


def journal_services() -> list[str]:
    """Return the cluster's services that have journal entries, including services since removed."""
    units = _run(["journalctl", _JOURNALS, "--quiet", "--field=_SYSTEMD_UNIT"]).stdout.split()
    prefix, suffix = unit_name("*").split("*")
    return [
        unit.removeprefix(prefix).removesuffix(suffix)
        for unit in units
        if unit.startswith(prefix) and unit.endswith(suffix)
    ]


def journal_lines(service: str) -> Iterator[str]:
    """Stream a service's whole journal, which can be gigabytes, line by line."""
    place = f"--unit={unit_name(service)}"
    command = ["journalctl", _JOURNALS, "--no-pager", "--quiet", "--output=cat", place]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, errors="replace") as process:
        assert process.stdout  # noqa: S101 - narrows the type
        yield from process.stdout


def journal_from(service: str, cursor: str, count: int) -> tuple[list[str], str]:
    """Return up to `count` journal entries of `service` that follow `cursor`, and a new cursor.

    If `cursor` is empty, return the last `count` entries.
    """
    place = [f"--after-cursor={cursor}"] if cursor else []
    lines = journal(service, f"--lines={count}", "--show-cursor", *place).splitlines()
    if lines and lines[-1].startswith(_CURSOR):
        cursor = lines.pop().removeprefix(_CURSOR)
    return lines, cursor


def logged_since(service: str, since: float) -> list[str]:
    """Return the lines that a service has logged since the Unix time `since`."""
    # Flush first: the last lines of a program that has just exited may not be written yet.
    for namespace in ("", units.JOURNAL):
        _run(["journalctl", f"--namespace={namespace}", "--sync"])
    return journal(service, f"--since=@{since:.6f}").splitlines()
