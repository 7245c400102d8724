"""Commands that search the result store's keys must not make a round trip for every few results."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from clusterkit.ops.health import facts
from clusterkit.ops.operations.recovery import backup
from clusterkit.ops.remote import session
from clusterkit.ops.state.credentials.vault import Vault
from clusterkit.runtime.contract import pauses
from clusterkit.runtime.contract.schedule_keys import PREFIX
from tests.support.clusters.livecluster import LiveCluster

LIVE = {"has_delays": False}
RESULTS = 30_000


@pytest.fixture
def store(live: LiveCluster) -> Iterator[Any]:
    """A store in which one schedule entry and one pause are among many results."""
    with session.store(live.model) as client:
        client.mset({f"celery-task-meta-{number}": "{}" for number in range(RESULTS)})
        client.hset(f"{PREFIX}nightly", "definition", '{"name": "nightly"}')
        client.set(f"{pauses.PREFIX}io", "{}")
        client.config_resetstat()
        yield client


def scans(store: Any) -> int:
    return int(store.info("commandstats")["cmdstat_scan"]["calls"])


def test_backup_searches_in_few_round_trips(live: LiveCluster, store: Any, tmp_path: Path) -> None:
    made = backup.create(live.model, tmp_path / "backup", Vault(typed="password"), Console(quiet=True))
    assert [entry.name for entry in made.schedule] == ["nightly"]
    assert [pause.queue for pause in made.paused] == ["io"]
    assert scans(store) < RESULTS / 1_000


def test_doctor_searches_in_few_round_trips(live: LiveCluster, store: Any) -> None:
    assert facts._query_store(live.model, store, doctor=True)["schedule"] == [{"name": "nightly"}]
    assert scans(store) < RESULTS / 1_000
