"""Rounding and limits of task delays, for each way to send a task."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import celery
import pytest
from celery import Celery

from clusterkit.runtime.compat.amqp.delays import MAX_DELAY
from clusterkit.runtime.configuration import protect
from clusterkit.runtime.contract.queues import queues
from clusterkit.runtime.core.publish.frames import CapturingProducer
from clusterkit.runtime.errors import BadInputError


@pytest.fixture
def app() -> Celery:
    """An app whose broker address is closed."""
    app = protect(Celery("unit", broker="amqp://127.0.0.1:1//", set_as_current=False))
    app.conf.update(task_queues=queues(["cpu"], declare=False), task_default_queue="cpu")

    @app.task(name="unit.take", shared=False)
    def take() -> None:
        """Do nothing."""

    @app.task(name="unit.own", base=celery.Task, shared=False)
    def own() -> None:
        """Use Celery's own base class."""

    return app


WAYS: dict[str, Callable[[Celery], Callable[..., Any]]] = {
    "a task": lambda app: app.tasks["unit.take"].apply_async,
    "a task with a class of its own": lambda app: app.tasks["unit.own"].apply_async,
    "a name": lambda app: lambda **options: app.send_task("elsewhere", **options),
    "a signature": lambda app: app.signature("unit.take").apply_async,
}


def delay(app: Celery, way: str, **options: Any) -> int:
    """Send a task; return for how many seconds the delay queues hold it."""
    producer = CapturingProducer(app.connection_for_write())
    WAYS[way](app)(producer=producer, queue="cpu", **options)
    [captured] = producer.captured
    key = captured.target.decode("latin-1")
    bits = "".join(key[key.index("celery_delayed_27") :].partition(".cpu")[0][-55:].split("."))
    assert len(bits) == 28
    return int(bits, 2)


@pytest.mark.parametrize("way", WAYS)
def test_delay_is_rounded_up_or_rejected_if_too_long(app: Celery, way: str) -> None:
    now = datetime.now(UTC)
    app.now = lambda: now
    soon, later, never = (now + timedelta(seconds=seconds) for seconds in (0.5, 1.2, MAX_DELAY + 1))
    assert delay(app, way, countdown=0.2) == delay(app, way, eta=soon) == 1
    assert delay(app, way, countdown=1.2) == delay(app, way, eta=later) == 2
    assert delay(app, way, countdown=MAX_DELAY) == MAX_DELAY
    for too_long in ({"countdown": MAX_DELAY + 1}, {"eta": never}):
        with pytest.raises(BadInputError, match="cannot be delayed by 268,435,456 s"):
            delay(app, way, **too_long)
