"""Which queues are not removed, and which ways lead to one that is."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from clusterkit.ops.config.topology import EXCHANGE
from clusterkit.ops.queues import removal
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory


@pytest.mark.parametrize(
    ("queue", "to", "said", "next_step"),
    [
        ("cpu", "default", "'cpu' is in the inventory", "make cluster-up CLUSTER=test, then this again"),
        ("celery.dead", "default", "Celery's or the kit's own", ""),
        ("celery.dead.notices", "default", "Celery's or the kit's own", ""),
        ("celery_delayed_3", "default", "Celery's or the kit's own", ""),
        ("old", "defualt", "no queue 'defualt'", "Did you mean 'default'"),
    ],
)
def test_a_queue_that_is_needed_is_refused_before_the_cluster_is_asked(
    inventory: Inventory, queue: str, to: str, said: str, next_step: str
) -> None:
    with pytest.raises(BadInputError, match=said) as refused:
        removal.remove(inventory.load(), queue, to, print)
    assert next_step in refused.value.next_step


def test_what_an_earlier_removal_sent_to_the_queue_goes_on_with_it(inventory: Inventory) -> None:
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
