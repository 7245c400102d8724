"""Behaviour that Celery 5.7 has and older versions lack. `TEST_VERSIONS` runs these tests on those."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest
from celery import Celery, uuid
from celery.app.task import Context
from celery.concurrency import solo
from celery.exceptions import Reject
from celery.worker.consumer import Connection

from clusterkit.runtime.compat import registry
from clusterkit.runtime.compat.amqp.delays import delayed_key
from clusterkit.runtime.configuration import protect
from clusterkit.runtime.worker.consumer import Consumer
from tests.support.fakes.workernode import Node
from tests.support.inputs.malformed_messages import Fuzzed


def invert(number: int) -> float:
    if number < 0:
        raise Reject("negative")
    return 1 / number


@pytest.fixture
def app() -> Celery:
    registry.apply(registry.Role.WORKER)
    return protect(Celery("unit", broker="memory://", backend="cache+memory://", set_as_current=False))


@pytest.mark.parametrize("ignored", [False, True])
@pytest.mark.parametrize(
    ("number", "fate", "state"), [(1, "ack", "SUCCESS"), (0, "ack", "FAILURE"), (-1, "dead", "FAILURE")]
)
def test_the_call_decides_whether_the_outcome_is_stored(
    app: Celery, ignored: bool, number: int, fate: str, state: str
) -> None:
    app.task(invert, name="unit.invert", ignore_result=not ignored, shared=False)
    node, task_id = Node(app, solo.TaskPool, Consumer), uuid()
    headers = {"task": "unit.invert", "id": task_id, "ignore_result": ignored}
    with node.activated():
        node.receive(Fuzzed(headers, json.dumps([[number], {}, {}]).encode()))
        assert node.outcome(1) == fate
    assert app.backend.get_state(task_id) == ("PENDING" if ignored else state)


def test_retry_keeps_ignore_result_and_drops_dead_letter_headers(app: Celery) -> None:
    task = app.task(invert, ignore_result=True, shared=False)
    request = Context(id="1", ignore_result=False, headers={"x-death": [{"count": 1}], "tenant": "a"})
    options = task.signature_from_request(request).options
    assert (options["ignore_result"], options["headers"]) == (False, {"tenant": "a"})


def test_a_new_delay_replaces_the_earlier_one() -> None:
    assert delayed_key(5, delayed_key(1_000, "mail")) == "0." * 25 + "1.0.1.mail"


def test_stats_contain_no_broker_password(app: Celery) -> None:
    consumer = SimpleNamespace()
    step = Connection(consumer)
    consumer.connection = app.connection_for_read("amqp://worker:secret@one;amqp://worker:secret@two")
    stats = repr(step.info(consumer))
    assert "@two" in stats
    assert "secret" not in stats
