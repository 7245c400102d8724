"""A stopping worker has no event loop that would send a buffered acknowledgement."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from amqp import spec

from clusterkit.runtime.worker.execute import batch_job, batches, revokes
from clusterkit.runtime.worker.node.drain import Drain

if TYPE_CHECKING:
    import pytest

    from tests.support.fakes.steppedworker import Start


def test_a_task_of_the_fast_path_is_acknowledged_at_once_during_a_shutdown(
    start_worker: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "FAST_PATH_INTERVAL", 100.0)
    monkeypatch.setattr(batch_job, "SPAN", 100.0)
    monkeypatch.setattr(revokes, "marks", bytearray(revokes.MARKS) + b"\1")  # the revoked ids are loaded
    worker, methods = start_worker(), list[Any]()
    consumer = worker.consumer
    worker.batches._seconds["short"] = 0.001
    with worker.fast_path() as deliver:
        connection = consumer.task_consumer.channel.connection
        connection.frame_writer = lambda _type, _channel, method, *_: methods.append(method)
        deliver("a")
        worker.until(lambda: consumer.fast_path_count == 1)
        assert methods == [], "a running worker buffers its acknowledgements"
        deliver("b")
        consumer._drain = Drain(consumer)
        worker.until(lambda: methods or consumer.fast_path_count == 2)
    assert methods == [spec.Basic.Ack]
    assert worker.runs == ["a", "b"]
