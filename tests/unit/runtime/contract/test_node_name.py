"""Conversion of Celery's node and pool names."""

from __future__ import annotations

import pytest

from clusterkit.runtime.contract.node_name import logical, pool_of


@pytest.mark.parametrize(
    ("name", "node"),
    [
        ("cpu@h4", "cpu@h4"),
        ("cpu.b@h4", "cpu@h4"),
        ("cpu.b@h4.example.org", "cpu@h4.example.org"),
        ("cpu@h4.example.org", "cpu@h4.example.org"),
    ],
)
def test_logical_name_drops_the_slot(name: str, node: str) -> None:
    assert logical(name) == node


@pytest.mark.parametrize(
    ("implementation", "pool"),
    [
        ("celery.concurrency.prefork:TaskPool", "prefork"),
        ("celery.concurrency.thread:TaskPool", "threads"),
        ("celery.concurrency.gevent:TaskPool", "gevent"),
        ("celery.concurrency.eventlet:TaskPool", "eventlet"),
        ("celery.concurrency.solo:TaskPool", "solo"),
    ],
)
def test_pool_classes_map_to_inventory_names(implementation: str, pool: str) -> None:
    assert pool_of(implementation) == pool
