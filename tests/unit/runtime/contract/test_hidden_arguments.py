"""Tests for telling Celery's own text of long arguments from a caller's."""

from __future__ import annotations

import pytest
from celery.utils import saferepr

from clusterkit.runtime.contract import hidden_arguments


def test_recognizes_records_wherever_celery_cut_them_without_repeating_its_work(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    calls = [("x" * shift, [{"id": number, "name": "pear"} for number in range(100)]) for shift in range(30)]
    texts = [saferepr.saferepr(args, 1_024) for args in calls]
    for args, text in zip(calls, texts, strict=True):
        edited = text.replace("pear", "****")
        assert hidden_arguments.mask(args, edited) == edited
    monkeypatch.delattr(saferepr, "saferepr")
    assert not any(map(hidden_arguments.mask, calls, texts))
