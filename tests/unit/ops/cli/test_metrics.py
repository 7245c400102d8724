"""The table of `clusterkit cluster metrics`."""

from __future__ import annotations

import io

from prometheus_client.samples import Sample
from rich.console import Console

from clusterkit.ops.cli.cluster import metrics


def test_task_row_fits_80_columns() -> None:
    task = {"task": "tasks.compute.fibonacci"}
    times = {
        "wait_seconds_count": 3,
        "wait_seconds_sum": 0.2886,
        "run_seconds_count": 3,
        "run_seconds_sum": 28.86,
    }
    samples = [
        Sample("clusterkit_tasks_retried_total", task, 12),
        *(Sample(f"clusterkit_task_{name}", task, value) for name, value in times.items()),
    ]
    file = io.StringIO()
    for table in metrics._tables(samples):
        Console(file=file, width=80).print(table)
    (line,) = (line for line in file.getvalue().splitlines() if "fibonacci" in line)
    assert line.split() == ["tasks.compute.fibonacci", "12", "96", "ms", "9.62", "s"]
