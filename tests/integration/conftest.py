"""Fixtures for one real cluster, shared by all integration tests in a process.

A test file's markers say which cluster it needs; tests/README.md lists them.
"""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from celery import Celery

from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import vacated
from tests.support.harness import PORT_BASE, LocalCluster, kill_all, new_cluster
from tests.support.servers.postgres import Postgres, postgres
from tests.support.suite.groups import group_of

_SHARED = pytest.StashKey[LocalCluster]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Iterator[None]:
    """Stop the shared cluster after the last test of its group: an idle cluster uses 5 % of a core."""
    try:
        yield
    finally:
        is_last = nextitem and group_of(nextitem) != group_of(item)
        if is_last and (cluster := item.config.stash.get(_SHARED, None)) and cluster.processes():
            cluster.deployed = ""
            cluster.make("cluster-down")


@pytest.fixture(scope="package")
def shared(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """The shared cluster, with whichever settings were deployed last."""
    cluster = new_cluster(f"itest{PORT_BASE}", tmp_path_factory.mktemp("clusters"))
    cluster.remove_leftovers()
    pytestconfig.stash[_SHARED] = cluster
    yield cluster
    kill_all(cluster.home)
    shutil.rmtree(cluster.home, ignore_errors=True)


@pytest.fixture(scope="module")
def cluster(request: pytest.FixtureRequest) -> LocalCluster:
    """The healthy cluster with the test file's settings. Tests must leave it in that state.

    A file marked `live_services` gets its `live` cluster instead, on which only those services run.
    """
    if services := request.node.get_closest_marker("live_services"):
        live: LiveCluster = request.getfixturevalue("live")
        live.start(*services.args)
        return live
    shared: LocalCluster = request.getfixturevalue("shared")
    redeploys = request.node.get_closest_marker("redeploys")
    settings = redeploys.args[0] if redeploys else {}
    shared.ensure_deployed(**settings)
    return shared


@pytest.fixture(scope="module")
def queue_without_node(cluster: LocalCluster, request: pytest.FixtureRequest) -> Iterator[str]:
    """The test file's `QUEUE`, for the file's own workers. Its node is stopped until the end of the file."""
    with vacated(cluster, request.module.QUEUE):
        yield request.module.QUEUE


@pytest.fixture(scope="package")
def database() -> Iterator[Postgres]:
    with postgres() as server:
        yield server


@pytest.fixture(scope="package")
def writable() -> Iterator[Path]:
    """A directory for the `writable` setting, which rejects paths below /tmp, where the checkout may be."""
    with tempfile.TemporaryDirectory(dir=Path.home(), prefix=".clusterkit-test-") as folder:
        yield Path(folder)


@pytest.fixture(scope="module")
def app(cluster: LocalCluster) -> Celery:
    return cluster.producer()
