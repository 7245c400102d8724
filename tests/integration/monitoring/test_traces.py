"""On every pool, a task's caller, its runs and the tasks that it sends form one trace."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from celery import Celery
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace.export import BatchSpanProcessor

from tests.support.clusters import everypool
from tests.support.clusters.everypool import POOLS
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually
from tests.support.servers.otlp import Collector, collecting, set_up

pytestmark = pytest.mark.redeploys(everypool.SETTINGS)
#: The expected span names. Each span is the parent of the next.
EXPECTED = [
    "a web request",
    "apply_async/promises.app.again",
    "run/promises.app.again",
    "apply_async/promises.app.again",
    "run/promises.app.again",
    "apply_async/promises.app.echo",
    "run/promises.app.echo",
]


@pytest.fixture(scope="module")
def collector(cluster: LocalCluster) -> Iterator[Collector]:
    """A collector that receives spans from the cluster and from this process, which acts as the producer."""
    with (
        collecting(everypool.COLLECTOR) as (collector, url),
        set_up(BatchSpanProcessor(OTLPSpanExporter(f"{url}/v1/traces"))),
    ):
        yield collector


@pytest.mark.parametrize("queue", POOLS)
def test_a_task_that_is_retried_and_calls_another_is_one_trace(
    queue: str, cluster: LocalCluster, app: Celery, collector: Collector
) -> None:
    with trace.get_tracer("test").start_as_current_span("a web request") as request:
        echo = app.signature("promises.app.echo", queue=queue)
        result = app.send_task("promises.app.again", queue=queue, link=echo)
    assert result.get(timeout=WAIT_TIMEOUT) == 1
    trace_id = request.get_span_context().trace_id
    eventually(
        lambda: len(collector.of(trace_id)) >= len(EXPECTED),
        what=f"the collector has {len(EXPECTED)} spans",
        cluster=cluster,
    )
    spans = collector.of(trace_id)
    parents = {span.parent_span_id: span for span in spans.values()}
    names, last = [], b""
    while last in parents:
        names.append(parents[last].name)
        last = parents[last].span_id
    assert names == EXPECTED
    assert len(spans) == len(EXPECTED)
