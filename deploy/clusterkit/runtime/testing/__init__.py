"""A pytest plugin for an app's own tests. pytest loads it automatically when the runtime is installed.

```python
def test_checkout_charges_the_order(task_queue):
    checkout(7)
    task_queue.assert_sent(charge, args=[7])
```

The plugin imports neither Celery nor your app until a test requests one of its fixtures.
"""

# ruff: noqa: PLC0415 - every pytest run in the app's environment imports this module

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.runtime.testing._cluster import LocalCluster
    from clusterkit.runtime.testing._memory import SentTask
    from clusterkit.runtime.testing._queue import TaskQueue

__all__ = ["LocalCluster", "SentTask", "TaskQueue", "clusterkit_settings", "local_cluster", "task_queue"]

_MODULES = {"LocalCluster": "_cluster", "SentTask": "_memory", "TaskQueue": "_queue"}


def __getattr__(name: str) -> Any:
    """Import an exported class on first use."""
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_MODULES[name]}"), name)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Register the ini option `clusterkit_inventory`, which names the inventory that test clusters copy."""
    parser.addini(
        "clusterkit_inventory", "Name or path of the inventory that test clusters copy.", default="local"
    )


@pytest.fixture
def task_queue() -> Iterator[TaskQueue]:
    """Record the tasks that any Celery app of this process sends during the test. Needs no broker."""
    from clusterkit.runtime.testing import _queue

    with _queue.recording() as queue:
        yield queue


@pytest.fixture(scope="session")
def clusterkit_settings() -> dict[str, Any]:
    """Return inventory overrides for test clusters. To set some, redefine this fixture with session scope.

    The values must be JSON-serializable. Each replaces a whole key of the inventory, except that
    `environment` and `secrets` are merged by variable name.
    """
    return {}


@pytest.fixture(scope="session")
def _clusterkit_deployment(
    pytestconfig: pytest.Config, clusterkit_settings: dict[str, Any]
) -> Iterator[LocalCluster]:
    from clusterkit.runtime.testing import _cluster

    with _cluster.deployed(pytestconfig, clusterkit_settings) as cluster:
        yield cluster


@pytest.fixture
def local_cluster(
    request: pytest.FixtureRequest, _clusterkit_deployment: LocalCluster
) -> Iterator[LocalCluster]:
    """Connect every Celery app of this process to a real, temporary cluster during the test.

    The cluster is deployed on first use, and destroyed when the session ends. Needs Linux and the
    `clusterkit` command.
    """
    from clusterkit.runtime.testing import _cluster

    if "task_queue" in request.fixturenames:
        pytest.fail("task_queue would keep the tasks from local_cluster: request only one", pytrace=False)
    with _cluster.connected(_clusterkit_deployment, request.config):
        yield _clusterkit_deployment
