"""A page shows no secret of a stored result, although its process does not know the secrets."""

from __future__ import annotations

import json
from typing import Any

import pytest
from celery.app.task import Context

from clusterkit.runtime.core.store import masked_results
from clusterkit.runtime.masking import masker
from clusterkit.runtime.monitor.history import results


@pytest.mark.parametrize(
    "meta",
    [
        {"status": "SUCCESS", "result": {"a": [{"b": {"c": ["s3cret"]}}]}},
        {"status": "SUCCESS", "result": None, "args": ["s3cret"], "kwargs": {}},
        {"status": "FAILURE", "result": {"exc_type": "E", "exc_message": ["s3cret"]}, "traceback": "s3cret"},
        {"status": "PROGRESS", "result": {"current": 1, "total": 2, "description": "using s3cret"}},
    ],
)
def test_masks_the_inventorys_secret(monkeypatch: pytest.MonkeyPatch, meta: dict[str, Any]) -> None:
    request = {"task": "any", "args": meta.get("args", []), "kwargs": {}}
    monkeypatch.setattr(masker, "_variables", masker.Secrets(["another"]))
    assert masked_results.shown(request, meta, masker.NO_SECRETS) == {}
    monkeypatch.setattr(masker, "_variables", masker.Secrets(["s3cret"]))
    stored = json.dumps(meta | masked_results.shown(request, meta, masker.NO_SECRETS)).encode()
    shown = str(results.parse(stored))
    assert "***" in shown
    assert "s3cret" not in shown


def test_the_failure_of_an_unknown_task_shows_no_positional_value() -> None:
    headers = {"task": "shop.unknown", "argsrepr": "('ann', 'hunter2')", "kwargsrepr": "{'tenant': 3}"}
    request = Context(headers, args=["ann", "hunter2"], kwargs={"tenant": 3})
    meta = {"status": "FAILURE", "result": {"exc_type": "DeadLetterError", "exc_message": ["rejected"]}}
    stored = meta | masked_results.shown(request, meta, masker.NO_SECRETS)
    shown = results.parse(json.dumps(stored | masked_results.summary(request, masker.NO_SECRETS)).encode())
    assert (shown.args, shown.kwargs) == ("(***)", "{'tenant': 3}")
    assert "rejected" in shown.error
    request.update({"clusterkit-parameters": "shop.unknown(user, note, tenant)"})
    assert masked_results.shown(request, meta, masker.NO_SECRETS) == {}
