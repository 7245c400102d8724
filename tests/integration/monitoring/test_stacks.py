"""`task list`, `task stack`, and what a hard time limit or a killed process records, on real workers.

The workers have the narrow permissions of an external node.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import re
import signal
import uuid
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import psutil
import pytest
from celery import Celery
from rich.console import Console
from typer.testing import CliRunner

from clusterkit.ops.cli import main
from clusterkit.ops.remote import logs, session
from clusterkit.ops.remote.outcomes import Outcome
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.contract import counters
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.headers import FAILURE
from clusterkit.runtime.core.store import node_reports
from clusterkit.runtime.errors import BadInputError, ClusterkitError, ClusterUnreachableError
from clusterkit.runtime.monitor.queues import running
from tests.support.clients import browser
from tests.support.clusters import everypool
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import WAIT_TIMEOUT, eventually, suspended

pytestmark = pytest.mark.live_services("flower")
QUEUE = "away"
LIVE = {
    "queues": {name: {} for name in ("default", "cpu", "io", QUEUE)},
    "worker_nodes": [*everypool.LIVE["worker_nodes"], {"name": QUEUE, "queues": [QUEUE], "external": True}],
}
#: Pool -> its tasks that stay on one line.
TASKS = {
    "prefork": ("deadlock", "wait_in_c", "async_deadlock"),
    "threads": ("deadlock", "wait_in_c"),
    "gevent": ("deadlock",),
    "eventlet": ("deadlock",),
    "asyncio": ("async_deadlock",),
    "solo": ("deadlock",),
}
#: Pool -> the tasks on which it enforces a hard time limit.
LIMITED = {
    "prefork": ("deadlock", "hold_gil", "async_deadlock"),
    "gevent": ("deadlock",),
    "asyncio": ("async_deadlock",),
}


def marker(task: str) -> str:
    """Return the comment on the line where ``task`` stays, or what replaces an unreadable stack."""
    if task == "hold_gil":
        return "  unknown"
    return "# poll" if task == "wait_in_c" else f"# {task}"


@dataclass
class Node:
    """One worker, and the ledger of the tasks that it was sent."""

    pool: str
    name: str
    workers: Workers
    app: Celery
    operator: Celery
    store: Any

    def runs(self) -> Counter[str]:
        return Counter((self.workers.folder / "runs").read_text().split())

    def start(self, task: str, *args: Any, **options: Any) -> str:
        task_id = str(uuid.uuid4())
        os.mkfifo(self.workers.folder / f"{task_id}.gate")
        self.app.send_task(task, args, task_id=task_id, queue=QUEUE, **options)
        eventually(lambda: self.runs()[task_id], what=f"{task} has started")
        return task_id

    def finish(self, task_id: str) -> None:
        """Release a task, and assert that its only run succeeds."""
        (self.workers.folder / f"{task_id}.released").touch()
        with (self.workers.folder / f"{task_id}.gate").open("r+b", 0) as gate:
            gate.write(b".")
            assert self.app.AsyncResult(task_id).get(timeout=WAIT_TIMEOUT) == "done"
        assert self.runs()[task_id] == 1

    def stack(self, task_id: str, line: str = "", seconds: float = 0) -> dict[str, Any]:
        """Wait until the task's stack has a line that ends with ``line``."""

        def attempt() -> dict[str, Any] | None:
            try:
                found = running.stack(self.operator, self.store, task_id, seconds)
            except ClusterkitError as error:  # the node may not know yet that the task has started
                print(error)  # noqa: T201 - pytest shows it for a failure
                return None
            return found if any(frame["source"].endswith(line) for frame in found["stack"]) else None

        return dict(eventually(attempt, what=f"the stack has the line {line}", within=WAIT_TIMEOUT))

    def command(self, *words: str) -> str:
        """Return the output of `clusterkit task WORDS`."""
        arguments = ["task", *words, "--cluster", str(self.workers.cluster.directory)]
        done = CliRunner().invoke(main.app, arguments, env={"COLUMNS": "200"}, catch_exceptions=False)
        assert done.exit_code == 0, done.output
        return done.stdout

    def detail(self, task_id: str) -> str:
        """Wait for the explanation of the first attempt, and return what `task show` prints."""

        def attempts() -> list[dict[str, Any]]:
            return list(json.loads(self.command("show", task_id, "--json"))["attempts"])

        eventually(lambda: any(attempt["detail"] for attempt in attempts()), what="it is recorded", every=0.5)
        return self.command("show", task_id[:13])


@pytest.fixture(autouse=True)
def _tidy(node: Node, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Wait longer for replies, and release the tasks of a test that has failed."""
    monkeypatch.setattr(running, "TIMEOUT", WAIT_TIMEOUT)
    yield
    for gate in node.workers.folder.glob("*.gate"):
        gate.with_suffix(".released").touch()
        with gate.open("r+b", 0) as fifo:
            fifo.write(b".")


@pytest.fixture(scope="module")
def node(
    request: pytest.FixtureRequest,
    cluster: LiveCluster,
    app: Celery,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Node]:
    pool = request.param
    options = "--pool", pool.replace("asyncio", "custom"), "--concurrency=3"
    custom = {"CELERY_CUSTOM_WORKER_POOL": "clusterkit.runtime.worker.execute.asyncio_pool:TaskPool"}
    variables = {"CLUSTERKIT_APP": "stuckapp:app", **(custom if pool == "asyncio" else {})}
    with session.store(cluster.model) as store:
        with contextlib.closing(
            Workers(cluster, QUEUE, tmp_path_factory.mktemp(pool), "stuckapp")
        ) as workers:
            workers.file = replace(cluster.file(f"node-{QUEUE}"), traces="")
            name = workers.launch(ENTRY, *options, **variables)
            workers.wait_until_ready(name)
            eventually(lambda: name in node_reports.read(store), what="the node has reported")
            yield Node(pool, name, workers, app, session.operator_app(cluster.model), store)
        store.delete(counters.PREFIX + name)


def on(*pools: str) -> pytest.MarkDecorator:
    """Run a test with a worker of each of these pools."""
    return pytest.mark.parametrize("node", pools, indirect=True)


@on(*TASKS)
def test_finds_the_line_of_a_stuck_or_busy_task_without_disturbing_it(node: Node) -> None:
    for task in TASKS[node.pool]:
        task_id = node.start(task, *["s3cret"] * task.endswith("deadlock"))
        for _ in range(3):
            found = node.stack(task_id[:13], marker(task))
        assert (found["id"], found["name"], found["node"]) == (task_id, task, node.name)
        assert not found["notes"]
        assert "s3cret" not in json.dumps(found)
        assert found["stack"][0]["name"] == task
        node.finish(task_id)
    task = "async_spin" if node.pool == "asyncio" else "spin"
    busiest = node.stack(task_id := node.start(task), marker(task), seconds=1)["busiest"][0]
    assert (Path(busiest["file"]).name, busiest["source"].endswith(marker(task))) == ("stuckapp.py", True)
    node.finish(task_id)
    if node.pool in {"gevent", "asyncio"}:  # here, so that the pool's worker starts only once
        check_hard_time_limits(node)


@on("prefork", "threads")
def test_tells_two_runs_with_one_id_apart(node: Node) -> None:
    node.stack(task_id := node.start("deadlock"), "# deadlock")
    node.app.send_task("wait_in_c", task_id=task_id, queue=QUEUE)

    def runs() -> list[dict[str, Any]]:
        return list(running.read(node.operator, node.store, task_id)["tasks"])

    eventually(lambda: node.runs()[task_id] == len(runs()) == 2, what="both runs have started")
    outermost = [running._sample(node.operator, run, 0)["frames"][0]["name"] for run in runs()]
    assert outermost == ["deadlock", "wait_in_c"]
    found = node.stack(task_id)
    assert found["name"] == found["stack"][0]["name"] == "deadlock"
    (note,) = found["notes"]
    assert re.sub(r"\d+ s", "N s", note) == (
        f"Another run has the same ID: wait_in_c has run for N s on {node.name}."
    )

    older, _ = runs()
    (node.workers.folder / f"{task_id}.released").touch()
    eventually(lambda: len(runs()) == 1, what="the older run has finished")
    assert running._sample(node.operator, older, 0).get("error") == "the task has just finished"
    found = node.stack(task_id, "# poll")
    assert (found["name"], found["notes"]) == ("wait_in_c", [])
    (node.workers.folder / f"{task_id}.gate").write_bytes(b".")
    eventually(lambda: not runs(), what="the newer run has finished")


@on("prefork")
def test_records_the_stack_at_a_hard_time_limit(node: Node) -> None:
    check_hard_time_limits(node)


def check_hard_time_limits(node: Node) -> None:
    tasks = {node.start(task, time_limit=3): task for task in LIMITED[node.pool]}
    kept = {
        message.headers["id"]: message.headers[FAILURE]
        for message in node.workers.cluster.take(FAILED, len(tasks))
    }
    for task_id, task in tasks.items():
        assert kept[task_id]["kind"] == "TimeLimitExceeded"
        assert marker(task) in kept[task_id]["traceback"]
        assert marker(task) in node.detail(task_id)
        assert f"[{task_id}]: Stack at the hard time limit" in node.workers.log(node.name)


@on("prefork")
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_records_the_signal_and_last_memory_size_of_a_killed_process(
    node: Node, number: signal.Signals
) -> None:
    task_id = node.start("leak")

    def memory() -> int:
        return sum(task["memory"] or 0 for task in running.read(node.operator, node.store, task_id)["tasks"])

    eventually(lambda: memory() > 200 * 1024, what="the list shows the task's memory", every=0.5)
    os.kill(pid := int((node.workers.folder / "pid").read_text()), number)
    assert node.app.AsyncResult(task_id).get(timeout=WAIT_TIMEOUT) == "done"
    expected = rf"Pool process {pid} was killed by {number.name}\. Its last memory size was [2-4]\d\d MiB\."
    assert re.search(expected, node.detail(task_id))


@on("prefork")
def test_the_commands_list_the_longest_task_first_and_write_samples(node: Node, tmp_path: Path) -> None:
    first = node.start("deadlock")
    node.stack(first, "# deadlock", seconds=1)
    node.stack(second := node.start("wait_in_c"), "# poll")
    assert node.command("list").index(f"{first[:13]} ") < node.command("list").index(f"{second[:13]} ")
    assert re.search(r'stuckapp.py", line \d+, in deadlock\n +lock.acquire', node.command("stack", first[:8]))
    printed = node.command("stack", first, "--seconds", "1", "--out", str(tmp_path / "samples.json"))
    assert re.search(r"% +stuckapp.py:\d+ in deadlock", printed)
    written = json.loads((tmp_path / "samples.json").read_text())
    (profile,) = written["profiles"]
    assert len(profile["samples"]) == len(profile["weights"])
    assert written["shared"]["frames"][profile["samples"][0][0]]["name"].startswith("deadlock:")
    node.finish(first)
    node.finish(second)
    eventually(lambda: "no running tasks" in node.command("list"), what="both have finished", every=0.5)
    with pytest.raises(BadInputError, match="is not running"):
        node.command("stack", first)


@on("prefork")
def test_the_logs_of_a_task_end_with_its_recorded_state(node: Node, cluster: LiveCluster) -> None:
    def printed(task_id: str) -> str:
        console = Console(file=(file := io.StringIO()))
        logs.show_task(
            cluster.model, task_id, "", entries=1, console=console, fetch=lambda *_: Outcome({}, [])
        )
        return file.getvalue()

    assert printed(str(uuid.uuid4())).startswith("task state: UNKNOWN. No sender or worker has reported")
    task_id = node.start("deadlock")
    eventually(lambda: "task state: RUNNING since 20" in printed(task_id[:13]), what="it runs", every=0.5)
    node.finish(task_id)
    eventually(lambda: "task state: SUCCEEDED since 20" in printed(task_id), what="it has ended", every=0.5)


@on("prefork")
def test_says_what_it_cannot_see(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    task_id = node.start("hold_gil")

    def names_the_gil() -> bool:
        try:
            node.command("stack", task_id)
        except ClusterkitError as error:  # at first, the node may not know that the task has started
            return isinstance(error, ClusterUnreachableError) and "C code may hold the GIL" in str(error)
        return False

    eventually(names_the_gil, what="the command says why it has no stack")
    main_process = psutil.Process(node.workers.nodes[node.name].pid)
    monkeypatch.setattr(running, "TIMEOUT", 0.5)
    with suspended([main_process]):
        assert "some may be running" in node.command("list")
        with pytest.raises(ClusterUnreachableError, match=f"{node.name} does not answer"):
            node.command("stack", task_id)
    node.finish(task_id)


@on("prefork")
def test_only_the_administrators_task_page_leads_to_the_stack(
    node: Node, cluster: LiveCluster, tmp_path: Path
) -> None:
    cluster.start("flower")
    login = (
        f"http://127.0.0.1:{cluster.model.ports.flower}",
        "admin",
        secrets.of(cluster.model).flower["admin"],
    )
    task_id = node.start("deadlock")
    with browser.opened(*login) as page, browser.viewer(cluster) as viewer:

        def shows(path: str, text: str) -> None:
            eventually(lambda: page.goto(path) and page.get_by_text(text).count(), what=text, every=0.5)

        shows(f"/task/{task_id}", "Show stack")
        shows(str(page.get_by_role("link", name="Show stack").get_attribute("href")), "# deadlock")
        shows(str(page.get_by_role("link", name="Sample for").get_attribute("href")), "Own time")
        browser.check_layout(page, "stack")
        with page.expect_download() as download:
            page.get_by_role("link", name="speedscope").click()
        assert json.loads(download.value.path().read_text())["profiles"][0]["type"] == "sampled"
        assert "Show stack" not in viewer.get(f"task/{task_id}").raise_for_status().text
        assert viewer.get(f"stack/{task_id}").status_code == 403
    node.finish(task_id)


@pytest.mark.long
@on("prefork", "gevent")
def test_no_task_fails_during_80_calls(node: Node) -> None:
    """Short tasks pass through the node's other slots meanwhile."""
    plan: dict[tuple[Any, ...], int] = {("spin",): 8}
    if node.pool == "prefork":
        plan |= {("churn", 0): 15, ("churn", 4): 15}
    rest = TASKS[node.pool]
    plan |= {(task,): (80 - sum(plan.values())) // len(rest) for task in rest}
    results, earlier = [], len(node.workers.log(node.name))
    for call, count in plan.items():
        node.stack(task_id := node.start(*call))
        for _ in range(count):
            results.append(node.app.send_task("short", queue=QUEUE))
            if call[0] == "churn":  # on a busy machine, it holds the GIL for longer than a command waits
                node.stack(task_id)
            else:
                assert running.stack(node.operator, node.store, task_id)["stack"]
        node.finish(task_id)
    assert [result.get(timeout=WAIT_TIMEOUT) for result in results] == ["done"] * 80
    runs = node.runs()
    assert {runs[result.id] for result in results} == {1}
    assert not re.search("ERROR|CRITICAL|Traceback", node.workers.log(node.name)[earlier:])
