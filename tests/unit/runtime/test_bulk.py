"""What `submit_many` reports about a submission that failed."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from celery import Celery
from kombu.exceptions import EncodeError

from clusterkit.runtime import bulk
from clusterkit.runtime.bulk import Refused, Submission, SubmissionTimeoutError, arguments, submit_many
from clusterkit.runtime.compat import internals
from clusterkit.runtime.configuration import protect
from clusterkit.runtime.core.publish.pipeline import Message
from clusterkit.runtime.errors import BadInputError, PublishTimeoutError


class FakePipeline:
    """Confirms a message after two more were sent, and refuses message 5."""

    def __init__(self, _app: Celery, outcomes: Any, **_: Any) -> None:
        self.outcomes = outcomes
        self.unconfirmed: list[Message] = []

    def declare(self, _entities: list[Any]) -> None:
        """Declare nothing."""

    def send(self, message: Message) -> None:
        self.unconfirmed.append(message)
        self._settle(2)

    def finish(self) -> None:
        self._settle(0)

    def close(self) -> None:
        """Close nothing."""

    def _settle(self, limit: int) -> None:
        while len(self.unconfirmed) > limit:
            message = self.unconfirmed.pop(0)
            if message.number == 5:
                self.outcomes.refused(message, "full")
            else:
                self.outcomes.confirmed(message)


@pytest.fixture
def app(monkeypatch: pytest.MonkeyPatch) -> Celery:
    monkeypatch.setattr(bulk, "Pipeline", FakePipeline)
    return protect(Celery("unit", broker="memory://", set_as_current=False))


def ten_items_then(error: BaseException) -> Iterator[int]:
    """Yield ten numbers, then raise `error`."""
    yield from range(10)
    raise error


@dataclass(frozen=True)
class FrozenError(Exception):
    """An exception that accepts no new attributes."""

    text: str


def counts(submission: Submission) -> tuple[int, int, int, tuple[int, ...]]:
    return submission.sent, submission.confirmed, submission.refused, submission.unknown


@pytest.mark.parametrize(
    ("error", "expected"),
    [(ValueError("no more"), (10, 9, 1, ())), (KeyboardInterrupt(), (10, 7, 1, (8, 9)))],
    ids=["the iterable's own", "Ctrl-C"],
)
def test_an_interrupting_exception_carries_the_submission(
    error: BaseException, expected: tuple[Any, ...], app: Celery
) -> None:
    with pytest.raises(type(error)) as raised:
        submit_many("unit.take", ten_items_then(error), app=app, on_refused=lambda _: None)
    assert raised.value is error
    assert counts(error.submission) == expected  # type: ignore[attr-defined]
    [note] = error.__notes__
    assert f"{expected[1]} of 10 tasks are confirmed, 1 refused, {len(expected[3])} unknown" in note


def test_an_encode_error_carries_the_submission(app: Celery) -> None:
    with pytest.raises(EncodeError) as raised:
        submit_many("unit.take", [1, 2, object()], app=app)
    assert counts(raised.value.submission) == (2, 2, 0, ())


def test_a_callback_error_carries_the_submission(app: Celery) -> None:
    def on_refused(_: Refused) -> None:
        raise BrokenPipeError

    with pytest.raises(BrokenPipeError) as raised:
        submit_many("unit.take", range(10), app=app, on_refused=on_refused)
    assert counts(raised.value.submission) == (8, 5, 1, (6, 7))  # type: ignore[attr-defined]


def test_a_confirm_timeout_carries_the_submission(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    def finish(_: FakePipeline) -> None:
        raise PublishTimeoutError("too late")

    monkeypatch.setattr(FakePipeline, "finish", finish)
    with pytest.raises(SubmissionTimeoutError, match="too late") as raised:
        submit_many("unit.take", range(4), app=app)
    assert counts(raised.value.submission) == (4, 2, 0, (2, 3))


def test_an_immutable_exception_propagates_unchanged(app: Celery) -> None:
    with pytest.raises(FrozenError) as raised:
        submit_many("unit.take", ten_items_then(FrozenError("mine")), app=app, on_refused=lambda _: None)
    assert raised.value.text == "mine"


@pytest.mark.parametrize("option", ["task_id", "correlation_id"])
def test_one_id_for_all_tasks_is_refused(option: str, app: Celery) -> None:
    options: dict[str, Any] = {option: "mine"}
    with pytest.raises(BadInputError, match=option):
        submit_many("unit.take", range(4), app=app, **options)


@pytest.fixture
def power() -> Any:
    """A task of an eager app."""
    app = Celery("eager", broker="memory://", set_as_current=False, task_always_eager=True)

    @app.task(shared=False)
    def task(base: Any, exponent: int = 2, plus: int = 0) -> Any:
        return base**exponent + plus

    return task


def test_an_eager_job_yields_its_outcomes(power: Any) -> None:
    outcomes = dict(submit_many(power, [3, "text"], job="squares").as_completed())
    assert (outcomes[0].get(), type(outcomes[1].result)) == (9, TypeError)


def test_an_item_precedes_the_arguments_of_a_signature(power: Any) -> None:
    submission = submit_many(power.s(3, plus=1), [2, arguments(2, plus=5)])
    assert [outcome.get() for _, outcome in submission.as_completed()] == [9, 13]


def test_a_signature_by_name_has_its_options(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    sent: list[Message] = []
    monkeypatch.setattr(FakePipeline, "send", lambda _, message: sent.append(message))
    submit_many(app.signature("unit.take", ["b"], shadow="lost", priority=3), ["a"], shadow="shown")
    (message,) = sent
    headers = internals.decode_properties(message.head).headers
    assert (headers["task"], headers["shadow"], message.priority) == ("unit.take", "shown", 3)
    assert message.body.startswith(b'[["a", "b"]')


def test_refuses_a_signature_that_cannot_take_items(power: Any) -> None:
    for signature, reason in ((power.s() | power.s(), "is a chain"), (power.si(2), "is immutable")):
        with pytest.raises(BadInputError, match=reason):
            submit_many(signature, [1])


@pytest.mark.parametrize("name", ["", "two words", "-x", "a" * 101, "line\n", "é", 7])
def test_refuses_an_invalid_job_name(name: Any, app: Celery) -> None:
    with pytest.raises(BadInputError, match="not a valid job name"):
        submit_many("unit.take", [1], app=app, job=name)


def test_a_restart_needs_a_job(app: Celery) -> None:
    with pytest.raises(BadInputError, match="needs a job"):
        submit_many("unit.take", [1], app=app, restart=True)


def test_a_job_needs_a_cluster(app: Celery) -> None:
    with pytest.raises(BadInputError, match="is not connected"):
        submit_many("unit.take", [1], app=app, job="prices")


def test_collects_from_another_kind_of_backend(app: Celery) -> None:
    app.conf.result_backend = "cache+memory://"
    submission = submit_many("unit.take", range(2), app=app)
    for index in range(2):
        app.backend.mark_as_done(submission.id(index), -index)
    assert [(index, outcome.get()) for index, outcome in submission.as_completed(0)] == [(0, 0), (1, -1)]


def test_collecting_needs_a_backend(app: Celery) -> None:
    with pytest.raises(BadInputError, match="store no results"):
        submit_many("unit.take", [1], app=app).as_completed()
