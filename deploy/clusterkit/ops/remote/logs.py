"""Show the logs of the services on all hosts, from the journal, log files or containers."""

import heapq
import itertools
import json
import re
import time
from datetime import UTC, datetime
from functools import partial
from operator import itemgetter
from typing import Any, Final
lazy from collections.abc import Callable, Iterator, Mapping, Sequence

from rich.text import Text
lazy from rich.console import Console

from clusterkit.runtime.contract.attempts import State, word
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError
from clusterkit.runtime.monitor.queues.dead_message import readable
from clusterkit.runtime.util.suggest import did_you_mean
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.remote import session
lazy from clusterkit.ops.remote.outcomes import Outcome, Task
lazy from clusterkit.runtime.contract.task_listing import ShownAttempt

#: Takes the service, the number of lines, the cursors by host and service, and a task's ID.
type Fetch = Callable[[Cluster, str, int, dict[str, dict[str, str]], str], Outcome]

#: The default number of lines per service, and of a task's entries per service.
LINES, TASK_ENTRIES = 20, 100_000
_POLL_INTERVAL: Final = 1.0
#: Maximum number of lines per service that one poll fetches when following.
_BURST: Final = 1_000
_COLOURS: Final = ("cyan", "magenta", "green", "yellow", "blue", "red")


def show(  # noqa: PLR0913 - options by name
    cluster: Cluster, service: str, *, lines: int, follow: bool, console: Console, fetch: Fetch | None = None
) -> None:
    """Print the last ``lines`` log lines of one or all services. With ``follow``, keep printing new lines.

    ``fetch`` reads the logs instead of Ansible. Docker Compose needs this.

    Raises:
        BadInputError: no host has a service of that name.
        ClusterUnreachableError: the logs of a host are missing from the output. Not raised with ``follow``.
    """
    fetch = fetch or _fetch
    outcome = fetch(cluster, service, lines, {}, "")
    results = _checked(cluster, outcome, service, console)
    printer = Printer(console)
    printer.show(_logs(cluster, results))
    cursors = _cursors(results)
    while follow:
        time.sleep(_POLL_INTERVAL)
        results = fetch(cluster, service, _BURST, cursors, "").of(Task.READ_LOGS)
        printer.show(_logs(cluster, results))
        cursors |= {host: cursors.get(host, {}) | new for host, new in _cursors(results).items()}
    _raise_if_incomplete(cluster, outcome)


def show_task(  # noqa: PLR0913 - options by name
    cluster: Cluster,
    task_id: str,
    service: str,
    *,
    entries: int,
    console: Console,
    fetch: Fetch | None = None,
) -> None:
    """Print a task's log entries from all hosts in time order, then its state as `task show` has it.

    At most ``entries`` entries are printed per service, and notes say what is missing. If ``service`` is
    given, only its log is searched.

    Raises:
        BadInputError: no host has a service of that name.
        ClusterUnreachableError: the logs of a host are missing, or the result store does not answer.
    """
    outcome = (fetch or _fetch)(cluster, service, entries, {}, task_id)
    results = _checked(cluster, outcome, service, console)
    searched = {_name(cluster, host, log): log for host, result in results.items() for log in result["logs"]}
    logged = [
        [(entry["time"], name, entry["lines"]) for entry in log["entries"]] for name, log in searched.items()
    ]
    # Unlike sorting, merging keeps each log's order within a millisecond, and if a clock was set back.
    Printer(console).show([(name, lines) for _, name, lines in heapq.merge(*logged, key=itemgetter(0))])
    task = session.describe_task(cluster, readable(task_id))
    for note in _missing(cluster, searched, task["attempts"]):
        console.print(Text(f"note: {note}", style="yellow"), soft_wrap=True)
    state, last = task["state"], next(reversed(task["attempts"]), None)
    shown = word(task["label"])
    if state in {State.PENDING, State.UNKNOWN}:
        shown = ". ".join([shown, " ".join(task["notes"])]).strip()
    elif last and state == last["state"] and (since := last["ended"] or last["started"]):
        shown += f" since {datetime.fromisoformat(since):%Y-%m-%d %H:%M:%S} UTC"
    console.print(Text(f"task state: {readable(shown)}"), soft_wrap=True)
    _raise_if_incomplete(cluster, outcome)


def _missing(
    cluster: Cluster, searched: Mapping[str, dict[str, Any]], attempts: Sequence[ShownAttempt]
) -> Iterator[str]:
    """Describe the output of a task that the ``searched`` logs, by name, do not show."""
    for name, log in searched.items():
        if log["omitted"]:
            total = log["omitted"] + len(log["entries"])
            yield f"the first {log['omitted']} of {total} entries of {name} are left out; add --lines {total}"
    services: dict[str, None] = {}
    for number, attempt in enumerate(attempts, 1):
        if not (attempt["node"] and attempt["started"]):
            continue
        node, _, host = logical(attempt["node"]).partition("@")
        own = {
            name: log for name, log in searched.items() if re.match(rf"worker-{node}(\.\w|-\d+)?(@|$)", name)
        }
        own = {name: log for name, log in own.items() if name.endswith(f"@{host}")} or own
        begins = min((log["begins"] for log in own.values() if log["begins"]), default=0)
        ran = f"attempt {number} ran on {node}@{host}"
        if not own:
            yield f"{ran}, whose log was not searched"
        elif begins > datetime.fromisoformat(attempt["started"]).timestamp() + 1:  # the start is rounded
            oldest = f"{datetime.fromtimestamp(begins, UTC):%Y-%m-%d %H:%M:%S} UTC"
            yield f"{ran}, whose log now begins at {oldest}"
        else:
            services[f"worker-{node}"] = None
    for service in services:
        yield (
            "a subprocess, a thread and the app's own log format name no task; their lines are in "
            + cluster.command(f"logs --service {service} --lines 1000")
        )


def last_lines(
    cluster: Cluster, services: Mapping[str, str], count: int, fetch: Fetch | None = None
) -> dict[str, list[str]]:
    """Return the last ``count`` log lines by host. ``services`` maps each host to the same service's name.

    A host that does not answer is left out.
    """
    if not services:
        return {}
    read = fetch or partial(_fetch, hosts=list(services))
    results = read(cluster, next(iter(services.values())), count, {}, "").of(Task.READ_LOGS)
    return {
        host: [line for log in result["logs"] for line in log["lines"]] for host, result in results.items()
    }


def _raise_if_incomplete(cluster: Cluster, outcome: Outcome) -> None:
    if hosts := sorted({failure.host for failure in outcome.failures}):
        raise ClusterUnreachableError(
            f"the output lacks the logs of {', '.join(hosts)}",
            next_step=cluster.command("status")
            if cluster.service_backend == "compose"
            else f"run {cluster.command('cluster preflight')} to find the cause",
        )


def _fetch(  # noqa: PLR0913 - `Fetch`, and an option
    cluster: Cluster,
    service: str,
    lines: int,
    cursors: dict[str, dict[str, str]],
    task_id: str,
    *,
    hosts: Sequence[str] = ("all",),
) -> Outcome:
    variables = {
        "log_hosts": list(hosts),
        "service_names": [service] if service else [],
        "service_log_lines": lines,
        "service_log_cursors": cursors,
        "service_log_task_id": task_id,
    }
    return session.query(cluster, "logs", variables)


def _checked(cluster: Cluster, outcome: Outcome, service: str, console: Console) -> dict[str, dict[str, Any]]:
    for failure in outcome.failures:
        console.print(
            Text(f"cannot read the logs of {failure.host}: {failure.message}", style="yellow"), soft_wrap=True
        )
    results = outcome.of(Task.READ_LOGS)
    slots = {name for result in results.values() for name in result["services"]}
    # worker-cpu.b is the second slot of the service worker-cpu.
    known = sorted({name.partition(".")[0] for name in slots})
    if service and service not in slots.union(known):
        _raise_if_incomplete(cluster, outcome)  # the service may be on that host
        raise BadInputError(
            f"there is no log for service {service!r}. {did_you_mean(service, known)}",
            next_step=f"choose one of these services: {', '.join(known)}"
            if known
            else "no logs were found at all; check that the cluster is deployed and reachable",
        )
    return results


def _cursors(results: dict[str, dict[str, Any]]) -> dict[str, dict[str, str]]:
    return {
        host: {log["service"]: log["cursor"] for log in result["logs"] if log["cursor"]}
        for host, result in results.items()
    }


def _logs(cluster: Cluster, results: dict[str, dict[str, Any]]) -> list[tuple[str, list[str]]]:
    return [
        (_name(cluster, host, log), log["lines"])
        for host, result in sorted(results.items())
        for log in result["logs"]
    ]


def _name(cluster: Cluster, host: str, log: dict[str, Any]) -> str:
    return f"{log['service']}@{host}" if cluster.on_hosts and len(cluster.hosts) > 1 else log["service"]


class Printer:
    """Prints log lines prefixed with the service name, in one colour per service."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._colours: dict[str, str] = {}

    def show(self, logs: Sequence[tuple[str, list[str]]]) -> None:
        """Print ``logs``, given as (service name, lines) pairs."""
        for name, _ in logs:
            self._colours.setdefault(name, _COLOURS[len(self._colours) % len(_COLOURS)])
        width = max(map(len, self._colours), default=0)
        for name, lines in logs:
            for line in itertools.chain.from_iterable(map(_readable, lines)):
                prefix = Text(f"{name:{width}} | ", style=self._colours[name])
                self._console.print(prefix + Text(line), soft_wrap=True)


def _readable(line: str) -> list[str]:
    """Convert an entry written with ``log_format: json`` to text lines; return other lines unchanged."""
    if not line.startswith('{"time"'):
        return [line]
    try:
        entry = json.loads(line)
        text = f"[{entry['time']}: {entry['level']}/{entry['process']}] {entry['message']}"
        more = [entry[key] for key in ("traceback", "stack") if key in entry]
        return "\n".join([text, *more]).splitlines()
    except ValueError, KeyError:
        return [line]
