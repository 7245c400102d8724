"""Starts worker nodes of `computeapp`, which have NumPy, cloudpickle and joblib."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

from clusterkit.runtime.contract.cluster_file import ClusterFile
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
    change: Callable[[ClusterFile], ClusterFile] = lambda file: file,
    options: tuple[str, ...] = (),
    **variables: str,
) -> Iterator[Workers]:
    """Run a node of ``queue``. ``change`` edits its cluster file."""
    with contextlib.closing(Workers(cluster, queue, folder, "computeapp")) as workers:
        for name in ("numpy", "cloudpickle", "joblib", *(_GEVENT if pool == "gevent" else ())):
            (folder / "modules" / name).symlink_to(next(iter(find_spec(name).submodule_search_locations)))
        workers.file = change(replace(workers.file, serializers=serializers))
        workers.wait_until_ready(launch(workers, f"--pool={pool}", *options, **variables))
        yield workers


def launch(workers: Workers, *options: str, **variables: str) -> str:
    """Start one more node, and return its name."""
    variables |= {"CLUSTERKIT_APP": "computeapp:app", "C_FORCE_ROOT": "1"}
    return workers.launch(ENTRY, f"--concurrency={SLOTS}", *options, **variables)
