"""The app's own worker settings apply on a real cluster, and the broker's timeout follows them."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from clusterkit.ops.inventory.model.app_settings import APP_SETTINGS_FILE
from clusterkit.ops.remote import session
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually

pytestmark = [pytest.mark.long, pytest.mark.redeploys()]

POOLS = ("prefork", "threads", "asyncio", "gevent", "solo")
APP = """
import os
from celery import Celery
from celery_batches import Batches

app = Celery("tally")
app.conf.update(worker_prefetch_multiplier=0, worker_max_tasks_per_child=1, task_time_limit={limit})
app.conf.task_routes = {{pool: {{"queue": pool}} for pool in {pools}}}

for pool in {pools}:
    # Only a full buffer is flushed during the test.
    @app.task(base=Batches, name=pool, bind=True, flush_every=20, flush_interval=3_600)
    def count(task, requests):
        with open(os.path.join(os.environ["TALLY"], task.name), "a") as file:
            print(len(requests), file=file)

@app.task(name="pid")
def pid():
    return os.getpid()
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("tally")


def write_app(folder: Path, limit: int) -> None:
    (folder / "app").mkdir(exist_ok=True)
    (folder / "app/requirements.txt").write_text("celery-batches\n")
    (folder / "app/tally.py").write_text(APP.format(limit=limit, pools=POOLS))


@pytest.fixture(scope="module")
def cluster(shared: LocalCluster, folder: Path) -> Iterator[LocalCluster]:
    write_app(folder, 43_200)
    shared.ensure_deployed(
        celery_app="tally",
        app_source=str(folder / "app"),
        environment={"TALLY": str(folder)},
        default_queue="prefork",
        queues={pool: {} for pool in POOLS},
        worker_nodes=[
            {"name": pool, "pool": pool, "queues": [pool], "concurrency": 1 if pool == "solo" else 2}
            | {"time_limit": 600}  # without the key, the consumer timeout covers any limit of the app
            for pool in POOLS
        ],
    )
    yield shared
    (shared.model.state_dir / APP_SETTINGS_FILE).unlink()  # or the timeouts would stay long for other tests


@pytest.mark.parametrize("pool", POOLS)
def test_celery_batches_gets_full_batches(cluster: LocalCluster, folder: Path, pool: str) -> None:
    producer, sizes = cluster.producer(), folder / pool
    sizes.touch()
    for _ in range(100):
        producer.send_task(pool, ignore_result=True)
    eventually(lambda: sum(map(int, sizes.read_text().split())) >= 100, what="all ran", cluster=cluster)
    assert sizes.read_text().split() == ["20"] * 5


def test_every_task_gets_a_new_process(cluster: LocalCluster) -> None:
    producer = cluster.producer()
    for _ in range(2):  # the second time, the node knows that the task is short enough for batches
        sent = [producer.send_task("pid") for _ in range(15)]
        assert len({result.get(WAIT_TIMEOUT) for result in sent}) == len(sent)


def test_a_release_may_lower_the_time_limit_and_raises_the_consumer_timeout(
    cluster: LocalCluster, folder: Path
) -> None:
    timeout = next(cluster.home.rglob("consumer_timeout.conf"))
    assert timeout.read_text() == f"consumer_timeout = {(20 * 43_200 + 300) * 1_000}\n"

    write_app(folder, 86_400)
    cluster.make("cluster-release")
    policies = session.administrator(cluster.model).declared()["policies"]
    (policy,) = (policy["definition"] for policy in policies if policy["name"] == "prefork")
    assert policy["consumer-timeout"] == (20 * 86_400 + 300) * 1_000

    write_app(folder, 600)
    cluster.make("cluster-release")
    shown = cluster.make("check", "STATIC=yes", "ALL=yes").stdout
    assert "worker_prefetch_multiplier = 0; clusterkit: 20 on node prefork" in shown
    node = cluster.running_slot("worker-prefork").removeprefix("worker-") + "@localhost"
    stats = session.operator_app(cluster.model).control.inspect([node], WAIT_TIMEOUT).stats()
    assert stats[node]["pool"]["timeouts"][1] == 600
