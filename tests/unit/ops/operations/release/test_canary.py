"""How long a rollout watches new nodes, which nodes it compares, and its verdict. The runs are scripted."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery

from clusterkit.ops.inventory.model.canary import Canary
from clusterkit.ops.inventory.model.workers import WorkerNode
from clusterkit.ops.operations.release import canary
from clusterkit.ops.operations.release.canary import MIN_LOOKS, Watch
from clusterkit.ops.operations.release.canary_runs import Releases, Replies
from clusterkit.ops.remote.handover import Pair
from clusterkit.ops.state.records.releases import new_entry
from clusterkit.runtime.contract.counters import BAD_OUTCOMES, Report
from clusterkit.runtime.contract.replies import HURRY_COMMAND
from clusterkit.runtime.core.task_counters import Counters
from tests.support.fakes.canarysim import APP, scripted
from tests.support.servers.ports import free_ports

RELEASES = Releases("new", "old", ["pay", "mail"])
OLD, NEW = "cpu@h1", "cpu.b@h1"


class Nodes:
    """Worker nodes that each run ``rate`` tasks per second. Time advances only when the watch sleeps."""

    def __init__(self) -> None:
        self.now, self.rate, self.seconds = 100.0, 5, 0.1
        #: By node: the bad outcome of its runs, a fixed reply or None for none, and changes to its reply.
        self.outcomes: dict[str, str] = {}
        self.replies: dict[str, dict[str, Any] | None] = {}
        self.changes: dict[str, dict[str, Any]] = {}
        self.reports: dict[str, Report] = {}
        self.counted: dict[str, Counters] = defaultdict(Counters)
        self.commands: list[str] = []
        self.each_second: Any = lambda: None
        self.configure()

    def configure(
        self, releases: Releases = RELEASES, node: dict[str, Any] | None = None, **keys: Any
    ) -> None:
        nodes = [WorkerNode.model_construct(name="cpu", **{"pool": "prefork", **(node or {})})]
        self.watch = Watch(Canary(**keys), releases, lambda _: None, nodes)

    def run(self, node: str, task: str = "pay", outcome: str = "", sender: str | None = None) -> None:
        counted = self.counted[node]
        if outcome == "incompatible":
            counted.incompatible(task, "unexpected keyword")
            return
        counted.started(task, None, redelivered=False)
        counted.sent_by(sender, task, "started", outcome or "succeeded")
        if outcome in BAD_OUTCOMES:
            counted.went_wrong(task, outcome)
        elif not outcome:
            counted.succeeded(task, self.seconds)

    def sleep(self, _: float) -> None:
        self.now += 1
        self.each_second()
        for node in [*self.counted] * self.rate:
            self.run(node, outcome=self.outcomes.get(node, ""))

    def ask(self, _app: Any, _connection: Any, command: str, nodes: list[str], **_: Any) -> Replies:
        self.commands.append(command)
        usual = {"pid": 1, "recent": 15 * self.rate, "example": "Traceback"}
        found: dict[str, Any] = {
            node: {**self.counted[node].outcomes("", with_latest=True), **usual, **self.changes.get(node, {})}
            for node in nodes
        }
        return {node: reply for node in nodes if (reply := self.replies.get(node, found[node]))}

    def switch(self, host: str, old: str = "cpu") -> tuple[str, float]:
        """Return the refusal on ``host``, and the seconds that the watch took."""
        start = self.now
        found = self.watch(APP, [Pair(f"cpu.b@{host}", f"{old}@{host}", ("cpu",))], lambda: False)
        return found, self.now - start


@pytest.fixture
def nodes() -> Iterator[Nodes]:
    with scripted(made := Nodes()):
        yield made


def report(release: str, counted: Counters | None = None) -> Report:
    return Report("prefork", release, 4, 0, ("cpu",), final=False, tasks=counted.tasks() if counted else {})


def test_idle_cluster_adds_no_wait_and_gives_no_evidence(nodes: Nodes) -> None:
    nodes.rate = 0
    assert nodes.switch("h1") == ("", 0)
    assert nodes.watch.verdict == "not enough evidence"
    assert nodes.watch.remarks()[0] == "not seen to succeed on the new release: mail, pay"
    assert nodes.watch.unseen_tasks() == ("mail", "pay")


def test_waits_for_required_evidence_and_then_refuses(nodes: Nodes) -> None:
    nodes.rate = 0
    nodes.configure(require_evidence=True)
    refusal, seconds = nodes.switch("h1")
    assert ("not enough evidence" in refusal, seconds, nodes.watch.regression) == (True, 60, "")


@pytest.mark.parametrize(("rate", "seconds"), [(1, 60), (10, 30), (100, MIN_LOOKS)])
def test_watches_until_the_limit_of_time_or_tasks_and_later_batches_briefly(
    nodes: Nodes, rate: int, seconds: int
) -> None:
    nodes.rate = rate
    assert (nodes.switch("h1"), nodes.switch("h2")) == (("", seconds), ("", MIN_LOOKS))
    assert f" {rate * (seconds + 2 * MIN_LOOKS):,} runs" in nodes.watch.summary()
    assert nodes.watch.verdict == ("not enough evidence" if rate == 1 else "passed")
    assert nodes.watch.remarks()[0] == "not seen to succeed on the new release: mail"


def test_a_start_is_no_evidence(nodes: Nodes) -> None:
    nodes.outcomes = dict.fromkeys((OLD, NEW), "unfinished")
    assert nodes.switch("h1") == ("", 60)
    assert "only 0 runs of the app's tasks succeeded on the new release" in nodes.watch.summary()


def test_does_not_pass_while_only_the_old_node_finishes_a_task(nodes: Nodes) -> None:
    nodes.each_second = lambda: nodes.run(OLD, "mail")
    nodes.switch("h1")
    assert nodes.watch.summary().endswith("not enough evidence: no run of mail succeeded on the new release")


def test_does_not_pass_a_task_that_fails_only_on_the_new_release_for_some_arguments(nodes: Nodes) -> None:
    for outcome in ("", "failed", "", "failed", ""):
        nodes.run(NEW, "mail", outcome)
    assert nodes.switch("h1")[0] == ""
    assert nodes.watch.summary().endswith("too few runs to rule out a regression in mail")


def test_keeps_watching_a_rare_task_that_has_only_failed(nodes: Nodes) -> None:
    nodes.rate = 100
    nodes.run(NEW, "mail", "failed")
    nodes.each_second = lambda: nodes.now > 110 and nodes.run(NEW, "mail", "failed")  # type: ignore[func-returns-value]
    assert nodes.switch("h1")[0].startswith("task mail failed in ")


def test_does_not_pass_while_a_queue_is_paused(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    store = SimpleNamespace(mget=lambda keys: [b"{}"] * len(keys))
    monkeypatch.setattr(APP, "backend", SimpleNamespace(client=store), raising=False)
    nodes.switch("h1")
    assert nodes.watch.summary().endswith("not enough evidence: no task ran from the paused queues cpu")


def after_stop(task: str, *, as_sender: bool = False) -> Releases:
    return replace(
        RELEASES, stops=[replace(new_entry("bad", "up", ".", {}), blamed=task, as_sender=as_sender)]
    )


@pytest.mark.parametrize(
    ("task", "as_sender", "rate", "passes"),
    [
        ("mail", False, 5, False),
        ("pay", False, 5, True),
        ("pay", True, 5, False),
        ("", False, 5, True),
        ("", False, 0, False),
    ],
)
def test_refuses_a_release_until_the_task_that_stopped_the_last_one_succeeds(
    nodes: Nodes, task: str, rate: int, *, as_sender: bool, passes: bool
) -> None:
    nodes.configure(after_stop(task, as_sender=as_sender))
    nodes.rate = rate
    nodes.run(NEW, "mail")  # one success may be luck
    assert ("release bad was stopped" in nodes.switch("h1")[0]) is not passes
    assert (nodes.watch.verdict == "passed") is passes


def test_calls_from_the_new_release_clear_a_stop_for_bad_calls(nodes: Nodes) -> None:
    nodes.configure(after_stop("mail", as_sender=True))
    nodes.reports = {"io@h9": report("old")}
    nodes.each_second = lambda: nodes.run("io@h9", "mail", sender="new")
    assert (nodes.switch("h1")[0], nodes.watch.verdict) == ("", "passed")


@pytest.mark.parametrize("runs_here", [False, True])
def test_asks_for_evidence_on_the_first_host_that_may_run_the_blamed_task(
    nodes: Nodes, *, runs_here: bool
) -> None:
    both = [WorkerNode.model_construct(name=name, pool="prefork", queues=()) for name in ("cpu", "io")]
    nodes.watch = Watch(Canary(), after_stop("mail"), lambda _: None, both)
    nodes.run(OLD, "mail" if runs_here else "pay")
    assert bool(nodes.switch("h1")[0]) is runs_here
    assert "stopped for task mail" in nodes.watch(APP, [Pair("io.b@h2", "io@h2", ("io",))], bool)


@pytest.mark.parametrize("failing", [NEW, "cpu.b@h2"])
def test_stops_at_a_later_batch_if_any_new_node_begins_to_fail(nodes: Nodes, failing: str) -> None:
    assert not nodes.switch("h1")[0]
    nodes.outcomes = {failing: "failed"}
    assert nodes.switch("h2")[0].startswith("task pay failed in ")
    assert (nodes.watch.verdict, nodes.watch.example) == ("stopped", "Traceback")
    assert nodes.watch.blamed == "pay"


def test_task_that_fails_on_one_host_with_both_releases_stops_nothing(nodes: Nodes) -> None:
    nodes.run(OLD, outcome="failed")  # before the comparison
    nodes.outcomes = dict.fromkeys((OLD, NEW), "failed")
    assert nodes.switch("h1")[0] == ""
    assert nodes.watch.remarks()[-1].endswith(
        "300 (pay: 300) on the new release, 300 (pay: 300) on the old release"
    )
    assert [nodes.switch(host)[0] for host in ("h2", "h3")] == ["", ""]


@pytest.mark.parametrize(
    ("failing", "is_stopped"), [({"new"}, True), ({"new", "old"}, False), ({"new", ""}, False)]
)
def test_blames_the_sender_for_failures_on_a_node_of_another_queue(
    nodes: Nodes, failing: set[str], *, is_stopped: bool
) -> None:
    """Calls from producers succeed. They are no baseline if the old release sends the task too."""

    def send() -> None:
        for sender in (*failing, None) * 3:
            nodes.run("io@h9", "mail", "" if sender is None else "failed", sender)

    nodes.reports, nodes.each_second = {"io@h9": report("old")}, send
    refusal, _ = nodes.switch("h1")
    assert (
        refusal.startswith("task mail failed in ") and "that the new release sent" in refusal
    ) is is_stopped


@pytest.mark.parametrize(
    ("node", "is_accepted", "is_stopped"), [(NEW, False, True), (NEW, True, False), (OLD, False, False)]
)
def test_deferrals_count_only_against_a_new_node_and_unless_accepted(
    nodes: Nodes, node: str, *, is_accepted: bool, is_stopped: bool
) -> None:
    nodes.configure(replace(RELEASES, may_break_calls=is_accepted))
    nodes.outcomes = {node: "incompatible"}
    assert ("did not take its arguments" in nodes.switch("h1")[0]) is is_stopped
    assert ("deferrals of calls" in nodes.watch.remarks()[-1]) is (node == NEW)
    assert (nodes.watch.verdict == "passed") is (node == OLD)


def test_finds_stuck_runs_beside_an_idle_node(nodes: Nodes) -> None:
    for _ in range(100):
        nodes.run(OLD)
    nodes.rate = 0
    nodes.changes[OLD] = {"recent": 10}
    for _ in range(4):
        nodes.run(NEW, outcome="unfinished")
    nodes.each_second = lambda: nodes.changes.update({NEW: {"running": {"pay": [nodes.now - 100] * 4}}})
    refusal, seconds = nodes.switch("h1")
    assert (refusal.startswith("task pay did not finish within 30 s in 4 of 4 runs"), seconds) == (True, 31)
    assert nodes.commands[-1] == HURRY_COMMAND


@pytest.mark.parametrize(
    ("pool", "seconds", "is_stopped"), [("prefork", 60, True), ("solo", 1, True), ("solo", 60, False)]
)
def test_new_node_that_stops_answering_fails_unless_a_task_may_block_it(
    nodes: Nodes, pool: str, seconds: float, *, is_stopped: bool
) -> None:
    nodes.configure(node={"pool": pool})
    nodes.seconds, nodes.replies[NEW] = seconds, None
    assert nodes.switch("h1")[0] == f"the new node {NEW} has stopped answering" * is_stopped


def test_does_not_wait_for_an_old_node_that_was_stopped_first(nodes: Nodes) -> None:
    nodes.configure(node={"stop_first": True})
    nodes.replies[OLD] = None
    assert nodes.switch("h1") == ("", 0)
    assert nodes.watch.remarks()[1] == f"the canary check left out {NEW}: it has stop_first"
    assert not nodes.watch.unpaired, "a failed handover removes it"


@pytest.mark.parametrize(
    ("old", "replies", "why"),
    [
        ("cpu", {OLD: None}, "does not answer"),
        ("cpu", {OLD: None, NEW: None}, "does not answer"),
        ("cpu", {OLD: {"error": "x"}}, "does not count"),
        ("", {}, "replaces no"),
    ],
)
def test_names_a_node_that_it_cannot_compare(nodes: Nodes, old: str, replies: Any, why: str) -> None:
    nodes.replies = replies
    found, seconds = nodes.switch("h1", old)
    assert (found, seconds < MIN_LOOKS, nodes.watch.verdict) == ("", True, "not enough evidence")
    assert f"left out {NEW}" in nodes.watch.remarks()[1]
    assert why in nodes.watch.remarks()[1]


def test_an_unreachable_broker_gives_no_evidence(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(canary, "_MAX_MISSED", 1)  # kombu waits 2 s in each attempt to connect
    (port,) = free_ports(1)
    app = Celery(broker=f"amqp://127.0.0.1:{port}", set_as_current=False)
    watch = Watch(Canary(require_evidence=True), RELEASES, print)
    assert "not enough evidence" in watch(app, [Pair(NEW, OLD, ("cpu",))], lambda: False)
    assert f"the canary check left out {NEW}: {NEW} does not answer" in watch.remarks()
