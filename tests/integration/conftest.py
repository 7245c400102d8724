"""One real cluster for all tests here that run in the same process.

A file says with `SETTINGS` what its cluster has other than the usual, or has a fixture `cluster` of its own.
Those files are a group of their own (tests/conftest.py), so that it changes as seldom as can be.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from celery import Celery
from harness import PROCESS, LocalCluster, new_cluster


@pytest.fixture(scope="package")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """The cluster, with whatever settings it has."""
    cluster = new_cluster(f"itest{PROCESS or ''}", tmp_path_factory.mktemp("clusters"))
    cluster.make("cluster-destroy", "YES=1")  # what an interrupted run may have left
    yield cluster
    cluster.make("cluster-destroy", "YES=1")


@pytest.fixture(scope="module")
def cluster(shared: LocalCluster, request: pytest.FixtureRequest) -> LocalCluster:
    """The cluster with the file's settings, healthy; tests leave it so."""
    shared.ensure_deployed(**getattr(request.module, "SETTINGS", {}))
    return shared


@pytest.fixture(scope="package")
def writable() -> Iterator[Path]:
    """A directory that `writable` may name. None below /tmp is one, and the checkout may be there."""
    with tempfile.TemporaryDirectory(dir=Path.home(), prefix=".clusterkit-test-") as folder:
        yield Path(folder)


@pytest.fixture(scope="module")
def app(cluster: LocalCluster) -> Celery:
    return cluster.producer()
