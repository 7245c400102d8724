"""Delayed tasks, results and alerts that do not get where they should."""

import subprocess
from dataclasses import replace

import pytest
import redis

from clusterkit.ops.inventory.model import Alerts
from clusterkit.runtime.contract.counters import Counts, Histogram, Report
from clusterkit.runtime.core import task_counters
from clusterkit.runtime.monitor import observe
from clusterkit.runtime.monitor.catalogue import Facts, diagnose
from clusterkit.runtime.monitor.catalogue.flushes import Flush
from clusterkit.runtime.monitor.catalogue.observations import Paused, Queues, Reports
from clusterkit.runtime.monitor.catalogue.setup import Setup
from clusterkit.runtime.monitor.catalogue.topology import HeldMessages
from clusterkit.runtime.monitor.queues import health
from clusterkit.runtime.monitor.queues.backlog import Wait, Waits
from clusterkit.runtime.monitor.queues.statistics import Queue, Samples
from tests.support.servers import resultstore


def ids(*facts):
    return [finding.id for finding in diagnose(Facts(*facts))]


@pytest.mark.parametrize(
    ("name", "held", "is_stopped"),
    [
        ("celery_delayed_0", [3, 3, 5, 9, 9, 14, 20, 26], True),
        ("celery_delayed_0", [3, 8, 2, 9, 9, 14, 20, 26], False),  # in transit
        ("celery_delayed_0", [0, 0, 0, 0, 0, 0, 20, 26], False),  # a burst has just fallen due
        ("celery_delayed_0", [20, 26], False),  # the broker has just started
        ("cpu", [1, 1], True),
        ("cpu", [0, 1], False),
    ],
)
def test_only_held_messages_that_never_fall_are_evidence(name, held, is_stopped):
    series = {
        "": [count + 7 for count in held],
        "_ready": [7] * len(held),
        "_unacknowledged": [0] * len(held),
    }
    item = {
        f"messages{kind}_details": {
            "samples": [{"timestamp": at, "sample": n} for at, n in enumerate(counts)]
        }
        for kind, counts in series.items()
    }
    queue = Queue(name, "quorum", 7, 0, 0, held=held[-1], samples=Samples.from_api(item))
    assert health.not_forwarded([queue]) == ({name: held[-1]} if is_stopped else {})


@pytest.mark.parametrize(("ready", "expected"), [(0, ["delays-stopped"]), (10, ["queue-full"])])
def test_due_tasks_of_a_full_queue_are_no_fault_of_the_broker(ready, expected):
    queues = Queues({"cpu": Queue("cpu", "quorum", ready, 0, 1, settings={"max-length": 10})})
    assert ids(Setup(queues=("cpu",)), queues, HeldMessages({"celery_delayed_due.cpu": 4})) == expected


@pytest.mark.parametrize(
    "queue", ["celery_delayed_0", "celery_delayed_due.cpu", "celery_delayed_other", "cpu"]
)
def test_every_queue_whose_forwarding_has_stopped_gets_the_advice_to_restart(queue):
    queues = Queues({"cpu": Queue("cpu", "quorum", 0, 0, 1)})
    (finding,) = diagnose(Facts(Setup(queues=("cpu",)), queues, HeldMessages({queue: 2})))
    assert "`clusterkit broker restart`" in str(finding.remedy)


def late_queue(run_seconds):
    counts = Counts(ran=Histogram(100 * run_seconds, [100]))
    report = Report("prefork", "r", 2, 2, ("cpu",), final=False, tasks={"add": counts})
    reports = Reports({"cpu@h1": replace(report, occupants={"cpu": {"add": 2}})})
    return (
        Queues({"cpu": Queue("cpu", "quorum", 9_000, 2, 1)}),
        Waits({"cpu": Wait(90, is_late=True)}),
        reports,
        Paused(()),
    )


@pytest.mark.parametrize(
    ("flush", "run", "expected"),
    [
        (0.01, 0.07, "store-flushes-limit"),
        (0.01, 2, "queue-falling-behind"),
        (0.0003, 0.001, "queue-falling-behind"),
    ],
)
def test_flushes_are_the_cause_only_of_short_tasks_on_a_slow_disk(flush, run, expected):
    assert ids(Flush(flush), *late_queue(run)) == [expected]


def test_measures_the_flush_of_a_real_store(tmp_path):
    options = (
        f"--port 0 --unixsocket {tmp_path}/s --appendonly yes --appendfsync always --enable-debug-command yes"
    )
    command = [resultstore.program(), *options.split()]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.DEVNULL) as server:
        try:
            with redis.Redis(unix_socket_path=f"{tmp_path}/s") as store:
                resultstore.wait_until("the store answers", store.ping)
                store.execute_command("DEBUG", "AOF-FLUSH-SLEEP", 100_000)
                assert ids(observe.flush(store), *late_queue(0.1)) == ["store-flushes-limit"]
        finally:
            server.kill()


@pytest.mark.parametrize(("only", "expected"), [({}, []), ({"slack": "page"}, ["severity-unrouted"])])
def test_names_a_severity_that_no_receiver_takes(only, expected):
    settings = Alerts.model_validate({"slack": {"variable": "A"}, "only": only})
    assert ids(Setup(unrouted=settings.unrouted)) == expected


def test_names_a_task_that_is_killed_on_one_host_after_another(monkeypatch):
    reports = {}
    for node, task_id in (("cpu@h1", "first"), ("cpu.b@h3", "second")):
        assert ids(Reports(reports)) == []
        counters = task_counters.Counters()
        counters.process_died("resize", task_id, "Its last memory size was 3,700 MiB.")
        reports = {
            node: Report("prefork", "r", 2, 2, (), final=False, tasks={}, crashes=counters.crashes())
        } | reports
    (finding,) = diagnose(Facts(Reports(reports)))
    assert (finding.id, finding.subject) == ("task-keeps-crashing", "resize")
    assert "cpu@h3 (Its last memory size was 3,700 MiB.): see `clusterkit task show second`" in str(finding)
    monkeypatch.setattr(task_counters, "_CRASH_SECONDS", 0)
    assert counters.crashes() == []
