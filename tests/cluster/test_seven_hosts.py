"""Seven blank hosts with separate roles: adding and losing hosts; status, logs and traces."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Iterator

import pytest
import yaml
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace.export import BatchSpanProcessor

from clusterkit.ops.inventory.model import Group
from clusterkit.ops.remote import session
from clusterkit.runtime import client
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.lab.labcluster import LAB, MEASUREMENTS, LabCluster, new_lab, up_result
from tests.support.servers.otlp import Collector, collecting, set_up

pytestmark = [pytest.mark.long, pytest.mark.alone]
HOSTS = 7
TASK = "promises.app.again"


@pytest.fixture(scope="module")
def lab() -> Iterator[LabCluster]:
    """The example app on three brokers, three worker hosts and a monitor."""
    with new_lab(f"{LAB}-seven", HOSTS, blank=True) as made:
        done = made.make("cluster-up", "JSON=1")
        assert done.stderr.count("RabbitMQ 4.0.5 has known vulnerabilities") == 1
        MEASUREMENTS.append(f"{HOSTS} hosts from blank to serving: {up_result(done)['seconds']} s")
        yield made


def test_adding_a_worker_host_changes_only_that_host_and_the_brokers(lab: LabCluster) -> None:
    lab.lab("lab-up", "HOSTS=8")
    result = up_result(lab.make("cluster-up", "JSON=1"))
    MEASUREMENTS.append(
        f"an eighth host: {result['seconds']} s, changed: {', '.join(result['changed_hosts'])}"
    )
    assert {"h8"} <= set(result["changed_hosts"]) <= {"h8", *lab.model.group("brokers")}
    assert "h8" in {answer.partition("@")[2] for answer in result["probes_ms"]["cpu"]}
    lab.lab("lab-destroy", "HOST=h8")
    assert "cpu@h8" not in lab.up()["probes_ms"]["cpu"]


def problems(lab: LabCluster, when: str, code: int) -> list[str]:
    """Return the problems of a status that exits with ``code``, and report how long it took."""
    started = time.monotonic()
    listed: list[str] = json.loads(lab.make("cluster-status", "JSON=1", code=code).stdout)["problems"]
    MEASUREMENTS.append(f"status, {when}: {time.monotonic() - started:.1f} s, {listed}")
    return listed


@pytest.mark.release
@pytest.mark.parametrize("group", ["results", "monitors"])
def test_cluster_survives_the_loss_of_any_one_host(lab: LabCluster, group: Group) -> None:
    """The store's master is also a broker. `test_scenario.py` loses a worker host with a scheduler."""
    lab.healthy()
    app, model = lab.producer(), lab.model
    host = session.store_master(model) if group == "results" else model.group(group)[0]
    with lab.stopped(host):
        assert host in str(problems(lab, f"{host} down", 7))
        sent = [app.send_task("tasks.compute.fibonacci", [number]) for number in range(1, 41)]
        values = [client.wait(result, timeout=WAIT_TIMEOUT) for result in sent]
    assert values[:8] == [1, 1, 2, 3, 5, 8, 13, 21]


def test_status_names_all_hosts_if_all_are_down(lab: LabCluster) -> None:
    lab.healthy()
    assert problems(lab, "all up", 0) == []
    with contextlib.ExitStack() as stack:
        for host in lab.model.hosts:
            stack.enter_context(lab.stopped(host))
        listed = str(problems(lab, "all down", 6))
    assert [host for host in lab.model.hosts if host not in listed] == []
    lab.healthy()


@pytest.fixture
def collector(lab: LabCluster) -> Iterator[Collector]:
    """Deploy another app, and yield a collector that receives its traces and those of this process."""
    with (
        collecting(address=lab.gateway) as (found, url),
        set_up(BatchSpanProcessor(OTLPSpanExporter(f"{url}/v1/traces"))),
    ):
        changes = {"celery_app": "promises.app:app", "app_source": "tests/apps/promises", "traces": url}
        lab.variables.write_text(yaml.safe_dump(yaml.safe_load(lab.variables.read_text()) | changes))
        lab.up()
        yield found


def test_finds_a_task_retried_on_several_hosts_by_id_in_logs_and_trace(
    lab: LabCluster, collector: Collector
) -> None:
    """Runs last: it replaces the app."""
    with trace.get_tracer("test").start_as_current_span("a web request") as request:
        result = lab.producer().send_task(TASK, [3], queue="default")
    assert result.get(timeout=WAIT_TIMEOUT) == 3

    def runs() -> list[str]:
        spans = collector.of(request.get_span_context().trace_id).values()
        attributes = (
            attribute for span in spans if span.name == f"run/{TASK}" for attribute in span.attributes
        )
        return [
            attribute.value.string_value
            for attribute in attributes
            if attribute.key == "messaging.message.id"
        ]

    eventually(lambda: runs() == [result.id] * 4, what="its trace has four runs", cluster=lab)
    lines = lab.make("cluster-logs", f"TASK={result.id}").stdout.splitlines()
    MEASUREMENTS.extend(lines)
    received = [line for line in lines if " received" in line]
    assert len(received) == 4
    assert sum(any(host in line.split()[0] for line in received) for host in lab.model.group("workers")) > 1
    assert any("succeeded" in line for line in lines)
