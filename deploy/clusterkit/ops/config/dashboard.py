"""The Grafana dashboard, which is the same for all clusters.

`_SECTIONS` lists the panels. `load` renders them in Grafana 10's classic JSON model, which later versions
also import.
"""

import re
from dataclasses import dataclass, field
from typing import Any, Final

from clusterkit.ops.common import resources
from clusterkit.ops.config import alerts, monitoring

_DATASOURCE: Final = {"type": "prometheus", "uid": "${datasource}"}
#: The width of Grafana's grid.
_COLUMNS: Final = 24
_DAY: Final = 86_400
_PER_SECOND, _RATIO = "suffix: /s", "percentunit"
#: Label selectors that apply the dashboard's variables.
_CLUSTER: Final = '{cluster="$cluster"}'
_NODES: Final = '{cluster="$cluster", node=~"$node"}'
_TASKS: Final = '{cluster="$cluster", node=~"$node", task=~"$task"}'
_QUEUES: Final = '{cluster="$cluster", queue=~"$queue", queue!="celery.dead"}'
_FIRING: Final = 'ALERTS{cluster="$cluster", alertname=~"Clusterkit.+", alertstate="firing"'


@dataclass(frozen=True)
class _Panel:
    title: str
    description: str
    queries: dict[str, str]
    """Legend -> PromQL expression."""
    unit: str = "short"
    thresholds: dict[float, str] = field(default_factory=dict)
    """Value -> the colour from that value upwards. Lower values have the colour ``base``."""
    base: str = "green"
    names: dict[int, str] = field(default_factory=dict)
    """Value -> the text to show instead."""
    empty: str = ""
    """The text to show, in green, if it is normal that the queries return nothing."""


def _rate(outcome: str, selector: str = _TASKS) -> str:
    return f"rate(clusterkit_tasks_{outcome}_total{selector}[$__rate_interval])"


def _percentiles(histogram: str) -> dict[str, str]:
    buckets = f"sum by (le) (rate({histogram}_bucket{_TASKS}[$__rate_interval]))"
    return {f"p{percent}": f"histogram_quantile({percent / 100}, {buckets})" for percent in (50, 95)}


_STARTED: Final = f"sum by (task) ({_rate('started')})"

#: (title, Grafana's panel type, panels per line, panels)
_SECTIONS: Final = (
    ("Health", "stat", 1, (
        _Panel(
            "Firing alerts",
            "page: processing has stopped or is about to; act now. ticket: investigate during working hours."
            " The runbook is at the bottom of this dashboard. Requires the alert rules that were exported"
            " with the dashboard.",
            {"{{alertname}} {{queue}}{{node}}{{task}}{{broker}}{{host}}{{source}}":
                f'{_FIRING}, severity="ticket"}} or 2 * {_FIRING}, severity="page"}}'},
            thresholds={1: "orange", 2: "red"}, names={1: "ticket", 2: "page"}, empty="none",
        ),
    )),
    ("Current state", "stat", 8, (
        _Panel(
            "Nodes not consuming",
            "Worker nodes in the inventory that are down or not consuming from all of their queues.",
            {"": f"sum(1 - clusterkit_node_consuming{_CLUSTER})"},
            thresholds={1: "orange"},
        ),
        _Panel(
            "Busy slots",
            "Running tasks as a share of total concurrency. At 100 %, new tasks wait in their queues.",
            {"": f"sum(clusterkit_worker_busy_slots{_CLUSTER}) / sum(clusterkit_worker_slots{_CLUSTER})"},
            unit=_RATIO,
        ),
        _Panel(
            "Waiting tasks",
            "Ready messages in all queues, excluding the dead-letter queue.",
            {"": 'sum(clusterkit_queue_messages_ready{cluster="$cluster", queue!="celery.dead"})'},
        ),
        _Panel(
            "Dead-lettered tasks",
            "Tasks that will not run unless they are retried. To see why: clusterkit failed list --dead.",
            {"": 'sum(clusterkit_queue_messages_ready{cluster="$cluster", queue="celery.dead"})'},
            thresholds={1: "orange"},
        ),
        _Panel(
            "Brokers down",
            "Queues stay available as long as a majority of the brokers is up.",
            {"": f"sum(1 - clusterkit_broker_up{_CLUSTER})"},
            thresholds={1: "orange"},
        ),
        _Panel(
            "Broker alarms",
            "Memory and disk alarms. While any alarm is active, RabbitMQ blocks all publishers.",
            {"": f"sum(clusterkit_broker_alarm{_CLUSTER})"},
            thresholds={1: "red"},
        ),
        _Panel(
            "Scheduler",
            "Whether a scheduler is active, and no periodic task has missed a run. To see which one has:"
            " clusterkit schedule list.",
            {"": f"max(clusterkit_scheduler_up{_CLUSTER})"
                f" * (2 - (max(clusterkit_schedule_missed{_CLUSTER}) or vector(0)))"},
            base="red", thresholds={1: "orange", 2: "green"}, names={0: "none", 1: "missed run", 2: "active"},
        ),
        _Panel(
            "Certificate expiry",
            "Time until the first certificate expires. After that, clients cannot connect to its server.",
            {"": f"clamp_min(min(clusterkit_certificate_expiry_timestamp_seconds{_CLUSTER}) - time(), 0)"},
            unit="s", base="red", empty="no TLS",
            thresholds={
                alerts.CERTIFICATE_DAYS["page"] * _DAY: "orange",
                alerts.CERTIFICATE_DAYS["ticket"] * _DAY: "green",
            },
        ),
    )),
    ("Selected tasks", "timeseries", 3, (
        _Panel(
            "Task outcomes",
            "Tasks per second. A task counts as failed if it raised an exception or exceeded its time limit.",
            {outcome: f"sum({_rate(outcome)})" for outcome in ("succeeded", "failed", "retried")},
            unit=_PER_SECOND,
        ),
        _Panel(
            "Queue wait time",
            "Median and 95th percentile of the time from submission (or ETA) to start. The dashed line is the"
            " threshold of ClusterkitTasksWaitLong, which applies per task name to queues with the default"
            " profile.",
            _percentiles("clusterkit_task_wait_seconds"),
            unit="s", thresholds={alerts.LONG_WAIT: "orange"},
        ),
        _Panel(
            "Run time",
            "Median and 95th percentile of the run time of successful tasks.",
            _percentiles("clusterkit_task_run_seconds"),
            unit="s",
        ),
        _Panel(
            "Tasks started, by name", "Tasks started per second.", {"{{task}}": _STARTED}, unit=_PER_SECOND
        ),
        _Panel(
            "Failure ratio",
            "Failed tasks as a share of started tasks, by name. The dashed line is the threshold of"
            " ClusterkitTasksFail.",
            {"{{task}}": f"sum by (task) ({_rate('failed')}) / {_STARTED}"},
            unit=_RATIO, thresholds={alerts.FAILURE_RATIO: "orange"},
        ),
        _Panel(
            "Retry and redelivery ratio",
            "Retries and redeliveries (after the loss of a process, worker node or connection) as a share of"
            " started tasks. The dashed line is the threshold of ClusterkitTasksRunAgain.",
            {"{{task}}": f"sum by (task) ({_rate('retried')} + {_rate('redelivered')}) / {_STARTED}"},
            unit=_RATIO, thresholds={alerts.RETRY_RATIO: "orange"},
        ),
    )),
    ("Selected queues", "timeseries", 4, (
        _Panel(
            "Ready messages",
            "Tasks waiting in the queue.",
            {"{{queue}}": f"clusterkit_queue_messages_ready{_QUEUES}"},
        ),
        _Panel(
            "Unacknowledged messages",
            "Tasks that worker nodes have prefetched or are running.",
            {"{{queue}}": f"clusterkit_queue_messages_unacknowledged{_QUEUES}"},
        ),
        _Panel(
            "Consumers",
            "Worker nodes consuming from the queue. With none, tasks wait until one connects.",
            {"{{queue}}": f"clusterkit_queue_consumers{_QUEUES}"},
        ),
        _Panel(
            "Newly dead-lettered tasks",
            "Tasks that will not run unless they are retried, by queue and RabbitMQ's dead-letter reason.",
            {"{{queue}} {{reason}}":
                "sum by (queue, reason)"
                f" (increase(clusterkit_dead_letters_total{_QUEUES}[$__rate_interval])) > 0"},
            empty="none",
        ),
    )),
    ("Selected worker nodes", "timeseries", 3, (
        _Panel(
            "Busy slots",
            "Running tasks as a share of the node's concurrency.",
            {"{{node}}":
                f"sum by (node) (clusterkit_worker_busy_slots{_NODES})"
                f" / sum by (node) (clusterkit_worker_slots{_NODES})"},
            unit=_RATIO,
        ),
        _Panel(
            "Tasks started, by node",
            "Tasks started per second.",
            {"{{node}}": f"sum by (node) ({_rate('started', _NODES)})"},
            unit=_PER_SECOND,
        ),
        _Panel(
            "Releases",
            "Number of workers running each release of the app. The total is higher during a rolling"
            " release.",
            {"{{release}}": f"count by (release) (clusterkit_worker_info{_NODES})"},
        ),
    )),
    ("Hosts and servers", "timeseries", 4, (
        _Panel(
            "Disk usage",
            "The fullest disk of each worker host.",
            {"{{host}}":
                f"1 - clusterkit_host_disk_free_bytes{_CLUSTER} / clusterkit_host_disk_size_bytes{_CLUSTER}"},
            unit=_RATIO,
        ),
        _Panel(
            "Memory usage",
            "Memory in use on each worker host.",
            {"{{host}}":
                f"1 - clusterkit_host_memory_available_bytes{_CLUSTER}"
                f" / clusterkit_host_memory_size_bytes{_CLUSTER}"},
            unit=_RATIO,
        ),
        _Panel(
            "Load per core",
            "Load average divided by the number of cores. Above 1, processes wait for CPU.",
            {"{{host}}": f"clusterkit_host_load{_CLUSTER}"},
        ),
        _Panel(
            "Broker and result store memory",
            "Memory in use as a share of the limit. At 100 %, a broker blocks publishers and the result store"
            " rejects writes. The dashed line is the threshold of ClusterkitStoreNearlyFull.",
            {
                legend: f"clusterkit_{server}_memory_bytes{_CLUSTER}"
                f" / clusterkit_{server}_memory_limit_bytes{_CLUSTER}"
                for legend, server in (("{{broker}}", "broker"), ("result store", "store"))
            },
            unit=_RATIO, thresholds={alerts.STORE_FULL: "red"},
        ),
    )),
)  # fmt: skip


def load() -> dict[str, Any]:
    """Return the Grafana dashboard, with the alert runbook copied into a text panel."""
    panels: list[dict[str, Any]] = []

    def add(panel: dict[str, Any], height: int, column: int = 0, per_line: int = 1) -> None:
        last = panels[-1]["gridPos"] if panels else {"y": 0, "h": 0}
        top, width = last["y"] + (0 if column else last["h"]), _COLUMNS // per_line
        position = {"x": column * width, "y": top, "w": width, "h": height}
        panels.append({"id": len(panels) + 1, **panel, "gridPos": position})

    for title, kind, per_line, members in _SECTIONS:
        add(_row(title), 1)
        for index, panel in enumerate(members):
            add(_rendered(panel, kind), 4 if kind == "stat" else 8, index % per_line, per_line)
    page = (resources.KIT / alerts.PAGE).read_text(encoding="utf-8")
    # Relative links would be broken in Grafana, so only their text is kept.
    runbook = re.sub(r"\[([^]]+)]\([^)]+\)", r"\1", page[page.index("\n## ") :])
    add(_row("Alert runbook"), 1)
    add({"type": "text", "options": {"mode": "markdown", "content": runbook}}, 20)
    return {
        "uid": "clusterkit",
        "title": "Celery clusters",
        "tags": ["celery"],
        "schemaVersion": 38,
        "editable": True,
        "graphTooltip": 1,
        "refresh": monitoring.SCRAPE,
        "time": {"from": "now-6h", "to": "now"},
        "templating": {"list": _variables()},
        "panels": panels,
    }


def _row(title: str) -> dict[str, Any]:
    return {"type": "row", "title": title, "collapsed": False, "panels": []}


def _rendered(panel: _Panel, kind: str) -> dict[str, Any]:
    is_stat = kind == "stat"
    empty = {"text": panel.empty or "no data", "color": "green" if panel.empty else "gray"}
    steps = [{"value": value, "color": color} for value, color in panel.thresholds.items()]
    defaults: dict[str, Any] = {
        "unit": panel.unit,
        "noValue": empty["text"],
        "mappings": [
            {"type": "value", "options": {str(value): {"text": text} for value, text in panel.names.items()}},
            {"type": "special", "options": {"match": "null+nan", "result": empty}},
        ],
        "thresholds": {"mode": "absolute", "steps": [{"value": None, "color": panel.base}, *steps]},
        "color": {"mode": "thresholds" if is_stat else "palette-classic"},
    }
    if is_stat:
        options = {
            "reduceOptions": {"calcs": ["lastNotNull"], "fields": "", "values": False},
            "colorMode": "background",
            "graphMode": "none",
            "textMode": "value_and_name" if any(panel.queries) else "value",
        }
    else:
        line = {"mode": "dashed" if steps else "off"}
        defaults |= {"min": 0, "custom": {"fillOpacity": 10, "thresholdsStyle": line}}
        options = {
            "legend": {"displayMode": "list", "placement": "bottom", "showLegend": True, "calcs": []},
            "tooltip": {"mode": "multi", "sort": "desc"},
        }
    query = {"datasource": _DATASOURCE, "interval": monitoring.SCRAPE, "instant": is_stat}
    return {
        "type": kind,
        "title": panel.title,
        "description": panel.description,
        "datasource": _DATASOURCE,
        "fieldConfig": {"defaults": defaults, "overrides": []},
        "options": options,
        "targets": [
            {"refId": chr(ord("A") + index), "expr": expr, "legendFormat": legend, **query}
            | {"range": not is_stat}
            for index, (legend, expr) in enumerate(panel.queries.items())
        ],
    }


def _variables() -> list[dict[str, Any]]:
    common = {"hide": 0, "options": [], "current": {}, "regex": "", "skipUrlSync": False}
    variable = {**common, "type": "query", "datasource": _DATASOURCE, "refresh": 2, "sort": 1}
    everything = {"text": ["All"], "value": ["$__all"]}
    many = {**variable, "current": everything, "multi": True, "includeAll": True, "allValue": ".+"}
    series = {
        "queue": 'clusterkit_queue_messages_ready{cluster="$cluster", queue!="celery.dead"}',
        "node": f"clusterkit_node_up{_CLUSTER}",
        "task": f"clusterkit_tasks_started_total{_NODES}",
    }
    return [
        {"name": "datasource", "label": "Prometheus", "type": "datasource", "query": "prometheus", **common},
        {"name": "cluster", "query": "label_values(clusterkit_source_up, cluster)", **variable},
        *({"name": name, "query": f"label_values({of}, {name})", **many} for name, of in series.items()),
    ]
