"""Converts Celery node names and Celery pool classes to the short names that the inventory uses."""

from __future__ import annotations

from typing import Final

#: Matches the optional slot suffix of a node name, such as `.b`.
SLOT_PATTERN: Final = r"(\.[b-z])?"

#: Stands for the host in the name of an external node as a whole, as in `web@*`.
ANY_REPLICA: Final = "*"


def logical(name: str) -> str:
    """Return a worker's name as the inventory knows it: `cpu.b@h4` becomes `cpu@h4`.

    The suffix `.b` only distinguishes the old and the new worker, which run side by side during a deployment.
    """
    node, at, host = name.partition("@")
    return f"{node.partition('.')[0]}{at}{host}"


def pool_of(implementation: str) -> str:
    """Return the short name of a Celery pool class: "prefork" for celery.concurrency.prefork:TaskPool."""
    module = implementation.partition(":")[0].rpartition(".")[2]
    return {"thread": "threads", "asynpool": "prefork", "asyncio_pool": "asyncio"}.get(module, module)
