"""Nested workflows against a reference model, on a real result store. The test plays the broker."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any

import pytest
import workflowsapp
from celery import Celery, chain, chord, group
from celery.concurrency import solo
from celery.result import ResultSet

from clusterkit.runtime.configuration import protect
from clusterkit.runtime.contract.queues import REVOKES
from clusterkit.runtime.core.publish import frames
from clusterkit.runtime.core.store import backend
from clusterkit.runtime.worker.consumer import Consumer
from tests.support.checks import workflows
from tests.support.fakes.workernode import Node
from tests.support.inputs.malformed_messages import Fuzzed
from tests.support.servers.resultstore import Store, running

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

pytestmark = pytest.mark.filterwarnings("ignore:task_allow_error_cb_on_chord_header")


class Worker:
    """Runs the messages of a workflow in a random order."""

    def __init__(self, store: Store, runs: Path) -> None:
        self.app = workflowsapp.register(protect(Celery("unit", broker="memory://", set_as_current=False)))
        backend.attach(self.app, store.file("worker"))
        self.node = Node(self.app, solo.TaskPool, Consumer)
        self.runs = runs

    def drain(self, waiting: list[frames.Captured]) -> None:
        dice = random.Random(workflows.SEED)  # noqa: S311 - not for security
        while waiting:
            message = waiting.pop(dice.randrange(len(waiting)))
            if message.routing_key == REVOKES:  # a command, whose sender has stored the revoke
                continue
            content = message.content
            self.node.receive(Fuzzed(content.properties["application_headers"], content.body.encode()))
            assert self.node.outcome(self.node.number) == "ack"

    def run(self, workflow: workflows.Workflow) -> None:
        with frames.captured(self.app) as waiting:
            workflow.send(self.app)
            self.drain(waiting)

    def check(self, *cases: workflows.Workflow) -> None:
        for workflow in cases:
            self.run(workflow)
        workflows.assert_correct(self.app, cases, workflows.read_runs(self.runs), may_repeat=False)


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running(tmp_path_factory.mktemp("store"), replicated=False) as server:
        yield server


@pytest.fixture
def worker(store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Worker]:
    monkeypatch.setenv("RUNS", str(tmp_path / "runs"))
    workflowsapp.carry_tenant()
    started = Worker(store, tmp_path / "runs")
    with started.node.activated():
        yield started


@pytest.mark.parametrize("name", workflows.WRONG_ON_STOCK)
def test_a_workflow_that_stock_celery_gets_wrong(worker: Worker, name: str) -> None:
    worker.check(*workflows.variants(name))


@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_chain_of_three_groups_can_be_frozen_and_sent_twice(worker: Worker, is_frozen: bool) -> None:
    workflow = next(workflows.variants("three groups"))
    signature = workflowsapp.build(worker.app, workflow.plan)
    frozen = signature.freeze() if is_frozen else None
    for _ in range(2):
        with frames.captured(worker.app) as waiting, workflowsapp.sending(workflow.name):
            result = signature.delay()
            worker.drain(waiting)
        assert [member.result for member in frozen or result] == workflow.results
    assert {len(runs) for runs in workflows.read_runs(worker.runs).values()} == {2}


def handles(result: Any) -> Iterator[Any]:
    """Yield each task's result that a caller can reach from ``result``."""
    while result is not None:
        if isinstance(result, ResultSet):
            for member in result.results:
                yield from handles(member)
        else:
            yield result
        result = result.parent


#: Each takes a function that returns a new task. With an option, `chain` does not join its steps.
MIDDLE_GROUPS: dict[str, Callable[[Callable[[], Any]], Any]] = {
    "before a group": lambda t: chain(t(), group(t(), t()), group(t(), t())),
    "before a task": lambda t: chain(t(), group(t(), t()), t(), priority=0),
    "first": lambda t: chain(group(t(), t()), t(), priority=0),
    "nested": lambda t: t() | group(group(t(), t()), t() | t(), chord([t()], t())) | group(t(), t()),
    "generated": lambda t: chain(t(), group(t() for _ in range(2)), t(), priority=0),
    "in a group of one": lambda t: chain(t(), group([t() | group(t(), t()) | group(t(), t())]), priority=0),
}
PLACES: dict[str, Callable[[Any, Any], Any]] = {
    "frozen": lambda inner, _: inner,
    "member": group,
    "header": lambda inner, task: chord([inner], task),
    "body": lambda inner, task: chord([task], inner),
}


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("name", MIDDLE_GROUPS)
def test_the_results_of_a_group_before_another_step_become_final(
    worker: Worker, name: str, place: str
) -> None:
    names: list[str] = []

    def task() -> Any:
        names.append(f"public.{len(names)}")
        return worker.app.signature("step", kwargs={"name": names[-1]})

    inner = MIDDLE_GROUPS[name](task)
    signature = PLACES[place](inner, None if place == "frozen" else task())
    frozen = signature.freeze() if place == "frozen" else None
    with frames.captured(worker.app) as waiting:
        result = signature.delay()
        worker.drain(waiting)
    assert {handle.state for handle in handles(frozen or result)} == {"SUCCESS"}
    assert {task: len(runs) for task, runs in workflows.read_runs(worker.runs).items()} == dict.fromkeys(
        names, 1
    )


def test_a_generated_header_keeps_the_order_of_its_nested_groups(worker: Worker) -> None:
    a, b, c, d, body = (worker.app.signature("step", kwargs={"name": f"public.{name}"}) for name in "abcde")
    with frames.captured(worker.app) as waiting:
        chord((member for member in (a, group(b, c), d)), body).delay()
        worker.drain(waiting)
    (inputs,) = workflows.read_runs(worker.runs)["public.e"]
    assert inputs == [workflowsapp.result_of(f"public.{name}", []) for name in "abcd"]


def test_generated_workflows_match_the_model(worker: Worker) -> None:
    worker.check(*workflows.generate(200, most_tasks=12))
