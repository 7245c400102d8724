"""The `malformed` drill's messages each have one invalid field, and do not crash a stock worker."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from celery import Celery
from celery.concurrency import solo
from celery.worker.consumer import Consumer

from clusterkit.extras.drills.malformed import KINDS, content
from clusterkit.runtime.core.builtin.drill import DRILL
from clusterkit.runtime.worker.receive.validation import MalformedTaskError, check
from tests.support.fakes.workernode import Node
from tests.support.inputs.malformed_messages import Fuzzed


@pytest.fixture
def stock() -> Iterator[Node]:
    """Celery's own consumer, strategy, request and tracer, without a broker."""
    app = Celery("stock", broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.task_acks_late = True

    @app.task(name=DRILL, shared=False)
    def drill(*args: Any) -> Any:
        return args

    node = Node(app, solo.TaskPool, Consumer)
    with node.activated():
        yield node


@pytest.mark.parametrize("kind", KINDS)
def test_validation_rejects_the_message(kind: str, stock: Node) -> None:
    with pytest.raises(MalformedTaskError, match="must be"):
        check(stock.message(Fuzzed(*content("drill", 1, "drill-1", kind))))


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.filterwarnings("ignore:Exception raised outside body")  # how stock Celery reports some kinds
def test_stock_worker_acknowledges_or_rejects_the_message_once(kind: str, stock: Node) -> None:
    stock.receive(Fuzzed(*content("drill", 1, "drill-1", kind)))
    assert stock.outcome(1) in {"ack", "dead"}
    assert len(stock.channel.settled) == 1
