"""Read the execution records and results of a drill's tasks from the result store."""

import json
from dataclasses import dataclass, replace
from typing import Any, Final
lazy from collections.abc import Iterable
lazy from pathlib import Path

from clusterkit.runtime.contract import stored_results
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.core.builtin import drill
from clusterkit.runtime.core.store.connection import store_client

#: Seconds that a query waits for a failover of the store.
_TIMEOUT: Final = 60.0
#: Records or results per query.
_SLICE: Final = 2_000


@dataclass(frozen=True)
class Execution:
    """One run of a task, timed by its worker's clock. ``end`` is None if the run has not finished."""

    number: int
    task: str
    start: float
    end: float | None = None


def collect(records: Iterable[dict[str, Any]]) -> list[Execution]:
    """Combine the start and end record of each task run into an `Execution`; sort them by start time."""
    executions: dict[str, Execution] = {}
    for record in records:
        known = executions.get(record["run"])
        if record["what"] == "end" and known:
            executions[record["run"]] = replace(known, end=record["at"])
            continue
        # A failover may lose a start record, but not an end record.
        end = record["at"] if record["what"] == "end" else (known.end if known else None)
        executions[record["run"]] = Execution(record["number"], record["task"], record["at"], end)
    return sorted(executions.values(), key=lambda execution: execution.start)


class Store:
    """Reads a drill's data from the result store, with the credentials of the `operator` account."""

    def __init__(self, operator_file: Path, drill_id: str) -> None:
        self._client = store_client(ClusterFile.load(operator_file), retry_for=_TIMEOUT)
        self._drill = drill_id
        self._records: list[dict[str, Any]] = []

    def executions(self) -> list[Execution]:
        """Return all task runs recorded so far. Records that an earlier call fetched are cached."""
        name = drill.key(self._drill)
        if self._client.llen(name) < len(self._records):
            self._records = []  # a new master lacks the last records, so reread all
        while records := self._client.lrange(name, len(self._records), len(self._records) + _SLICE - 1):
            self._records += [json.loads(record) for record in records]
        return collect(self._records)

    def results(self, tasks: list[str]) -> dict[str, dict[str, Any]]:
        """Return the stored Celery result of each task id in ``tasks``, omitting ids that have no result."""
        metas: dict[str, dict[str, Any]] = {}
        for at in range(0, len(tasks), _SLICE):
            part = tasks[at : at + _SLICE]
            answers = self._client.mget([f"celery-task-meta-{task}" for task in part])
            metas |= {
                task: stored_results.decode(answer)
                for task, answer in zip(part, answers, strict=True)
                if answer is not None
            }
        return metas
