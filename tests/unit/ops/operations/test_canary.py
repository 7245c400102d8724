"""How long a rollout watches new nodes, and which nodes it compares. The nodes' replies are scripted."""

from __future__ import annotations

from collections import Counter, defaultdict
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery

from clusterkit.ops.inventory.model.canary import Canary
from clusterkit.ops.operations import canary
from clusterkit.ops.operations.canary import MIN_LOOKS, Replies, Watch
from clusterkit.ops.remote.handover import Pair


class Nodes:
    """Worker nodes that each run ``rate`` tasks per second. Time advances only when the watch sleeps."""

    def __init__(self) -> None:
        self.now, self.rate = 100.0, 5
        self.failing: set[str] = set()
        self.replies: dict[str, dict[str, Any] | None] = {}
        self.watch = Watch(Canary(), 20, lambda _: None)
        self._counts: dict[str, Counter[str]] = defaultdict(Counter)

    def sleep(self, _: float) -> None:
        self.now += 1
        for node, counts in self._counts.items():
            counts.update(started=self.rate, failed=self.rate * (node in self.failing))

    def ask(self, _app: Any, _connection: Any, nodes: list[str], **_: str) -> Replies:
        usual = {"pid": 1, "recent": 15 * self.rate, "example": "Traceback"}
        found: dict[str, Any] = {
            one: self.replies.get(one, usual | {"tasks": {"pay": {**self._counts[one]}}}) for one in nodes
        }
        return {node: reply for node, reply in found.items() if reply}

    def switch(self, host: str, old: str = "cpu") -> tuple[str, float]:
        """Return the regression on ``host``, and the seconds that the watch took."""
        start, app = self.now, Celery(broker="memory://", set_as_current=False)
        found = self.watch(app, [Pair(f"cpu.b@{host}", f"{old}@{host}", ("cpu",))], lambda: False)
        return found, self.now - start


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> Nodes:
    made = Nodes()
    monkeypatch.setattr(canary, "time", SimpleNamespace(monotonic=lambda: made.now, sleep=made.sleep))
    monkeypatch.setattr(canary, "_ask", made.ask)
    return made


def test_idle_cluster_adds_no_wait(nodes: Nodes) -> None:
    nodes.rate = 0
    assert nodes.switch("h1") == ("", 0)
    assert "too few tasks" in nodes.watch.remarks()[0]


@pytest.mark.parametrize(("rate", "seconds"), [(1, 60), (10, 30), (1000, MIN_LOOKS)])
def test_watches_until_the_limit_of_time_or_tasks_and_later_batches_briefly(
    nodes: Nodes, rate: int, seconds: int
) -> None:
    nodes.rate = rate
    assert (nodes.switch("h1"), nodes.switch("h2")) == (("", seconds), ("", MIN_LOOKS))
    (remark,) = nodes.watch.remarks()
    assert f"compared {rate * (seconds + 2 * MIN_LOOKS)} runs" in remark
    assert ("too few" in remark) == (rate == 1)


@pytest.mark.parametrize("failing", ["cpu.b@h1", "cpu.b@h2"])
def test_stops_at_a_later_batch_if_any_new_node_begins_to_fail(nodes: Nodes, failing: str) -> None:
    assert not nodes.switch("h1")[0]
    nodes.failing = {failing}
    assert nodes.switch("h2")[0].startswith("task pay failed in ")
    assert nodes.watch.example == "Traceback"


def test_does_not_wait_for_an_old_node_that_was_stopped_first(nodes: Nodes) -> None:
    nodes.watch, nodes.replies["cpu@h1"] = Watch(Canary(), 20, lambda _: None, ["cpu"]), None
    assert nodes.switch("h1") == ("", 0)
    assert nodes.watch.remarks()[1] == "the canary check left out cpu.b@h1: it has stop_first"
    assert not nodes.watch.unpaired, "a failed handover removes it"


def test_task_that_fails_on_one_host_with_both_releases_stops_nothing(nodes: Nodes) -> None:
    nodes.failing = {"cpu@h1", "cpu.b@h1"}
    assert [nodes.switch(host)[0] for host in ("h1", "h2", "h3")] == ["", "", ""]


@pytest.mark.parametrize(
    ("old", "reply", "why"),
    [("cpu", None, "does not answer"), ("cpu", {"error": "x"}, "does not count"), ("", None, "replaces no")],
)
def test_names_a_node_that_it_cannot_compare(nodes: Nodes, old: str, reply: Any, why: str) -> None:
    nodes.replies["cpu@h1"] = reply
    found, seconds = nodes.switch("h1", old)
    assert (found, seconds < MIN_LOOKS) == ("", True)
    assert "left out cpu.b@h1" in nodes.watch.remarks()[1]
    assert why in nodes.watch.remarks()[1]
