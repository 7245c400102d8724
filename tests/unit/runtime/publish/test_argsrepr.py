"""The text of arguments is Celery's own, or left to it."""

from __future__ import annotations

from typing import Any

import pytest
from celery.utils.saferepr import saferepr

from clusterkit.runtime._publish.argsrepr import plain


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
def test_the_text_of_plain_arguments_is_that_of_celery(arguments: Any) -> None:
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
def test_what_celery_shortens_or_quotes_is_left_to_it(arguments: Any) -> None:
    assert plain(arguments, 1_024) is None
