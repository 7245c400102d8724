"""What the worker stores about a failed task."""

from __future__ import annotations

import traceback
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery
from celery.exceptions import MaxRetriesExceededError

from clusterkit.runtime.contract.failure_record import Failure
from clusterkit.runtime.contract.headers import ORIGIN
from clusterkit.runtime.core.store.rejections import Recorder
from clusterkit.runtime.masking import error_texts, masker
from clusterkit.runtime.monitor.queues.dead_message import DeadLetter
from clusterkit.runtime.monitor.queues.messages import Message
from clusterkit.runtime.monitor.queues.replay import for_replay
from clusterkit.runtime.worker.settle.failed_tasks import copy_of, describe
from tests.unit.runtime.core.store.test_rejections import message, recorder


def exhausted_retries(argument: str) -> MaxRetriesExceededError:
    app = Celery("unit", set_as_current=False)

    @app.task(name="unit.retry", bind=True, max_retries=0, shared=False)
    def task(self: Any, *_: Any, **__: Any) -> None:
        self.retry()

    error = task.apply([argument], {"key": argument}, task_id="1").result
    assert isinstance(error, MaxRetriesExceededError)
    assert "s3cret" in str(error)
    return error


@pytest.mark.parametrize("argument", ["s3cret", "'\"] args: s3cret"])
def test_a_failure_omits_the_arguments_in_max_retries_exceeded(argument: str) -> None:
    request: Any = SimpleNamespace(hostname="cpu@h1", delivery_info={"routing_key": "cpu"})
    request.masked = lambda text: error_texts.masked(text, masker.NO_SECRETS)
    error, later = exhausted_retries(argument), LookupError("raised later")
    later.__cause__ = error
    failure = describe(request, error, "".join(traceback.format_exception(later)))
    assert "s3cret" not in str(failure)
    assert failure.error.endswith("retry unit.retry[1]")
    assert "LookupError: raised later" in failure.traceback


def test_a_rejection_omits_the_arguments_in_max_retries_exceeded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Recorder, "flush", lambda _: None)
    records = recorder("redis://127.0.0.1:1/0")
    records.write(message(), exhausted_retries("s3cret"), ran=True)
    ((_, record),) = records._waiting
    assert '"Can\'t retry unit.retry[1]"' in record


@pytest.mark.parametrize("priority", [0, 9])
def test_the_copy_has_no_priority_and_a_retry_restores_it(priority: int) -> None:
    original = message(b"[[], {}, {}]")
    original.properties["priority"] = priority
    copy = copy_of(original, Failure("KeyError", "", "", "cpu@h1", "cpu", ""))
    assert copy.options["priority"] is None
    retried = for_replay(DeadLetter.of(Message(original.body, {}, copy.headers)))
    assert (retried.properties, retried.headers) == ({"priority": priority}, original.headers | {ORIGIN: 0})
