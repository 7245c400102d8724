"""The kit's services under systemd: how they are, what they log, and the back end that runs them."""

from __future__ import annotations

import dataclasses
import grp
import os
import pwd
import shutil
import subprocess
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ansible.module_utils import clusterkit_units as units
from ansible.module_utils import clusterkit_unitstates as unitstates
from ansible.module_utils.clusterkit_files import FileSet, read, replace
from ansible.module_utils.clusterkit_logs import with_lines
from ansible.module_utils.clusterkit_services import (
    Installed,
    ServiceFailedError,
    ServiceManagerError,
    State,
    attempts,
    waves,
)
from ansible.module_utils.clusterkit_slots import ACTIVE, NEW, RETIRED
from ansible.module_utils.clusterkit_units import MARK, unit_name

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from ansible.module_utils.basic import AnsibleModule

# How often a state is asked for while waiting, in seconds.
_POLL = 0.2

# Exit statuses with which systemd says that it could not even execute the program (systemd.exec(5), "Process
# exit codes"): another attempt ends the same way.
_NOT_EXECUTED = range(200, 246)

# siginfo's si_code, which systemctl shows as ExecMainCode (sigaction(2)).
_EXITED = 1

# Has journalctl read the host's journal and that of the apps, if there is one: what systemd says of a service
# is in the former.
_JOURNALS = f"--namespace=+{units.JOURNAL}"

# What journalctl's last line begins with when it is asked for a cursor.
_CURSOR = "-- cursor: "

_PROPERTIES = (
    "Id,ActiveState,SubState,UnitFileState,NeedDaemonReload,MainPID,ActiveEnterTimestampMonotonic,"
    "ExecMainCode,ExecMainStatus,ExecMainExitTimestampMonotonic,Result"
)


@dataclass(frozen=True)
class UnitState(State):
    """What systemd says of one unit."""

    enabled: bool = False
    needs_reload: bool = False
    # When its last attempt ended, in microseconds since the boot; 0 for never.
    ended: int = 0
    # Another attempt would end as the last one did.
    hopeless: bool = False

    def up_for(self, seconds: float) -> bool:
        """Tell whether it runs, and has been running for so long."""
        return bool(self.word == "RUNNING" and self.uptime >= seconds)


def _state(shown: Mapping[str, str]) -> UnitState:
    """Return the state that the properties of a unit tell."""
    active, code, status = shown["ActiveState"], int(shown["ExecMainCode"]), int(shown["ExecMainStatus"])
    word = unitstates.supervisor_state(shown)
    runs, error = word == "RUNNING", ""
    if not runs and shown["Result"] != "success":
        how = "exit status" if code == _EXITED else "signal"
        error = f"{shown['Result']}, {how} {status}" if code else shown["Result"]
    since = int(shown["ActiveEnterTimestampMonotonic"]) / 1e6
    return UnitState(
        word=word,
        pid=int(shown["MainPID"]),
        uptime=max(0.0, time.clock_gettime(time.CLOCK_MONOTONIC) - since) if runs else 0.0,
        exit_status=0 if runs else status,
        error=error,
        enabled=shown["UnitFileState"] == "enabled",
        needs_reload=shown["NeedDaemonReload"] == "yes",
        ended=int(shown["ExecMainExitTimestampMonotonic"]),
        hopeless=not runs
        and ((code == _EXITED and status in _NOT_EXECUTED) or active in {"inactive", "failed"}),
    )


def systemctl(*arguments: str, check: bool = True) -> str:
    """Run systemctl and return what it said.

    Raises:
        ServiceManagerError: it failed; not when `check` is False.
    """
    done = _run(["systemctl", "--no-pager", *arguments])
    if check and done.returncode:
        said = (done.stderr or done.stdout).strip()
        raise ServiceManagerError(f"systemctl {' '.join(arguments)}: {said} (exit status {done.returncode})")
    return done.stdout if check else done.stderr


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
    """Return service -> what its unit tells, for every unit that the kit wrote."""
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
    """The back end `systemd` (clusterkit_services.Backend)."""

    def __init__(self, module: AnsibleModule) -> None:
        self._module = module
        self._options = module.params
        self.home: str = self._options["home"]
        self.files = FileSet(module, self._options.get("user", ""))
        # As they were when they were asked for last: a run that changes nothing asks once.
        self._states: dict[str, UnitState] = {}

    def installed(self) -> dict[str, Installed]:
        """Return name -> service, for all sets."""
        return installed_units()

    def states(self, names: Iterable[str]) -> dict[str, UnitState]:
        """Return name -> state, also for services that are not installed."""
        asked = {unit_name(name): name for name in names}
        if not asked:
            return {}
        blocks = systemctl("show", f"--property={_PROPERTIES}", *asked).split("\n\n")
        shown = [dict(line.partition("=")[::2] for line in block.splitlines()) for block in blocks]
        found = {asked[one["Id"]]: _state(one) for one in shown}
        self._states.update(found)
        return found

    def runs_as(self, service: Mapping[str, Any]) -> bool:
        """Tell whether the service was started last as it is described."""
        try:
            record = (units.RECORDS / service["name"]).read_text(encoding="utf-8")
        except OSError:
            return False
        return bool(record.strip() == units.version(service))

    def write(self, services: list[dict[str, Any]]) -> bool:
        """Make the users, and write the set's files and units; tell whether anything but files changed."""
        texts = {unit_name(service["name"]): units.text(service) for service in services}
        environments = {service["name"]: units.environment_text(service) for service in services}
        # A set without anything belongs to nobody.
        owner = {self._options["user"]} if self._options["directories"] or self._options["files"] else set()
        made = self._make_users(({service["user"] for service in services} | owner) - {""})
        own = [(self.home, "0755"), (units.ENVIRONMENTS, "0700")]
        self.files.write_all(
            [
                *({"path": path, "mode": mode, "owner": "root"} for path, mode in own),
                *self._options["directories"],
            ],
            self._options["files"],
        )
        changed = self._write_units(texts)
        # Those that are new have to prove themselves first.
        enabled = self._enable(service["name"] for service in services if service["mark"] != NEW)
        changed |= enabled or any(self._states[service["name"]].needs_reload for service in services)
        if changed and not self._module.check_mode:
            systemctl("daemon-reload")
        # Last, for it says what version the next start is of.
        self._write({units.environment_path(name): text for name, text in environments.items()}, "0600")
        return made or enabled

    def _make_users(self, wanted: set[str]) -> bool:
        """Make those users that are not there; tell whether any was missing."""
        missing = [user for user in sorted(wanted) if not _exists(pwd.getpwnam, user)]
        for user in missing if not self._module.check_mode else ():
            group = ["--gid", user] if _exists(grp.getgrnam, user) else ["--user-group"]
            command = ["useradd", "--system", "--no-create-home", "--home-dir", "/nonexistent"]
            command += ["--shell", "/usr/sbin/nologin", "--comment", "clusterkit", *group, user]
            code, out, err = self._module.run_command(command)
            if code:
                raise ServiceManagerError(f"the user {user} cannot be made: {(err or out).strip()}")
        return bool(missing)

    def _write_units(self, texts: Mapping[str, str]) -> bool:
        """Write units, by their names, once systemd has checked them; tell whether any changed."""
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
        """Have services started when the host boots, from the next reload on; tell whether any was not."""
        disabled = sorted(name for name in names if not self._states[name].enabled)
        if disabled and not self._module.check_mode:
            systemctl("enable", "--no-reload", *map(unit_name, disabled))
            self._states |= {n: dataclasses.replace(self._states[n], enabled=True) for n in disabled}
        return bool(disabled)

    def start(self, names: Iterable[str], again: set[str], timeout: float, *, wait: bool = True) -> None:
        """Start or restart those in `again`, in the order of priorities; `wait` until all `names` stay up.

        Raises:
            ServiceFailedError: one does not stay up.
        """
        installed = self.installed()
        names = list(names)
        self.states({*again, *names} - self._states.keys())
        # Some may have been stopped with everything else.
        self._enable(name for name in again if installed[name].mark != NEW)
        for wave in waves(names, installed):
            if not wait:
                if again.intersection(wave):
                    # A failure is reported, with the journal, by the check that follows.
                    systemctl("restart", *map(unit_name, sorted(again.intersection(wave))), check=False)
            elif again.intersection(wave) or any(
                not self._states[name].up_for(installed[name].start_seconds) for name in wave
            ):
                self._restart(again.intersection(wave), {name: installed[name] for name in wave}, timeout)

    def _restart(self, again: Iterable[str], wave: Mapping[str, Installed], timeout: float) -> None:
        """Restart services together, and wait until all in `wave` stayed up for their `start_seconds`."""
        began = time.time()
        # Of a program that ends at once the journal says more than systemctl does.
        said = systemctl("restart", *map(unit_name, sorted(again)), check=False).strip() if again else ""
        ends: dict[str, set[int]] = {name: set() for name in wave}
        deadline = time.monotonic() + max((one.start_seconds for one in wave.values()), default=0) + timeout
        while True:
            found = self.states(wave)
            for name, state in found.items():
                if not state.runs and state.ended:
                    ends[name].add(state.ended)
                if state.hopeless or len(ends[name]) >= attempts(wave[name]):
                    raise _failed(name, f"does not stay up: {state.error or said or state.word}", began)
            late = [name for name, state in found.items() if not state.up_for(wave[name].start_seconds)]
            if not late:
                return
            if time.monotonic() > deadline:
                state = found[late[0]]
                message = f"is {state.word} after {time.time() - began:.0f} s. {state.error}".strip()
                raise _failed(late[0], message, began)
            time.sleep(_POLL)

    def stop(self, names: Iterable[str]) -> None:
        """Stop services, those of the highest priority number first, and wait until they have ended.

        Each has its own stop time-out, after which systemd kills it.
        """
        for wave in reversed(waves(names, self.installed())):
            systemctl("stop", *map(unit_name, wave))

    def log_end(self, name: str) -> float:  # noqa: ARG002 - the journal has all services
        """Return how far the log of a service has come, in seconds since the epoch."""
        return time.time()

    def log_since(self, name: str, start: float) -> list[str]:
        """Return what a service has logged since `log_end` was `start`."""
        return logged_since(name, start)

    def promote(self, names: Iterable[str]) -> None:
        """Mark services as the ones that serve, and have them started when the host boots."""
        names = list(names)
        _mark(names, ACTIVE)
        systemctl("enable", "--no-reload", *map(unit_name, names))  # `retire` follows, and reloads

    def retire(self, names: Iterable[str]) -> None:
        """Ask services to end, once and for all, and do not wait: each may take its whole stop time-out."""
        names = sorted(names)
        if names:
            _mark(names, RETIRED)
            systemctl("disable", *map(unit_name, names))
            systemctl("stop", "--no-block", *map(unit_name, names))
        else:  # the next run would otherwise find a promoted unit rewritten, and report a change
            systemctl("daemon-reload")

    def forget(self, names: Iterable[str]) -> None:
        """Remove the units of services that have ended, with their environments and their records."""
        names = sorted(names)
        if not names:
            return
        systemctl("disable", "--no-reload", *map(unit_name, names))
        for name in names:
            for path in (units.UNITS / unit_name(name), units.environment_path(name), units.RECORDS / name):
                path.unlink(missing_ok=True)
        systemctl("daemon-reload")
        # A unit that failed would be listed for ever. One that did not is not known any more: no matter.
        systemctl("reset-failed", *map(unit_name, names), check=False)

    def shut_down(self) -> bool:
        """See that nothing is started when the host boots; tell whether anything would have been."""
        enabled = [unit_name(name) for name, state in self.states(self.installed()).items() if state.enabled]
        if enabled and not self._module.check_mode:
            systemctl("disable", *enabled)
        return bool(enabled)

    def erase(self) -> bool:
        """Remove directories of environments and records, and the apps' journal; tell if there was any."""
        there: bool = units.ENVIRONMENTS.is_dir()
        if not self._module.check_mode:
            # With its sockets, which would start it again. Not there where no app ran.
            systemctl("stop", f"systemd-journald*@{units.JOURNAL}.*", check=False)
            journals = units.JOURNALS.glob(f"*.{units.JOURNAL}")
            for path in (units.ENVIRONMENTS, units.RECORDS, *journals):
                shutil.rmtree(path, ignore_errors=True)
        return there


def _exists(find: Callable[[str], object], name: str) -> bool:
    try:
        find(name)
    except KeyError:
        return False
    return True


def _mark(names: Iterable[str], word: str) -> None:
    """Rewrite the mark of units' slots. systemd ignores this X- line, so it needs no reload."""
    for path in (units.UNITS / unit_name(name) for name in names):
        lines = path.read_text(encoding="utf-8").splitlines(keepends=True)
        at = next(n for n, line in enumerate(lines) if line.startswith("X-ClusterkitStartSeconds=")) + 1
        lines[at : at + lines[at].startswith(MARK)] = [f"{MARK}{word}\n"]
        replace(path, "".join(lines).encode(), 0o644)


def verify(texts: Mapping[str, str]) -> None:
    """Let systemd check the texts of units, by their names.

    Raises:
        ServiceManagerError: it finds something wrong.
    """
    with tempfile.TemporaryDirectory() as directory:
        paths = [Path(directory, name) for name in texts]
        for path in paths:
            path.write_text(texts[path.name], encoding="utf-8")
        done = _run(["systemd-analyze", "verify", "--recursive-errors=no", "--man=no", *map(str, paths)])
    # A value that it does not understand is only a warning to it.
    lines = [line.replace(f"{directory}/", "") for line in done.stderr.splitlines()]
    said = [line for line in lines if any(name in line for name in texts)]
    if done.returncode or said:
        raise ServiceManagerError(
            "systemd finds fault with a unit: " + ("\n".join(said) or done.stderr.strip())
        )


def _failed(service: str, message: str, since: float) -> ServiceFailedError:
    return ServiceFailedError(
        service, with_lines(f"{service} {message}", "the journal", logged_since(service, since))
    )


def journal(service: str, *arguments: str) -> str:
    """Return what journalctl prints of a service: its own lines, and systemd's about it.

    Raises:
        ServiceManagerError: the journal cannot be read.
    """
    place = f"--unit={unit_name(service)}"
    done = _run(["journalctl", _JOURNALS, "--no-pager", "--quiet", "--output=cat", place, *arguments])
    if done.returncode:
        raise ServiceManagerError(f"the journal of {service}: {done.stderr.strip()}")
    return done.stdout


def journal_services() -> list[str]:
    """Return the services that the journal knows: also slots that are there no more."""
    units = _run(["journalctl", _JOURNALS, "--quiet", "--field=_SYSTEMD_UNIT"]).stdout.split()
    prefix, suffix = unit_name("*").split("*")
    return [
        unit.removeprefix(prefix).removesuffix(suffix)
        for unit in units
        if unit.startswith(prefix) and unit.endswith(suffix)
    ]


def journal_lines(service: str) -> Iterator[str]:
    """Return all that a service has logged, line by line: it can be gigabytes."""
    place = f"--unit={unit_name(service)}"
    command = ["journalctl", _JOURNALS, "--no-pager", "--quiet", "--output=cat", place]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, errors="replace") as reading:
        assert reading.stdout  # noqa: S101 - as it was asked for
        yield from reading.stdout


def journal_from(service: str, cursor: str, count: int) -> tuple[list[str], str]:
    """Return the lines of at most `count` entries, the last or the first after `cursor`, and a new cursor.

    Raises:
        ServiceManagerError: the journal cannot be read.
    """
    place = [f"--after-cursor={cursor}"] if cursor else []
    lines = journal(service, f"--lines={count}", "--show-cursor", *place).splitlines()
    if lines and lines[-1].startswith(_CURSOR):
        cursor = lines.pop().removeprefix(_CURSOR)
    return lines, cursor


def logged_since(service: str, since: float) -> list[str]:
    """Return what a service logged since a time, in seconds since the epoch."""
    # The lines of a program that has just ended may still be on their way.
    for namespace in ("", units.JOURNAL):
        _run(["journalctl", f"--namespace={namespace}", "--sync"])
    return journal(service, f"--since=@{since:.6f}").splitlines()
