"""Each problem that the status can report has an alert, or is listed in the guide as having none."""

from __future__ import annotations

import ast
import re
from collections import Counter
from typing import TYPE_CHECKING

from clusterkit.ops.config import alerts
from tests.support.harness import ROOT

if TYPE_CHECKING:
    from collections.abc import Iterator

PACKAGE = ROOT / "deploy" / "clusterkit"
PAGE = ROOT / "docs" / "howto" / "operate.md"
#: A line for each problem with an alert: the function that reports it, and the alerts for it or its effect.
ALERTED = """
problems.of_unreachable SourceMissing
health.of_broker BrokerAlarm
health.of_broker BrokerAlarm
health.of_broker BrokerMissing
health.of_broker BrokerMissing
health.of_broker BrokerMissing QueueReplicasDown
queue_problems.of_members QueueReplicasDown
queue_problems.of_members QueueReplicasDown
queue_problems.of_missing_replicas QueueReplicasDown
health.of_queues QueueWithoutConsumer WorkerNodeMissing
health.of_queues DeadLetters WorkerNodeMissing
health._of_length QueueNearlyFull
health.of_stalls QueueStalled
health.of_failed_tasks FailedTasksNearlyFull
store_problems.of_damage SourceMissing StoreReplicaMissing
store_problems._finding StoreNearlyFull
store_problems.for_status StoreReplicaMissing SchedulerMissing WorkerNodeMissing
jobs._replica StoreReplicaMissing
problems.of_node WorkerNodeMissing
hang_problems.of_silent_node QueueStalled WorkerNodeMissing
problems.of_pauses SourceMissing WorkerNodeMissing
schedule_problems.check SchedulerMissing
schedule_problems.check SchedulerMissing
schedule_problems.check SchedulerMissing
jobs._scheduler SchedulerMissing
health.of_chords ChordOverdue
health.of_chords ChordOverdue
health.of_schedule PeriodicTaskMissed
problems.of_services BrokerMissing StoreReplicaMissing WorkerNodeMissing MetricsMissing MonitorMissing
jobs._exporter SourceMissing
jobs._scraped MetricsMissing MonitorMissing
receivers.of_receivers ReceiverFails
jobs._proxy SourceMissing
problems.of_disks DiskFull BrokerAlarm
certificates.problems CertificateExpiring
certificates.problems CertificateExpiring
certificates.problems CertificateExpiring
problems.of_skipped WorkerNodeMissing
""".strip().splitlines()
#: How the parameters of a service's check begin.
SERVICE_CHECKS = ("self, host: str, _", "self, host: str, name", "self, *_")


def is_new_problem(node: ast.AST) -> bool:
    """Return whether ``node`` creates a finding that can be a problem, and has a message of its own."""
    if not isinstance(node, ast.Call) or ast.unparse(node.func) not in {"Finding", "Problem"}:
        return False
    arguments = [ast.unparse(argument) for argument in (*node.args, *node.keywords)]
    return not {"problem.what", "Severity.REMARK", "severity=Severity.REMARK", "is_remark=True"} & {
        *arguments
    }


def sources() -> Iterator[str]:
    """Yield `module.function` once for each problem that the function reports."""
    for path in [*PACKAGE.glob("ops/health/**/*.py"), *PACKAGE.glob("runtime/monitor/**/*.py")]:
        if "doctor" in path.relative_to(PACKAGE).parts:
            continue
        for function in ast.walk(ast.parse(path.read_text())):
            if isinstance(function, ast.FunctionDef):
                name = f"{path.stem}.{function.name}"
                yield from (name for node in ast.walk(function) if is_new_problem(node))
                # `jobs.check` turns the text that each check of a service returns into a problem.
                if path.stem == "jobs" and ast.unparse(function.args).startswith(SERVICE_CHECKS):
                    yield name


def test_each_problem_has_an_alert_or_is_listed_without_one() -> None:
    # In the guide, a comment after each item names the functions that report it.
    comments = re.findall(r"<!-- ([\w.,]+) -->", PAGE.read_text())
    listed = Counter(source for comment in comments for source in comment.split(","))
    known = listed + Counter(line.split()[0] for line in ALERTED)
    reported = Counter(sources())
    assert not reported - known, f"add these to ALERTED, or to 'Problems without an alert' in {PAGE}"
    assert not known - reported, "these functions report fewer problems than are listed"


def test_each_named_alert_exists() -> None:
    existing = set(re.findall(r"^## Clusterkit(\w+)$", (ROOT / alerts.PAGE).read_text(), re.MULTILINE))
    for line in ALERTED:
        source, *named = line.split()
        assert named, source
        assert set(named) <= existing, source
