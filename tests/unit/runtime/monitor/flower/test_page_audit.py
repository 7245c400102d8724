"""How the actions on Flower's pages reach the audit log, on real servers."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from clusterkit.ops.queues import transport
from clusterkit.ops.remote import session
from clusterkit.ops.state import audit
from clusterkit.runtime.contract import counters, pauses
from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE
from clusterkit.runtime.contract.store_keys import AUDIT
from clusterkit.runtime.core.store import node_reports
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.errors import ClusterkitError
from clusterkit.runtime.monitor import revoking
from clusterkit.runtime.monitor.flower import tasks
from clusterkit.runtime.monitor.flower.access import Person
from clusterkit.runtime.monitor.flower.jobs import Job
from clusterkit.runtime.monitor.flower.page import Page
from clusterkit.runtime.monitor.flower.queues import QueuesPage
from clusterkit.runtime.monitor.flower.site import Site
from clusterkit.runtime.monitor.flower.stack import StackPage
from clusterkit.runtime.monitor.history.queries import Kept
from clusterkit.runtime.monitor.queues import pausing, running
from clusterkit.runtime.monitor.queues.dead_message import DEAD
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import eventually

LIVE = {"has_delays": False}
OpenPage = Callable[[type[Page], dict[str, str]], Any]


@pytest.fixture
def store(live: LiveCluster) -> Iterator[Any]:
    with session.store(live.model) as client:
        yield client
        client.delete(AUDIT, pauses.PREFIX + "io", pauses.PREFIX + "cpu")


@pytest.fixture
def open_page(live: LiveCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> OpenPage:
    """A function that returns a page, for an administrator's request with some arguments."""
    for role in ("flower", "retry"):
        (tmp_path / role).write_text(json.dumps(live.file(role).to_json()))
    monkeypatch.chdir(tmp_path)  # for the journal
    monkeypatch.setenv(CONFIG_VARIABLE, str(tmp_path / "flower"))

    def opened(kind: type[Page], arguments: dict[str, str]) -> Any:
        page: Any = object.__new__(kind)
        page.site = Site(str(tmp_path / "retry"), "http://127.0.0.1:1/api/")
        page.application = SimpleNamespace(capp=session.operator_app(live.model))
        page.current_user = Person("ann", may_act=True)
        page.get_body_argument = page.get_query_argument = arguments.get
        page.request = SimpleNamespace(body_arguments=arguments)
        return page

    return opened


def carry_out(page: Any) -> None:
    action = asyncio.run(page.action())
    page._run(page.site.journal.begin(page.who, action.command, action.verb, action.subject))


@pytest.mark.usefixtures("store")
@pytest.mark.parametrize(("queue", "outcome"), [("io", ("partly done", 7)), ("cpu", ("done", 0))])
def test_a_pause_that_a_node_has_not_applied_is_not_audited_as_ok(
    live: LiveCluster,
    open_page: OpenPage,
    monkeypatch: pytest.MonkeyPatch,
    queue: str,
    outcome: tuple[str, int],
) -> None:
    """The only node consumes `io`. It has reported recently, but does not answer."""
    report = counters.Report("prefork", "r1", 1, 0, ("io",), final=False, tasks={})
    node_reports.write(store_client(live.file("worker"), retry_for=0), "io@h1", report)
    monkeypatch.setattr(pausing, "_REPLY_TIMEOUT", 0.1)
    page = open_page(QueuesPage, {"do": "pause", "queue": queue, "reason": "a test"})
    carry_out(page)
    assert session.merge_page_actions(live.model) == ""
    (entry,) = (entry for entry in audit.entries(live.model, 0) if f"queue pause {queue}" in entry.command)
    assert entry.message.startswith(f"Queue {queue} is paused.")
    assert (entry.result, entry.code) == outcome
    assert ("io@h1 has not confirmed" in entry.error) is (queue == "io")


@pytest.mark.usefixtures("store")
def test_a_revoke_that_a_node_has_not_confirmed_is_partly_done(
    live: LiveCluster, open_page: OpenPage, monkeypatch: pytest.MonkeyPatch
) -> None:
    report = counters.Report("prefork", "r1", 1, 0, ("io",), final=False, tasks={})
    node_reports.write(store_client(live.file("worker"), retry_for=0), "io@h1", report)
    monkeypatch.setattr(running, "TIMEOUT", 0.1)
    monkeypatch.setattr(revoking, "_EVENT_DELAY", 0)
    tasks._asked["key"] = revoking.of_matches(["order-1"], {"queue": "io", "state": ""})
    page = open_page(tasks.TasksPage, {"revoke": "", "all": "yes", "confirmed": "yes", "job": "key"})
    carry_out(page)
    entry = page.site.journal.recent()[0]
    assert (entry.words, entry.outcome) == (("task", "revoke", "--queue", "io", "count=1"), "partly done")
    assert "Some may still run, because worker node io@h1 does not answer" in entry.message


def test_a_drop_is_audited_with_the_ids_of_its_messages_whatever_the_form_says(
    live: LiveCluster, store: Any, open_page: OpenPage
) -> None:
    with transport.connected(live.model) as connection:
        connection.Producer().publish(
            [[], {}, {}], routing_key=DEAD.queue, headers={"id": "real-id", "task": "tasks.real"}
        )
    eventually(lambda: live.waiting(DEAD.queue), what="it is queued")
    kept = dict.fromkeys(["real-id", "gone"], Kept(None, is_dead=True))
    job = tasks._asked["key"] = Job(is_retry=False, tasks=kept, state=live.home)
    page = open_page(tasks.TasksPage, {"drop": "other-id", "confirmed": "yes", "job": "key"})
    carry_out(page)
    command = json.loads(store.lindex(AUDIT, -1))["command"]
    assert command == f"page: failed drop count=1 real-id saved={job.saved[0]}"


def test_the_store_keeps_only_the_newest_actions_once_the_log_has_them(live: LiveCluster, store: Any) -> None:
    lines = [
        json.dumps(audit.AuditEntry("2026-01-01T00:00:00+00:00", "admin", number, "page: many").to_json())
        for number in range(1_200)
    ]
    store.rpush(AUDIT, *lines)
    assert session.merge_page_actions(live.model) == ""
    assert set(lines) <= set(audit.lines(live.model))
    assert [entry.decode() for entry in store.lrange(AUDIT, 0, -1)] == lines[200:]


@pytest.mark.parametrize(
    ("query", "commands"), [({}, []), ({"sample": "yes"}, ["page: task stack no-such-task --seconds=10"] * 2)]
)
def test_sampling_a_stack_is_audited(
    store: Any, open_page: OpenPage, query: dict[str, str], commands: list[str]
) -> None:
    with pytest.raises(ClusterkitError):
        asyncio.run(open_page(StackPage, query).contents("no-such-task"))
    assert [json.loads(line)["command"] for line in store.lrange(AUDIT, 0, -1)] == commands
