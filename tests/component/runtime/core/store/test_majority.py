"""A store of five hosts confirms only what a majority has."""

import signal

import pytest

from clusterkit.runtime.core.store.confirmation import NotConfirmedError
from clusterkit.runtime.core.store.replication import wait_for_replicas
from tests.support.servers.resultstore import running, wait_until
from tests.support.servers.storeledger import Ledger


@pytest.fixture
def store(tmp_path):
    with running(tmp_path, replicated=True, hosts=5) as five:
        wait_until("all replicas have the data", lambda: confirmations(five) == 4)
        # As on a cluster, the master goes on accepting writes for a while after it has lost its replicas.
        five.admin(five.master()).config_set("min-replicas-max-lag", 10)
        yield five


def confirmations(store):
    with store.admin(store.master()).pipeline(transaction=False) as pipeline:
        return pipeline.set("probe", "").wait(4, 500).execute()[1]


def send(store, addresses, number):
    for address in addresses:
        store.processes[address].send_signal(number)


def test_a_master_and_one_replica_that_are_cut_off_lose_no_confirmed_write(store):
    master = store.master()
    partner, *majority = (address for address in store.addresses if address != master)
    ledgers = [Ledger(store.app("worker").backend, name) for name in ("general", "fast")]
    for ledger in ledgers:
        ledger.advance()

    # The pair's side of the cut: the writers reach it, and it reaches no other store.
    admin = store.admin(master)
    admin.config_set("min-replicas-to-write", 1)  # only the writers' own wait protects them now
    send(store, majority, signal.SIGSTOP)
    admin.client_kill_filter(_type="replica")  # or the sockets would deliver the writes later
    wait_until("the partner has reconnected", lambda: confirmations(store) == 1)
    with pytest.raises(NotConfirmedError, match="only 1 of the 2 required replicas"):
        wait_for_replicas(admin, 2)

    # The majority's side: it elects a master, whose data replaces that of the pair.
    pair = [master, partner, f"sentinel-{master}", f"sentinel-{partner}"]
    send(store, pair, signal.SIGKILL)
    send(store, majority, signal.SIGCONT)
    sentinel = store.admin(majority[0], store.sentinel_port)
    wait_until("the failover", lambda: sentinel.sentinel_get_master_addr_by_name("results")[0] in majority)
    for ledger in ledgers:
        ledger.advance()
        ledger.finish()

    elected = store.admin(sentinel.sentinel_get_master_addr_by_name("results")[0])
    assert [ledger.lost(elected) for ledger in ledgers] == [[], []]
