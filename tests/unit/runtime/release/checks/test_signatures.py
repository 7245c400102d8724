"""The parameters in a manifest, and the changes that can break a call. Python is the reference."""

from __future__ import annotations

import functools
import itertools
import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from celery import Celery, Task, chord, group, signature
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import BaseModel

from clusterkit.runtime import configure
from clusterkit.runtime.configuration import protect
from clusterkit.runtime.contract import calls
from clusterkit.runtime.contract.calls import Call
from clusterkit.runtime.core.config.call_binding import Parameters, SafeWay
from clusterkit.runtime.release.checks import signatures
from clusterkit.runtime.release.checks.signatures import Change

NAMES = "abc"
CALLS = [
    (count, keywords)
    for count in range(len(NAMES) + 2)
    for size in range(len(NAMES) + 2)
    for keywords in itertools.combinations(f"{NAMES}z", size)
]


@st.composite
def parameter_lists(draw: st.DrawFn) -> str:
    names = draw(st.lists(st.sampled_from(NAMES), unique=True))
    slash, star, defaults = (draw(st.integers(0, len(names))) for _ in range(3))
    words = [name + "=..." * (at >= defaults) for at, name in enumerate(names[:star])]
    if slash := min(slash, star):
        words.insert(slash, "/")
    words += ["*args"] if draw(st.booleans()) else ["*"] * (star < len(names))
    words += [name + "=..." * draw(st.booleans()) for name in names[star:]]
    return f"({', '.join(words + ['**kwargs'] * draw(st.booleans()))})"


def bound(text: str) -> dict[tuple[int, tuple[str, ...]], dict[str, Any]]:
    """Return the variables that a function with the parameters ``text`` gets in each call that it takes."""
    function, found = eval(f"lambda {text[1:-1]}: locals()"), {}  # noqa: S307
    for count, keywords in CALLS:
        try:
            found[count, keywords] = function(*range(count), **{name: name for name in keywords})
        except TypeError:
            continue
    return found


@settings(max_examples=300, deadline=None, derandomize=True, database=None)
@given(parameter_lists(), parameter_lists())
def test_names_a_change_if_and_only_if_a_call_fails_or_an_argument_moves(old: str, new: str) -> None:
    before, after, change = bound(old), bound(new), Change("t", old, new)
    assert {call for call in CALLS if not Parameters.parse(old).problems(*call)} == before.keys()
    broken = {call for call in CALLS if change.breaks(Call("t", *call))}
    assert before.keys() - after.keys() <= broken <= before.keys()
    assert bool(change.problems()) == bool(broken)
    for call in before.keys() & after.keys():
        was, now = before[call], after[call]
        moved = any(
            was[name] != now[name] and (name == "args" or int in {type(was[name]), type(now[name])})
            for name in {*was, "args"} & {*now} - {"kwargs"}
            if name in was
        )
        moved |= bool(now.get("kwargs", {}).keys() - was.get("kwargs", {}).keys())
        absorbed = len(now.get("args", ())) > len(was.get("args", ()))
        assert (call in broken) == moved or absorbed or "args" in was, call


@pytest.mark.parametrize(
    ("old", "new", "reasons", "way"),
    [
        ("(to, text)", "(to, body)", "has no parameter text, requires body", SafeWay.KEEP),
        ("(a, b=...)", "(a)", "has no parameter b, takes at most 1 positional", SafeWay.KEEP),
        ("(a, **kwargs)", "(a)", "has no **kwargs", SafeWay.KEEP),
        ("(a, b=...)", "(*args, **kwargs)", "passes b to **kwargs", SafeWay.KEEP),
        ("(a, /, *args)", "(*args)", "passes argument 1 to *args instead of a", SafeWay.ORDER),
        ("(a)", "(a, *, b)", "requires b", SafeWay.DEFAULT),
        ("(a, b=...)", "(a, b)", "requires b", SafeWay.DEFAULT),
        ("(a, b=...)", "(a, c=..., b=...)", "passes argument 2 to c instead of b", SafeWay.ORDER),
        ("(a, b)", "(b, a)", "passes argument 1 to b instead of a", SafeWay.ORDER),
        ("(a, *args)", "(a, b=..., *args)", "passes argument 2 to b instead of *args", SafeWay.ORDER),
    ],
)
def test_describes_a_change_and_its_safe_way(old: str, new: str, reasons: str, way: SafeWay) -> None:
    what, how = Change("send", old, new).lines()
    assert what.startswith(f"send{old} becomes {new}: ")
    assert all(reason in what for reason in reasons.split(", "))
    assert how == f"  safe way: {way.value}"


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("(a)", "(a, b=...)"),
        ("(to, text)", "(to, text=..., body=...)"),
        ("(a, /)", "(b, /)"),
        ("(a, **kwargs)", "(a, *, b=..., **kwargs)"),
        ("(*, a, b)", "(*, b, a)"),
    ],
)
def test_accepts_a_compatible_change(old: str, new: str) -> None:
    assert Change("send", old, new).problems() == []


def passing(function: Callable[..., Any]) -> Callable[..., Any]:
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))  # noqa: PLW0108


class Order(BaseModel):
    """An argument that Celery validates."""

    number: int


class InContext(Task):
    """A task class as in Flask's guide."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.run(*args, **kwargs)


@pytest.fixture
def app(monkeypatch: pytest.MonkeyPatch) -> Iterator[Celery]:
    monkeypatch.delenv("CLUSTERKIT_CONFIG", raising=False)
    with Celery("unit", set_as_current=False) as made:
        protect(configure(made))
        yield made


@pytest.mark.parametrize(
    "options", [{}, {"pydantic": True}, {"autoretry_for": (OSError,)}, {"base": InContext}]
)
@pytest.mark.parametrize("decorated", [False, True])
def test_records_the_parameters_that_a_caller_sees(
    app: Celery, options: dict[str, Any], decorated: bool
) -> None:
    def plain(order: Order, note: str = "secret", *, urgent: bool = False) -> None: ...
    def method(self: Any, order: Order, note: str = "secret", *, urgent: bool = False) -> None: ...
    async def coroutine(self: Any, order: Order, note: str = "secret", *, urgent: bool = False) -> None: ...

    functions: dict[str, Callable[..., Any]] = {"plain": plain, "method": method, "coroutine": coroutine}
    for name, function in functions.items():
        app.task(passing(function) if decorated else function, name=name, bind=name != "plain", **options)
    found = signatures.of(app, functions, {})
    assert found["parameters"] == dict.fromkeys(functions, "(order, note=..., *, urgent=...)")
    assert found["wrapped"] == (sorted(functions) if decorated or "base" in options else [])


def test_records_the_outermost_parameters_that_are_named(app: Celery) -> None:
    class Report(Task):
        name = "class"

        def run(self, day: str) -> None: ...

    class Injecting(Task):
        def __call__(self, day: str) -> Any:
            return self.run("session", day)

    def inner(session: str, day: str) -> None: ...

    app.register_task(Report)
    app.task(inner, name="call", base=Injecting)
    app.task(functools.wraps(inner)(lambda day: inner("session", day)), name="decorator")
    app.task(inner, name="batches", flush_interval=1)
    found = signatures.of(app, ["class", "call", "decorator", "batches"], {})["parameters"]
    assert found == {"class": "(day)", "call": "(day)", "decorator": "(day)", "batches": "(*args, **kwargs)"}


def test_records_the_keywords_that_a_decorator_or_a_task_class_takes_itself(app: Celery) -> None:
    class WithTenant(Task):
        def __call__(self, *args: Any, tenant: str = "", **kwargs: Any) -> None: ...

    def purge(n: int, **kwargs: Any) -> None: ...

    @functools.wraps(purge)
    def wrapper(*args: Any, dry_run: bool = False, **kwargs: Any) -> None: ...

    app.task(wrapper, name="purge", base=WithTenant)
    recorded = signatures.of(app, ["purge"], {})["parameters"]
    assert recorded == {"purge": "(n, *, tenant=..., dry_run=..., **kwargs)"}


def test_checks_the_arguments_of_the_schedule(app: Celery) -> None:
    def report(day: str) -> None: ...

    app.task(report, name="report")
    app.task(passing(report), name="decorated")
    entries: dict[str, dict[str, Any]] = {
        "right": {"task": "report", "args": ("monday",), "kwargs": None},
        "typo": {"task": "report", "kwargs": {"dya": 1}},
        "perhaps": {"task": "decorated"},
        "another app's": {"task": "elsewhere", "args": [1]},
    }
    found = json.loads(json.dumps(signatures.of(app, ["report", "decorated"], entries)))
    assert signatures.of_schedule(found) == (
        ["schedule entry 'typo': report(day) has no parameter dya, requires day"],
        ["schedule entry 'perhaps': decorated(day) requires day"],
    )


def test_finds_the_calls_in_the_later_steps_of_a_workflow(app: Celery) -> None:
    def step(name: str, *args: Any, **options: Any) -> Any:
        return signature(name, args, app=app, **options)

    members = group(step("member", 1), step("immutable", 1, immutable=True), app=app)
    embed = {
        "chain": [chord(members, step("body", kwargs={"b": 1, "a": 1}), app=app)],
        "callbacks": [step("callback", options={"link_error": [step("nested errback")]})],
        "errbacks": [step("errback")],
    }
    payload = json.loads(json.dumps([[step("argument"), {"task": "data"}], {"key": 1}, embed]))
    own, *later = calls.of_message("first", payload)
    assert own == Call("first", 2, ("key",))
    assert {call for call in later if not call.task.startswith("celery.")} == {
        *(Call("member", 2, ()), Call("immutable", 1, ()), Call("body", 1, ("a", "b"))),
        Call("callback", 1, ()),
        *(Call(name, None, ()) for name in ("errback", "nested errback", "argument")),
    }


@pytest.mark.parametrize(
    ("payload", "positional"), [(None, None), ([1, 2, 3], None), ({"task": "t", "args": [1]}, 1)]
)
def test_finds_the_task_of_any_body(payload: Any, positional: int | None) -> None:
    assert list(calls.of_message("t", payload)) == [Call("t", positional, ())]
