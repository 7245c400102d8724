"""Which queues can be removed, and which routes are redirected."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from clusterkit.ops.config.topology import EXCHANGE
from clusterkit.ops.queues import removal
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory


@pytest.mark.parametrize(
    ("queue", "to", "message", "next_step"),
    [
        (
            "cpu",
            "default",
            "'cpu' while it is in the inventory",
            "clusterkit up --cluster test, then repeat",
        ),
        ("celery.dead", "default", "Celery or clusterkit needs it", ""),
        ("celery.failed", "default", "Celery or clusterkit needs it", ""),
        ("celery.dead.notices", "default", "Celery or clusterkit needs it", ""),
        ("celery_delayed_3", "default", "Celery or clusterkit needs it", ""),
        ("old", "defualt", "no queue 'defualt'", "Did you mean 'default'"),
    ],
)
def test_rejects_required_queues_before_connecting(
    inventory: Inventory, queue: str, to: str, message: str, next_step: str
) -> None:
    with pytest.raises(BadInputError, match=message) as refused:
        removal.remove(inventory.load(), queue, to, print)
    assert next_step in refused.value.next_step


def test_explains_how_to_remove_a_derived_queue(inventory: Inventory) -> None:
    inventory.settings(queues="")
    with pytest.raises(BadInputError, match="derived from the app") as refused:
        removal.remove(inventory.load(), "default", "cpu", print)
    assert "list the other queues" in refused.value.next_step


def test_redirects_the_routes_of_earlier_removals(inventory: Inventory) -> None:
    bindings = [
        {"source": EXCHANGE, "destination": destination, "routing_key": key}
        for destination, key in [
            ("old", "old"),
            ("old", "#.old"),
            ("old", "#.older"),
            ("old", "cpu"),
            ("old", "*.any"),
            ("default", "other"),
        ]
    ]
    assert removal._names(inventory.load(), "old", bindings) == {"old", "older"}


def test_removes_no_queue_that_may_be_paused(
    stopped_cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(removal, "RETRY_TIMEOUT", 0)
    with pytest.raises(ClusterUnreachableError, match="cannot check whether queue old is paused"):
        removal.remove(stopped_cluster, "old", "default", print)
