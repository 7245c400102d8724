"""A call's exceptions and warnings reach its caller. The executor runs under the `task_queue` fixture."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
import urllib.error
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pydantic
import pytest
from celery import Celery

from clusterkit.runtime.compute import call_values, raised
from clusterkit.runtime.compute.call_values import EXACT, PICKLED
from clusterkit.runtime.errors import BadInputError, NotCallableError
from clusterkit.runtime.executor import ClusterExecutor
from clusterkit.runtime.testing import _queue


class PaymentError(ValueError):
    """Its `__init__` takes other arguments than its `args`."""

    __slots__ = ("attempt",)

    def __init__(self, code: int, *, card: str) -> None:
        super().__init__(f"declined with {code}")
        self.code, self.card, self.attempt = code, card, None


class SlowWarning(UserWarning):
    """A category of the app."""


def caught(action: Callable[[], object]) -> BaseException:
    with pytest.raises(BaseException) as info:
        action()
    return info.value


def received(error: BaseException, codec: call_values.Encoding = EXACT) -> Any:
    return raised.rebuilt(call_values.parse(json.dumps(raised.description(error, codec))), codec)


def observed(error: Any) -> Any:
    if not isinstance(error, BaseException):
        return [*map(observed, error)] if type(error) in {list, tuple} else repr(error)
    names = [name for name in dir(error) if not name.startswith("_") or name == "__notes__"]
    fields = {name: getattr(error, name, "unset") for name in names if name != "args"}
    return (
        type(error),
        str(error),
        {name: observed(value) for name, value in fields.items() if not callable(value)},
    )


def with_note(error: BaseException) -> BaseException:
    error.add_note("while pricing row 7")
    return error


ERRORS = [
    caught(lambda: json.loads("{x")),
    caught(Path("/no/such/file").read_text),
    OSError("no number"),
    caught(b"\xff".decode),
    caught(lambda: compile("1 +", "formula", "eval")),
    ImportError("no module", name="absent", path="/absent.py"),
    subprocess.CalledProcessError(3, ["sh"], b"", b"bad\n"),
    urllib.error.URLError(ConnectionRefusedError(111, "refused")),
    SystemExit(3),
    StopIteration((1, 2)),
    KeyError((1, "a")),
    with_note(PaymentError(402, card="visa")),
    BadInputError("wrong", next_step="correct it"),
    with_note(ExceptionGroup("two", [PaymentError(1, card=""), ExceptionGroup("one", [KeyError("k")])])),
    BaseExceptionGroup("interrupted", [KeyboardInterrupt()]),
]


@pytest.mark.parametrize("error", ERRORS, ids=lambda error: type(error).__name__)
def test_an_exception_keeps_its_type_fields_notes_and_group(error: BaseException) -> None:
    assert observed(received(error)) == observed(error)


def test_an_exception_that_pickle_cannot_load_keeps_its_fields() -> None:
    assert received(PaymentError(402, card="visa"), PICKLED).card == "visa"


def test_a_note_names_the_fields_that_cannot_be_sent() -> None:
    error: Any = PaymentError(402, card="visa")
    error.connection, error.itself = object(), error
    copy = received(error)
    assert (copy.code, copy.connection) == (402, None)
    assert copy.__notes__[-1].endswith("could not send them: connection, itself")


def test_a_class_that_the_caller_lacks_keeps_its_name_and_base() -> None:
    error = received(type("Gone", (FileNotFoundError,), {"__module__": "this"})(2, "gone", "a.txt"))
    assert (type(error).__name__, type(error).__base__, error.filename) == (
        "Gone",
        FileNotFoundError,
        "a.txt",
    )
    assert "this" not in sys.modules


def test_a_compiled_class_keeps_its_text_and_base() -> None:
    error = received(caught(lambda: pydantic.TypeAdapter(int).validate_python("x")))
    assert isinstance(error, ValueError)
    assert "valid integer" in str(error)


def test_a_worker_cannot_name_a_class_that_is_no_exception() -> None:
    error = raised.rebuilt({"exc_module": "builtins", "exc_type": "list", "exc_message": ["a"]}, EXACT)
    assert type(error).__base__ is Exception


def warns_if_odd(number: int) -> int:
    if number % 2:
        warnings.warn(f"{number} is slow", SlowWarning, stacklevel=1)
    return number


def doubled(array: Any) -> Any:
    array *= 2
    return array


@pytest.fixture
def executor() -> Iterator[ClusterExecutor]:
    app = Celery("unit", broker="memory://", set_as_current=False)
    app.conf.clusterkit_callables = [__name__]
    with _queue.recording(), ClusterExecutor(app=app) as running:
        yield running


def test_the_executor_runs_its_calls_under_the_fixture(executor: ClusterExecutor) -> None:
    array = np.ones(2**17)
    assert executor.submit(doubled, array).result(0).sum() == 2 * array.sum() == 2**18
    assert list(executor.map(doubled, range(500))) == list(range(0, 1_000, 2))
    assert isinstance(executor.submit(doubled, None).exception(0), TypeError)
    with pytest.raises(NotCallableError, match="not allowed"):
        executor.submit(json.dumps, 1)


def test_each_calls_warning_is_raised_again(executor: ClusterExecutor) -> None:
    with pytest.warns(SlowWarning) as shown:
        assert list(executor.map(warns_if_odd, [1, 2, 3, 3], chunksize=4)) == [1, 2, 3, 3]
    assert [str(warning.message) for warning in shown] == ["1 is slow", "3 is slow", "3 is slow"]
    assert {warning.filename for warning in shown} == {__file__}


def test_the_callers_filters_apply_to_a_calls_warnings() -> None:
    recorder = raised.Recorder(EXACT, lambda: 4)
    with warnings.catch_warnings(record=True) as logged:
        warnings.resetwarnings()
        with recorder.recording():
            warns_if_odd(1)
            other_task = threading.Thread(target=warns_if_odd, args=[3])
            other_task.start()
            other_task.join()
        assert [str(warning.message) for warning in logged] == ["3 is slow"]
        warnings.filterwarnings("error", module=__name__)
        assert repr(raised.warn_again(recorder.warnings, EXACT)) == "{4: SlowWarning('1 is slow')}"
