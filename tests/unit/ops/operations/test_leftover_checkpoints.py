"""An upgrade from 1.0.0rc1 is refused while an unfinished task has a checkpoint."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest
from celery import Celery
from livecluster import LiveCluster

from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.operations.release.compatibility import Interface, check
from clusterkit.ops.remote import session
from clusterkit.runtime._checks import signatures

RC1 = Interface((), {"parameters": {}, "wrapped": [], "schedule": {}})
KEY = "clusterkit:executions:checkpoint:order:7:1798927200.5"


def position(**outcome: bool) -> str:
    """Return a record as 1.0.0rc1 stores it."""
    return "1798927200600 " + json.dumps({"format": 2, "count": 3, "steps": [["rows"]], **outcome})


@pytest.fixture
def new() -> Interface:
    return Interface((), signatures.of(Celery(set_as_current=False), (), {}))


@pytest.fixture
def store(live: LiveCluster) -> Iterator[Any]:
    with session.store(live.model) as client:
        yield client


@pytest.mark.parametrize(
    "record", [position(), position(succeeded=False, failed=True)], ids=["runs", "retries"]
)
def test_refuses_only_the_upgrade(live: LiveCluster, store: Any, new: Interface, record: str) -> None:
    store.set(KEY, record)
    with pytest.raises(ReleaseError, match=r"(?s)nothing was changed: .* order:7\n") as refusal:
        check(live.model, [RC1], new, accept=False)
    assert "docs/howto/long-tasks.md" in refusal.value.next_step
    assert "order:7" in check(live.model, [RC1], new, accept=True)[0]
    for running, release in ((new, new), (new, RC1), (RC1, RC1)):
        assert check(live.model, [running], release, accept=False) == []


@pytest.mark.parametrize("record", [position(succeeded=True), "1798927200600 "], ids=["succeeded", "no step"])
def test_ignores_a_task_with_nothing_to_resume(
    live: LiveCluster, store: Any, new: Interface, record: str
) -> None:
    store.set(KEY, record)
    assert check(live.model, [RC1], new, accept=False) == []


def test_warns_if_it_cannot_read_the_store(inventory: Any, new: Interface) -> None:
    [warning] = check(inventory.load(), [RC1], new, accept=False)
    assert "cannot look for" in warning
