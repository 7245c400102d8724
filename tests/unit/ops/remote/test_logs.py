"""Log lines are printed verbatim, prefixed with their service."""

from __future__ import annotations

import io
import json
from typing import TYPE_CHECKING

import pytest
from rich.console import Console

from clusterkit.ops.remote import logs, session
from clusterkit.ops.remote.outcomes import Failure, Outcome, Task
from clusterkit.runtime.errors import ClusterUnreachableError

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory


def test_prefixes_lines_and_does_not_interpret_markup() -> None:
    file = io.StringIO()
    printer = logs.Printer(Console(file=file, width=20))
    printer.show([("beat", ["tick"]), ("worker-cpu", ["[red] [1/2] :boom:"]), ("beat", ["tock"])])
    assert file.getvalue().splitlines() == [
        "beat       | tick",
        "worker-cpu | [red] [1/2] :boom:",
        "beat       | tock",
    ]


def test_formats_json_lines_as_text() -> None:
    entry = {"time": "T", "level": "ERROR", "message": "no\nchange", "traceback": "one\ntwo", "process": "P"}
    assert logs._readable(json.dumps(entry)) == ["[T: ERROR/P] no", "change", "one", "two"]
    assert logs._readable('{"time": 7}') == ['{"time": 7}']


@pytest.mark.parametrize("service", ["", "worker-cpu", "worker-io"])
def test_fails_if_the_logs_of_a_host_cannot_be_read(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch, service: str
) -> None:
    read = {"h1": {"services": ["worker-cpu"], "logs": []}}
    away = [Failure("Query the host", "h2", {"msg": "ssh: connect to host h2 port 22: Connection refused"})]
    monkeypatch.setattr(session, "query", lambda *_: Outcome({Task.READ_LOGS: read}, away))
    file = io.StringIO()
    with pytest.raises(ClusterUnreachableError, match="lacks the logs of h2"):
        logs.show(inventory.load(), service, lines=5, follow=False, console=Console(file=file))
    assert (
        file.getvalue() == "cannot read the logs of h2: ssh: connect to host h2 port 22: Connection refused\n"
    )


def test_keeps_the_cursors_of_a_host_that_misses_a_poll(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = {"h1": {"services": ["beat"], "logs": [{"service": "beat", "cursor": "7", "lines": []}]}}
    answers = [Outcome({Task.READ_LOGS: read}, []), Outcome({Task.READ_LOGS: {}}, [])]
    cursors: list[object] = []

    def query(_cluster: object, _name: str, variables: dict[str, object]) -> Outcome:
        cursors.append(variables["service_log_cursors"])
        if not answers:
            raise KeyboardInterrupt
        return answers.pop(0)

    monkeypatch.setattr(session, "query", query)
    monkeypatch.setattr(logs, "_POLL_INTERVAL", 0)
    with pytest.raises(KeyboardInterrupt):
        logs.show(inventory.load(), "", lines=5, follow=True, console=Console(quiet=True))
    assert cursors[-1] == {"h1": {"beat": "7"}}


def printed_for_task(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch, node: str, **searched: list[object]
) -> list[str]:
    """Print a task that started at second 100. Each log is given as its begin, omitted count and entries."""
    found = [
        {
            "service": f"worker-{name}",
            "begins": begins,
            "omitted": omitted,
            "entries": [{"time": time, "lines": [line]} for time, line in entries],
        }
        for name, (begins, omitted, *entries) in searched.items()
    ]
    attempt = {"state": "STARTED", "node": node, "started": "1970-01-01T00:01:40+00:00", "ended": None}
    task = {"state": "STARTED", "label": "STARTED", "attempts": [attempt]}
    monkeypatch.setattr(session, "describe_task", lambda *_: task)
    outcome, file = Outcome({Task.READ_LOGS: {"h1": {"services": [], "logs": found}}}, []), io.StringIO()
    logs.show_task(inventory.load(), "7", "", entries=9, console=Console(file=file), fetch=lambda *_: outcome)
    *lines, state = file.getvalue().splitlines()
    assert state == "task state: RUNNING since 1970-01-01 00:01:40 UTC"
    return [line.rpartition("| ")[2] for line in lines]


def test_a_tasks_entries_keep_the_order_of_their_log(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    cpu = [50, 0, (101, "start"), (101, "parse"), (100, "clock was set back"), (101, "all done")]
    *lines, note = printed_for_task(inventory, monkeypatch, "cpu.b@h1", io=[50, 0, (102, "retry")], cpu=cpu)
    assert lines == ["start", "parse", "clock was set back", "all done", "retry"]
    assert "subprocess" in note
    assert "logs --service worker-cpu" in note


def test_says_which_entries_of_a_task_are_missing(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert printed_for_task(inventory, monkeypatch, "cpu@h1", cpu=[120, 4, (121, "end")])[1:] == [
        "note: the first 4 of 5 entries of worker-cpu@h1 are left out; add --lines 5",
        "note: attempt 1 ran on cpu@h1, whose log now begins at 1970-01-01 00:02:00 UTC",
    ]
    assert printed_for_task(inventory, monkeypatch, "web@pod", cpu=[120, 0]) == [
        "note: attempt 1 ran on web@pod, whose log was not searched"
    ]
