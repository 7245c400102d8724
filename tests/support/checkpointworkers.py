"""Runs workers of `checkpointapp`, and reads what its tasks have recorded."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from harness import WAIT_TIMEOUT, LocalCluster, eventually
from workers import ENTRY, Workers

#: `checkpointapp.ITEMS`. Importing that module would create an app in the test's process.
ITEMS = 10_000


class CheckpointWorkers(Workers):
    """Workers of `checkpointapp`."""

    def __init__(self, cluster: LocalCluster, queue: str, folder: Path) -> None:
        super().__init__(cluster, queue, folder, "checkpointapp")

    def start(self, pool: str) -> str:
        """Start a worker with two slots, and return its name."""
        return self.launch(
            ENTRY,
            *(
                "--pool",
                pool.replace("asyncio", "custom"),
                "--concurrency",
                "2",
                "--prefetch-multiplier",
                "1",
            ),
            CLUSTERKIT_APP="checkpointapp:app",
            CELERY_CUSTOM_WORKER_POOL="clusterkit.runtime._worker.execute.asyncio_pool:TaskPool",
        )

    def records(self, task_id: str) -> list[list[str]]:
        """Return each record of a task: what it did, on which node, and after how many retries."""
        file = self.folder / task_id
        return [line.split() for line in file.read_text().split("\n")[:-1]] if file.exists() else []

    def items(self, task_id: str, node: str = "") -> list[int]:
        return [int(what) for what, where, _ in self.records(task_id) if what.isdigit() and node in where]

    def events(self, task_id: str) -> list[str]:
        return [what for what, *_ in self.records(task_id) if not what.isdigit()]

    def wait_for_item(self, task_id: str, node: str = "") -> None:
        """Wait until the task works on another item."""
        before = len(self.items(task_id, node))
        eventually(lambda: len(self.items(task_id, node)) > before, what=f"{task_id} runs on {node}")

    def wait_for_interruption(self, task_id: str, reason: str) -> None:
        line = f"[{task_id}] is interrupted at a checkpoint: {reason}"
        eventually(lambda: any(line in self.log(node) for node in self.nodes), what=line)

    def release(self, task_id: str) -> None:
        (self.folder / f"go-{task_id}").touch()

    def finish(self, result: Any) -> None:
        """Release a counting task, and assert that it has done everything once, without a retry."""
        self.release(result.id)
        assert result.get(timeout=WAIT_TIMEOUT) == "kept"
        eventually(lambda: "SUCCESS" in self.events(result.id), what="after_return is called")
        assert self.items(result.id) == list(range(ITEMS))
        assert [event for event in self.events(result.id) if event != "run"] == ["first", "SUCCESS"]
        assert {retries for *_, retries in self.records(result.id)} == {"0"}
