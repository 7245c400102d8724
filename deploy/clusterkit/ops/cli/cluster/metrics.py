"""The command ``clusterkit cluster metrics``, which shows the cluster's Prometheus metrics."""

from collections import defaultdict
from pathlib import Path
from typing import Annotated, Final
lazy from collections.abc import Iterator

import typer
lazy from prometheus_client.parser import text_string_to_metric_families
lazy from prometheus_client.samples import Sample
lazy from rich.table import Table

from clusterkit.ops.cli.console import print_json, print_line, print_warnings, stdout
from clusterkit.ops.cli.options import ClusterName, Json, load_deployed
from clusterkit.ops.common.tables import new_table
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
lazy from clusterkit.ops.cli.views import brief
lazy from clusterkit.ops.health import metrics as live
lazy from clusterkit.runtime.monitor.metrics import SOURCES

#: Table title -> (label that identifies a row, column -> metric). Histograms are shown as means.
_TABLES: Final = frozendict(
    {
        "Worker nodes": (
            "node",
            {
                "up": "clusterkit_node_up",
                "consuming": "clusterkit_node_consuming",
                "slots": "clusterkit_worker_slots",
                "busy": "clusterkit_worker_busy_slots",
            },
        ),
        "Tasks": (
            "task",
            {
                "started": "clusterkit_tasks_started_total",
                "done": "clusterkit_tasks_succeeded_total",
                "failed": "clusterkit_tasks_failed_total",
                "retried": "clusterkit_tasks_retried_total",
                "again": "clusterkit_tasks_redelivered_total",
                "waited": "clusterkit_task_wait_seconds",
                "ran": "clusterkit_task_run_seconds",
            },
        ),
        "Queues": (
            "queue",
            {
                "ready": "clusterkit_queue_messages_ready",
                "unacknowledged": "clusterkit_queue_messages_unacknowledged",
                "consumers": "clusterkit_queue_consumers",
            },
        ),
    }
)


def metrics(
    cluster: ClusterName = DEFAULT_CLUSTER,
    text: Annotated[bool, typer.Option("--text", help="Print the Prometheus text format.")] = False,
    out: Annotated[
        Path | None,
        typer.Option(file_okay=False, help="Write Prometheus and Grafana configuration to this folder."),
    ] = None,
    as_json: Json = False,
) -> None:
    """Show the Prometheus metrics of nodes, tasks and queues.

    Task counts are totals since each worker node started, and times are averages. The column `again` counts
    redelivered tasks. Worker nodes write their counts to the result store every 10 s, so the command works
    even while the broker blocks publishers.

    \b
    Examples:
      clusterkit cluster metrics
      clusterkit cluster metrics --text | grep clusterkit_queue
      clusterkit cluster metrics --cluster lab --out /etc/prometheus/clusterkit
    """
    loaded = load_deployed(cluster, containers=True)
    if out:
        print_line(f"wrote {live.export(loaded, out)}")
        return
    found = live.read(loaded, live.login(loaded))
    if text:
        typer.echo(found, nl=False)
        return
    samples = [sample for family in text_string_to_metric_families(found) for sample in family.samples]
    if as_json:
        print_json([{"name": point.name, "labels": point.labels, "value": point.value} for point in samples])
        return
    for table in _tables(samples):
        stdout.print(table)
    for point in samples:
        if point.name == "clusterkit_source_up" and not point.value:
            logs = loaded.log_command("metrics", "flower")
            print_warnings(
                f"no metrics from the {SOURCES[point.labels['source']]}: check the log with `{logs}`"
            )


def _tables(samples: list[Sample]) -> Iterator[Table]:
    for title, (label, columns) in _TABLES.items():
        sums: dict[tuple[str, str], float] = defaultdict(float)
        for point in samples:
            if label in point.labels:
                sums[point.name, point.labels[label]] += point.value
        # Omit tasks that never ran: their counters are exported as 0.
        rows = sorted(
            {
                row
                for (metric, row), value in sums.items()
                if metric.startswith(tuple(columns.values())) and (value or label != "task")
            }
        )
        table = new_table(title, label, *columns, right=tuple(columns), whole=(label,))
        for row in rows:
            table.add_row(row, *(_cell(sums, metric, row) for metric in columns.values()))
        yield table


def _cell(sums: dict[tuple[str, str], float], metric: str, row: str) -> str:
    if metric.endswith("_seconds"):
        count = sums.get((f"{metric}_count", row))
        return brief(sums[f"{metric}_sum", row] / count) if count else ""
    return f"{sums[metric, row]:.0f}" if (metric, row) in sums else ""
