"""Error callbacks of dead letters are called as Celery calls them."""

from __future__ import annotations

from typing import Any

from celery import Celery

from clusterkit.runtime.contract.workflow import ERRBACKS
from clusterkit.runtime.core.builtin import errbacks
from clusterkit.runtime.errors import DeadLetterError


def test_a_callback_that_takes_the_request_and_the_error_gets_both() -> None:
    app = Celery("unit", broker="memory://", backend="cache+memory://", set_as_current=False)
    errbacks.register(app)
    called: list[Any] = []

    @app.task(name="on_error")
    def on_error(request: Any, error: Exception, _: Any) -> None:
        called.append((request.id, error))

    request = {"id": "dead", "errbacks": [dict(on_error.s())], "delivery_info": {}}
    error = app.backend.prepare_exception(DeadLetterError("expired"))
    app.tasks[ERRBACKS].apply((request, error), throw=True)
    [(task_id, raised)] = called
    assert task_id == "dead"
    assert isinstance(raised, DeadLetterError)
    assert str(raised) == "expired"
