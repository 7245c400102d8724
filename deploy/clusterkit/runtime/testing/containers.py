"""Fixtures with which pytest-celery's `celery_setup` runs your app in clusterkit's images.

```python
# conftest.py
from clusterkit.runtime.testing.containers import *
```

Each test gets a new broker, result store and worker nodes, with the same files, environment and commands as
in `clusterkit compose up`. pytest-celery's own app and settings are not used. The fixtures need Docker, the
`clusterkit` command and the runtime's extra `containers`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

import pytest
from celery import Celery

from clusterkit.runtime.client import ScriptApp
from clusterkit.runtime.configuration import configure, join
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.testing import _command

try:
    import pytest_celery
    from pytest_docker_tools import container, fxtr, volume
except ModuleNotFoundError as error:
    error.add_note("these fixtures need pytest-celery: install the runtime's extra `containers`")
    raise

#: pytest finds only the fixtures that `import *` copies, so this list includes the private ones.
__all__ = [
    "_clusterkit_addresses",
    "_clusterkit_broker_files",
    "_clusterkit_images",
    "_clusterkit_node_files",
    "_clusterkit_second_node",
    "_clusterkit_services",
    "_clusterkit_store_files",
    "celery_backend_cluster",
    "celery_broker_cluster",
    "celery_setup_app",
    "celery_worker_cluster",
    "clusterkit_nodes",
    "clusterkit_operator",
    "clusterkit_pool",
    "default_rabbitmq_broker",
    "default_redis_backend",
    "default_worker_container",
]

_AMQP, _MANAGEMENT, _RESULTS = "5672/tcp", "15672/tcp", "6379/tcp"
#: Seconds to wait for a container. Generous, because CI machines are busy.
_TIMEOUT: Final = 300


@pytest.fixture
def clusterkit_pool() -> str:
    """Return the name of the Celery pool that the test's worker nodes use.

    Parametrize this fixture to choose prefork (the default), threads, asyncio, gevent, eventlet or solo.
    """
    return "prefork"


@pytest.fixture
def clusterkit_nodes() -> int:
    """Return the number of worker nodes to start. Each node consumes from every queue.

    Parametrize this fixture to choose 1 (the default) or 2.
    """
    return 1


@pytest.fixture(scope="session")
def _clusterkit_images(pytestconfig: pytest.Config, clusterkit_settings: dict[str, Any]) -> dict[str, Any]:
    with _command.provided("images", pytestconfig, clusterkit_settings) as reply:
        return reply


@pytest.fixture
def _clusterkit_services(_clusterkit_images: dict[str, Any], clusterkit_pool: str) -> dict[str, Any]:
    pools = _clusterkit_images["services"]
    if clusterkit_pool not in pools:
        pytest.fail(f"clusterkit_pool is {clusterkit_pool!r}: use one of {', '.join(pools)}", pytrace=False)
    return {
        name: {**service, "files": {path: text.encode() for path, text in service["files"].items()}}
        for name, service in pools[clusterkit_pool].items()
    }


def _files(service: str) -> Any:
    return volume(initial_content=lambda _clusterkit_services: _clusterkit_services[service]["files"])


def _container(service: str, image: str, files: str, *ports: str, **options: Any) -> Any:
    return container(
        image=f"{{_clusterkit_images[tags][{image}]}}",
        environment=lambda _clusterkit_services: _clusterkit_services[service]["environment"],
        volumes={f"{{_clusterkit_{files}_files.name}}": {"bind": "/config", "mode": "ro"}},
        ports={port: {"HostIp": "127.0.0.1", "HostPort": None} for port in ports},
        network="{default_pytest_celery_network.name}",
        timeout=_TIMEOUT,
        **options,
    )


def _node(name: str) -> Any:
    class Node(pytest_celery.CeleryWorkerContainer):
        @classmethod
        def worker_name(cls) -> str:
            return name

    hosts = fxtr("_clusterkit_addresses")
    return _container(f"worker-{name}", "worker", "node", extra_hosts=hosts, wrapper_class=Node)


_clusterkit_broker_files = _files("broker")
_clusterkit_store_files = _files("store")
_clusterkit_node_files = _files("worker-first")
default_rabbitmq_broker = _container(
    "broker",
    "broker",
    "broker",
    _AMQP,
    _MANAGEMENT,
    extra_hosts={"{_clusterkit_images[names][broker]}": "127.0.0.1"},
    wrapper_class=pytest_celery.RabbitMQContainer,
)
default_redis_backend = _container(
    "store", "results", "store", _RESULTS, wrapper_class=pytest_celery.RedisContainer
)
default_worker_container = _node("first")
_clusterkit_second_node = _node("second")


@pytest.fixture
def celery_broker_cluster(celery_rabbitmq_broker: Any) -> Iterator[Any]:
    """Provide one RabbitMQ node with the inventory's users, queues and policies."""
    cluster = pytest_celery.CeleryBrokerCluster(celery_rabbitmq_broker)
    yield cluster
    cluster.teardown()


@pytest.fixture
def celery_backend_cluster(celery_redis_backend: Any) -> Iterator[Any]:
    """Provide one result store."""
    cluster = pytest_celery.CeleryBackendCluster(celery_redis_backend)
    yield cluster
    cluster.teardown()


@pytest.fixture
def _clusterkit_addresses(
    _clusterkit_images: dict[str, Any], celery_broker_cluster: Any, celery_backend_cluster: Any
) -> dict[str, str]:
    """Return the /etc/hosts entries with which worker containers find the broker and the result store."""
    names = _clusterkit_images["names"]
    return {
        names["brokers"]: celery_broker_cluster[0].container.ips.primary,
        names["store"]: celery_backend_cluster[0].container.ips.primary,
    }


@pytest.fixture
def celery_worker_cluster(
    clusterkit_nodes: int, celery_setup_app: Celery, request: pytest.FixtureRequest
) -> Iterator[Any]:
    """Provide the worker nodes `first@worker` and, if requested, `second@worker`."""
    if clusterkit_nodes not in {1, 2}:
        pytest.fail(f"clusterkit_nodes is {clusterkit_nodes!r}: use 1 or 2", pytrace=False)
    names = ("default_worker_container", "_clusterkit_second_node")[:clusterkit_nodes]
    cluster = pytest_celery.CeleryWorkerCluster(
        *(
            pytest_celery.CeleryTestWorker(request.getfixturevalue(name), app=celery_setup_app)
            for name in names
        )
    )
    yield cluster
    cluster.teardown()


@pytest.fixture
def celery_setup_app(request: pytest.FixtureRequest) -> Celery:
    """Return `celery_setup.app`, which sends tasks by name with a producer's permissions."""
    return _connect("producer", request)


@pytest.fixture
def clusterkit_operator(request: pytest.FixtureRequest) -> Celery:
    """Return an app with an operator's permissions, which can inspect and control the worker nodes."""
    return _connect("operator", request)


def _connect(role: str, request: pytest.FixtureRequest) -> Celery:
    broker = request.getfixturevalue("celery_broker_cluster")[0].container
    store = request.getfixturevalue("celery_backend_cluster")[0].container
    file = ClusterFile.load(request.getfixturevalue("_clusterkit_images")["cluster_files"][role])
    published = replace(
        file,
        broker_url=_with_address(file.broker_url, *broker.get_addr(_AMQP)),
        result_url=_with_address(file.result_url, *store.get_addr(_RESULTS)),
    )
    # Not the current app, to which the @shared_task functions of later tests would belong.
    return join(configure(ScriptApp("client", set_as_current=False)), published)


def _with_address(url: str, host: str, port: int) -> str:
    login, at, place = url.rpartition("@")
    return f"{login}{at}{host}:{port}{place[place.index('/') :]}"
