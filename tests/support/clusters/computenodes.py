"""Starts worker nodes of `computeapp`, which have NumPy, cloudpickle and joblib."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY, Workers

SLOTS = 2
_GEVENT = ("gevent", "greenlet", "zope")


@contextlib.contextmanager
def node(  # noqa: PLR0913
    cluster: LiveCluster,
    queue: str,
    folder: Path,
    *serializers: str,
    pool: str = "prefork",
    store: dict[str, Any] | None = None,
    options: tuple[str, ...] = (),
    **variables: str,
) -> Iterator[Workers]:
    """Run a node of ``queue``. ``store`` has the cluster file's fields for another result store."""
    with contextlib.closing(Workers(cluster, queue, folder, "computeapp")) as workers:
        for name in ("numpy", "cloudpickle", "joblib", *(_GEVENT if pool == "gevent" else ())):
            (folder / "modules" / name).symlink_to(next(iter(find_spec(name).submodule_search_locations)))
        workers.file = replace(workers.file, serializers=serializers, **store or {})
        workers.wait_until_ready(launch(workers, f"--pool={pool}", *options, **variables))
        yield workers


def launch(workers: Workers, *options: str, **variables: str) -> str:
    """Start one more node, and return its name."""
    variables |= {"CLUSTERKIT_APP": "computeapp:app", "C_FORCE_ROOT": "1"}
    return workers.launch(ENTRY, f"--concurrency={SLOTS}", *options, **variables)
