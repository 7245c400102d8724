"""The audit log: one JSON line for each command that changed a cluster.

The log is stored outside the cluster's state directory, so that it survives ``cluster destroy`` and shows who
ran that command. The log is append-only, and is written through ``clusterkit.ops.state.lock``. For a cluster
on hosts, the local log is synchronized with copies on the hosts (``clusterkit.ops.state.sharing.shared``).
"""

import contextlib
import fcntl
import functools
import getpass
import json
import os
import re
import shlex
import socket
import time
from dataclasses import asdict, dataclass, field, fields, replace
from datetime import datetime
from typing import IO, Any, Literal, Self
lazy from collections.abc import Iterable, Iterator
lazy from pathlib import Path

from pydantic import TypeAdapter
from rich.markup import escape
lazy from rich.console import Console

from clusterkit.ops.common import durable
from clusterkit.ops.common.tables import new_table
from clusterkit.runtime.contract import actions, formats
from clusterkit.runtime.errors import ClusterkitError, InterruptedByUserError
from clusterkit.runtime.masking import masker
lazy from clusterkit.ops.inventory.model import Cluster

#: `running` describes the current lock holder and is never written to the log. A `killed` entry is written
#: by the next command that takes the lock. A command without the lock writes `started` before it begins.
Result = Literal["running", "started", "ok", "failed", "interrupted", "killed"]

#: An operator's name, from environment variables. The first template with all of its variables set applies.
_NAMES = (
    "{CLUSTERKIT_OPERATOR}",
    "{GITHUB_TRIGGERING_ACTOR} via {GITHUB_SERVER_URL}/{GITHUB_REPOSITORY}/actions/runs/{GITHUB_RUN_ID}",
    "{GITLAB_USER_LOGIN} via {CI_JOB_URL}",
)


@dataclass
class AuditEntry:
    """One command in the audit log; ``since`` is its start in ISO 8601, ``seconds`` its duration."""

    since: str
    who: str
    """The operator or the CI run; see `person`."""
    pid: int
    command: str
    """The arguments of `clusterkit`, with secrets masked."""
    outcome: Result = "running"
    code: int | None = None
    """The exit code; None while the command runs, and if it was killed."""
    seconds: float | None = None
    hosts: list[str] = field(default_factory=list)
    """The hosts that the command changed."""
    release: str = ""
    """The release that was deployed."""
    error: str = ""
    """The first line of the error message."""
    hooks: list[dict[str, Any]] = field(default_factory=list)
    """The hook commands that ran, each with its exit code and output, with secrets masked."""
    id: str = ""
    """Random, so that merging two logs keeps entries that are otherwise equal."""
    verb: str = ""
    """With `subject`, `result` and `message`: only of an action on tasks or queues (`contract.actions`)."""
    subject: str = ""
    result: str = ""
    message: str = ""

    @classmethod
    def from_json(cls, text: str) -> Self | None:
        """Parse one line of the log. Return None if the line is invalid, for example truncated.

        Raises:
            formats.NewerFormatError: a newer clusterkit has written the line.
        """
        try:
            values = json.loads(text)
            formats.AUDIT_LOG.check(values.get("format"), "an entry of the audit log")
            return cls(**{name: value for name, value in values.items() if name in _FIELDS})
        except ValueError, TypeError, AttributeError:
            return None

    def to_json(self) -> dict[str, Any]:
        """Return the fields as a JSON-serialisable dict."""
        return asdict(self)

    def conclude(self, result: actions.Result) -> None:
        """Set what the action has achieved."""
        self.result, self.message = result.outcome.value, " ".join(masker.masked(result.message).split())

    def act(self) -> actions.Act:
        """Return the record of this action for its tasks."""
        return actions.Act(self.id, self.verb, self.who, time.time())

    def end(self, error: BaseException | None, seconds: float) -> None:
        """Set the outcome, exit code and duration; ``error`` is None on success."""
        self.seconds = round(seconds, 1)
        if error is None:
            self.outcome, self.code = "ok", 0
        elif isinstance(error, (KeyboardInterrupt, InterruptedByUserError)):
            self.outcome, self.code = "interrupted", InterruptedByUserError.exit_code
        else:
            self.outcome = "failed"
            self.code = error.exit_code if isinstance(error, ClusterkitError) else 1
            self.error = summary(error)


_FIELDS = {field.name for field in fields(AuditEntry)}


def person() -> str:
    """Return who runs this command: `$CLUSTERKIT_OPERATOR`, else the CI run, else `user@host`.

    Under sudo, `user` is the user who ran sudo. The name is not authenticated.
    """
    given = {name: value for name, value in os.environ.items() if value}
    for template in _NAMES:
        with contextlib.suppress(KeyError):
            return template.format_map(given)
    return f"{given.get('SUDO_USER') or getpass.getuser()}@{socket.gethostname()}"


def without_secrets(arguments: list[str]) -> str:
    """Join command-line arguments into one line, masking passwords, tokens and credentials in URLs."""
    masked, hide = [], False
    for argument in arguments:
        name, equals, _ = argument.partition("=")
        if hide:
            masked.append(masker.MASK)
        elif equals and _is_secret_option(name):
            masked.append(f"{name}={masker.MASK}")
        else:
            masked.append(masker.masked(argument))
        hide = not hide and not equals and argument.startswith("-") and _is_secret_option(argument)
    return " ".join(shlex.quote(each) if len(each.split()) != 1 else each for each in masked)


def _is_secret_option(word: str) -> bool:
    return bool(re.fullmatch(r"[\w-]+", word)) and masker.is_sensitive(word)


def summary(error: BaseException) -> str:
    """Return the first line of the error message, with secrets masked."""
    return masker.masked(next(iter(str(error).splitlines()), type(error).__name__))


def path(cluster: Cluster) -> Path:
    """Return the path of the cluster's audit log."""
    return cluster.state_dir.with_name(f"{cluster.name}.audit.jsonl")


def write(cluster: Cluster, entry: AuditEntry) -> None:
    """Append ``entry`` to the log."""
    with _appending(cluster) as file:
        file.write(json.dumps({**entry.to_json(), "format": formats.AUDIT_LOG.version}) + "\n")


@contextlib.contextmanager
def _appending(cluster: Cluster) -> Iterator[IO[str]]:
    path(cluster).parent.mkdir(exist_ok=True)
    descriptor = os.open(path(cluster), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    with os.fdopen(descriptor, "a", encoding="utf-8") as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # several commands may append at once
        yield file
    durable.flush(path(cluster), path(cluster).parent)


def lines(cluster: Cluster) -> list[str]:
    """Return the unparsed lines of the log, oldest first."""
    try:
        return path(cluster).read_text(encoding="utf-8").splitlines()
    except FileNotFoundError:
        return []


def validated(line: str) -> AuditEntry | None:
    """Parse an audit log line from a host. Return None unless each field has the right type.

    A line of a newer format stays on the host. In the local log, a forged one would stop commands for good.
    """
    if not line or len(line.splitlines()) > 1:
        return None
    try:
        entry = _adapter().validate_json(line, strict=True)
        datetime.fromisoformat(entry.since)
        formats.AUDIT_LOG.check(json.loads(line).get("format"), "a host's audit log")
    except ValueError, formats.NewerFormatError:
        return None
    return entry


@functools.cache
def _adapter() -> TypeAdapter[AuditEntry]:
    return TypeAdapter(AuditEntry)


def merge(cluster: Cluster, others: Iterable[str]) -> None:
    """Append the valid lines of ``others`` that the local audit log lacks, oldest first."""
    times = {
        line: datetime.fromisoformat(entry.since).timestamp() for line in others if (entry := validated(line))
    }
    if times:
        with _appending(cluster) as file:
            known = set(lines(cluster))
            file.writelines(f"{line}\n" for line in sorted(times, key=times.__getitem__) if line not in known)


def record_killed(cluster: Cluster, earlier: AuditEntry | None) -> None:
    """Add a "killed" entry to the audit log if the previous command died without writing its own entry.

    ``earlier`` describes the last command that held the cluster lock, if any.
    """
    if earlier:
        logged = (AuditEntry.from_json(line) for line in lines(cluster) if earlier.since in line)
        if not any(entry and (entry.id, entry.pid) == (earlier.id, earlier.pid) for entry in logged):
            write(cluster, replace(earlier, outcome="killed"))


def entries(cluster: Cluster, last: int) -> list[AuditEntry]:
    """Return the newest entries of the audit log, at most ``last`` of them (0: all), oldest first."""
    logged = [entry for entry in map(AuditEntry.from_json, lines(cluster)[-2 * last :]) if entry]
    ended = {entry.id for entry in logged if entry.outcome != "started"}
    return [entry for entry in logged if entry.outcome != "started" or entry.id not in ended][-last:]


def last(cluster: Cluster, command: str) -> AuditEntry | None:
    """Return the latest successful entry of ``command``, such as `cluster backup`, or None."""
    for line in reversed(lines(cluster)):
        # The substring test avoids parsing most lines, which is slower.
        entry = AuditEntry.from_json(line) if command in line else None
        if entry and entry.outcome == "ok" and entry.command.startswith(command):
            return entry
    return None


def last_backup(cluster: Cluster) -> float | None:
    """Return the Unix time of the cluster's last backup, or None if there is none."""
    backup = last(cluster, "cluster backup")
    return datetime.fromisoformat(backup.since).timestamp() if backup else None


def show(cluster: Cluster, found: list[AuditEntry], console: Console) -> None:
    """Print entries as a table."""
    columns = ("when", "who", "command", "outcome", "took", "affected")
    table = new_table(f"Changes to cluster {cluster.name}", *columns, right=("took",), whole=("when", "took"))
    for entry in found:
        colour = "green" if entry.outcome in {"ok", "running"} else "red"
        if entry.result in {actions.Outcome.PARTLY, actions.Outcome.LATE}:
            colour = "yellow"
        outcome = entry.outcome if entry.code in {0, None} else f"{entry.outcome} ({entry.code})"
        changed = ", ".join([*entry.hosts, *([f"release {entry.release}"] if entry.release else [])])
        table.add_row(
            entry.since[:19].replace("T", " "),
            escape(entry.who),
            escape(entry.command),
            f"[{colour}]{escape(entry.result or outcome)}[/]",
            "" if entry.seconds is None else f"{entry.seconds:.0f} s",
            escape(changed or entry.message),
        )
    console.print(table)
