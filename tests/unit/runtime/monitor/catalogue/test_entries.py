"""Each entry is complete, each command has a live test, and the facts recorded there give the same remedy."""

import pytest

from clusterkit.ops.config import alerts
from clusterkit.ops.health.doctor.doctor import RULES
from clusterkit.runtime.monitor.catalogue import ENTRIES, Facts, Severity, diagnose
from clusterkit.runtime.monitor.catalogue.deployments import Deployer
from clusterkit.runtime.monitor.catalogue.model import flatten
from clusterkit.runtime.monitor.catalogue.observations import (
    Deployments,
    Unreachable,
)
from clusterkit.runtime.remedies import Run
from tests.support.clusters import remedies as local
from tests.support.harness import ROOT
from tests.support.inputs import recordedfacts
from tests.support.lab import remedies as lab
from tests.tools import stablejson, surface
from tests.unit.docs.test_documented_commands import parse

#: An entry whose fault takes more than a table's row -> the file and the test that follows its remedy.
ELSEWHERE = {
    "brokers-waiting": ("cluster/test_repair.py", "test_one_repair_ends_a_power_cut_that_the_master"),
    "store-master-lost": ("cluster/test_repair.py", "test_one_repair_ends_a_power_cut_that_the_master"),
    "store-damaged": ("integration/servers/test_damaged_store.py", "test_repair_keeps_the_damaged_files"),
}
RECORDED = sorted(path.stem for path in recordedfacts.FOLDER.glob("*.jsonl"))
#: The names in 1.0.0rc3, on which scripts and the routes of alerts rely.
RULE_NAMES = """
advisories-outdated broker-near-limit child-memory-too-low chord-stuck drift erlang-unsupported
exposed-server-vulnerable foreign-permissions history-too-small no-backup no-receiver node-not-checked
not-replicated preflight-fails priority-without-effect queue-fills-disk queue-nearly-full queue-paused
replicas-down restart-pending schedule-overdue schedule-target-missing server-vulnerable settings-not-applied
started-with-edited-file stop-timeout-too-short store-connections store-full store-nearly-full time-limit-near
time-limit-not-enforced time-limit-too-long unknown-node unsafe-server waits-behind-long-tasks
weaker-guarantee workers-may-starve-servers
"""
ALERT_NAMES = """
BacklogGrows BrokerAlarm BrokerMissing CertificateExpiring ChordOverdue DeadLetters DiskFills DiskFull
FailedTasksNearlyFull MetricsMissing MonitorMissing PeriodicTaskMissed QueueNearlyFull QueuePausedLong
QueueReplicasDown QueueStalled QueueWithoutConsumer ReceiverFails SchedulerMissing SourceMissing
StoreConnections StoreFills StoreNearlyFull StoreReplicaMissing TasksFail TasksRunAgain TasksWaitLong
WorkerNodeIdle WorkerNodeMissing WorkerNodeStuck
"""
STATUS_FIELDS = {
    "": "broker_version cluster dead_letters delayed healthy problems unknown urls",
    ".brokers[]": "disk_alarm memory_alarm name running",
    ".certificates.ca": "days_left expires",
    ".certificates.hosts[]": "days_left expires host",
    ".drained[]": "host",
    ".nodes[]": "concurrency name pool problem queues running",
    ".queues[]": "consumers name ready unacknowledged",
    ".services[]": "host name state",
}


def test_the_names_of_rules_and_alerts_are_kept():
    assert {rule.name for rule in RULES} >= set(RULE_NAMES.split())
    assert {alert.name for alert in alerts.all_alerts()} >= {
        f"Clusterkit{name}" for name in ALERT_NAMES.split()
    }


def test_the_stable_json_fields_are_kept():
    names = [f"status {path}.{name}" for path, fields in STATUS_FIELDS.items() for name in fields.split()]
    names += [f"doctor .findings[].{name}" for name in ("fix", "rule", "severity", "what")]
    for name in (f"json cluster {name}" for name in names):
        assert name in surface.current()
        assert stablejson.is_stable(name)
    assert surface.current()["json cluster status .problems[]"] == {"string"}


@pytest.mark.parametrize("entry", ENTRIES.values(), ids=ENTRIES)
def test_an_entry_is_complete(entry):
    assert entry.summary.endswith(".")
    assert set(entry.explains) <= ENTRIES.keys()
    assert entry.remedies or not entry.condition
    assert entry.alerts or entry.no_alert or entry.severity is Severity.REMARK


def test_nothing_is_found_if_nothing_is_known():
    assert diagnose(Facts()) == []
    assert diagnose(Facts(Unreachable())) == []


def test_each_command_is_followed_by_a_live_test():
    commands = {
        entry.id for entry in ENTRIES.values() if any(issubclass(kind, Run) for kind in entry.remedies)
    }
    assert commands == {*local.FAULTS, *lab.FAULTS, *ELSEWHERE}
    assert commands - ELSEWHERE.keys() <= set(RECORDED), "record the facts: tests/README.md#test-advice"
    for file, test in ELSEWHERE.values():
        assert f"def {test}" in (ROOT / "tests" / file).read_text()


@pytest.mark.parametrize("name", RECORDED)
def test_replayed_facts_give_a_valid_command_first(name):
    findings = diagnose(recordedfacts.read(name))
    assert findings[0].id == name
    assert isinstance(findings[0].remedy, Run)
    for finding in flatten(findings):
        assert type(finding.remedy) in finding.entry.remedies
        assert "log" in finding.fix or not finding.entry.is_symptom
        if isinstance(finding.remedy, Run):
            program, *arguments = finding.remedy.arguments
            assert program == "clusterkit"
            parse(arguments, complete=True)


@pytest.mark.parametrize("name", ["node-differs", "node-silent", "service-down"])
def test_a_running_deployment_explains_its_symptoms_but_is_no_problem_by_itself(name):
    running = (
        Deployer("ann", is_alive=True),
        Deployments(is_locked=True, other_command="`clusterkit up` by ann"),
    )
    assert diagnose(Facts(*running)) == []
    first, *_ = diagnose(Facts(*recordedfacts.read(name), *running))
    assert (first.id, first.blocks) == ("deployment-running", True)
    assert name in [symptom.id for symptom in first.symptoms]
