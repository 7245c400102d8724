"""The fast path for `argsrepr` agrees with Celery's `saferepr`."""

from __future__ import annotations

import os
import random
from collections import OrderedDict
from decimal import Decimal
from typing import Any

import pytest
from celery.utils import saferepr as celery_saferepr
from celery.utils.saferepr import saferepr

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


def generated(generator: random.Random, depth: int) -> Any:
    if not depth or generator.random() < 0.3:
        return generator.choice(generator.choice([VALUES, (1, "id", None)]))
    items = [generated(generator, depth - 1) for _ in range(generator.choice([0, 1, 1, 2, 3, 8]))]
    kind = generator.choice([list, tuple, dict])
    return {generator.choice([*KEYS, *"abcdefgh"]): item for item in items} if kind is dict else kind(items)


@pytest.mark.parametrize("levels", [1, 3, 5, 0, None])
def test_has_celerys_text_wherever_that_is_cut(levels: int | None) -> None:
    generator = random.Random(os.environ.get("TEST_SEED", "0"))  # noqa: S311 - test data
    for _ in range(100):
        arguments = generated(generator, 4)
        for longest in (*generator.sample(range(1, 200), 10), 1_024):
            assert argsrepr.text(arguments, longest, levels) == saferepr(arguments, longest, levels)


def test_has_celerys_text_for_a_list_that_contains_itself() -> None:
    circle: list[Any] = [1]
    circle.append(circle)
    assert argsrepr.text((circle,), 1_024, 3) == saferepr((circle,), 1_024)


def test_leaves_only_the_last_record_to_celery(monkeypatch: pytest.MonkeyPatch) -> None:
    arguments = {"rows": [{"id": number, "name": "pear", "tags": [1]} for number in range(1_000)]}
    expected = saferepr(arguments, 1_024)
    quoted, quote = [], celery_saferepr._format_chars
    monkeypatch.setattr(celery_saferepr, "_format_chars", lambda *call: quoted.append(call) or quote(*call))
    assert argsrepr.text(arguments, 1_024, 3) == expected
    assert 0 < len(quoted) < 10
