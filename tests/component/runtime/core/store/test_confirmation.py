"""A producer's write to the result store returns only when a failover would keep it."""

import contextlib
import signal

import pytest
from redbeat import RedBeatSchedulerEntry

from clusterkit.ops.inventory.model import Producer
from clusterkit.runtime.contract.schedule_keys import DUE
from clusterkit.runtime.core.store.chord_state import KEPT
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
from redbeat import RedBeatSchedulerEntry

app = Celery()
app.backend.retry_policy["max_retries"] = 0
with app.connection_for_write() as connection:
    queue = app.amqp.default_queue(connection)
    app.amqp.default_exchange(connection).declare(), queue.queue_declare(), queue.queue_bind()
    entry, add = RedBeatSchedulerEntry("report", "add", 60, app=app), app.signature("add")
    try:
        {write}
    except redis.ConnectionError as error:
        print(type(error).__name__)
    print("sent" if queue.get() else "empty")
"""
#: RedBeat 2.3 creates its client like this.
WITHOUT_USER = (
    "o = app.conf.redbeat_redis_options; app.redbeat_redis = redis.Sentinel(o['sentinels'],"
    " password=o['password'], sentinel_kwargs=o['sentinel_kwargs']).master_for(o['service_name'])"
)
CHORD = "chord([add.clone()], add.clone(), app=app).delay()"


@pytest.mark.parametrize(
    ("producer", "write"),
    [
        ("planner", "entry.save(); entry.delete()"),
        ("planner", "entry.delete()"),
        ("planner", f"{WITHOUT_USER}; entry.delete()"),
        ("app", CHORD),
        ("app", "app.GroupResult('saved', []).save()"),
        ("app", "app.backend.client.expire('celery-taskset-meta-open.s', 600)"),
    ],
    ids=["save", "delete", "older RedBeat", "chord", "group", "lifetime"],
)
def test_a_write_with_celery_env_fails_until_a_replica_has_it(store, tmp_path, producer, write):
    stockcelery.export(Producer(name=producer), store.file(f"producer-{producer}"), tmp_path)
    store.admin(store.master()).set("celery-taskset-meta-open.s", 1)
    with frozen_replicas(store):
        assert stockcelery.run(WRITE.format(write=write), tmp_path) == ["NotConfirmedError", "empty"]
    done = ["sent" if write == CHORD else "empty"]
    wait_until("the write succeeds", lambda: stockcelery.run(WRITE.format(write=write), tmp_path) == done)


def test_a_new_master_without_replicas_causes_an_error_that_celery_retries(store, tmp_path):
    stockcelery.export(Producer(name="app"), store.file("producer-app"), tmp_path)
    admin = store.admin(store.master())
    admin.config_set("min-replicas-to-write", 3)
    try:
        assert stockcelery.run(WRITE.format(write=CHORD), tmp_path) == ["NotConfirmedError", "empty"]
    finally:
        admin.config_set("min-replicas-to-write", 0)


def test_the_size_of_a_chord_from_celery_env_outlasts_a_result(store, tmp_path):
    file, admin = store.file("producer-app"), store.admin(store.master())
    stockcelery.export(Producer(name="app"), file, tmp_path)
    write = f"app.backend.retry_policy['max_retries'] = 200; print({CHORD}.parent.id)"
    group, _ = stockcelery.run(WRITE.format(write=write), tmp_path)
    assert admin.ttl(f"celery-taskset-meta-{group}.s") > KEPT


THREADS = """
import contextlib, os
from concurrent.futures import ThreadPoolExecutor
from celery import Celery
from cluster_celery.confirmation import NotConfirmedError
from redbeat import RedBeatSchedulerEntry

app = Celery()
app.conf.timezone  # Celery loads its settings in one thread

def change(number):
    with contextlib.suppress(NotConfirmedError):  # a busy machine can stall the replicas
        entry = RedBeatSchedulerEntry(f"thread-{number}", "add", 60, app=app).save()
        RedBeatSchedulerEntry.from_key(entry.key, app=app).delete()
    return len(os.listdir("/proc/self/fd"))

with ThreadPoolExecutor(4) as threads:
    print(max(threads.map(change, range(60))))
"""


def test_threads_with_celery_env_keep_each_others_connections_open_and_close_their_own(store, tmp_path):
    stockcelery.export(Producer(name="planner"), store.file("producer-planner"), tmp_path)
    (open_files,) = stockcelery.run(THREADS, tmp_path)
    assert int(open_files) < 40


DURING_A_FAILOVER = f"""
import os, signal
app.backend.retry_policy["max_retries"] = 200  # a busy machine can postpone the election
app.backend.client.ping()
os.kill(MASTER, signal.SIGSTOP)
try:
    entry.save()
except redis.TimeoutError:
    print("timed out")
{CHORD}
entry.save()
"""


def test_a_program_with_celery_env_leaves_a_frozen_master(tmp_path):
    with running(tmp_path, replicated=True) as store:
        stockcelery.export(Producer(name="owner"), store.file("producer-owner"), tmp_path)
        master = store.processes[store.master()]
        write = f"exec({DURING_A_FAILOVER.replace('MASTER', str(master.pid))!r})"
        try:
            assert stockcelery.run(WRITE.format(write=write), tmp_path) == ["timed out", "sent"]
        finally:
            master.send_signal(signal.SIGCONT)
