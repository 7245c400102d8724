"""Observability on seven hosts: finding a task in logs and traces, and reporting hosts that are down."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Iterator

import pytest
import yaml
from harness import WAIT_TIMEOUT, eventually
from labcluster import LAB, MEASUREMENTS, LabCluster, new_lab
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from otlp import Collector, collecting, set_up

from clusterkit.ops.remote import session

pytestmark = pytest.mark.long
TASK = "promises.app.again"


@pytest.fixture(scope="module")
def lab() -> Iterator[LabCluster]:
    """Seven blank hosts."""
    with new_lab(f"{LAB}-watch", "HOSTS=7") as made:
        yield made


@pytest.fixture(scope="module", autouse=True)
def collector(lab: LabCluster) -> Iterator[Collector]:
    """Deploy the cluster and yield a collector that receives its traces and those of this process."""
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
    with trace.get_tracer("test").start_as_current_span("a web request") as request:
        result = lab.producer().send_task(TASK, [3], queue="default")
    assert result.get(timeout=WAIT_TIMEOUT) == 3

    def runs() -> list[str]:
        spans = collector.of(request.get_span_context().trace_id).values()
        attributes = (one for span in spans if span.name == f"run/{TASK}" for one in span.attributes)
        return [one.value.string_value for one in attributes if one.key == "messaging.message.id"]

    eventually(lambda: runs() == [result.id] * 4, what="its trace has four runs", cluster=lab)
    lines = lab.make("cluster-logs", f"TASK={result.id}").stdout.splitlines()
    MEASUREMENTS.extend(lines)
    received = [line for line in lines if " received" in line]
    assert len(received) == 4
    assert sum(any(host in line.split()[0] for line in received) for host in lab.model.group("workers")) > 1
    assert any("succeeded" in line for line in lines)


@pytest.mark.parametrize("down", ["a worker host", "the store's master", "a broker", "a monitor", "all"])
def test_status_names_the_hosts_that_are_down(lab: LabCluster, down: str) -> None:
    def status(when: str, code: int) -> list[str]:
        started = time.monotonic()
        problems: list[str] = json.loads(lab.make("cluster-status", "JSON=1", code=code).stdout)["problems"]
        MEASUREMENTS.append(f"status, {when}: {time.monotonic() - started:.1f} s, {problems}")
        return problems

    lab.healthy()
    model = lab.model
    hosts = {
        "a worker host": model.group("workers")[:1],
        "the store's master": [session.store_master(model)],
        "a broker": model.group("brokers")[-1:],
        "a monitor": model.group("monitors")[:1],
        "all": list(model.hosts),
    }[down]
    if down == "a worker host":
        assert status("all well", 0) == []
    with contextlib.ExitStack() as stack:
        for host in hosts:
            stack.enter_context(lab.stopped(host))
        problems = status(f"{down} down", 6 if down == "all" else 7)  # 6: unreachable, 7: unhealthy
    assert [host for host in hosts if not any(host in problem for problem in problems)] == []
