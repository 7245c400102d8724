"""Log lines are printed verbatim, prefixed with their service."""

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


def test_warns_about_a_host_whose_logs_cannot_be_read(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = {"h1": {"services": ["worker-cpu"], "logs": []}}
    away = [Failure("Query the host", "h2", {"msg": "ssh: connect to host h2 port 22: Connection refused"})]
    monkeypatch.setattr(session, "query", lambda *_: Outcome({Task.READ_LOGS: read}, away))
    file = io.StringIO()
    with pytest.raises(BadInputError):
        logs.show(inventory.load(), "worker-io", lines=5, follow=False, console=Console(file=file))
    assert (
        file.getvalue() == "cannot read the logs of h2: ssh: connect to host h2 port 22: Connection refused\n"
    )
