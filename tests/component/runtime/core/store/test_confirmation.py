"""A producer's write to the result store returns only when a failover would keep it."""

import contextlib

import pytest
from redbeat import RedBeatSchedulerEntry

from clusterkit.ops.inventory.model import Producer
from clusterkit.runtime.contract.schedule_keys import DUE
from clusterkit.runtime.core.store.confirmation import NotConfirmedError
from clusterkit.runtime.core.store.connection import without_retries
from tests.support.servers.resultstore import running, suspended, wait_until
from tests.support.stock import stockcelery


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with running(tmp_path_factory.mktemp("store"), replicated=True) as three:
        yield three


@contextlib.contextmanager
def frozen_replicas(store):
    master = store.master()
    store.admin(master).config_set("min-replicas-to-write", 0)  # only the writer's own wait protects it
    first, second = (store.admin(address) for address in store.addresses if address != master)
    with suspended(first), suspended(second):
        yield


@pytest.mark.parametrize("change", ["save", "reschedule", "delete"])
def test_a_change_fails_until_a_replica_has_it(store, change):
    app = store.app(Producer(name="planner").user)
    entry = RedBeatSchedulerEntry(change, "add", 3_600, app=app).save()
    with frozen_replicas(store):
        assert RedBeatSchedulerEntry.from_key(entry.key, app=app).task == "add", "a read does not wait"
        for _ in range(2):  # a repeated deletion has nothing to delete, but is still unconfirmed
            with without_retries(), pytest.raises(NotConfirmedError):
                getattr(entry, change)()
    getattr(entry, change)()
    assert app.redbeat_redis.zrange(DUE, 0, -1) == ([] if change == "delete" else [entry.key])
    entry.delete()


WRITE = """
import redis
from celery import Celery, chord
from clusterkit.runtime.core.store.connection import without_retries
from redbeat import RedBeatSchedulerEntry

app = Celery()
with app.connection_for_write() as connection:
    queue = app.amqp.default_queue(connection)
    app.amqp.default_exchange(connection).declare(), queue.queue_declare(), queue.queue_bind()
    entry, add = RedBeatSchedulerEntry("report", "add", 60, app=app), app.signature("add")
    for write in ("entry.delete()", "chord([add], add, app=app)()", "app.GroupResult('saved', []).save()"):
        try:
            with without_retries():
                exec(write)
        except redis.ConnectionError as error:
            print(type(error).__name__)
    print("sent" if queue.get() else "empty")
"""


def test_a_write_with_celery_env_fails_until_a_replica_has_it(store, tmp_path):
    stockcelery.export(Producer(name="owner"), store.file("producer-owner"), tmp_path)
    with frozen_replicas(store):
        assert stockcelery.run(WRITE, tmp_path) == [*["NotConfirmedError"] * 3, "empty"]
    wait_until("the writes succeed", lambda: stockcelery.run(WRITE, tmp_path) == ["sent"])
