"""Generates programs that use an executor, and compares what they observe on two executors.

A seed determines a program. Each run creates the program's objects, makes a few rounds of calls with
them, and records every outcome and then the objects themselves. The record has types and identities, so it
also shows two results that are one object. The functions are in `computeapp`.
"""

from __future__ import annotations

import functools
import random
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import computeapp
import joblib
import numpy as np

from tests.support.harness import WAIT_TIMEOUT


@dataclass(frozen=True)
class Round:
    """Calls of one function, with a tuple of arguments for each."""

    function: Callable[..., Any]
    calls: list[tuple[Any, ...]]
    #: `submit`, `map`, or `submit and change`, which changes the arguments after each `submit`.
    way: str
    keywords: dict[str, Any]
    options: dict[str, int]
    #: Whether the caller waits for a call before it changes the arguments.
    waits: bool = False


@dataclass(frozen=True)
class Difference:
    """How a comparison allows for a difference: it adapts the reference's round, or ignores a detail."""

    on_reference: Callable[[Round], Round] = lambda planned: planned
    #: Returns a value without the detail.
    without_detail: Callable[[Any], Any] = lambda value: value


def _without_wording(value: Any) -> Any:
    return TypeError("generator") if type(value) is TypeError and "generator" in str(value) else value


#: The allowed differences, by their row in the section "The executor" of docs/reference/differences.md.
DIFFERENCES = {
    "chunksize": Difference(lambda planned: replace(planned, options=planned.options | {"chunksize": 1})),
    "submit": Difference(lambda planned: replace(planned, waits=True)),
    "refused values": Difference(without_detail=_without_wording),
}

_FUNCTIONS = (
    computeapp.returns_arguments,
    computeapp.changes_arguments,
    computeapp.changes_and_counts,
    computeapp.reuses_dict,
    computeapp.reuses_list_in_tuple,
    computeapp.reuses_array,
)
_FAILING = (computeapp.sometimes_raises, computeapp.sometimes_returns_a_generator)
#: What JSON escapes, and what the executor's own messages contain.
_TEXTS = (
    *("", "a", "k", "__type__", "__value__", "cancelled", "attachment", '"__type__": "clusterkit.'),
    *('"', "\\", "\0", "\n", "],[", "\u00fc", "\u2028", "\U0001f600", "\ud83d", "\ude00", "_make_function"),
)
_CONSTANTS = (
    *(None, True, False, 0, -1, 2**70, 0.1, -0.0, 1e300, float("inf"), float("nan"), b"", b"a", b"\xff\0"),
    *(Decimal("1.50"), UUID(int=7), date(2027, 1, 5), time(1, 2, 3), datetime(2027, 1, 5, tzinfo=UTC)),
    datetime(2027, 10, 31, 2, 30, fold=1),  # noqa: DTZ001 - naive on purpose
    datetime(2027, 10, 31, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1),
    *(timedelta(1, 2, 3), Path("a/b")),
    *(np.int8(3), np.float64(0.5), np.True_, np.str_("a")),
)


class Program:
    """The objects and the rounds that ``seed`` determines. With ``pickle``, they have more types."""

    def __init__(self, seed: int, *, pickle: bool, failures: bool = True) -> None:
        self._functions = _FUNCTIONS + _FAILING if failures else _FUNCTIONS
        self.random, self._pickle = random.Random(seed), pickle  # noqa: S311 - it must repeat
        #: The caller's mutable objects. Any of them can occur again in a later value.
        self.objects: list[Any] = []
        for _ in range(self.random.randint(1, 3)):
            self.objects.append(self._mutable(2))
        self.rounds = [self._round() for _ in range(self.random.randint(1, 2))]
        if self.random.random() < 0.3:  # the same calls, after the caller has changed its objects
            self.rounds.append(self.rounds[0])

    def _text(self) -> str:
        letters = [*_TEXTS, chr(self.random.randrange(0x110000))]
        text = "".join(self.random.choices(letters, k=self.random.choice([1, 1, 3])))
        # Without pickle, a pair of surrogates is refused.
        return (
            text if self._pickle else text.encode("utf-16", "surrogatepass").decode("utf-16", "surrogatepass")
        )

    def _immutable(self) -> Any:
        others = [1j, Fraction(1, 3), range(3), frozenset({1})] if self._pickle else []
        return self._text() if self.random.random() < 0.4 else self.random.choice([*_CONSTANTS, *others])

    def _value(self, depth: int) -> Any:
        kind = self.random.choice(["immutable", "immutable", "known", "new", "tuple"][: 5 if depth else 3])
        if kind == "known" and self.objects:
            return self.random.choice(self.objects)
        if kind == "tuple":
            return tuple(self._values(depth - 1))
        return self._mutable(depth - 1) if kind == "new" else self._immutable()

    def _values(self, depth: int) -> list[Any]:
        return [self._value(depth) for _ in range(self.random.randint(0, 2))]

    def _mutable(self, depth: int) -> Any:
        others = [set, bytearray, computeapp.Tally] if self._pickle else []
        kind = self.random.choice([list, list, dict, dict, OrderedDict, Counter, np.ndarray, *others])
        if kind is np.ndarray:
            shape = self.random.choices([(), (0,), (3,), (2, 3), (2**11,)], [2, 2, 4, 4, 1])[0]
            return np.ones(shape, self.random.choice(["i8", "f4", ">u2"]), self.random.choice("CF"))
        if kind in {dict, OrderedDict}:
            keys = self.random.choice([self._text, lambda: self.random.choice([1, None, (2, "a"), b"b"])])
            return kind((keys(), value) for value in self._values(depth))
        return kind(self._values(depth) if kind in {list, computeapp.Tally} else b"aab")

    def _keywords(self) -> dict[str, Any]:
        return {self.random.choice(["a", "k", "fn", "__type__"]): value for value in self._values(1)}

    def _function(self) -> Callable[..., Any]:
        function: Callable[..., Any] = self.random.choice(self._functions)
        if self._pickle and self.random.random() < 0.4:
            tally = computeapp.Tally(self._values(1))
            self.objects.append(tally.seen)
            with_gap = functools.partial(function, functools.Placeholder, self._value(1))
            function = self.random.choice([tally, tally.count, with_gap, computeapp.Listing(function)])
        for _ in range(self.random.choice([0, 1, 1, 2])):
            function = functools.partial(function, *self._values(1), **self._keywords())
        return function

    def _column(self, count: int) -> list[Any]:
        kind = self.random.choice(["numbers", "numbers", "one object", "any"])
        if kind == "any":
            return [self._value(1) for _ in range(count)]
        return list(range(count)) if kind == "numbers" else [self.random.choice(self.objects)] * count

    def _round(self) -> Round:
        function, way = (
            self._function(),
            self.random.choice(["map"] * 4 + ["submit"] * 2 + ["submit and change"]),
        )
        count = self.random.choice([0, 1, 4, 60, 60, 200, 300] if way != "submit and change" else [2, 10])
        columns = [self._column(count) for _ in range(self.random.choice([1, 1, 2, 3]))]
        options = self.random.choice([{}, {}, {}, {"chunksize": 7}, {"chunksize": 100}, {"buffersize": 50}])
        return Round(function, list(zip(*columns, strict=True)), way, self._keywords(), options)


def _outcomes(planned: Round, executor: Executor) -> Iterator[Any]:
    """Yield the return value of each call, or its exception."""
    if planned.way == "map":
        columns = list(zip(*planned.calls, strict=True)) or [()]
        try:
            yield from executor.map(planned.function, *columns, timeout=WAIT_TIMEOUT, **planned.options)
        except (computeapp.OutOfRangeError, TypeError) as error:
            yield error
        return
    futures = []
    for arguments in planned.calls:
        futures.append(executor.submit(planned.function, *arguments, **planned.keywords))
        if planned.way == "submit and change":
            if planned.waits:
                futures[-1].exception(WAIT_TIMEOUT)
            computeapp.change([arguments, planned.keywords])
    for future in futures:
        yield future.exception(WAIT_TIMEOUT) or future.result()


class _Record:
    """Describes values as lines of text. A mutable object is numbered, and later named by that number."""

    def __init__(self, differences: list[Difference]) -> None:
        self.lines: list[str] = []
        self._differences = differences
        self._numbered: dict[int, tuple[int, Any]] = {}  # holds the object, so that its id stays unique

    def add(self, label: str, value: Any) -> None:
        self.lines.append(f"{label}: {self._text(value)}")

    def _text(self, value: Any) -> str:
        for difference in self._differences:
            value = difference.without_detail(value)
        name = type(value).__name__
        if isinstance(value, list | dict | set | bytearray | np.ndarray | computeapp.Tally):
            if id(value) in self._numbered:
                return f"#{self._numbered[id(value)][0]}"
            name += f"#{len(self._numbered)}"
            self._numbered[id(value)] = len(self._numbered), value
        if isinstance(value, np.ndarray):
            layout = value.dtype.name, value.shape, value.flags.fnc, value.flags.writeable
            return f"{name}{layout}{hash(value.astype(float).tobytes())}"
        if isinstance(value, BaseException | computeapp.Tally):
            return f"{name}({self._text(getattr(value, 'args', ()))}, {self._text(vars(value))})"
        if isinstance(value, list | tuple | dict):
            parts = value.items() if isinstance(value, dict) else value
            return f"{name}({', '.join(map(self._text, parts))})"
        return f"{name} {sorted(value) if isinstance(value, set) else value!a}"


def _observed(program: Program, run: Callable[[Round], Any], differences: list[Difference]) -> list[str]:
    record = _Record(differences)
    for number, planned in enumerate(program.rounds):
        for position, outcome in enumerate(list(run(planned))):
            record.add(f"round {number}, call {position}", outcome)
        record.add(f"the caller's objects after round {number}", program.objects)
        computeapp.change(program.objects)
    return record.lines


def _assert_same(seed: int, program: Program, expected: list[str], observed: list[str]) -> None:
    rounds = "\n".join(
        f"  {planned.way} {planned.options}, {len(planned.calls)} calls of {planned.function!a:.300}"
        for planned in program.rounds
    )
    for wanted, line in zip([*expected, "the end"], [*observed, "the end"], strict=False):
        assert line == wanted, f"program {seed} differs:\n{rounds}\nreference: {wanted}\ncluster:   {line}"


def compare(seed: int, reference: Executor, executor: Executor, *, pickle: bool) -> None:
    """Assert that the program of ``seed`` observes the same on both executors, except for `DIFFERENCES`."""
    differences = list(DIFFERENCES.values())

    def on_reference(planned: Round) -> Iterator[Any]:
        for difference in differences:
            planned = difference.on_reference(planned)
        return _outcomes(planned, reference)

    expected = _observed(Program(seed, pickle=pickle), on_reference, differences)
    program = Program(seed, pickle=pickle)
    observed = _observed(program, lambda planned: _outcomes(planned, executor), differences)
    _assert_same(seed, program, expected, observed)


def compare_joblib(seed: int, backend: Any) -> None:
    """Assert that the calls of the program of ``seed`` give the same on ``backend`` as on joblib's loky.

    The calls of one batch share their objects on both, so the batches have a fixed size. No call fails,
    because joblib raises whichever error arrives first.
    """

    def run(chosen: Any, planned: Round) -> list[Any]:
        parallel = joblib.Parallel(
            2, chosen, batch_size=1 + seed % 3, pre_dispatch="all", timeout=WAIT_TIMEOUT
        )
        call = joblib.delayed(planned.function)
        return list(parallel(call(*arguments, **planned.keywords) for arguments in planned.calls))

    expected = _observed(Program(seed, pickle=True, failures=False), functools.partial(run, "loky"), [])
    program = Program(seed, pickle=True, failures=False)
    _assert_same(seed, program, expected, _observed(program, functools.partial(run, backend), []))
