"""Log lines are printed as they were written, each behind its service."""

from __future__ import annotations

import io
import json
from typing import TYPE_CHECKING

import pytest
from rich.console import Console

from clusterkit.ops.remote import logs, session
from clusterkit.ops.remote.playbook import Failure, Outcome, Task
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory


def test_lines_stand_behind_their_service_and_are_no_markup() -> None:
    file = io.StringIO()
    printer = logs.Printer(Console(file=file, width=20))
    printer.show([("beat", ["tick"]), ("worker-cpu", ["[red] [1/2] :boom:"]), ("beat", ["tock"])])
    assert file.getvalue().splitlines() == [
        "beat       | tick",
        "worker-cpu | [red] [1/2] :boom:",
        "beat       | tock",
    ]


def test_json_lines_are_shown_as_people_read_them() -> None:
    entry = {"time": "T", "level": "ERROR", "message": "no\nchange", "traceback": "one\ntwo", "process": "P"}
    assert logs._readable(json.dumps(entry)) == ["[T: ERROR/P] no", "change", "one", "two"]
    assert logs._readable('{"time": 7}') == ['{"time": 7}']


def test_a_host_whose_log_cannot_be_read_is_named(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = {"h1": {"services": ["worker-cpu"], "logs": []}}
    away = [Failure("Ask the host", "h2", {"msg": "ssh: connect to host h2 port 22: Connection refused"})]
    monkeypatch.setattr(session, "ask", lambda *_: Outcome({Task.READ_LOGS: read}, away))
    file = io.StringIO()
    with pytest.raises(BadInputError):
        logs.show(inventory.load(), "worker-io", lines=5, follow=False, console=Console(file=file))
    assert file.getvalue() == "no log of h2: ssh: connect to host h2 port 22: Connection refused\n"
