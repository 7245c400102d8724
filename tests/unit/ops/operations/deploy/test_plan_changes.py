"""The plan's words for differences in the broker's definitions."""

from __future__ import annotations

from typing import TYPE_CHECKING

from clusterkit.ops.operations.deploy import plan_changes
from clusterkit.ops.operations.deploy.plan_changes import Change

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory


def test_names_queues_and_users_and_omits_the_parts_of_new_ones(inventory: Inventory) -> None:
    lines = [
        "user guest is not in the definitions",
        "topic permission worker in / has a different write",
        "policy cpu in / is missing",
        "policy io in / is missing",
        "queue io in / is missing",
        "binding tasks -> io with key 'io' is missing",
        "queue celery_delayed_due.io in / is missing",
        "binding celery_delayed_due -> celery_delayed_due.io with key '#.io' is missing",
        "binding celery_delayed_delivery -> celery with key '#.cpu' is not in the definitions",
        "exchange tasks in / is missing",
        "binding celery_delayed_27 -> celery_delayed_26 with key '0.1.#' is missing",
        "binding celery_delayed_27 -> celery_delayed_25 with key '0.0.1.#' is missing",
    ]
    assert plan_changes.merged(plan_changes.definitions(inventory.load(), lines)) == [
        Change("change", "queue", "cpu", detail="policy"),
        Change("add", "queue", "io"),
        Change("remove", "broker user", "guest"),
        Change("change", "broker user", "worker", detail="permissions"),
        Change("add", "broker setting", "exchange tasks"),
        Change("change", "broker setting", "routing of delayed tasks"),
    ]
