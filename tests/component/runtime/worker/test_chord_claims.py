"""Only the process that holds a chord's claim sends its body."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from celery import uuid

from tests.component.runtime.worker.test_reconciler import Chord
from tests.support.servers.resultstore import running

if TYPE_CHECKING:
    from pathlib import Path

    import pytest


def test_a_process_that_has_lost_its_claim_sends_no_body(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with running(tmp_path, replicated=False) as store:
        chord = Chord(store)
        chord.count(0)
        count, claim = chord.backend._count, chord.backend.get_key_for_group(chord.id, ".c")

        def count_and_stall(*arguments: Any, **options: Any) -> Any:
            """Count the last task. Then its claim expires, and another process takes it."""
            counted = count(*arguments, **options)
            assert chord.admin.set(claim, uuid(), xx=True)
            return counted

        with monkeypatch.context() as patch:
            patch.setattr(chord.backend, "_count", count_and_stall)
            chord.count(1)
        assert chord.ended == []
        chord.reconcile_later()
        assert chord.ended == [[0, 1]]
