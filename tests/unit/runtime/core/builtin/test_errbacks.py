"""Error callbacks of dead letters are called as Celery calls them."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest
from celery import Celery, Task, signals
from celery.app.task import Context
from celery.exceptions import TimeLimitExceeded

from clusterkit.runtime.compat.results import absent_tasks
from clusterkit.runtime.contract.workflow import ERRBACKS
from clusterkit.runtime.core.builtin import errbacks
from clusterkit.runtime.core.store import task_context
from clusterkit.runtime.core.store.task_context import TaskContext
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


@pytest.mark.parametrize("sentry", [{}, {"headers": {"baggage": "a"}}])
def test_a_context_has_headers_but_no_attribute_that_the_task_has_set(sentry: dict[str, Any]) -> None:
    received = {"task": "report", "tenant": "acme", **sentry}
    request: Any = Context(received | {"properties": {"application_headers": received}})
    request.rows = ["row"]
    request.headers = request.headers | {"user": "ann"}
    context = task_context.current(Mock(current_worker_task=Mock(request=request)))
    assert context == ("report", {"tenant": "acme", "user": "ann", **sentry.get("headers", {})})


def test_every_stand_in_passes_on_the_headers_of_a_task_with_a_hook_of_its_own(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # After a weak receiver has died, Celery 5.5 and 5.6 miss the receivers that connect later.
    died = Mock(wraps=signals.before_task_publish._remove_receiver)
    monkeypatch.setattr(signals.before_task_publish, "_remove_receiver", died)
    app = Celery("unit", broker="memory://", backend="cache+memory://", set_as_current=False)
    errbacks.register(app)

    class ForTenant(Task):
        def before_start(self, *_: Any) -> None: ...

    @app.task(name="failed", base=ForTenant, shared=False)
    def failed() -> None: ...

    callback = dict(app.signature("elsewhere", queue="passed on"))
    error = app.backend.prepare_exception(DeadLetterError("expired"))
    tenants = ["first", "second", "third"]
    for tenant in tenants:
        request = {"id": tenant, "task": "failed", "errbacks": [callback], "delivery_info": {}}
        request |= TaskContext("failed", {"tenant": tenant}).encoded()
        app.tasks[ERRBACKS].apply((request, error), throw=True)
    with app.connection_for_read() as connection, connection.SimpleQueue("passed on", no_ack=True) as queue:
        assert [queue.get_nowait().headers.get("tenant") for _ in tenants] == tenants
    died.assert_not_called()
