"""A revoke is kept for as long as its task is delayed."""

from __future__ import annotations

import contextlib
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery

from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime.core.store import revokes
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually

pytestmark = [pytest.mark.live_services(), pytest.mark.gate]
DAY = 86_400


def test_a_revoke_from_plain_celery_outlasts_a_long_countdown(
    cluster: LocalCluster, app: Celery, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    operator: Any = operator_app(cluster.model)
    store, task = operator.backend.client, app.send_task("echo", [1], queue="default", countdown=30 * DAY)
    with contextlib.closing(Workers(cluster, "default", tmp_path, "stubbornapp")) as workers:

        def start() -> str:
            name = workers.launch(ENTRY, "--pool", "threads", CLUSTERKIT_APP="stubbornapp:app")
            workers.wait_until_ready(name)
            return name

        # As plain Celery does, which stores nothing.
        assert operator.control.broadcast(
            "revoke", {"task_id": task.id}, [start()], reply=True, timeout=WAIT_TIMEOUT, limit=1
        )
        start()  # its first pass is at once
        eventually(lambda: store.zcard(revokes.KEY) == 2, what="the revoke is extended")

    def is_revoked_after(days: int) -> bool:
        monkeypatch.setattr(revokes, "time", SimpleNamespace(time=lambda: time.time() + days * DAY))
        revokes.forget(store)
        return revokes.has(store, [task.id])

    assert is_revoked_after(31)
    assert not is_revoked_after(100)
