"""The example of docs/howto/tasks.md skips no item when its worker is replaced, and then killed."""

from __future__ import annotations

import shutil
from contextlib import closing
from pathlib import Path

import pytest
from celery import Celery, chord

from clusterkit.runtime import client
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import ROOT, WAIT_TIMEOUT, eventually
from tests.support.servers import resultstore

TASK = "tasks.compute.count_primes_below"
ITEMS = 200
PRIMES = 46
#: The items during which the worker is replaced, and killed.
STOP_AT = 55
KILL_AT = 125
#: Only the batch of the killed worker starts again.
EXPECTED = [*range(KILL_AT + 1), *range(120, ITEMS)]


class Example:
    """The example's source in ``folder``, and its record of the items."""

    def __init__(self, folder: Path) -> None:
        self.source = folder / "source"
        self.runs = folder / "runs"
        package = self.source / "tasks"
        package.mkdir(parents=True)
        for name in ("__init__.py", "checks.py", "compute.py"):
            shutil.copy(ROOT / "tasks" / "tasks" / name, package)
        shutil.copy(ROOT / "tests/apps/modules/longtaskapp.py", package / "app.py")
        (self.source / "requirements.txt").write_text("celery\npydantic\n")
        for suffix in ("", f".hold-{STOP_AT}", f".hold-{KILL_AT}"):
            self.runs.with_suffix(suffix).touch()

    def items(self) -> list[int]:
        return [int(word) for word in self.runs.read_text().split()[::2]]

    def node_at(self, item: int) -> int:
        """Wait until the task is held at ``item``, and return the process id of its node."""
        eventually(lambda: item in self.items(), what=f"the task reaches item {item}")
        return int(self.runs.read_text().split()[-1])

    def allow(self, item: int) -> None:
        self.runs.with_suffix(f".hold-{item}").unlink()

    def stop_and_kill(self, workers: Workers, app: str, **variables: str) -> None:
        """Stop a first worker and kill a second. Leave a third one held at `KILL_AT`."""

        def launch() -> str:
            return workers.launch(app, "--concurrency", "1", PYTHONPATH=str(self.source), **variables)

        first = launch()
        self.node_at(STOP_AT)
        workers.stop(first)
        eventually(lambda: "Warm shutdown" in workers.log(first), what="the worker is stopping")
        self.allow(STOP_AT)
        workers.join(first)
        second = launch()
        self.node_at(KILL_AT)
        workers.kill(second)
        launch()


@pytest.mark.gate
def test_a_task_in_batches_repeats_only_the_batch_of_a_killed_worker(
    live: LiveCluster, tmp_path: Path
) -> None:
    example = Example(tmp_path)
    app = live.producer()
    count = app.signature(TASK, [ITEMS], queue="default")
    result = count.freeze()
    body = chord([count, app.signature(TASK, [0], queue="default")], app=app)(
        app.signature("celery.accumulate", kwargs={"index": 0}, queue="default")
    )
    progress = []

    def on_progress(done: int, total: int) -> None:
        progress.append((done, total))

    with closing(Workers(live, "default", tmp_path)) as workers:
        example.stop_and_kill(workers, ENTRY, CLUSTERKIT_APP="tasks.app:app")
        assert (result.state, result.info) == ("PROGRESS", {"current": 120, "total": ITEMS})
        example.allow(KILL_AT)
        assert client.wait(result, timeout=WAIT_TIMEOUT, on_progress=on_progress)["primes"] == PRIMES
        assert [member["primes"] for member in body.get(timeout=WAIT_TIMEOUT)] == [PRIMES, 0]
    assert example.items() == EXPECTED
    assert (190, ITEMS) in progress


@pytest.mark.long
def test_the_example_skips_no_item_on_stock_celery(live: LiveCluster, tmp_path: Path) -> None:
    example = Example(tmp_path)
    with (
        resultstore.running(tmp_path, replicated=False) as store,
        closing(Workers(live, "default", tmp_path)) as workers,
    ):
        store.admin(store.addresses[0]).execute_command(
            "ACL SETUSER", "stock", "on", ">stock", "~*", "&*", "+@all"
        )
        url = f"redis://stock:stock@{store.addresses[0]}:{store.port}"
        with Celery(broker=url, backend=url, set_as_current=False) as app:
            result = app.send_task(TASK, [ITEMS], queue="default")
            example.stop_and_kill(workers, "tasks.app:app", STOCK_URL=url)
            example.allow(KILL_AT)
            assert result.get(timeout=WAIT_TIMEOUT)["primes"] == PRIMES
    assert set(example.items()) == set(range(ITEMS))
