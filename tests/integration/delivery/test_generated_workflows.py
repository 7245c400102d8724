"""Generated programs on real workers: beside stock Celery, and under kills against a reference model."""

from __future__ import annotations

import contextlib
import json
import os
import random
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from celery import Celery

from clusterkit.ops.remote import session
from tests.support.checks import workflows
from tests.support.clusters import everypool, livecluster
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import WAIT_TIMEOUT, eventually, kill
from tests.support.stock import differences, programs
from tests.support.stock.sidebyside import ExportedKit, Kit, Side, documented

LIVE = everypool.LIVE
pytestmark = [pytest.mark.alone, pytest.mark.filterwarnings("ignore:task_allow_error_cb_on_chord_header")]
#: Workflows that are sent between two kills of a pool process.
BATCH = 20
#: Batches between two kills of a node.
BATCHES_PER_NODE = 5


class Node:
    """A worker that can be killed and started again. All nodes record their runs in ``folder``."""

    def __init__(self, live: LiveCluster, pool: str, folder: Path) -> None:
        (folder / pool).mkdir()
        self._workers = Workers(live, "default", folder / pool, "workflowsapp")
        self._options = ("--pool", pool, "--concurrency", "4", "--hostname", f"default.{pool[0]}@localhost")
        self._runs = folder / "runs"
        self._runs.touch()
        self._start()

    def _start(self) -> None:
        variables = {"CLUSTERKIT_APP": "workflowsapp:app", "RUNS": str(self._runs)}
        self._name = self._workers.launch(ENTRY, *self._options, **variables)

    def wait_until_ready(self) -> None:
        self._workers.wait_until_ready(self._name)

    def kill(self) -> None:
        self._workers.kill(self._name)

    def restart(self) -> None:
        """Kill the node, once it consumes, and start it again."""
        self.wait_until_ready()
        self.kill()
        self._workers.nodes.clear()
        (self._workers.folder / f"{self._name}.log").rename(self._workers.folder / f"{time.time()}.log")
        self._start()

    def kill_process(self, dice: random.Random) -> bool:
        """Kill one of the node's pool processes, unless the node is still starting and would exit."""
        self.wait_until_ready()
        if " succeeded in " not in self._workers.log(self._name):
            return False
        main = psutil.Process(self._workers.nodes[self._name].pid)

        def forks() -> list[psutil.Process]:  # the notifier is a child too
            with contextlib.suppress(psutil.NoSuchProcess):
                return [child for child in main.children() if child.cmdline() == main.cmdline()]
            return []

        kill([dice.choice(eventually(forks, what="a pool process", every=0.05))])
        return True

    def stop(self) -> None:
        self.wait_until_ready()
        self._workers.stop(self._name)
        self._workers.join(self._name)


@pytest.fixture
def app(live: LiveCluster) -> Iterator[Celery]:
    with session.operator_app(live.model) as operator:
        operator.set_current()
        yield operator


@contextlib.contextmanager
def running(live: LiveCluster, pool: str, folder: Path) -> Iterator[Node]:
    node = Node(live, pool, folder)
    try:
        node.wait_until_ready()
        yield node
    finally:
        node.kill()


def wait_for(app: Celery, cases: list[workflows.Workflow], file: Path) -> None:
    """Wait until all ``cases`` match the model, or until none has begun to for `WAIT_TIMEOUT`."""
    while cases:
        deadline, count = time.monotonic() + WAIT_TIMEOUT, len(cases)
        while len(cases) == count:
            if time.monotonic() > deadline:
                return
            time.sleep(0.5)
            runs = workflows.read_runs(file)
            cases = [case for case in cases if any(case.problems(app, runs, may_repeat=True))]


@pytest.mark.parametrize("pool", ["prefork", pytest.param("gevent", marks=pytest.mark.gate)])
def test_three_groups_in_a_row_and_related_workflows(
    live: LiveCluster, app: Celery, pool: str, tmp_path: Path
) -> None:
    cases = [case for name in workflows.WRONG_ON_STOCK for case in workflows.variants(name)]
    with running(live, pool, tmp_path) as node:
        for case in cases:
            case.send(app)
        wait_for(app, cases, tmp_path / "runs")
        eventually(lambda: not live.waiting("default"), what="repeated tasks have run")
        node.stop()
    workflows.assert_correct(app, cases, workflows.read_runs(tmp_path / "runs"), may_repeat=False)


def test_no_generated_workflow_is_stuck_or_wrong_under_kills(
    live: LiveCluster, app: Celery, tmp_path: Path
) -> None:
    cases = workflows.generate(int(os.environ.get("TEST_WORKFLOWS") or 2_000), most_tasks=10)
    dice, file = random.Random(workflows.SEED), tmp_path / "runs"  # noqa: S311 - not for security
    kills: Counter[str] = Counter()
    with running(live, "prefork", tmp_path) as prefork, running(live, "gevent", tmp_path) as gevent:
        nodes = {"prefork node": prefork, "gevent node": gevent}
        for number, start in enumerate(range(0, len(cases), BATCH), start=1):
            for case in cases[start : start + BATCH]:
                case.send(app)
            # The nodes are busy with the latest batch when they are killed.
            earlier = sum(inputs is not None for case in cases[:start] for inputs in case.inputs.values())
            eventually(
                lambda earlier=earlier: file.read_bytes().count(b"\n") >= 0.95 * earlier,  # type: ignore[misc]
                what="the nodes have caught up",
                every=0.05,
            )
            if number % BATCHES_PER_NODE:
                kills["pool process"] += prefork.kill_process(dice)
            else:
                victim = [*nodes][number // BATCHES_PER_NODE % 2]
                nodes[victim].restart()
                kills[victim] += 1
        wait_for(app, cases, file)
        eventually(lambda: not live.waiting("default"), what="repeated tasks have run")
        for node in nodes.values():
            node.stop()
    runs = workflows.read_runs(file)
    repeated = sum(len(runs.get(task, ())) > 1 for case in cases for task in case.inputs)
    print(f"{len(cases)} workflows; killed: {dict(kills)}; {repeated} tasks ran again")  # noqa: T201
    workflows.assert_correct(app, cases, runs, may_repeat=True)
    assert repeated, "no kill interrupted anything"


@pytest.mark.parametrize(
    ("pool", "variant", "count", "side"),
    [
        pytest.param("prefork", "none", 120, Kit, marks=pytest.mark.gate),
        pytest.param("prefork", "all", 40, Kit, marks=pytest.mark.gate),
        pytest.param("gevent", "prerun", 40, ExportedKit, marks=pytest.mark.gate),
        pytest.param("prefork", "none", 1_500, Kit, marks=pytest.mark.long),
        pytest.param("prefork", "prerun", 700, ExportedKit, marks=pytest.mark.long),
        pytest.param("prefork", "all", 500, Kit, marks=pytest.mark.long),
        pytest.param("prefork", "Task.apply_async", 300, Kit, marks=pytest.mark.long),
        pytest.param("gevent", "none", 500, Kit, marks=pytest.mark.long),
        pytest.param("gevent", "all", 500, Kit, marks=pytest.mark.long),
    ],
)
def test_generated_programs_behave_as_on_stock_celery(
    tmp_path: Path, pool: str, variant: str, count: int, side: type[Kit]
) -> None:
    count = int(os.environ.get("TEST_WORKFLOWS") or count)
    seed = f"{workflows.SEED} {pool} {variant}"
    generated = programs.generate(count, seed, has_receivers=variant != "none")
    with (
        livecluster.running(tmp_path, **LIVE) as live,
        contextlib.closing(Side(live, tmp_path / "stock", differences.APP)) as stock,
        contextlib.closing(side(live, tmp_path / "kit", differences.APP)) as kit,
    ):
        live.start()
        differing, stats = differences.compare(stock, kit, generated, pool, variant)
    (tmp_path / "differences.json").write_text(json.dumps(differing, indent=1))
    fast, grouped = (
        stats.get(f"clusterkit_{name}", {}).get("finished") for name in ("fast_path", "group_commit")
    )
    tasks = sum(stats["total"].values())
    print(f"{count} programs; {tasks} tasks, {fast} on the fast path, {grouped} in groups")  # noqa: T201
    if differing:
        texts = {number: json.dumps(generated[number]) for number in differing}
        lines = [
            f"{len(differing)} of {count} programs differ with TEST_SEED={workflows.SEED}. The shortest:"
        ]
        for number in sorted(differing, key=lambda number: len(texts[number]))[:10]:
            lines += [
                f"{number}: {texts[number]:.2000}",
                *(f"  {line:.600}" for line in differing[number][:10]),
            ]
        pytest.fail("\n".join(lines), pytrace=False)
    assert fast or variant == "all", "the programs did not reach the fast path"
    assert grouped or pool != "prefork" or variant not in {"none", "prerun"}, "nor the group commits"


@pytest.mark.gate
def test_each_allowed_difference_is_documented() -> None:
    lines = documented()
    assert [
        item for item in differences.LISTED if not any(line.startswith(item.line) for line in lines)
    ] == []
