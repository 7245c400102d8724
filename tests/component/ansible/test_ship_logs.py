"""Tests that service logs reach a collector completely and in OpenTelemetry's format.

A script fakes the journals here; real ones are read in tests/cluster.
"""

from __future__ import annotations

import contextlib
import importlib.util
import json
from collections.abc import Callable, Iterator
from email.message import Message
from pathlib import Path
from types import ModuleType
from typing import Any
from urllib.error import HTTPError

import pytest
from otlp import Collector, collecting

FILE = Path(__file__).parents[3] / "ansible" / "roles" / "logs" / "files" / "ship.py"
#: A fake journalctl that prints a journal from the cursor in its last argument.
JOURNALCTL = """#!/bin/sh
case "$*" in *--namespace=*) journal=apps ;; *) journal=host ;; esac
for last; do :; done
case $last in --cursor=*) from="/\\"${last#--cursor=}\\"/" ;; *) from=1 ;; esac
exec sed -n "$from,\\$p" "$JOURNALS/$journal"
"""


@pytest.fixture
def ship() -> ModuleType:
    """The script as a new module: it remembers which errors it has reported."""
    spec = importlib.util.spec_from_file_location("ship", FILE)
    assert spec
    assert spec.loader
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


class Journals:
    """The journals of a host."""

    def __init__(self, place: Path) -> None:
        self.place = place
        self.written = 0

    def log(self, message: object, unit: str = "clusterkit-worker-cpu.service", **more: str) -> None:
        """Add an entry, as journalctl shows it."""
        self.written += 1
        entry: dict[str, object] = {
            "__CURSOR": f"s=1;i={self.written}",
            "__REALTIME_TIMESTAMP": "1766000000000000",
        }
        entry |= {"MESSAGE": message, "PRIORITY": "6", "_SYSTEMD_UNIT": unit, **more}
        journal = "apps" if "worker" in unit else "host"
        with (self.place / journal).open("a") as file:
            file.write(json.dumps(entry) + "\n")


@pytest.fixture
def journals(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Journals:
    program = tmp_path / "bin" / "journalctl"
    program.parent.mkdir()
    program.write_text(JOURNALCTL)
    program.chmod(0o700)
    for journal in ("apps", "host"):
        (tmp_path / journal).touch()
    monkeypatch.setenv("PATH", f"{program.parent}:/usr/bin:/bin")
    monkeypatch.setenv("JOURNALS", str(tmp_path))
    return Journals(tmp_path)


@pytest.fixture
def collector() -> Iterator[tuple[Collector, str]]:
    with collecting() as found:
        yield found


@pytest.fixture
def ship_new(
    ship: ModuleType, journals: Journals, collector: tuple[Collector, str], tmp_path: Path
) -> Callable[..., None]:
    """Return a function that ships the new journal entries."""
    state = tmp_path / "state"
    state.mkdir()

    def run(**variables: str) -> None:
        ship.ship(state, "shop", ship.sender({"COLLECTOR": collector[1], **variables}))

    return run


def bodies(collector: Collector) -> list[Any]:
    return [entry["body"] for entry in collector.logs]


def test_record_has_resource_and_attributes(
    journals: Journals, ship_new: Callable[..., None], collector: tuple[Collector, str]
) -> None:
    task = {"task": "shop.pay", "task_id": "7", "root_id": "5", "traceback": "KeyError: 7"}
    about = {"service": "cpu", "host": "h4", "app": "shop", "release": "r1"}
    line = {"time": "2026-01-01T00:00:00.000+00:00", "level": "ERROR", "message": "raised", **task, **about}
    journals.log(json.dumps(line))
    journals.log("Started", unit="init.scope", UNIT="clusterkit-rabbitmq.service")
    ship_new()
    systemds, own = collector[0].logs
    assert own == {
        **task,
        "service.name": "cpu",
        "service.namespace": "shop",
        "service.version": "r1",
        "host.name": "h4",
        "service.instance.id": "cpu@h4",
        "app": "shop",
        "body": "raised",
        "severity": 17,
    }
    assert (systemds["service.name"], systemds["body"], systemds["severity"]) == ("rabbitmq", "Started", 9)


def test_plain_lines_of_a_worker_node_have_its_name_in_every_slot(
    journals: Journals, ship_new: Callable[..., None], collector: tuple[Collector, str]
) -> None:
    journals.log("banner")
    journals.log("Started", unit="init.scope", UNIT="clusterkit-worker-cpu.b.service")
    ship_new()
    assert [log["service.name"] for log in collector[0].logs] == ["cpu", "cpu"]


def test_sends_each_kit_entry_once(
    journals: Journals, ship_new: Callable[..., None], collector: tuple[Collector, str]
) -> None:
    journals.log("one")
    journals.log("a login", unit="ssh.service")
    ship_new()
    ship_new()
    journals.log("two")
    ship_new()
    assert bodies(collector[0]) == ["one", "two"]


def test_resumes_after_collector_outage(
    journals: Journals, ship_new: Callable[..., None], collector: tuple[Collector, str]
) -> None:
    journals.log("before")
    ship_new()
    collector[0].answer = 503
    for number in range(2500):
        journals.log(str(number))
    for _ in range(2):
        with pytest.raises(HTTPError):
            ship_new()
    collector[0].answer = 200
    ship_new()
    assert bodies(collector[0]) == ["before", *map(str, range(2500))]


@pytest.mark.parametrize("refusal", [400, 413])
def test_rejected_entries_do_not_block_later_ones(
    refusal: int,
    journals: Journals,
    ship_new: Callable[..., None],
    collector: tuple[Collector, str],
    capsys: pytest.CaptureFixture[str],
) -> None:
    collector[0].answer = refusal
    for _ in range(2):
        journals.log("bad")
        ship_new()
    collector[0].answer = 200
    journals.log("good")
    ship_new()
    assert bodies(collector[0]) == ["good"]
    assert (
        capsys.readouterr().err.count(
            f"permanently rejects log entries, which are dropped: HTTP Error {refusal}"
        )
        == 1
    )


#: The problem that is reported for each of the collector's status codes.
TROUBLES = {404: "is not accepting logs", 400: "permanently rejects log entries"}


@pytest.mark.parametrize("answer", TROUBLES)
def test_writes_problem_file_while_collector_fails(
    answer: int,
    journals: Journals,
    ship_new: Callable[..., None],
    collector: tuple[Collector, str],
    tmp_path: Path,
) -> None:
    trouble = tmp_path / "state" / "trouble"
    collector[0].answer = answer
    journals.log("one")
    with contextlib.suppress(HTTPError):
        ship_new()
    assert trouble.read_text().startswith(TROUBLES[answer])
    assert f"HTTP Error {answer}" in trouble.read_text()
    collector[0].answer = 200
    journals.log("two")
    ship_new()
    assert not trouble.exists()


def test_splits_oversized_batch(ship: ModuleType, journals: Journals, tmp_path: Path) -> None:
    taken: list[str] = []

    def send(content: dict[str, Any]) -> None:
        (resource,) = content["resourceLogs"]
        records = resource["scopeLogs"][0]["logRecords"]
        if len(records) > 2:
            raise HTTPError("", 413, "Too Large", Message(), None)
        taken.extend(record["body"]["stringValue"] for record in records)

    (tmp_path / "state").mkdir()
    for number in range(7):
        journals.log(str(number))
    ship.ship(tmp_path / "state", "shop", send)
    assert taken == [*map(str, range(7))]


def test_error_in_one_journal_does_not_block_the_other(
    journals: Journals, ship_new: Callable[..., None], collector: tuple[Collector, str]
) -> None:
    (journals.place / "host").write_text("no JSON\n")
    journals.log("of an app")
    with pytest.raises(ValueError, match="Expecting value"):
        ship_new()
    assert bodies(collector[0]) == ["of an app"]


def test_does_not_follow_redirects(
    journals: Journals, ship_new: Callable[..., None], collector: tuple[Collector, str]
) -> None:
    collector[0].answer = 302
    journals.log("one")
    with pytest.raises(HTTPError, match="302"):
        ship_new()
    collector[0].answer = 200
    ship_new()
    assert bodies(collector[0]) == ["one"]


def test_ships_arbitrary_app_output(
    journals: Journals, ship_new: Callable[..., None], collector: tuple[Collector, str]
) -> None:
    deep = '{"time": ' + "[" * 20_000
    odd = '{"time": 1, "level": [], "service": {"a": 1}, "message": null}'
    half = '{"time": 1, "service": "cpu", "message": "\\ud83d"}'
    for message in (list(b"caf\xe9"), None, deep, odd, '{"time"', ["two", list(b"fields")], half):
        journals.log(message)
    ship_new()
    expected = ["caf\ufffd", "", deep, '{"time"', "two\nfields", "None", "?"]
    assert sorted(bodies(collector[0])) == sorted(expected)


def test_sends_headers_from_otel_environment_variable(
    journals: Journals, ship_new: Callable[..., None], collector: tuple[Collector, str]
) -> None:
    journals.log("one")
    ship_new(OTEL_EXPORTER_OTLP_HEADERS="Authorization=Basic%20YTpi,X-Scope=a=b")
    given = collector[0].headers
    assert (given["Authorization"], given["X-Scope"]) == ("Basic YTpi", "a=b")
