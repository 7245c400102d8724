"""Services that run, but fail the check of their job, and the way of alerts to their receivers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal

from clusterkit.runtime.monitor.catalogue import alerts, store_servers
from clusterkit.runtime.monitor.catalogue.model import Alert, Area, Facts, Finding, Severity, entry
from clusterkit.runtime.monitor.catalogue.observations import (
    Expected,
    StoreInfo,
)
from clusterkit.runtime.monitor.catalogue.setup import Setup
from clusterkit.runtime.monitor.queues.health import replicas_in_sync
from clusterkit.runtime.remedies import Edit, Heals, Manual, Remedy, Run

#: `job`: the service's usual check, or its request failed. The others are particular to one service.
Check = Literal["job", "in sync", "priority", "program", "history"]
RECEIVER_FAILS: Final = "ClusterkitReceiverFails"


@dataclass(frozen=True)
class FailedCheck:
    """A running ``service`` has failed a ``check``. ``host`` is "" for the observer's own host."""

    host: str
    service: str
    check: Check
    detail: str

    @property
    def what(self) -> str:
        """The sentence about this check."""
        return f"service {self.service} on {self.host} runs, but {self.detail}" if self.host else self.detail

    def finding(self, remedy: Remedy, *affects: str) -> Finding:
        """Return this check as a finding."""
        return Finding(self.what, remedy, f"{self.service}@{self.host}", self.host, affects)


@dataclass(frozen=True)
class FailedChecks:
    """The checks that running services have failed."""

    all: tuple[FailedCheck, ...]


@dataclass(frozen=True)
class Receivers:
    """The receivers that an alert did not reach in the last 3 minutes, and whether a silence is active."""

    failing: tuple[str, ...]
    is_silenced: bool


@dataclass(frozen=True)
class PrometheusSilent:
    """The Prometheus on the observer's own host does not answer."""


@dataclass(frozen=True)
class ShortHistories:
    """Monitor -> what its recorder says about a history that holds less than `history_days`, or ""."""

    by_host: dict[str, str]


def _failed(facts: Facts, service: str, *checks: Check) -> list[FailedCheck]:
    return [each for each in facts[FailedChecks].all if each.service == service and each.check in checks]


def _restart_store(setup: Setup, host: str) -> Manual:
    # `cluster restart` would stop at the master.
    logs = setup.run("logs", "--service", "valkey")
    return Manual(
        f"check the log with `{logs}`; to restart it, on {host}: sudo systemctl restart clusterkit-valkey"
    )


@entry(Area.STORE, Manual, alerts=(alerts.STORE_REPLICA_MISSING,), is_symptom=True)
def store_replica_out_of_sync(facts: Facts) -> Iterator[Finding]:
    """A replica of the result store does not answer, or lacks the master's data."""
    if (expected := facts.get(Expected)) and replicas_missing(expected, facts[StoreInfo].info):
        logs = Manual(f"check the log with `{facts.setup.logs('valkey')}`")
        yield Finding("a replica of the result store is down or not in sync", logs, "results")
    for check in _failed(facts, "valkey", "job", "in sync", "program"):
        yield check.finding(_restart_store(facts.setup, check.host))


def replicas_missing(expected: Expected, info: Mapping[str, Any]) -> int:
    """Return the number of the store's replicas that are not in sync, from the master's `INFO`."""
    addresses = set(expected.store_addresses)
    return len(addresses - replicas_in_sync(info)) - 1 if addresses else 0  # one is the master


@entry(Area.STORE, Manual, alerts=(store_servers.REPLICA_NOT_PROMOTABLE,))
def store_replica_not_promotable(facts: Facts) -> Iterator[Finding]:
    """A replica of the result store has `replica-priority` 0, so Sentinel cannot promote it."""
    if failover := facts.get(store_servers.Failover):
        for address in failover.not_promotable:
            what = f"the result store's replica at {address} cannot be promoted"
            yield Finding(what, _restart_store(facts.setup, address), address)
    for check in _failed(facts, "valkey", "priority"):
        yield check.finding(_restart_store(facts.setup, check.host))


@entry(Area.STORE, Manual, alerts=(store_servers.SENTINEL_CANNOT_FAIL_OVER,), is_symptom=True)
def sentinel_cannot_fail_over(facts: Facts) -> Iterator[Finding]:
    """A Sentinel lacks its quorum, the master, or a replica to promote."""
    first = "check the network between the store's hosts. If it works, "
    remedy = Manual(str(facts.setup.restart("valkey-sentinel", when=first)))
    if failover := facts.get(store_servers.Failover):
        for address, reason in failover.faults.items():
            yield Finding(f"the Sentinel at {address} cannot fail over: {reason}", remedy, address)
    for check in _failed(facts, "valkey-sentinel", "job"):
        yield Finding(check.what, remedy, "results", check.host)


_METRICS_MISSING: Final = Alert(
    "ClusterkitMetricsMissing",
    "page",
    "5m",
    "Prometheus cannot scrape the exporter",
    "No other alert for this cluster can fire until this is fixed.",
    lambda setup: f'up{{job="{setup.job}"}} == 0 or absent(up{{job="{setup.job}"}})',
    lambda setup: setup.logs("metrics", "flower"),
)


def _fewer_monitors(setup: Setup) -> str:
    monitors = len(setup.group("monitors"))
    return f"max(alertmanager_cluster_members) < {monitors}" if setup.monitor and monitors > 1 else ""


_MONITOR_MISSING: Final = Alert(
    "ClusterkitMonitorMissing",
    "ticket",
    "10m",
    "a monitor is down, or cut off from the others",
    "If the last monitor fails too, no alert is sent.",
    _fewer_monitors,
)


@entry(
    Area.MONITORING,
    Run,
    alerts=(_METRICS_MISSING, _MONITOR_MISSING, alerts.SOURCE_MISSING),
    is_symptom=True,
    blocks=False,
)
def service_not_working(facts: Facts) -> Iterator[Finding]:
    """Flower, its proxy, the exporter, Prometheus or Alertmanager runs, but does not do its job."""
    setup = facts.setup
    if facts.get(PrometheusSilent):
        what = "Prometheus does not answer, so this monitor sends no alerts"
        yield Finding(what, setup.restart("prometheus"), "prometheus")
    for name in ("flower", "proxy", "metrics", "prometheus", "alertmanager"):
        service = "flower" if setup.backend == "compose" and name == "metrics" else name
        yield from (check.finding(setup.restart(service)) for check in _failed(facts, name, "job"))


@entry(Area.MONITORING, Heals, no_alert="No task depends on the history.", blocks=False)
def history_not_recorded(facts: Facts) -> Iterator[Finding]:
    """The task history is not being recorded, is far behind, or is short of disk space."""
    advice = "no task depends on the history, and the recorder resumes by itself; see docs/reference/pages.md"
    return (check.finding(Heals(advice)) for check in _failed(facts, "flower", "history"))


@entry(Area.MONITORING, Edit, severity=Severity.REMARK)
def history_too_small(facts: Facts) -> Iterator[Finding]:
    """A monitor's task history holds less than `history_days`, or will within a day."""
    advice = f"raise history_max_mib or lower history_days, then run `{facts.setup.run('up')}`"
    for host, remark in sorted(facts[ShortHistories].by_host.items()):
        if remark:
            yield Finding(
                f"on {host}, {remark}" if host else remark, Edit(advice, "history_max_mib"), host, host
            )


def _failed_notifications(setup: Setup) -> str:
    # Before 0.27, Alertmanager counts failures only by a receiver's type.
    by_type = alerts.group_by_value((kind, name) for name, kind in setup.receivers.items() if setup.monitor)
    return " or ".join(
        f'label_replace({_failing(kind, setup)}, "receiver", "{names.replace("|", " or ")}", "", "")'
        for kind, names in by_type
    )


def _failing(kind: str, setup: Setup) -> str:
    """Return PromQL that matches if a notification of the type ``kind`` fails or hangs."""
    begun, failed, requests, refused = (
        f'alertmanager_notification{name}_total{{integration="{kind}"}}'
        for name in ("s", "s_failed", "_requests", "_requests_failed")
    )
    fails = f"sum(increase({failed}[3m])) > 0"
    # HTTP requests have a deadline, but a mail server can keep a notification from ever ending. One that
    # is dropped because of `send_resolved` looks the same.
    if kind != "email" or kind in setup.without_resolved:
        return fails
    unfinished = f"sum({begun}) - sum({failed}) - sum({requests}) + sum({refused})"
    return f"{fails} or min_over_time(({unfinished})[1m:10s]) > 0"


# A failure recurs every `group_interval`. This alert then fails too, until the receiver works again.
_RECEIVER_FAILS: Final = Alert(
    RECEIVER_FAILS,
    "delivery",
    "5m",
    "alerts do not reach the receiver {{ $labels.receiver }}",
    "The receiver refuses them, or does not answer.",
    _failed_notifications,
    "alerts test",
)


@entry(Area.MONITORING, Manual, alerts=(_RECEIVER_FAILS,), blocks=False)
def receiver_fails(facts: Facts) -> Iterator[Finding]:
    """An alert did not reach a receiver in the last 3 minutes."""
    advice = Manual(f"find the reason with `{facts.setup.run('alerts test')}`")
    for name in facts[Receivers].failing:
        yield Finding(f"an alert did not reach the receiver {name} in the last 3 minutes", advice, name)


@entry(Area.MONITORING, Edit, severity=Severity.REMARK)
def severity_unrouted(facts: Facts) -> Iterator[Finding]:
    """No receiver takes the alerts of a severity."""
    for severity in facts.setup.unrouted:
        advice = Edit("remove a receiver from `alerts.only`, or add one for that severity", "alerts.only")
        yield Finding(f"alerts of the severity `{severity}` reach no receiver", advice, severity)


@entry(Area.MONITORING, Manual, severity=Severity.REMARK)
def alerts_silenced(facts: Facts) -> Iterator[Finding]:
    """Some or all alerts are silenced."""
    if facts[Receivers].is_silenced:
        advice = Manual(f"list the silences with `{facts.setup.run('alerts list')}`")
        yield Finding("some or all alerts are silenced", advice)
