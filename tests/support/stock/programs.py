"""Turns the random plans of `workflows` into programs: the tasks of a small app, and their calls.

A program is JSON. `generatedapp` runs it, and says what each value means. What a program observes must not
depend on how its tasks are scheduled, because the two sides run them in different orders.
"""

from __future__ import annotations

import itertools
import random
from typing import Any, Final

from tests.support.checks import workflows

Node = dict[str, Any]

_ACTIONS: Final = (
    "raise type_error retry retry_later retry_always retry_wrongly ignore reject replace send progress mutate"
)
_SENDERS: Final = "by_name task receivers Task.apply_async Signature.apply_async Celery.send_task"
_CHARACTERS: Final = "az09 \t\r\n\0\x7f\"'\\/%{}$`<&é\u2028\ufeff\uffff語😀\ud83d"
_TEXTS: Final = ("", "None", "***", "%(id)s", "https://user:correct-horse@example.test/", "-", "\r\n+OK")
_KEYS: Final = ("name", "password", "status", "exc_type", "task", "", "é")
#: As source code.
_SCALARS: Final = (
    *("None", "True", "False", "0", "1", "1.0", "-0.0", "0.1", "1e308", "2**64", "-(10**30)"),
    *("float('nan')", "float('inf')", "b''", "b'text'", r"b'\xff\x00'", "Decimal('1.10')", "UUID(int=7)"),
    *("datetime(2020, 2, 29, 1, 2, 3, 4)", "datetime(2020, 1, 1, tzinfo=UTC)", "date(2020, 2, 29)"),
    *("time(23, 59)", "'long ' * 400", "'large ' * 4_000"),
)


def generate(count: int, seed: Any, *, has_receivers: bool) -> list[Node]:
    """Return ``count`` programs. With ``has_receivers``, signals can carry their context."""
    return [_Writer(f"{seed} {number}", has_receivers).program() for number in range(count)]


def _without_empty(**fields: Any) -> Node:
    return {name: value for name, value in fields.items() if value}


def _is_right_on_stock(plan: workflows.Plan, depth: int = 0) -> bool:
    """Return whether ``plan`` is simpler than those of `workflows.WRONG_ON_STOCK`, which have a model."""
    kind, first, *rest = plan
    if kind in {"task", "replace"}:
        return kind == "task"
    kinds = [part[0] for part in (*first, *rest)]
    if depth == 2 or (kind != "group" and kinds.count("group") > (0 if kind == "chord" else 1)):
        return False
    return all(_is_right_on_stock(part, depth + 1) for part in (*first, *rest))


class _Writer:
    """Writes one program."""

    def __init__(self, seed: str, has_receivers: bool) -> None:
        self._dice = dice = random.Random(seed)  # noqa: S311 - not for security
        #: One task in so many has a mistake, and as many have an action. A workflow must get far.
        self._one_in = dice.choice((2, 5, 20))
        setters = ["__call__", "before_start", "function", *["signal"] * 2 * has_receivers]
        ways = dice.choice(("header", "keyword")), dice.choice(("local", "variable", "request"))
        self._context = " ".join((*ways, dice.choice(setters))) if dice.random() < 0.6 else ""

    def _sometimes(self, words: str, one_in: int = 2) -> str:
        return self._dice.choice(words.split()) if self._dice.random() < 1 / one_in else ""

    def program(self) -> Node:
        shapes = (self._call, self._workflow, self._wide, self._script, self._unstorable)
        (shape,) = self._dice.choices(shapes, (22, 56, 14, 6, 2))
        return {"canvas": shape()} | _without_empty(
            context=self._context,
            sender=self._sometimes(_SENDERS),
            errback=self._sometimes("inline task misspelt", 4),
            awaits=self._sometimes("yes"),
        )

    def _value(self, depth: int = 0) -> str:
        """Return the source code of a value that kombu's JSON accepts."""
        dice = self._dice
        kind = dice.choice(("scalar", "text", "list", "tuple", "dict")[: 5 if depth < 2 else 2])
        if kind == "scalar":
            return dice.choice(_SCALARS)
        if kind == "text":
            return ascii(dice.choice([*_TEXTS, *["".join(dice.choices(_CHARACTERS, k=8))] * len(_TEXTS)]))
        items = [self._value(depth + 1) for _ in range(dice.randint(0, 3))]
        if kind == "dict":
            items = [f"{dice.choice((*_KEYS, 1, None))!a}: {item}" for item in items]
        opening, closing = {"list": "[]", "tuple": "()", "dict": "{}"}[kind]
        return opening + "".join(f"{item}, " for item in items) + closing

    def _plain_call(self) -> Node:
        """Return a call that succeeds."""
        return _without_empty(
            base=self._sometimes("Handlers OwnCall", 4),
            value=self._dice.random() < 0.5 and self._value(),
            reads=self._sometimes("parent process forgets_process", 3),
            given=self._sometimes("priority shadow header stamp argsrepr time_limit", 4),
            takes_result=self._sometimes("yes"),
        )

    def _call(self) -> Node:
        sometimes, one_in = self._sometimes, self._one_in
        # A decorator can end a run before the function has set the context.
        decorators = "claim claim+supply supply swallow opaque opaque+claim"
        call = self._plain_call() | _without_empty(
            function=sometimes("optional open"),
            decorator=not self._context.endswith("function") and sometimes(decorators, 3),
            base=sometimes("Handlers OwnCall Supplier", 3),
            option=sometimes("autoretry untyped unstored early_ack started", 3),
            receiver=sometimes("supply remove raise", 4),
            mistake=sometimes("missing extra keyword keyword misspelt mutable", one_in),
            action=sometimes(_ACTIONS, one_in),
            timing=sometimes("countdown expires expires expired", 2 * one_in),
            link=sometimes("task task misspelt", 6),
            errback=sometimes("inline task misspelt", 4),
            queue=sometimes("io", 4),
        )
        # The error of an unknown, expired call depends on whether the broker or a worker sees it first.
        return self._call() if (call.get("mistake"), call.get("timing")) == ("misspelt", "expired") else call

    def _workflow(self) -> Node:
        while True:
            plan = workflows.random_plan(
                self._dice, itertools.repeat(""), (1, 0, 0, 0), self._dice.randint(2, 7)
            )
            if _is_right_on_stock(plan):
                return self._node(plan)

    def _node(self, plan: workflows.Plan) -> Node:
        kind, first, *rest = plan
        if kind == "task":
            return self._call()
        return {"kind": kind, "parts": [self._node(part) for part in (*first, *rest)]}

    def _wide(self) -> Node:
        """Return a group or a chord with runs of similar members, which the kit's shortcuts are made for."""
        dice, members = self._dice, []
        for _ in range(dice.choice((1, 1, 2, 3))):
            members += [self._plain_call()] * dice.choice((6, 20, 20, 40, 60, 200))
            if dice.random() < 0.2:
                members.append(self._call())
        if dice.random() < 0.25:
            return {"kind": "group", "parts": members}
        return {"kind": "chord", "parts": [*members, self._plain_call()]}

    def _script(self) -> Node:
        """Return separate calls to a node with one process. Some read the result of the call before them."""
        calls = [
            self._plain_call() | _without_empty(queue="io", reads=self._sometimes("earlier"))
            for _ in range(self._dice.randint(2, 20))
        ]
        return {"kind": "script", "parts": [_without_empty(**call | {"given": ""}) for call in calls]}

    def _unstorable(self) -> Node:
        """Stock Celery both fails and runs the second step, so longer workflows would end by chance."""
        return {"kind": "chain", "parts": [self._call() | {"action": "unstorable"}, {}]}
