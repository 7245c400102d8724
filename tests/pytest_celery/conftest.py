"""pytest-celery fixtures on the kit's images: a new broker, result store and worker nodes for each test.

The containers have the same files, environment and commands as in `make compose-up`, and resolve each other
through /etc/hosts. The plugin's own app and settings are not used.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import pytest
from celery import Celery
from harness import WAIT_TIMEOUT
from pytest_celery import (
    CeleryBackendCluster,
    CeleryBrokerCluster,
    CeleryTestWorker,
    CeleryWorkerCluster,
    CeleryWorkerContainer,
    RabbitMQContainer,
    RabbitMQTestBroker,
    RedisContainer,
    RedisTestBackend,
)
from pytest_docker_tools import container, fxtr, volume

from clusterkit.ops.build import images, release
from clusterkit.ops.compose import images as compose_images
from clusterkit.ops.compose import plan
from clusterkit.ops.compose.plan import Project, Service
from clusterkit.ops.config import cluster_files, topology
from clusterkit.ops.inventory import loader
from clusterkit.ops.inventory.model import Cluster, Pool, WorkerNode
from clusterkit.ops.remote.management import Broker
from clusterkit.ops.state import app_environment, secrets
from clusterkit.ops.state.secrets import Role, Secrets
from clusterkit.runtime import client
from clusterkit.runtime._config.capabilities import fitted

ROOT = Path(__file__).resolve().parents[2]
DEBIAN: Final = "trixie"
AMQP, MANAGEMENT, RESULTS = 5672, 15672, 6379
#: The inventory's hosts and containers.
BROKER, STORE, NODE, SECOND = "broker1", "store", "all", "second"
CONFIG = {"bind": "/config", "mode": "ro"}


@dataclass(frozen=True)
class Kit:
    """The built images, with their inventory, secrets, release and tasks."""

    cluster: Cluster
    secrets: Secrets
    release: str
    images: dict[str, str]
    tasks: dict[str, str | None]

    def services(self, cluster: Cluster) -> dict[str, Service]:
        """Return each service's files, environment and command, by name."""
        project = Project(cluster, (), ())
        environment = app_environment.load(cluster)
        planned = plan.services(project, self.secrets, environment, self.release, compose_images.cores())
        return {service.name: service for service in planned}

    def with_pool(self, pool: Pool) -> Cluster:
        nodes = [
            WorkerNode(name=name, pool=pool, queues=tuple(self.cluster.queues), hosts=("worker",))
            for name in (NODE, SECOND)
        ]
        return self.cluster.model_copy(update={"worker_nodes": tuple(nodes)})


@pytest.fixture(scope="session")
def kit(tmp_path_factory: pytest.TempPathFactory) -> Kit:
    if problem := images.engine_problem():
        if os.environ.get("CI"):
            pytest.fail(f"no Docker engine: {problem}")
        pytest.skip(f"no Docker engine: {problem}")
    loaded = loader.load("compose", ROOT)
    ports = loaded.ports.model_copy(update={"amqp": AMQP, "management": MANAGEMENT, "results": RESULTS})
    cluster = plan.project(loaded, []).cluster.model_copy(update={"ports": ports})
    made = secrets.ensure(tmp_path_factory.mktemp("secrets") / "secrets.yml")
    built = release.build(cluster, {compose_images.target(DEBIAN)})
    tags = compose_images.ensure(cluster, built, DEBIAN, print)
    found = compose_images.manifest(cluster, tags["worker"], built.id, app_environment.load(cluster))
    return Kit(cluster, made, built.id, tags, found["tasks"])


@pytest.fixture
def pool() -> Pool:
    """The worker nodes' pool. Parametrize `pool` to override it."""
    return "prefork"


@pytest.fixture
def cluster(kit: Kit, pool: Pool) -> Cluster:
    """The inventory, with two worker nodes that use ``pool``."""
    return kit.with_pool(pool)


@pytest.fixture
def services(kit: Kit, cluster: Cluster) -> dict[str, Service]:
    return kit.services(cluster)


def _content(service: Service) -> dict[str, bytes]:
    return {name: text.encode() for name, text in service.files.items()}


@pytest.fixture
def broker_content(services: dict[str, Service]) -> dict[str, bytes]:
    return _content(services[BROKER])


@pytest.fixture
def store_content(services: dict[str, Service]) -> dict[str, bytes]:
    return _content(services[STORE])


@pytest.fixture
def node_content(services: dict[str, Service]) -> dict[str, bytes]:
    return _content(services[f"worker-{NODE}"])


broker_files = volume(initial_content=fxtr("broker_content"))
store_files = volume(initial_content=fxtr("store_content"))
node_files = volume(initial_content=fxtr("node_content"))


@pytest.fixture
def broker_environment(services: dict[str, Service]) -> dict[str, str]:
    return services[BROKER].environment


@pytest.fixture
def store_environment(services: dict[str, Service]) -> dict[str, str]:
    return services[STORE].environment


@pytest.fixture
def own_name(kit: Kit) -> dict[str, str]:
    """The /etc/hosts entry with which the broker resolves its own name."""
    return {kit.cluster.internal_name(BROKER): "127.0.0.1"}


default_rabbitmq_broker = container(
    image="{kit.images[broker]}",
    environment=fxtr("broker_environment"),
    volumes={"{broker_files.name}": CONFIG},
    ports={f"{AMQP}/tcp": None, f"{MANAGEMENT}/tcp": None},
    network="{default_pytest_celery_network.name}",
    extra_hosts=fxtr("own_name"),
    wrapper_class=RabbitMQContainer,
    timeout=WAIT_TIMEOUT,
)
default_redis_backend = container(
    image="{kit.images[results]}",
    environment=fxtr("store_environment"),
    volumes={"{store_files.name}": CONFIG},
    ports={f"{RESULTS}/tcp": None},
    network="{default_pytest_celery_network.name}",
    wrapper_class=RedisContainer,
    timeout=WAIT_TIMEOUT,
)


@pytest.fixture
def celery_broker_cluster(
    kit: Kit, cluster: Cluster, celery_rabbitmq_broker: RabbitMQTestBroker
) -> Iterator[CeleryBrokerCluster]:
    """The kit's broker alone, with the queues and policies of `make compose-up`."""
    host, port = celery_rabbitmq_broker.container.get_addr(f"{MANAGEMENT}/tcp")
    with Broker([f"http://{host}:{port}"], "operator", kit.secrets.broker["operator"]) as broker:
        broker.add_definitions(fitted(topology.definitions(cluster, kit.secrets), broker.version()))
    brokers = CeleryBrokerCluster(celery_rabbitmq_broker)
    yield brokers
    brokers.teardown()


@pytest.fixture
def celery_backend_cluster(celery_redis_backend: RedisTestBackend) -> Iterator[CeleryBackendCluster]:
    """The kit's result store alone."""
    cluster = CeleryBackendCluster(celery_redis_backend)
    yield cluster
    cluster.teardown()


@pytest.fixture
def addresses(
    kit: Kit, celery_broker_cluster: CeleryBrokerCluster, celery_backend_cluster: CeleryBackendCluster
) -> dict[str, str]:
    """The /etc/hosts entries for the names in the worker nodes' cluster file."""
    return {
        kit.cluster.internal_name("brokers"): celery_broker_cluster[0].container.ips.primary,
        kit.cluster.internal_name(STORE): celery_backend_cluster[0].container.ips.primary,
    }


class NodeContainer(CeleryWorkerContainer):
    """A worker node of the kit."""

    @classmethod
    def worker_name(cls) -> str:
        return NODE


class SecondNodeContainer(NodeContainer):
    """A second worker node for the same queues."""

    @classmethod
    def worker_name(cls) -> str:
        return SECOND


@pytest.fixture
def node_environment(services: dict[str, Service]) -> dict[str, str]:
    return services[f"worker-{NODE}"].environment


@pytest.fixture
def second_environment(services: dict[str, Service]) -> dict[str, str]:
    return services[f"worker-{SECOND}"].environment


default_worker_container = container(
    image="{kit.images[worker]}",
    environment=fxtr("node_environment"),
    volumes={"{node_files.name}": CONFIG},
    network="{default_pytest_celery_network.name}",
    extra_hosts=fxtr("addresses"),
    wrapper_class=NodeContainer,
    timeout=WAIT_TIMEOUT,
)
second_container = container(
    image="{kit.images[worker]}",
    environment=fxtr("second_environment"),
    volumes={"{node_files.name}": CONFIG},
    network="{default_pytest_celery_network.name}",
    extra_hosts=fxtr("addresses"),
    wrapper_class=SecondNodeContainer,
    timeout=WAIT_TIMEOUT,
)


@pytest.fixture
def nodes() -> int:
    """The number of worker nodes: 1 or 2."""
    return 1


@pytest.fixture
def celery_worker_cluster(
    nodes: int, celery_setup_app: Celery, request: pytest.FixtureRequest
) -> Iterator[CeleryWorkerCluster]:
    names = ("default_worker_container", "second_container")[:nodes]
    cluster = CeleryWorkerCluster(
        *(CeleryTestWorker(request.getfixturevalue(name), app=celery_setup_app) for name in names)
    )
    yield cluster
    cluster.teardown()


def _connect(kit: Kit, role: Role, path: Path, request: pytest.FixtureRequest) -> Celery:
    broker = request.getfixturevalue("celery_broker_cluster")[0].container
    store = request.getfixturevalue("celery_backend_cluster")[0].container
    file = cluster_files.cluster_file(kit.cluster, kit.secrets, role, kit.tasks)
    reached = replace(
        file,
        broker_url=_with_address(file.broker_url, *broker.get_addr(f"{AMQP}/tcp")),
        result_url=_with_address(file.result_url, *store.get_addr(f"{RESULTS}/tcp")),
    )
    cluster_files.write(reached, path / f"{role}.json")
    return client.connect(path=path / f"{role}.json", timeout=WAIT_TIMEOUT)


def _with_address(url: str, host: str, port: int) -> str:
    login, at, place = url.rpartition("@")
    return f"{login}{at}{host}:{port}{place[place.index('/') :]}"


@pytest.fixture
def celery_setup_app(kit: Kit, tmp_path: Path, request: pytest.FixtureRequest) -> Celery:
    """A client with producer permissions. The plugin's own settings are not used."""
    return _connect(kit, "producer", tmp_path, request)


@pytest.fixture
def operator(kit: Kit, tmp_path: Path, request: pytest.FixtureRequest) -> Celery:
    """A client with operator permissions, which can inspect the worker nodes."""
    return _connect(kit, "operator", tmp_path, request)
