"""What `submit_many` reports about a submission that failed."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from celery import Celery
from kombu.exceptions import EncodeError

from clusterkit.runtime import bulk
from clusterkit.runtime.bulk import Refused, Submission, SubmissionTimeoutError, submit_many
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
