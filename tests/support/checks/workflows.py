"""Random nested workflows, and a reference model of what they do. `workflowsapp` describes the plans."""

from __future__ import annotations

import itertools
import json
import os
import random
from collections import defaultdict
from typing import TYPE_CHECKING, Any, Final

import pytest
import workflowsapp
from celery import states
from celery.result import ResultSet
from workflowsapp import ENDINGS, FAILS, GIVES_UP

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from celery import Celery

Plan = list[Any]
#: Task or error callback -> the inputs of each of its runs.
Runs = dict[str, list[list[str]]]
SEED: Final = int(os.environ.get("TEST_SEED") or 0)

#: Plans in which 0 stands for a task.
_PAIR: Final = ["group", [0, 0]]
_WITH_CHORD: Final = ["group", [0, ["chord", [0], 0]]]
WRONG_ON_STOCK: Final[dict[str, Plan]] = {
    "three groups": ["chain", [_PAIR, _PAIR, _PAIR]],
    "four groups with |": ["|", [_PAIR, _PAIR, _PAIR, _PAIR]],
    "a chain after two groups": ["chain", [_PAIR, _PAIR, ["chain", [0, 0]]]],
    "a group in a header": ["chord", [0, _PAIR], 0],
    "a chord in a group in a header": ["chord", [["chain", [0, _WITH_CHORD]]], 0],
    "a chord in a group in a body": ["chord", [0], ["|", [0, _WITH_CHORD, _PAIR]]],
    "replaced by two groups": ["replace", 0, ["chord", [0, 0], _PAIR]],
    "a header task replaced by a chord": ["chord", [["replace", 0, ["chord", [0], ["|", [0, 0]]]]], 0],
}


def variants(name: str) -> Iterator[Workflow]:
    """Yield the workflow ``name`` of `WRONG_ON_STOCK`, and then a copy for each task, in which that fails."""

    def filled(plan: Any, numbers: Iterator[int]) -> Plan:
        if plan == 0:
            number = next(numbers)
            return ["task", f"{label}.{number}", FAILS if number == failing else workflowsapp.SUCCEEDS, False]
        kind, first, *rest = plan
        first = f"{label}.{next(numbers)}" if kind == "replace" else [filled(part, numbers) for part in first]
        return [kind, first, *(filled(part, numbers) for part in rest)]

    for failing in range(-1, str(WRONG_ON_STOCK[name]).count("0")):
        label = f"{name} #{failing + 1}"
        yield Workflow(label, filled(WRONG_ON_STOCK[name], itertools.count()), has_errback=True)


def generate(count: int, most_tasks: int) -> list[Workflow]:
    """Return ``count`` workflows of up to about ``most_tasks`` tasks. A third of them may have failures."""
    dice = random.Random(SEED)  # noqa: S311 - not for security
    workflows = []
    for number in range(count):
        names = (f"{number}.{index}" for index in itertools.count())
        weights = (16, 2, 2, 1) if dice.random() < 1 / 3 else (16, 2, 0, 0)
        plan = random_plan(dice, names, weights, dice.randint(2, most_tasks))
        workflows.append(Workflow(str(number), plan, has_errback=dice.random() < 0.5))
    return workflows


def random_plan(dice: random.Random, names: Iterator[str], weights: tuple[int, ...], size: int) -> Plan:
    """Return a plan of ``size`` tasks, whose `ENDINGS` have the ``weights``."""
    if size == 1:
        return ["task", next(names), dice.choices(ENDINGS, weights)[0], dice.random() < 0.3]
    kind = dice.choices(("chain", "|", "group", "chord", "replace"), (2, 2, 4, 3, 1))[0]
    if kind == "replace":
        return [kind, next(names), random_plan(dice, names, weights, size - 1)]
    cuts = sorted(dice.sample(range(1, size), dice.randint(1, min(size - 1, 3))))
    sizes = [end - start for start, end in itertools.pairwise([0, *cuts, size])]
    parts = [random_plan(dice, names, weights, part) for part in sizes]
    return [kind, parts[:-1], parts[-1]] if kind == "chord" else [kind, parts]


def source(plan: Plan) -> str:
    """Return ``plan`` in the notation of Celery's canvas."""
    kind, first, *rest = plan
    if kind == "replace":
        return f"t{first.partition('.')[2]}.replace({source(rest[0])})"
    if kind == "task":
        ending = "" if rest[0] == workflowsapp.SUCCEEDS else f"[{rest[0]}]"
        return f"t{first.partition('.')[2]}{ending}{'.on_error()' if rest[1] else ''}"
    parts = [source(part) for part in first]
    if kind == "chord":
        return f"chord([{', '.join(parts)}], {source(rest[0])})"
    return f"({' | '.join(parts)})" if kind == "|" else f"{kind}({', '.join(parts)})"


class Workflow:
    """A plan, and what must happen when it is sent."""

    def __init__(self, name: str, plan: Plan, *, has_errback: bool = False) -> None:
        self.name, self.plan, self.has_errback = name, plan, has_errback
        #: Task -> its inputs, or None if it must not run.
        self.inputs: dict[str, list[str] | None] = {}
        #: Error callback -> whether it must run. That of a task that never starts may run or not.
        self.errbacks: dict[str, bool] = {}
        #: The final results, or None if the workflow must fail.
        self.results = self._evaluate(plan, [])
        self.errbacks[f"{name} errback"] = has_errback and self.results is None
        #: The tasks for which the caller's ``get()`` waits.
        self.ids: list[str] = []

    def __str__(self) -> str:
        return source(self.plan) + (".on_error()" if self.has_errback else "")

    def _evaluate(self, plan: Plan, inputs: list[str] | None) -> list[str] | None:
        """Return the results of ``plan``, which gets ``inputs``. None stands for a failure."""
        kind, first, *rest = plan
        if kind == "replace":
            self.inputs[first] = inputs
            return self._evaluate(rest[0], None if inputs is None else [])
        if kind == "task":
            self.inputs[first] = inputs
            if inputs is None:
                return None
            fails = rest[0] in {FAILS, GIVES_UP}
            self.errbacks[f"{first} errback"] = fails and rest[1]
            return None if fails else [workflowsapp.result_of(first, inputs)]
        if kind in {"chain", "|"}:
            for step in first:
                inputs = self._evaluate(step, inputs)
            return inputs
        members = [self._evaluate(member, inputs) for member in first]
        results = None if None in members else workflowsapp.flat(members)
        return self._evaluate(rest[0], results) if kind == "chord" else results

    def send(self, app: Celery) -> None:
        """Send the workflow."""
        signature = workflowsapp.build(app, self.plan)
        if self.has_errback:
            signature.link_error(workflowsapp.errback(app, self.name))
        with workflowsapp.sending(self.name):
            self.ids = [*_ids(signature.apply_async())]

    def problems(self, app: Celery, runs: Runs, *, may_repeat: bool) -> Iterator[str]:
        """Yield each difference from the model. With ``may_repeat``, a task may run more than once."""
        for task, inputs in self.inputs.items():
            seen = runs.get(task, [])
            if wrong := [other for other in seen if other != inputs]:
                yield f"{task} ran with {wrong[0]}, not {'at all' if inputs is None else inputs}"
            elif inputs is not None and (not seen or (len(seen) > 1 and not may_repeat)):
                yield f"{task} ran {len(seen)} times"
        for errback, must_run in self.errbacks.items():
            if must_run != (errback in runs):
                yield f"{errback} {'did not run' if must_run else 'ran'}"
            if strays := [inputs for inputs in runs.get(errback, ()) if inputs]:
                yield f"{errback} ran with {strays[0]}"
        stored = app.backend.mget([app.backend.get_key_for_task(task_id) for task_id in self.ids])
        metas = [json.loads(value) if value else {"status": states.PENDING} for value in stored]
        if unfinished := {meta["status"] for meta in metas} - states.READY_STATES:
            yield f"it is stuck in {', '.join(unfinished)}"
            return
        succeeded = all(meta["status"] == states.SUCCESS for meta in metas)
        results = workflowsapp.flat([meta["result"] for meta in metas]) if succeeded else None
        if results != self.results:
            yield f"its outcome is {results or 'a failure'}, not {self.results or 'a failure'}"


def _ids(result: Any) -> Iterator[str]:
    if isinstance(result, ResultSet):
        for member in result.results:
            yield from _ids(member)
    else:
        yield result.id


def read_runs(file: Path) -> Runs:
    """Return the runs that `workflowsapp` has recorded in ``file``."""
    runs: Runs = defaultdict(list)
    for line in file.read_text().split("\n")[:-1]:  # the last line may be incomplete
        name, inputs = json.loads(line)
        runs[name].append(inputs)
    return runs


def assert_correct(app: Celery, workflows: Iterable[Workflow], runs: Runs, *, may_repeat: bool) -> None:
    """Fail the test with the smallest workflows that differ from the model."""
    wrong = [
        f"{workflow}\n    {'; '.join(problems)}"
        for workflow in sorted(workflows, key=lambda workflow: (len(workflow.inputs), len(str(workflow))))
        if (problems := [*workflow.problems(app, runs, may_repeat=may_repeat)])
    ]
    if wrong:
        heading = f"{len(wrong)} workflows are wrong with TEST_SEED={SEED}. The smallest:"
        pytest.fail("\n".join([heading, *wrong[:10]]), pytrace=False)
