"""A dashboard for Grafana: is a cluster well, and if not, where is it stuck.

It is the same for all clusters. Who looks at it chooses one, and in it queues, worker nodes and tasks.
Colours change, and lines are drawn, where alerts begin (`plan.alerts`).
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from pathlib import Path
from string import ascii_uppercase
from typing import Any, Final

from clusterkit.ops.config import alerts
from clusterkit.runtime._config.x_death import DEAD_LETTERS

#: Columns of Grafana's grid.
_COLUMNS: Final = 24
_SOURCE: Final = {"type": "prometheus", "uid": "${datasource}"}
_COLOURS: Final[dict[alerts.Severity, str]] = {"ticket": "orange", "page": "red"}
_DAY: Final = 86400
_UNKNOWN: Final = "no data"


@dataclass(frozen=True)
class Panel:
    """Figures of now, or how they changed."""

    title: str
    says: str
    """What is seen, for who does not know the metrics."""
    queries: dict[str, str]
    """Legend -> PromQL without the cluster, which `dashboard` puts in."""
    unit: str = "short"
    """By Grafana's name."""
    colours: dict[float | None, str] = field(default_factory=dict)
    """From which value on -> colour; None: from the lowest, which is green if nothing is said."""
    words: dict[int, str] = field(default_factory=dict)
    """Value -> what is shown for it."""
    nothing: str = _UNKNOWN
    """What is shown when there are no figures, if that is well."""


_FIRING: Final = 'ALERTS{{cluster="$cluster", alertname=~"Clusterkit.+", alertstate="firing", severity="{}"}}'
_ALERTS: Final = Panel(
    "Alerts that fire",
    "page: work stands still, or soon will. ticket: look in working hours. What each means is at the end."
    " Prometheus has to read the rules that were written beside this dashboard.",
    {
        "{{alertname}} {{queue}}{{node}}{{task}}{{broker}}{{host}}{{source}}": (
            f"{_FIRING.format('ticket')} or 2 * {_FIRING.format('page')}"
        )
    },
    colours={1: _COLOURS["ticket"], 2: _COLOURS["page"]},
    words={1: "ticket", 2: "page"},
    nothing="none",
)
_NOW: Final = (
    Panel(
        "Nodes that take no tasks",
        "Worker nodes of the inventory that do not run, or do not take tasks from all of their queues.",
        {"": "sum(1 - clusterkit_node_consuming)"},
        colours={1: _COLOURS["ticket"]},
    ),
    Panel(
        "Busy slots",
        "Share of the tasks that can run at once. At 100 %, others wait.",
        {"": "sum(clusterkit_worker_busy_slots) / sum(clusterkit_worker_slots)"},
        "percentunit",
    ),
    Panel(
        "Tasks that wait",
        "In all queues, without dead letters.",
        {"": f'sum(clusterkit_queue_messages_ready{{queue!="{DEAD_LETTERS}"}})'},
    ),
    Panel(
        "Dead letters",
        "Tasks that will not run unless somebody replays them: make dlq-list says why.",
        {"": f'sum(clusterkit_queue_messages_ready{{queue="{DEAD_LETTERS}"}})'},
        colours={1: _COLOURS["ticket"]},
    ),
    Panel(
        "Brokers down",
        "The others do their work. With half of them away, no queue takes tasks.",
        {"": "sum(1 - clusterkit_broker_up)"},
        colours={1: _COLOURS["ticket"]},
    ),
    Panel(
        "Brokers' alarms",
        "A broker has too little memory or disk. Nobody can submit tasks then.",
        {"": "sum(clusterkit_broker_alarm)"},
        colours={1: _COLOURS["page"]},
    ),
    Panel(
        "Scheduler",
        "Without one, tasks that are due are not sent.",
        {"": "clusterkit_scheduler_up"},
        colours={None: _COLOURS["page"], 1: "green"},
        words={0: "none", 1: "runs"},
    ),
    Panel(
        "Certificates end in",
        "The first of them. When it has ended, nobody can connect to its server.",
        {"": "clamp_min(min(clusterkit_certificate_expiry_timestamp_seconds) - time(), 0)"},
        "s",
        colours={
            None: _COLOURS["page"],
            alerts.CERTIFICATE_DAYS["page"] * _DAY: _COLOURS["ticket"],
            alerts.CERTIFICATE_DAYS["ticket"] * _DAY: "green",
        },
        nothing="no TLS",
    ),
)

_TASKS: Final = '{node=~"$node", task=~"$task"}'


def _each_second(metric: str, labels: str = _TASKS) -> str:
    return f"rate({metric}{labels}[$__rate_interval])"


def _quantiles(histogram: str) -> dict[str, str]:
    buckets = f"sum by (le) ({_each_second(f'{histogram}_bucket')})"
    return {f"{share} %": f"histogram_quantile({share / 100}, {buckets})" for share in (50, 95)}


_STARTED: Final = f"sum by (task) ({_each_second('clusterkit_tasks_started_total')})"
_OF_TASKS: Final = (
    Panel(
        "What becomes of tasks",
        "Each second. Failed are those that raised, or exceeded their time limit.",
        {
            word: f"sum({_each_second(f'clusterkit_tasks_{word}_total')})"
            for word in ("succeeded", "failed", "retried")
        },
        "suffix: /s",
    ),
    Panel(
        "How long tasks wait",
        "From when they were submitted, or due, until they began: half of them, and 95 %, waited no longer."
        " The line is where ClusterkitTasksWaitLong begins for tasks of a name that should begin at once.",
        _quantiles("clusterkit_task_wait_seconds"),
        "s",
        colours={alerts.LONG_WAIT: _COLOURS["ticket"]},
    ),
    Panel(
        "How long tasks run",
        "Those that returned: half of them, and 95 %, ran no longer.",
        _quantiles("clusterkit_task_run_seconds"),
        "s",
    ),
    Panel("Tasks that begin", "Each second, by name.", {"{{task}}": _STARTED}, "suffix: /s"),
    Panel(
        "Share that fails",
        "Of the tasks of a name. Above the line, ClusterkitTasksFail begins.",
        {"{{task}}": f"sum by (task) ({_each_second('clusterkit_tasks_failed_total')}) / {_STARTED}"},
        "percentunit",
        colours={alerts.MANY_FAIL: _COLOURS["ticket"]},
    ),
    Panel(
        "Share that runs again",
        "Retries, and tasks whose process, worker node or connection was lost."
        " Above the line, ClusterkitTasksRunAgain begins.",
        {
            "{{task}}": f"sum by (task) ({_each_second('clusterkit_tasks_retried_total')}"
            f" + {_each_second('clusterkit_tasks_redelivered_total')}) / {_STARTED}"
        },
        "percentunit",
        colours={alerts.MANY_AGAIN: _COLOURS["ticket"]},
    ),
)

_QUEUES: Final = f'{{queue=~"$queue", queue!="{DEAD_LETTERS}"}}'
_OF_QUEUES: Final = (
    Panel("Tasks that wait", "In the queue.", {"{{queue}}": f"clusterkit_queue_messages_ready{_QUEUES}"}),
    Panel(
        "Tasks that are taken",
        "Worker nodes have them, and have not finished them.",
        {"{{queue}}": f"clusterkit_queue_messages_unacknowledged{_QUEUES}"},
    ),
    Panel(
        "Nodes that take tasks",
        "With none, tasks wait until there is one.",
        {"{{queue}}": f"clusterkit_queue_consumers{_QUEUES}"},
    ),
    Panel(
        "New dead letters",
        "Tasks that will not run unless somebody replays them, by the broker's reason.",
        {
            "{{queue}} {{reason}}": "sum by (queue, reason)"
            f" (increase(clusterkit_dead_letters_total{_QUEUES}[$__rate_interval])) > 0"
        },
        nothing="none",
    ),
)

_NODES: Final = '{node=~"$node"}'
_OF_NODES: Final = (
    Panel(
        "Busy slots",
        "Share of the tasks that a worker node can run at once.",
        {
            "{{node}}": f"sum by (node) (clusterkit_worker_busy_slots{_NODES})"
            f" / sum by (node) (clusterkit_worker_slots{_NODES})"
        },
        "percentunit",
    ),
    Panel(
        "Tasks that begin",
        "Each second, by worker node.",
        {"{{node}}": f"sum by (node) ({_each_second('clusterkit_tasks_started_total', _NODES)})"},
        "suffix: /s",
    ),
    Panel(
        "Releases",
        "How many workers run each release of the app. While nodes are replaced there are more.",
        {"{{release}}": f"count by (release) (clusterkit_worker_info{_NODES})"},
    ),
)


def _used(free: str, size: str) -> str:
    return f"1 - clusterkit_host_{free}_bytes / clusterkit_host_{size}_bytes"


_OF_HOSTS: Final = (
    Panel(
        "Disks that are used",
        "Of hosts with worker nodes: the fullest one of each.",
        {"{{host}}": _used("disk_free", "disk_size")},
        "percentunit",
    ),
    Panel(
        "Memory that is used",
        "Of hosts with worker nodes.",
        {"{{host}}": _used("memory_available", "memory_size")},
        "percentunit",
    ),
    Panel(
        "Load",
        "Processes that run or wait for a core, for each core. Above 1, some wait.",
        {"{{host}}": "clusterkit_host_load"},
    ),
    Panel(
        "Servers' memory",
        "Share of what they may use. At 100 % a broker takes no tasks, and the result store no results."
        " Above the line, ClusterkitStoreNearlyFull begins.",
        {
            "{{broker}}": "clusterkit_broker_memory_bytes / clusterkit_broker_memory_limit_bytes",
            "result store": "clusterkit_store_memory_bytes / clusterkit_store_memory_limit_bytes",
        },
        "percentunit",
        colours={alerts.STORE_FULL: _COLOURS["page"]},
    ),
)

#: Title of a row -> its panels' type, their columns and height, and themselves.
_ROWS: Final = {
    "Is it well?": ("stat", 24, 4, (_ALERTS,)),
    "Now": ("stat", 3, 4, _NOW),
    "Tasks of the chosen names and worker nodes": ("timeseries", 8, 8, _OF_TASKS),
    "The chosen queues": ("timeseries", 6, 8, _OF_QUEUES),
    "The chosen worker nodes": ("timeseries", 8, 8, _OF_NODES),
    "Hosts and servers": ("timeseries", 6, 8, _OF_HOSTS),
}
#: What is chosen -> the metric that has the names, as its label.
_CHOICES: Final = {
    "queue": f'clusterkit_queue_messages_ready{{queue!="{DEAD_LETTERS}"}}',
    "node": "clusterkit_node_up",
    "task": 'clusterkit_tasks_started_total{node=~"$node"}',
}


def dashboard(scrape: str) -> dict[str, Any]:
    """Return the dashboard for metrics that Prometheus gets every ``scrape``, such as `30s`.

    Its form is Grafana's classic one of version 10, which later ones import, too:
    https://grafana.com/docs/grafana/latest/visualizations/dashboards/build-dashboards/view-dashboard-json-model/
    """
    rows = {
        title: (width, height, [_panel(panel, kind, scrape) for panel in panels])
        for title, (kind, width, height, panels) in _ROWS.items()
    }
    rows["What each alert means"] = (_COLUMNS, 20, [_runbook()])
    return {
        "uid": "clusterkit",
        "title": "Celery clusters",
        "tags": ["celery"],
        "schemaVersion": 38,
        "editable": True,
        "graphTooltip": 1,  # the crosshair is in all panels
        "refresh": scrape,
        "time": {"from": "now-6h", "to": "now"},
        "templating": {"list": _variables()},
        "panels": _placed(rows),
    }


def _placed(rows: dict[str, tuple[int, int, list[dict[str, Any]]]]) -> list[dict[str, Any]]:
    """Return the panels with their places; rows have a title, and their panels' columns and height."""
    placed = []
    top = 0
    for title, (width, height, panels) in rows.items():
        where = {"x": 0, "y": top, "w": _COLUMNS, "h": 1}
        placed.append({"type": "row", "title": title, "collapsed": False, "panels": [], "gridPos": where})
        for number, panel in enumerate(panels):
            line, left = divmod(number * width, _COLUMNS)
            where = {"x": left, "y": top + 1 + line * height, "w": width, "h": height}
            placed.append({**panel, "gridPos": where})
        top = where["y"] + where["h"]
    return [{"id": number, **panel} for number, panel in enumerate(placed, 1)]


def _panel(panel: Panel, kind: str, scrape: str) -> dict[str, Any]:
    now = kind == "stat"
    words = {str(value): {"text": word} for value, word in panel.words.items()}
    nothing = {"text": panel.nothing, "color": "gray" if panel.nothing == _UNKNOWN else "green"}
    colours = {None: "green", **panel.colours}
    defaults: dict[str, Any] = {
        "unit": panel.unit,
        "noValue": panel.nothing,
        "mappings": [
            {"type": "value", "options": words},
            {"type": "special", "options": {"match": "null+nan", "result": nothing}},
        ],
        "thresholds": {
            "mode": "absolute",
            "steps": [{"value": value, "color": colour} for value, colour in colours.items()],
        },
    }
    if now:
        defaults["color"] = {"mode": "thresholds"}
        options = {
            "reduceOptions": {"calcs": ["lastNotNull"], "fields": "", "values": False},
            "colorMode": "background",
            "graphMode": "none",
            "textMode": "value" if "" in panel.queries else "value_and_name",
        }
    else:
        line = "dashed" if panel.colours else "off"
        defaults |= {
            "min": 0,
            "color": {"mode": "palette-classic"},
            "custom": {"fillOpacity": 10, "thresholdsStyle": {"mode": line}},
        }
        options = {
            "legend": {"displayMode": "list", "placement": "bottom", "showLegend": True, "calcs": []},
            "tooltip": {"mode": "multi", "sort": "desc"},
        }
    return {
        "type": kind,
        "title": panel.title,
        "description": panel.says,
        "datasource": _SOURCE,
        "fieldConfig": {"defaults": defaults, "overrides": []},
        "options": options,
        "targets": [
            {
                "refId": letter,
                "datasource": _SOURCE,
                "expr": alerts.in_cluster(query, "$cluster"),
                "legendFormat": legend,
                "interval": scrape,  # $__rate_interval follows from it
                "instant": now,  # or the last value would be shown when there is none any more
                "range": not now,
            }
            for letter, (legend, query) in zip(ascii_uppercase, panel.queries.items(), strict=False)
        ],
    }


def _runbook() -> dict[str, Any]:
    """Return the sections about alerts as a panel: Grafana's users may have no checkout."""
    page = (Path(__file__).parents[4] / alerts.PAGE).read_text(encoding="utf-8")
    text = re.sub(r"\[([^]]+)]\([^)]+\)", r"\1", page[page.index("\n## ") :])
    return {"type": "text", "options": {"mode": "markdown", "content": text}}


def _variables() -> list[dict[str, Any]]:
    common = {"hide": 0, "options": [], "current": {}, "regex": "", "skipUrlSync": False}
    names = {**common, "type": "query", "datasource": _SOURCE, "refresh": 2, "sort": 1}
    everything = {"text": ["All"], "value": ["$__all"]}
    several = {**names, "multi": True, "includeAll": True, "allValue": ".+", "current": everything}
    return [
        {"name": "datasource", "label": "Prometheus", "type": "datasource", "query": "prometheus", **common},
        {"name": "cluster", "query": "label_values(clusterkit_source_up, cluster)", **names},
        *(
            {
                "name": label,
                "query": f"label_values({alerts.in_cluster(metric, '$cluster')}, {label})",
                **several,
            }
            for label, metric in _CHOICES.items()
        ),
    ]
