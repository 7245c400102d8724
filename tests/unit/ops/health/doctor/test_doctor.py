"""Each doctor rule passes on a healthy cluster and detects its fault.

`healthy.json` and `ill.json` (with all faults injected) were recorded from `doctor.collect` on a real cluster
(RabbitMQ 3.10.8, Redis 7.0, Celery 5.7). Password hashes are omitted.
"""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from clusterkit.ops.config import advisories
from clusterkit.ops.config.host_requirements import HostFacts
from clusterkit.ops.health.doctor import broker, doctor, retention, workers
from clusterkit.ops.health.doctor.doctor import RULES, judge
from clusterkit.ops.health.facts import ClusterState
from clusterkit.ops.health.models import Hosts
from clusterkit.ops.health.preflight.broker import of_policies
from clusterkit.ops.operations.deploy import baseline
from clusterkit.ops.remote.management import Node, Queue
from clusterkit.ops.state.records import drain_marks
from clusterkit.runtime.contract.pauses import Pause
from clusterkit.runtime.errors import ClusterUnreachableError
from clusterkit.runtime.monitor.catalogue import Severity
from clusterkit.runtime.monitor.catalogue.service_checks import ShortHistories
from clusterkit.runtime.monitor.catalogue.tasks import Schedule

if TYPE_CHECKING:
    from clusterkit.ops.health.doctor.rules import Rule
    from tests.unit.ops.conftest import Inventory

ONE_HOST = "".join(
    f"{group}: {{hosts: {{localhost: }}}}\n"
    for group in ("brokers", "results", "workers", "schedulers", "monitors")
)
THREE_HOSTS = ONE_HOST.replace("workers: {hosts: {localhost: }}", "workers: {hosts: {h1: , h2: , h3: }}")
SETTINGS = """\
celery_app: tasks.app:app
service_backend: {backend}
stop_timeout: {stop_timeout}
queues: {{default: {{}}, cpu: {{}}, io: {{}}}}
worker_nodes:
  - {{name: cpu, queues: [cpu], concurrency: 1, prefetch_multiplier: {prefetch}, time_limit: 3600}}
  - {{name: {io}, queues: [cpu, io], concurrency: 1, time_limit: 3600}}
  - {{name: default, pool: threads, queues: [default], concurrency: 2, time_limit: {time_limit}}}
"""
DEPLOYED: dict[str, Any] = {
    "backend": "supervisor",
    "stop_timeout": 60,
    "prefetch": 4,
    "io": "io",
    "time_limit": 3600,
}
#: The inventory of the faulty cluster, as edited after the last `cluster-up`.
CHANGED: dict[str, Any] = {**DEPLOYED, "stop_timeout": 10, "prefetch": 2, "io": "web", "time_limit": 8}
TIMED_OUT = ClusterUnreachableError("timed out")

#: Rule -> expected fragments of `what` and `seen` for the faulty cluster.
FOUND = {
    "unsafe-server": ("the operator policy 'short' sets `message-ttl` to 60000 for queue io", "refused"),
    "weaker-guarantee": ("whether any policy removes messages", "unknown"),
    "foreign-permissions": ("user 'guest' is not managed by clusterkit", 'tags ["administrator"]'),
    "broker-near-limit": ("the disk of broker node rabbit-doc@localhost is nearly full", "MB free"),
    "queue-nearly-full": ("queue celery.dead is nearly full", "8 of 10 messages"),
    "unknown-node": ("worker node io@localhost is not in the inventory", "consumes from cpu, io"),
    "time-limit-too-long": ("task shop.export may run longer", "task's time_limit is 9000 s"),
    "time-limit-near": ("shop.sleep on cpu@localhost is about to hit its time limit", "limit is 45 s"),
    "time-limit-not-enforced": ("shop.sleep on default@localhost", "time_limit 8 s, pool threads"),
    "stop-timeout-too-short": (
        "cpu@localhost is running a task for longer than its stop timeout",
        "stop_timeout 10 s",
    ),
    "waits-behind-long-tasks": (
        "tasks wait on cpu@localhost behind long ones, and io@localhost",
        "3 waiting",
    ),
    "child-memory-too-low": ("io@localhost replaces its pool processes", "12 processes replaced"),
    "settings-not-applied": ("settings of cpu@localhost differ", "prefetch_multiplier 4, inventory 2"),
    "priority-without-effect": ("RabbitMQ 3.10.8 ignores the priority of these tasks", "3.10.8"),
    "store-nearly-full": ("the result store has used most of its memory", "MiB"),
    "schedule-target-missing": ("schedule entry 'old-report'", "task shop.monthly"),
    "schedule-overdue": ("scheduled tasks are not sent", "overdue by 60 min"),
    "history-too-small": ("the task history is too small", "9h 0m instead of 7d"),
    "node-not-checked": ("some worker nodes were not checked", "no reply from web@localhost"),
    "server-vulnerable": ("RabbitMQ 3.10.8 is outdated", "advisories as of"),
    "preflight-fails": ("the next deployment would fail its preflight", "/srv/reports"),
}
#: Rules that need several hosts or state on the control machine, and have their own tests.
TESTED_SEPARATELY = {
    "store-connections",
    "advisories-outdated",
    "chord-stuck",
    "drift",
    "erlang-unsupported",
    "exposed-server-vulnerable",
    "no-backup",
    "no-receiver",
    "not-replicated",
    "queue-fills-disk",
    "queue-paused",
    "replicas-down",
    "restart-pending",
    "started-with-edited-file",
    "store-full",
    "workers-may-starve-servers",
}


def recorded(name: str, inventory: Inventory, hosts: str = ONE_HOST, **settings: Any) -> ClusterState:
    """Return the recorded facts ``name``, combined with an inventory that has these settings."""
    inventory.hosts(hosts)
    inventory.write(SETTINGS.format(**{**DEPLOYED, **settings}))
    answers = json.loads(Path(__file__).with_name(f"{name}.json").read_text(encoding="utf-8"))
    answers["hosts"] = Hosts((), refused=tuple(answers.pop("refused")))
    answers["brokers"] = tuple(Node(**node) for node in answers["brokers"])
    answers["queues"] = {queue["name"]: Queue(**queue) for queue in answers["queues"]}
    if name == "healthy":  # the recorded version is outdated by now
        answers["version"] = "4.0.21"
    return ClusterState(inventory.load(), **answers)


@pytest.fixture
def healthy(inventory: Inventory) -> ClusterState:
    return recorded("healthy", inventory)


@pytest.fixture
def ill(inventory: Inventory) -> ClusterState:
    overdue = Schedule(is_active=False, overdue=("poll",), overdue_minutes=60)
    facts = recorded("ill", inventory, **CHANGED)
    short = {"name": "short", "pattern": "^io$", "apply-to": "queues", "priority": 0}
    found = of_policies(facts.cluster, "/", {}, None, [short | {"definition": {"message-ttl": 60_000}}])
    cut = ShortHistories({"localhost": "the size limit has cut the task history to 9h 0m instead of 7d 0h"})
    return replace(facts, broker_checks=tuple(found), observed=(overdue, cut))


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.name)
def test_rule_passes_on_a_healthy_cluster(rule: Rule, healthy: ClusterState) -> None:
    assert list(rule.check(healthy)) == []


@pytest.mark.parametrize(
    "rule", [rule for rule in RULES if rule.name not in TESTED_SEPARATELY], ids=lambda rule: rule.name
)
def test_rule_detects_its_fault(rule: Rule, ill: ClusterState) -> None:
    what, seen = FOUND[rule.name]
    (found,) = (symptom for symptom in rule.check(ill) if what in symptom.what)
    assert seen in found.seen
    assert found.fix


def test_a_full_store_comes_first_and_is_not_blamed_on_the_stop_timeout(ill: ClusterState) -> None:
    full = replace(ill, store=ill.store | {"used_memory": int(ill.store["maxmemory"])})
    reporting = [rule.name for rule in RULES if list(rule.check(full))]
    assert reporting.index("store-full") < reporting.index("time-limit-near")
    assert not {"stop-timeout-too-short", "store-nearly-full"} & set(reporting)


@pytest.mark.parametrize(
    ("settings", "severity"),
    [({}, "note"), ({"client_networks": ("10.0.0.0/24",)}, "warning"), ({"firewall": False}, "warning")],
)
def test_a_vulnerable_server_is_a_warning_if_clients_can_reach_it(
    inventory: Inventory, settings: dict[str, Any], severity: str
) -> None:
    facts = recorded("healthy", inventory, THREE_HOSTS, backend="systemd")
    store = facts.store | {"valkey_version": "8.1.1"}
    facts = replace(facts, cluster=facts.cluster.model_copy(update=settings), version="4.0.5", store=store)
    found = [finding for finding in judge(facts) if finding.rule.endswith("server-vulnerable")]
    assert [(finding.what.split()[0], finding.severity) for finding in found] == [
        ("RabbitMQ", severity),
        ("Valkey", severity),
    ]
    assert "clusterkit broker upgrade" in found[0].fix


@pytest.mark.parametrize(("days", "expected"), [(90, []), (91, [("advisories-outdated", "note")])])
def test_notes_advisories_that_are_older_than_90_days(
    healthy: ClusterState, days: int, expected: list[Any]
) -> None:
    now = datetime.fromisoformat(f"{advisories.DATE}T12:00Z") + timedelta(days)
    assert [
        (finding.rule, finding.severity) for finding in judge(replace(healthy, now=now.timestamp()))
    ] == expected


@pytest.mark.parametrize(
    ("version", "erlang", "noted"),
    [
        ("4.3.6", "29.1.1", True),
        ("4.3.6", "27.3.4.1", False),
        ("4.0.5", "28.0", True),
        ("4.4.1", "29.1", False),
    ],
)
def test_notes_an_unsupported_erlang(
    healthy: ClusterState, version: str, erlang: str, *, noted: bool
) -> None:
    findings = judge(replace(healthy, version=version, erlang=erlang))
    assert any(finding.rule == "erlang-unsupported" for finding in findings) is noted


def test_notes_a_paused_queue(healthy: ClusterState) -> None:
    pause = Pause("io", "ann", "2026-12-29T15:00:00+00:00", "why")
    (found,) = (
        finding for finding in judge(replace(healthy, paused={"io": pause})) if finding.rule == "queue-paused"
    )
    assert (found.severity, found.seen) == ("note", str(pause))
    assert found.fix.startswith("clusterkit queue resume io")


@pytest.mark.parametrize(
    "missing",
    [{"errors": {"brokers": TIMED_OUT}}, {"errors": {"results": TIMED_OUT}}, {"unchecked": TIMED_OUT}],
    ids=["broker", "result store", "replicas"],
)
def test_gives_no_verdict_if_a_server_did_not_answer(
    healthy: ClusterState, monkeypatch: pytest.MonkeyPatch, missing: dict[str, Any]
) -> None:
    monkeypatch.setattr("clusterkit.ops.health.facts.query", lambda *_, **__: replace(healthy, **missing))
    with pytest.raises(ClusterUnreachableError, match="timed out"):
        doctor.collect(healthy.cluster, dict, dict)


@pytest.mark.parametrize("query", ["stats", "active_queues", "active", "reserved", "registered"])
def test_notes_a_node_that_missed_a_query(healthy: ClusterState, query: str) -> None:
    replies: Any = healthy.workers
    del replies[query]["io@localhost"]
    assert [(finding.rule, finding.seen) for finding in judge(healthy)] == [
        ("node-not-checked", "no reply from io@localhost")
    ]


def test_expects_no_reply_from_a_drained_host(healthy: ClusterState) -> None:
    silent = replace(healthy, workers={})
    assert len(list(workers.node_not_checked.check(silent))) == 1
    healthy.cluster.state_dir.mkdir(parents=True, exist_ok=True)
    drain_marks.mark(healthy.cluster, "localhost", "")
    assert list(workers.node_not_checked.check(silent)) == []


def test_a_broker_without_statistics_is_skipped(healthy: ClusterState) -> None:
    assert judge(replace(healthy, brokers=(Node.from_api({"name": "rabbit@h1", "running": True}),))) == []


def test_drift_reports_changed_hosts_and_a_missing_baseline(healthy: ClusterState) -> None:
    (found,) = retention.drift.check(
        replace(healthy, hosts=Hosts((), drift={"h1": [], "h2": ["firewall (changed)"]}))
    )
    assert (found.what.split()[0], found.seen) == ("h2", "firewall (changed)")
    (found,) = retention.drift.check(replace(healthy, hosts=Hosts((), drift=None)))
    assert "cannot be compared" in found.what


def test_a_host_that_does_not_answer_may_have_drifted(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    facts = recorded("healthy", inventory)
    facts.cluster.state_dir.mkdir(parents=True)
    baseline.Baseline(hosts={"localhost": ["cores: 2"]}).save(facts.cluster)
    monkeypatch.setattr(baseline, "query_hosts", lambda _: (Hosts(()), {}))
    (found,) = judge(replace(facts, hosts=Hosts((), drift=baseline.drift(facts.cluster))))
    assert found.what == "localhost cannot be compared with its deployed state"


def test_reports_a_service_that_was_started_with_an_edited_file(healthy: ClusterState) -> None:
    (found,) = judge(replace(healthy, hosts=Hosts((), edited={("h1", "rabbitmq"): ["/a/rabbitmq.conf"]})))
    assert found.what == "service rabbitmq on h1 was started with an edited /a/rabbitmq.conf"
    assert found.severity == "warning"


def test_findings_are_unique_and_sorted_by_severity(ill: ClusterState) -> None:
    found = judge(ill)
    severities = [finding.severity for finding in found]
    assert severities == sorted(severities, key=list(Severity).index)
    assert {finding.severity for finding in found} == {Severity.DANGER, Severity.WARNING, Severity.NOTE}
    assert len({(finding.what, finding.seen) for finding in found}) == len(found)


def test_fix_for_operator_policy_is_a_rabbitmqctl_command(ill: ClusterState) -> None:
    (found,) = (finding for finding in judge(ill) if "operator policy" in finding.what)
    assert found.fix.endswith("/bin/rabbitmqctl clear_operator_policy -p / short")


@pytest.mark.parametrize(("tag", "reported"), [("policymaker", False), ("administrator", True)])
def test_reports_a_user_of_another_virtual_host_only_as_an_administrator(
    inventory: Inventory, tag: str, reported: bool
) -> None:
    facts = recorded("healthy", inventory)
    facts.access["users"].append({"name": "eve", "tags": [tag], "password_hash": ""})
    facts.access["permissions"] += [
        {"user": user, "vhost": "other", "read": "."} for user in ("eve", "operator")
    ]
    fixes = [finding.fix for finding in judge(facts) if "broker user" in finding.what]
    assert ["rabbitmqctl delete_user eve" in fix for fix in fixes] == [True] * reported


def test_fix_for_node_on_a_removed_host_is_a_systemctl_command(inventory: Inventory) -> None:
    facts = recorded("healthy", inventory, THREE_HOSTS, backend="systemd")
    (found,) = (finding for finding in workers.unknown_node.check(facts) if "cpu@localhost" in finding.what)
    assert "clusterkit up" in found.fix  # localhost still has the broker
    inventory.hosts(THREE_HOSTS.replace("localhost", "h1"))
    (found,) = (
        finding
        for finding in workers.unknown_node.check(replace(facts, cluster=inventory.load()))
        if "cpu@localhost" in finding.what
    )
    _, _, command = found.fix.partition(" && ")
    assert command == "sudo systemctl disable --now clusterkit-worker-cpu.*service"


def test_reports_missing_or_outdated_backup(inventory: Inventory) -> None:
    facts = recorded("healthy", inventory, backend="systemd")
    (never,) = retention.no_backup.check(facts)
    assert never.what == "there is no backup of this cluster"
    (old,) = retention.no_backup.check(replace(facts, backed_up=facts.secrets_changed - 60))
    assert old.what == "passwords or certificates changed since the last backup"
    assert list(retention.no_backup.check(replace(facts, backed_up=facts.secrets_changed + 60))) == []


def test_reports_a_cluster_on_hosts_that_tells_nobody(inventory: Inventory) -> None:
    facts = recorded("healthy", inventory, backend="systemd")
    (finding,) = retention.no_receiver.check(facts)
    assert "this cluster tells nobody" in finding.what
    inventory.settings(x="prometheus: true\nalerts: {slack: {variable: A}}")
    assert list(retention.no_receiver.check(replace(facts, cluster=inventory.load()))) == []


def test_reports_unreplicated_data_only_with_enough_hosts(inventory: Inventory) -> None:
    alone = recorded("healthy", inventory, backend="systemd")
    assert list(retention.not_replicated.check(alone)) == []
    brokers, results = retention.not_replicated.check(
        recorded("healthy", inventory, THREE_HOSTS, backend="systemd")
    )
    assert brokers.what == "all queued tasks are stored only on localhost, and are lost if it fails"
    assert "`results`" in results.fix


def test_reports_unlimited_workers_that_share_a_host_with_servers(inventory: Inventory) -> None:
    facts = recorded("healthy", inventory, backend="systemd")
    (found,) = retention.workers_may_starve_servers.check(facts)
    assert found.seen == "localhost is in `brokers` and `results`; no memory_max: cpu, io, default"
    apart = recorded("healthy", inventory, THREE_HOSTS, backend="systemd")
    assert list(retention.workers_may_starve_servers.check(apart)) == []


def test_reports_the_hosts_with_a_pending_restart(inventory: Inventory) -> None:
    checked = {"h1": HostFacts("", "", "", {}), "h2": HostFacts("", "", "", {}, restart_reasons=["libssl"])}
    facts = replace(recorded("healthy", inventory), hosts=Hosts((), checked=checked))
    (finding,) = retention.restart_pending.check(facts)
    assert finding.seen == "libssl"
    assert "clusterkit host stop h2" in finding.fix


@pytest.mark.parametrize(("connections", "expected"), [(800, []), (801, ["801 of 1,000"])])
def test_reports_a_store_near_its_limit_of_connections(
    healthy: ClusterState, connections: int, expected: list[str]
) -> None:
    facts = replace(healthy, store={"connected_clients": connections, "maxclients": 1_000})
    assert [finding.seen for finding in retention.store_connections.check(facts)] == expected


@pytest.mark.parametrize(
    ("finished", "waiting", "reported"), [(995, 0, True), (100, 0, False), (100, 900, False)]
)
def test_reports_large_finished_tasks_behind_a_long_task(
    healthy: ClusterState, finished: int, waiting: int, *, reported: bool
) -> None:
    """The sizes are in MB. 4,000 finished tasks leave far fewer log entries than the rule's limit."""
    queue = replace(healthy.queues["cpu"], ready=0, unacknowledged=1, size=waiting * 10**6)
    host = HostFacts("", "", "", {}, queue_logs=(finished + waiting) * 10**6)
    facts = replace(
        healthy, queues={"cpu": queue}, log_lengths={"cpu": 8_000}, hosts=Hosts((), checked={"h1": host})
    )
    findings = list(broker.queue_fills_disk.check(facts))
    assert ["994 MB of finished tasks" in finding.seen for finding in findings] == [True] * reported


@pytest.mark.parametrize(("ready", "size", "key"), [(8, 80, "failed_max_length"), (2, 900, "failed_max_mib")])
def test_warns_before_the_queue_of_failed_tasks_is_full(
    healthy: ClusterState, ready: int, size: int, key: str
) -> None:
    policy = {"max-length": 10, "max-length-bytes": 1_000}
    queue = Queue("celery.failed", "quorum", ready, 0, 0, settings=policy, size=size)
    (rule,) = (rule for rule in RULES if rule.name == "queue-nearly-full")
    (finding,) = rule.check(replace(healthy, queues={queue.name: queue}))
    assert ("dead letter" in finding.seen, key in finding.fix) == (True, True)
