"""Custom options of `apply_async` reach `request.properties` with the values that Redis delivers."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from amqp.exceptions import FrameSyntaxError
from celery import Celery, chord
from celery.app.task import Context
from kombu.exceptions import EncodeError
from kombu.transport.pyamqp import Message

from clusterkit.runtime.compat import internals
from clusterkit.runtime.configuration import protect
from clusterkit.runtime.contract.custom_properties import HEADER, MAX_SIZE
from clusterkit.runtime.contract.workflow import ERRBACKS
from clusterkit.runtime.core.builtin import errbacks
from clusterkit.runtime.core.publish.frames import captured
from clusterkit.runtime.errors import DeadLetterError
from clusterkit.runtime.worker.lifecycle import Request
from tests.support.servers.resultstore import running

OPTIONS: dict[str, Any] = {
    "job": UUID(int=7),
    "at": datetime(2030, 1, 2, 3, 4, 5, 6, tzinfo=UTC),
    "price": Decimal("1e-400"),
    "nested": {1: (2**80, None, b"\xff", "\u20ac")},
    # AMQP has properties with these names, but not with these types.
    "user_id": 42,
    "timestamp": 1.5,
    "type": "t" * 300,
    # This one fits.
    "message_id": "m",
}


@pytest.fixture
def app() -> Celery:
    app = protect(Celery("unit", broker="memory://", backend="cache+memory://", set_as_current=False))

    @app.task(name="take", shared=False)
    def take(*_: Any) -> None:
        """Accept any arguments."""

    return app


def received(app: Celery, **options: Any) -> Any:
    """Return the worker's request for a call, after the message has been through AMQP's encoding."""
    with captured(app) as messages:
        app.send_task("take", **options)
    raw = internals.decode_properties(messages[0].to_message(app, 0).head)
    raw.body, raw.delivery_info = messages[0].content.body, {"delivery_tag": 1}
    return Request(Message(raw), app=app)


@pytest.fixture(scope="module")
def through_redis(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., Any]]:
    """A function that sends a call with stock Celery through a Redis broker, and returns the message."""
    with running(tmp_path_factory.mktemp("redis"), replicated=False) as store:
        stock = Celery(broker=store.file("operator").result_url, set_as_current=False)
        with stock.connection_for_write() as connection:

            def send(**options: Any) -> Any:
                stock.send_task("take", connection=connection, **options)
                return stock.amqp.default_queue(connection).get(no_ack=True)

            yield send


def test_custom_options_have_the_values_that_redis_delivers(app: Celery, through_redis: Any) -> None:
    on_redis = through_redis(**OPTIONS).properties
    request = Context(received(app, **OPTIONS).request_dict)
    assert {name: request.properties[name] for name in OPTIONS} == {name: on_redis[name] for name in OPTIONS}
    assert HEADER not in request.as_execution_options()["headers"], "on Redis, a retry inherits none"


def test_an_ordinary_message_has_no_header_for_custom_options(app: Celery) -> None:
    take = app.signature("take", argsrepr="hidden", priority=3, expires=60)
    with captured(app) as messages:
        chord([take.clone(), take | take], take.clone()).apply_async()
        delivery = {"routing_key": "celery", "redelivered": True}
        app.tasks["take"].signature_from_request(Context(id="a", origin="o", delivery_info=delivery)).delay()
    assert [HEADER in message.content.headers for message in messages] == [False] * len(messages) != []


def test_an_option_that_is_not_json_is_left_out_with_a_warning(app: Celery) -> None:
    with pytest.warns(UserWarning, match="the option 'handle' is not delivered"):
        properties = received(app, handle=object(), tenant="a").request_dict["properties"]
    assert (properties["tenant"], "handle" in properties) == ("a", False)


def test_options_that_are_too_large_for_a_header_are_refused(app: Celery) -> None:
    with pytest.raises(EncodeError, match=r"\(report\) have 32,782 bytes"):
        received(app, report="x" * MAX_SIZE)


def test_the_header_changes_neither_real_properties_nor_the_message(app: Celery) -> None:
    request = received(app, task_id="real", headers={HEADER: '{"correlation_id": "x", "exchange": "x"}'})
    assert request.request_dict["properties"]["correlation_id"] == "real"
    assert "exchange" not in request.message.properties
    assert HEADER in request.message.headers


def test_the_apps_backend_gets_the_custom_options_of_a_dead_letter(app: Celery) -> None:
    errbacks.register(app)
    seen: list[Any] = []

    @app.task(name="on_error", shared=False)
    def on_error(request: Any, _error: Exception, _: Any) -> None:
        seen.append(request)

    request = {"id": "dead", "errbacks": [dict(on_error.s())], "delivery_info": {}, "ignore_result": True}
    details = {"state": "FAILURE", "body": "", "headers": {HEADER: '{"user": 1}'}}
    error = app.backend.prepare_exception(DeadLetterError("rejected"))
    app.tasks[ERRBACKS].apply((request, error, details), throw=True)
    assert [message.properties for message in seen] == [{"user": 1}]


def test_headers_and_task_ids_have_fewer_types_than_on_redis(app: Celery, through_redis: Any) -> None:
    job, at = OPTIONS["job"], OPTIONS["at"]
    headers = through_redis(task_id=job, headers={"day": at.date(), "at": at}).headers
    assert (headers["id"], headers["day"], headers["at"]) == (job, at.date(), at)
    for options in ({"task_id": job}, {"headers": {"job": job}}, {"headers": {"day": at.date()}}):
        with pytest.raises(FrameSyntaxError):
            received(app, **options)
    assert received(app, headers={"at": at}).request_dict["at"] == at.replace(microsecond=0, tzinfo=None)


def test_a_request_lacks_the_properties_of_the_redis_transport(app: Celery, through_redis: Any) -> None:
    only_on_redis = through_redis().properties.keys() - received(app).request_dict["properties"].keys()
    assert only_on_redis - {"priority"} == {"body_encoding", "delivery_info", "delivery_tag"}
