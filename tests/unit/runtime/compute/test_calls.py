"""Which functions a worker calls for `ClusterExecutor`, and how it reports their outcomes."""

from __future__ import annotations

import functools
import subprocess
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

import numpy as np
import pytest
from celery import Celery
from celery.exceptions import Ignore, Reject, Retry
from kombu.utils import json

from clusterkit.runtime import configure
from clusterkit.runtime.compute import call_values, calls
from clusterkit.runtime.contract.cluster_file import MAX_MESSAGE_SIZE
from clusterkit.runtime.contract.headers import CALL_ENCODING
from clusterkit.runtime.errors import BadInputError, NotCallableError
from tasks.app import app as default_app
from tasks.compute import fibonacci, tile_pixels


def run(*args: Any, **options: Any) -> dict[str, Any]:
    """Return the outcome that a worker publishes."""
    return json.loads(calls.as_json(calls.run(*args, **options)).text)


def test_functions_and_tasks_are_named_by_module_and_name() -> None:
    assert calls.reference(tile_pixels) == "tasks.compute:tile_pixels"
    assert calls.reference(fibonacci) == "tasks.compute:fibonacci"


def module_level() -> None:
    """Be importable."""


class Thing:
    """Has a method."""

    def method(self) -> None:
        """Be bound."""


@pytest.mark.parametrize(
    "function", [lambda: 1, functools.partial(print), Thing().method], ids=["lambda", "partial", "method"]
)
def test_refuses_a_function_that_workers_cannot_import(function: Any) -> None:
    with pytest.raises(NotCallableError):
        calls.reference(function)


def test_refuses_a_wrapper_that_has_the_name_of_another_function() -> None:
    with pytest.raises(NotCallableError, match="would call another function"):
        calls.reference(functools.wraps(module_level)(lambda: 1))


def test_a_function_inside_a_function_is_refused() -> None:
    def inner() -> None: ...

    with pytest.raises(NotCallableError, match="nested function"):
        calls.reference(inner)


def test_public_functions_of_opted_in_modules_are_allowed() -> None:
    default_app.loader.import_default_modules()
    assert calls.resolve(default_app, "tasks.compute:tile_pixels") is tile_pixels
    assert calls.resolve(default_app, "tasks.compute:fibonacci")(10) == 55


@pytest.mark.parametrize(
    "function",
    [
        "os:system",
        "posix:system",
        "subprocess:run",
        "builtins:eval",
        "tasks.app:os.system",
        "tasks.compute:sys.exit",
        "tasks.compute:base64.b64encode",
        "tasks.crawl:app.conf.update",
        "tasks.compute:fibonacci.__globals__",
        "tasks.compute:fibonacci.run.__globals__.clear",
        "tasks.compute:app.send_task",
        "tasksevil:run",
        "tasks.compute:_fibonacci",
        "tasks.compute:checked",
        "tasks.compute:fibonacci.run",
        "tasks.text:count_words",
        "clusterkit.runtime.compute.calls:resolve",
        "celery.app.base:Celery",
    ],
)
def test_refuses_any_other_name_in_a_message(function: str) -> None:
    default_app.loader.import_default_modules()
    with pytest.raises((NotCallableError, ImportError)):
        calls.resolve(default_app, function)


def test_nothing_is_called_until_the_app_opts_in_a_module() -> None:
    app = configure(Celery("unit", set_as_current=False, include=["tasks.compute"]))
    for listed in (None, ["tasks"]):
        app.conf.clusterkit_callables = listed
        with pytest.raises(
            NotCallableError, match=r"add 'tasks\.compute' to app\.conf\.clusterkit_callables"
        ):
            calls.resolve(app, "tasks.compute:tile_pixels")
    app.conf.clusterkit_callables = ["math", "subprocess"]
    assert calls.resolve(app, "subprocess:run") is subprocess.run
    assert calls.resolve(app, "math:sqrt")(9) == 3
    with pytest.raises(NotCallableError, match="not defined in subprocess"):
        calls.resolve(app, "subprocess:contextlib")
    with pytest.raises(NotCallableError, match="top level"):
        calls.resolve(app, "subprocess:Popen.kill")


def test_advises_listing_a_module_only_where_that_is_the_remedy() -> None:
    app = configure(Celery("unit", set_as_current=False))
    with pytest.raises(NotCallableError, match="call a library from a function of your own"):
        calls.check(app, "numpy:sum")
    with pytest.raises(NotCallableError, match="only functions at the top level"):
        calls.check(app, "numpy:ndarray.sum")


def test_an_unserializable_value_fails_only_its_own_call() -> None:
    app = configure(Celery("unit", set_as_current=False))
    app.conf.clusterkit_callables = ["builtins"]
    outcome = run(app, "builtins:getattr", [["", "upper"], [1, "real"]], stop=False)
    assert outcome["values"] == [None, 1]
    assert "not JSON-serializable" in outcome["errors"]["0"]["exc_message"][0]
    assert "convert a set with list()" in outcome["errors"]["0"]["exc_message"][0]


def test_a_value_that_an_older_sender_cannot_fetch_fails_only_its_own_call() -> None:
    app = configure(Celery("unit", set_as_current=False))
    app.conf.clusterkit_callables = ["builtins"]
    published = run(app, "builtins:format", [["", str(MAX_MESSAGE_SIZE)], ["small"]], stop=False)
    assert published["values"] == [None, "small"]
    assert published["errors"]["0"]["exc_type"] == "ResultTooLargeError"


def test_a_number_with_too_many_digits_fails_only_its_own_call() -> None:
    app = configure(Celery("unit", set_as_current=False))
    app.conf.clusterkit_callables = ["builtins"]
    outcome = run(app, "builtins:pow", [[2, 3], [10, 5_000]], stop=False)
    assert (outcome["values"], list(outcome["errors"])) == ([8, None], ["1"])


def test_a_result_has_references_only_for_a_sender_that_decodes_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "resolve", lambda *_: lambda: [[1]] * 2)
    app = Celery("unit", set_as_current=False)
    assert run(app, "m:f", "[[]]", stop=False, encoding="exact")["values"] == [[[1], [1]]]
    outcome = calls.run(app, "m:f", "[[]]", stop=False, encoding="exact", references=True)
    [[first, second]] = call_values.parse(outcome["values"].text)
    assert first is second


def test_map_stops_at_the_first_failed_call() -> None:
    app = configure(Celery("unit", set_as_current=False))
    app.conf.clusterkit_callables = ["builtins"]
    every = run(app, "builtins:divmod", [[1, 1], [1, 0], [2, 1]], stop=False)
    assert (every["values"], list(every["errors"])) == ([[1, 0], None, [2, 0]], ["1"])
    assert run(app, "builtins:divmod", [[1, 0], [2, 1]], stop=True)["values"] == [None]


def test_termination_propagates_but_sys_exit_is_an_outcome() -> None:
    app = configure(Celery("unit", set_as_current=False))
    app.conf.clusterkit_callables = ["sys"]
    with pytest.raises(SystemExit):
        run(app, "sys:exit", [[calls.TERMINATED]], stop=False)
    assert run(app, "sys:exit", [[3]], stop=False)["errors"]["0"]["exc_message"] == [3]


@pytest.mark.parametrize("error", [Ignore, Reject, Retry])
def test_celery_control_exceptions_are_errors_of_the_call(
    error: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    def raising() -> None:
        raise error

    monkeypatch.setattr(calls, "resolve", lambda *_: raising)
    app = Celery("unit", set_as_current=False)
    outcome = run(app, "m:f", [[], []], stop=False)
    assert [outcome["errors"][number]["exc_type"] for number in "01"] == [error.__name__] * 2


CALLS: list[tuple[Any, dict[str, Any]]] = [
    ([[1, 2], [3, 4]], {}),
    ("[[1, 2], [3, 4]]", {}),
    ('[[1, 2], {"a": [3], "k": {"y": 4}}]', {}),
    ("[2, 4]", {"flat": True, "common": "[[[1, 3]], {}]"}),
    ("[1, 3]", {"flat": True, "common": '[[], {"y": 2}]'}),
]


@pytest.mark.parametrize(("given", "form"), CALLS, ids=["list", "text", "keywords", "arguments", "common"])
def test_accepts_a_list_or_json_and_shared_arguments(
    given: Any, form: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def pair(x: Any, y: Any) -> list[Any]:
        return [x, y]

    monkeypatch.setattr(calls, "resolve", lambda *_: pair)
    app = Celery("unit", set_as_current=False)
    outcome = run(app, "m:f", given, stop=True, **form)
    first = 1 if "[[1, 3]]" not in str(form) else [1, 3]
    assert (outcome["errors"], outcome["values"][0]) == ({}, [first, 2])
    assert outcome["values"][1][1] in {2, 4}


@pytest.mark.parametrize("form", [{"flat": True}, {"flat": False}], ids=["flat", "tuples"])
def test_later_calls_run_after_any_exception(form: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    def picky(number: int) -> int:
        if number == 2:
            raise StopIteration
        return number

    monkeypatch.setattr(calls, "resolve", lambda *_: picky)
    app = Celery("unit", set_as_current=False)
    given = "[1, 2, 3]" if form["flat"] else "[[1], [2], [3]]"
    outcome = run(app, "m:f", given, stop=False, **form)
    assert (outcome["values"], list(outcome["errors"])) == ([1, None, 3], ["1"])


def test_a_worker_reads_the_values_that_were_sent() -> None:
    values = [
        None,
        1.5,
        'a "text" \\ \u00fc\u20ac\U0001f600\ud800',
        b"\xff",
        b"text",
        Decimal("1.50"),
        date(2026, 2, 28),
        datetime(2026, 2, 28, 1, 2, 3, tzinfo=UTC),
        {"a": [1, (2, 3)], 5: UUID(int=7)},
    ]
    [((text, _, _), count)] = calls.chunks(values)
    message = json.loads(json.dumps([["m:f", text], {}, {}]))
    assert count == len(values)
    assert call_values.parse(message[0][1]) == values


class FakeStore:
    """Records published outcomes. `claimed` is false if the sender cancelled the call."""

    def __init__(self, claimed: bool) -> None:
        self.claimed = claimed
        self.published: list[dict[str, Any]] = []

    def claim(self, *_: Any) -> bool:
        return self.claimed

    def publish_result(self, request: Any, result: str, channel: str, beside: Any) -> None:
        self.published.append(json.loads(result))


@pytest.mark.parametrize(
    ("claimed", "deliveries", "error", "words"),
    [
        (False, 0, "CancelledError", "was cancelled"),
        (True, calls.MAX_DELIVERIES, "BrokenExecutor", "delivered 10 times"),
    ],
)
def test_reports_an_outcome_for_calls_that_do_not_run(
    claimed: bool, deliveries: int, error: str, words: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = configure(Celery("unit", set_as_current=False))
    store = FakeStore(claimed)
    task = app.tasks[calls.CALL]
    monkeypatch.setattr(type(task), "backend", store)
    task.push_request(id="id", hostname="node", **{"x-delivery-count": deliveries})
    task.run("m:f", "[[1]]", "channel", claim=True)
    assert store.published[0]["error"]["exc_type"] == error
    assert words in store.published[0]["error"]["exc_message"][0]


@pytest.mark.parametrize("value", [(1, 2), np.zeros(2**11)], ids=["tuple", "attachment"])
def test_a_worker_that_gets_a_redelivery_can_decode_the_stored_result(value: Any) -> None:
    store = FakeStore(claimed=True)
    calls._publish(store, {CALL_ENCODING: "exact"}, calls.to_json([value]), "channel")
    assert len(store.published) == 1


@pytest.mark.parametrize("items", [[object()], [1, {2}], [(1, 2), (1, object())], [[1, {frozenset(): 3}]]])
def test_refuses_unserializable_arguments(items: list[Any]) -> None:
    with pytest.raises(BadInputError, match="JSON"):
        calls.check_json(items)
    with pytest.raises(BadInputError, match="JSON"):
        list(calls.chunks(items))


def test_splits_calls_that_exceed_one_message() -> None:
    items = ["x" * 1_000] * 3_000 + ["y" * 2 * calls.CHUNK_SIZE, "z"]
    found = [(encoded.text, count) for encoded, count in calls.chunks(items)]
    assert [item for text, _ in found for item in json.loads(text)] == items
    assert [count for text, count in found if len(text) > calls.CHUNK_SIZE] == [1]
    assert len(found) < 15
