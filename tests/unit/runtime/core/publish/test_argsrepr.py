"""The fast path for `argsrepr` agrees with Celery's `saferepr`."""

from __future__ import annotations

import os
import random
from collections import OrderedDict
from decimal import Decimal
from typing import Any
from unittest import mock

import pytest
from celery import Celery
from celery.app import amqp
from celery.utils import saferepr as celery_saferepr
from celery.utils.saferepr import saferepr

from clusterkit.runtime.configuration import protect
from clusterkit.runtime.core.publish import argsrepr

KEYS = ("id", "a: b", "it's", "two words " * 9, 3, None, 1.5, (1, (2,)), b"x")
VALUES = (
    *KEYS,
    "",
    '"',
    "a\\b\n",
    "Größe",
    "x" * 70,
    True,
    1e100,
    10**30,
    Decimal(1),
    {2},
    OrderedDict(a=[1]),
)


PLAIN = [value for value in VALUES if type(value) in {int, float, bool, str, type(None)}]


def generated(generator: random.Random, depth: int, values: Any, lists: list[list[Any]]) -> Any:
    if not depth or generator.random() < 0.3:
        return generator.choice(generator.choice([values, (1, "id", None)]))
    count = generator.choice([0, 1, 1, 2, 3, 8])
    items = [generated(generator, depth - 1, values, lists) for _ in range(count)]
    kind = generator.choice([list, tuple, dict])
    if kind is dict:
        return {
            generator.choice([*(key for key in KEYS if key in values), *"abcdefgh"]): item for item in items
        }
    lists.append(items)
    return items if kind is list else tuple(items)


@pytest.mark.parametrize("levels", [1, 3, 5, 0, None])
def test_has_celerys_text_wherever_that_is_cut(levels: int | None) -> None:
    generator = random.Random(os.environ.get("TEST_SEED", "0"))  # noqa: S311 - test data
    for _ in range(200):
        lists: list[list[Any]] = []
        arguments = generated(generator, 4, generator.choice([VALUES, PLAIN]), lists)
        if levels and lists and generator.random() < 0.3:  # a list that occurs twice, or contains itself
            generator.choice(lists).append(generator.choice([arguments, *lists]))
        for longest in (*generator.sample(range(1, 200), 10), 1_024):
            assert argsrepr.text(arguments, longest, levels) == saferepr(arguments, longest, levels)


def test_an_app_that_hides_arguments_in_celerys_functions_keeps_them_hidden() -> None:
    app, build = protect(Celery(broker="memory://", set_as_current=False)), amqp.AMQP.as_task_v2

    def redacting(self: Any, task_id: str, name: str, _args: Any, *more: Any, **options: Any) -> Any:
        return build(self, task_id, name, ("***",), *more, **options)

    with mock.patch.object(amqp, "saferepr", return_value="hidden"):
        assert app.amqp.as_task_v2("id", "task", ("secret",)).headers["argsrepr"] == "hidden"
    with mock.patch.object(amqp.AMQP, "as_task_v2", redacting):
        assert app.amqp.as_task_v2("id", "task", ("secret",)).headers["argsrepr"] == "('***',)"


def test_leaves_only_the_last_record_to_celery(monkeypatch: pytest.MonkeyPatch) -> None:
    arguments = {"rows": [{"id": number, "name": "pear", "tags": [1]} for number in range(1_000)]}
    expected = saferepr(arguments, 1_024)
    quoted, quote = [], celery_saferepr._format_chars
    monkeypatch.setattr(celery_saferepr, "_format_chars", lambda *call: quoted.append(call) or quote(*call))
    assert argsrepr.text(arguments, 1_024, 3) == expected
    assert 0 < len(quoted) < 10
