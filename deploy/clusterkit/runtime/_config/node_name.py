"""Converts Celery's node and pool names to the inventory's.

During a release, the old and the new worker run side by side, so their Celery node names differ by a suffix:
`cpu@h4`, `cpu.b@h4`, `cpu.c@h4`. The inventory calls all of them `cpu@h4`; its node names have no dot.
"""

from __future__ import annotations

from typing import Final

#: Matches the optional slot suffix of a node name, such as `.b`.
SLOT_PATTERN: Final = r"(\.[b-z])?"


def logical(name: str) -> str:
    """Return a Celery node name without the suffix that a release adds: `cpu.b@h4` becomes `cpu@h4`."""
    node, at, host = name.partition("@")
    return f"{node.partition('.')[0]}{at}{host}"


def pool_of(implementation: str) -> str:
    """Return the short name of a Celery pool class: "prefork" for celery.concurrency.prefork:TaskPool."""
    module = implementation.partition(":")[0].rpartition(".")[2]
    return {"thread": "threads", "asynpool": "prefork"}.get(module, module)
