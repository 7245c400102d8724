"""Error callbacks of dead letters are called as Celery calls them."""

from __future__ import annotations

from typing import Any

import pytest
from celery import Celery
from celery.app.task import Context
from celery.exceptions import TimeLimitExceeded

from clusterkit.runtime.compat.results import absent_tasks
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


@pytest.mark.parametrize("headers", [{"tenant": "acme"}, {"traceparent": "00"}, {}])
def test_the_apps_own_backend_leaves_error_callbacks_to_a_task_with_the_headers(
    headers: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    absent_tasks.patch_failure_marks()
    app = Celery("unit", broker="memory://", backend="cache+memory://", set_as_current=False)
    errbacks.register(app)
    sent: list[Any] = []
    tenants: list[Any] = []
    monkeypatch.setattr(app, "send_task", lambda _name, args, headers, **_: sent.append((args, headers)))

    @app.task(name="on_error", shared=False)
    def on_error(request: Any, _error: Exception, _: Any) -> None:
        tenants.append(request.get("tenant"))

    request = Context(headers, id="slow", errbacks=[dict(on_error.s())], delivery_info={})
    app.backend.mark_as_failure("slow", TimeLimitExceeded(1), request=request)
    assert [carried["tenant"] for _, carried in sent] == (["acme"] if "tenant" in headers else [])
    for args, _ in sent:
        assert tenants == []
        app.tasks[ERRBACKS].apply(args, throw=True)
    assert tenants == [headers.get("tenant")]
