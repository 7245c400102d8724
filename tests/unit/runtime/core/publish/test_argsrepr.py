"""The fast path for `argsrepr` agrees with Celery's `saferepr`."""

from __future__ import annotations

from typing import Any

import pytest
from celery.utils.saferepr import saferepr

from clusterkit.runtime.core.publish.argsrepr import plain


@pytest.mark.parametrize(
    "arguments",
    [
        (),
        {},
        (1,),
        [1, -2.5, True, None],
        ("https://example.org/a?b=c", "Größe"),
        {"base": 2, "name": "x", 3: 4},
        {"a b": 1e100},
    ],
)
def test_plain_arguments_match_saferepr(arguments: Any) -> None:
    assert plain(arguments, 1_024) == saferepr(arguments, 1_024)


@pytest.mark.parametrize(
    "arguments",
    [
        ("it's",),
        ('"',),
        ("a\\b",),
        ("a\nb",),
        ("x" * 2_000,),
        ([1],),
        {"a": {}},
        (b"x",),
        (1, {2}),
        {(1,): 2},
    ],
)
def test_truncated_or_escaped_arguments_fall_back_to_saferepr(arguments: Any) -> None:
    assert plain(arguments, 1_024) is None
