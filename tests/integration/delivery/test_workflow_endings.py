"""Each way in which a task ends, at each place in a workflow. One worker gets all cases at once."""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from celery import Celery, chain, chord, group, states
from celery.result import ResultSet

from clusterkit.ops.remote import session
from tests.support.clusters import everypool, livecluster
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import WAIT_TIMEOUT

pytestmark = pytest.mark.live_services()
PAST = datetime(2020, 1, 1, tzinfo=UTC)
#: Each call of `t` returns the next task.
SHAPES: dict[str, Callable[[Callable[[], Any]], Any]] = {
    "task": lambda t: t(),
    "chain": lambda t: chain(t(), t(), t()),
    "group": lambda t: group(t(), t()),
    "chord": lambda t: chord([t(), t()], t()),
    "group in chain": lambda t: chain(t(), group(t(), t())),
    "chord in chain": lambda t: chain(t(), chord([t(), t()], t()), t()),
    "chain in group": lambda t: group(chain(t(), t()), t()),
    "chord in group": lambda t: group(chord([t(), t()], t()), t()),
    "chain in header": lambda t: chord([chain(t(), t()), t()], t()),
    "chord in header": lambda t: chord([chord([t(), t()], t()), t()], t()),
    "group in chain in header": lambda t: chord([chain(t(), group(t(), t())), t()], t()),
    "chord in chain in header": lambda t: chord([chain(t(), chord([t(), t()], t())), t()], t()),
    "chain as body": lambda t: chord([t(), t()], chain(t(), t())),
    "group as body": lambda t: chord([t(), t()], group(t(), t())),
    "chord as body": lambda t: chord([t(), t()], chord([t(), t()], t())),
}
#: How a task ends -> its possible final states, and the options of its call.
ENDINGS: dict[str, tuple[str, dict[str, Any]]] = {
    "succeeds": ("SUCCESS", {}),
    "succeeds in a retry": ("SUCCESS", {}),
    "raises": ("FAILURE", {}),
    "raises, with ignore_result": ("PENDING FAILURE", {"ignore_result": True}),
    "raises Ignore": ("PENDING", {}),
    "raises Reject": ("FAILURE", {}),
    "runs out of retries": ("FAILURE", {}),
    "retries in a thread": ("FAILURE", {}),
    "exits": ("FAILURE", {}),
    "returns an unstorable result": ("FAILURE", {}),
    "exceeds its time limit": ("FAILURE", {"time_limit": 1}),
    "is replaced by a failing chain": ("FAILURE", {}),
    "is replaced by a failing group": ("FAILURE", {}),
    "is dead-lettered": ("FAILURE", {}),
    "is revoked": ("REVOKED", {}),
    "is terminated": ("REVOKED", {}),
    "is signalled": ("REVOKED FAILURE", {}),
    "expires in the broker": ("REVOKED", {"expires": PAST}),
    "expires in the worker": ("REVOKED", {"headers": {"expires": PAST.isoformat()}}),
}


class Case:
    """A workflow whose task number ``place`` has the ``ending``. Both have an error callback."""

    def __init__(self, app: Celery, shape: str, place: int, ending: str) -> None:
        self.app = app
        self.shape = shape
        self.place = place
        self.ending = ending
        self.name = f"{shape}: task {place} {ending}"
        self.ids: list[str] = []
        self.workflow = SHAPES[shape](self._next_task)

    def _next_task(self) -> Any:
        number = len(self.ids)
        self.ids.append(f"{self.name} #{number}")
        task = self.app.signature("step", immutable=True).set(task_id=self.ids[-1])
        if number == self.place:
            task["task"] = "unknown" if self.ending == "is dead-lettered" else "step"
            task["args"] = (self.ending.partition(",")[0],)
            task.set(**ENDINGS[self.ending][1])
            task.link_error(self.app.signature("inline_errback", (f"{self.name} task",)))
        return task

    def send(self) -> None:
        self.workflow.link_error(
            self.app.signature("sent_errback", (f"{self.name} workflow",), immutable=True)
        )
        self.ids += [task_id for task_id in ids_of(self.workflow.apply_async()) if task_id not in self.ids]

    def problems(self, stored: dict[str, str], errbacks: Counter[str]) -> Iterator[str]:
        succeeds = self.ending.startswith("succeeds")
        for number, task_id in enumerate(self.ids):
            allowed = {states.SUCCESS} if succeeds else states.READY_STATES
            if number == self.place:
                allowed = set(ENDINGS[self.ending][0].split())
            if stored[task_id] not in allowed:
                yield f"task {number} is {stored[task_id]}"
        for owner in ("task", "workflow"):
            if (calls := errbacks[f"{self.name} {owner}"]) not in self._errback_calls(owner):
                yield f"the {owner}'s errback ran {calls} times"

    def _errback_calls(self, owner: str) -> set[int]:
        if self.ending.startswith("succeeds"):
            return {0}
        if owner == "workflow" and self.shape == "group as body" and self.place < 2:
            return {2}  # Celery links a copy to each member, and both fail
        if self.ending == "raises Ignore":  # it is no error, unless it fails a chord
            return {0} if owner == "task" else {0, 1}
        return {1}


def ids_of(result: Any) -> Iterator[str]:
    """Yield the ids for which ``result.get()`` waits."""
    if isinstance(result, ResultSet):
        for member in result.results:
            yield from ids_of(member)
    else:
        yield result.id


def problems(app: Celery, cases: list[Case], runs: Path) -> list[str]:
    ids = [task_id for case in cases for task_id in case.ids]
    values = app.backend.client.mget([f"celery-task-meta-{task_id}" for task_id in ids])
    stored = {
        task_id: json.loads(value)["status"] if value else states.PENDING
        for task_id, value in zip(ids, values, strict=True)
    }
    errbacks = Counter(runs.read_text().splitlines())
    return [f"{case.name}: {text}" for case in cases if (text := ", ".join(case.problems(stored, errbacks)))]


def assert_correct(app: Celery, cases: list[Case], runs: Path) -> None:
    if wrong := problems(app, cases, runs):
        pytest.fail("\n".join([f"{len(wrong)} of {len(cases)} cases are wrong", *wrong]), pytrace=False)


def wait_while_it_changes(remaining: Callable[[], list[str]]) -> None:
    """Wait until nothing remains, or until the same has remained for `WAIT_TIMEOUT`."""
    previous: list[str] = []
    deadline = time.monotonic() + WAIT_TIMEOUT
    while (current := remaining()) and time.monotonic() < deadline:
        if current != previous:
            deadline = time.monotonic() + WAIT_TIMEOUT
        previous = current
        time.sleep(2)


@pytest.mark.gate
@pytest.mark.filterwarnings("ignore:task_allow_error_cb_on_chord_header")
@pytest.mark.parametrize(
    ("pool", "shapes"),
    [
        pytest.param("gevent", ["group in chain in header"], id="one shape"),
        pytest.param("gevent", SHAPES, id="gevent", marks=pytest.mark.long),
        pytest.param("prefork", SHAPES, id="prefork", marks=pytest.mark.long),
    ],
)
def test_every_result_becomes_final_and_each_errback_runs_once(
    tmp_path: Path, pool: str, shapes: Iterable[str]
) -> None:
    with (
        livecluster.running(tmp_path, **everypool.LIVE) as live,
        closing(Workers(live, "default", tmp_path, "endingsapp")) as workers,
        session.operator_app(live.model) as app,
    ):
        app.set_current()
        cases = [
            Case(app, shape, place, ending)
            for shape in shapes
            for place in range(len(Case(app, shape, 0, "succeeds").ids))
            for ending in ENDINGS
        ]
        app.control.revoke([case.ids[case.place] for case in cases if case.ending == "is revoked"])
        for case in cases:
            case.send()
        node = workers.launch(ENTRY, "--pool", pool, "--concurrency", "8", CLUSTERKIT_APP="endingsapp")
        workers.wait_until_ready(node)
        wait_while_it_changes(lambda: problems(app, cases, tmp_path / "runs"))
        assert_correct(app, cases, tmp_path / "runs")
        wait_while_it_changes(lambda: ["a message"] * live.waiting("default"))  # it may repeat an errback
        workers.stop(node)
        workers.join(node)
        assert_correct(app, cases, tmp_path / "runs")
