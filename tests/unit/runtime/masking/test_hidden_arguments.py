"""Tests for telling Celery's own text of long arguments from a caller's."""

from __future__ import annotations

import pytest
from celery.utils import saferepr

from clusterkit.runtime.masking import hidden_arguments


@pytest.mark.parametrize(("count", "more"), [(100, {}), (100, {"tags": [1], "size": {}}), (3, {"tags": [1]})])
def test_recognizes_records_wherever_celery_cut_them_without_repeating_its_work(
    monkeypatch: pytest.MonkeyPatch, count: int, more: dict[str, object]
) -> None:
    records = [{"id": number, "name": "pear", **more} for number in range(count)]
    calls = [("x" * shift, records) for shift in range(60)]
    texts = [saferepr.saferepr(args, 1_024) for args in calls]
    for args, text in zip(calls, texts, strict=True):
        edited = text.replace("pear", "****")
        assert hidden_arguments.mask(args, edited) == edited
    monkeypatch.delattr(saferepr, "saferepr")
    assert not any(map(hidden_arguments.mask, calls, texts, strict=True))
