"""Converts Celery's node and pool names to the inventory's.

During a release the new node runs as `cpu.b@h4` next to `cpu@h4`, and the one after as `cpu@h4` or
`cpu.c@h4`. All are the inventory's `cpu@h4`; an inventory node name has no dot.
"""

from __future__ import annotations

from typing import Final

#: Matches the optional slot suffix of a node name, such as `.b`.
SLOT_PATTERN: Final = r"(\.[b-z])?"


def logical(name: str) -> str:
    """Return the inventory's name for a Celery node name: cpu@h4 for cpu.b@h4."""
    node, at, host = name.partition("@")
    return f"{node.partition('.')[0]}{at}{host}"


def pool_of(implementation: str) -> str:
    """Return the inventory's name for Celery's pool class, such as celery.concurrency.prefork:TaskPool."""
    module = implementation.partition(":")[0].rpartition(".")[2]
    return {"thread": "threads", "asynpool": "prefork"}.get(module, module)
