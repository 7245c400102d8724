"""A change of a schedule entry returns only when a failover would keep it."""

import signal

import pytest
from redbeat import RedBeatSchedulerEntry

from clusterkit.ops.inventory.model import Producer
from clusterkit.runtime.contract.schedule_keys import DUE
from clusterkit.runtime.core.store.connection import NotConfirmedError, without_retries
from tests.support.servers.resultstore import running


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with running(tmp_path_factory.mktemp("store"), replicated=True) as three:
        yield three


@pytest.mark.parametrize("change", ["save", "reschedule", "delete"])
def test_a_change_fails_until_a_replica_has_it(store, change):
    app, master = store.app(Producer(name="planner").user), store.master()
    store.admin(master).config_set("min-replicas-to-write", 0)  # only the writer's own wait protects it
    entry = RedBeatSchedulerEntry(change, "add", 3_600, app=app).save()
    replicas = [store.processes[address] for address in store.addresses if address != master]
    for replica in replicas:
        replica.send_signal(signal.SIGSTOP)
    try:
        assert RedBeatSchedulerEntry.from_key(entry.key, app=app).task == "add", "a read does not wait"
        for _ in range(2):  # a repeated deletion has nothing to delete, but is still unconfirmed
            with without_retries(), pytest.raises(NotConfirmedError):
                getattr(entry, change)()
    finally:
        for replica in replicas:
            replica.send_signal(signal.SIGCONT)
    getattr(entry, change)()
    assert app.redbeat_redis.zrange(DUE, 0, -1) == ([] if change == "delete" else [entry.key])
    entry.delete()
