"""A master that stalls, and returns during its failover, confirms no write that the new master lacks."""

from __future__ import annotations

import contextlib
import random
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from celery import Celery

from clusterkit.ops.config import cluster_files
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.core.store import backend
from clusterkit.runtime.core.store.connection import store_client
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.servers.storehosts import StoreHosts
from tests.support.servers.storeledger import Ledger
from tests.unit.ops.conftest import Inventory


class LoadedStore:
    """Store hosts with the role's own timeouts, a busy writer, and one that is idle during a stall."""

    def __init__(self, inventory, count=3):
        self.hosts = hosts = StoreHosts(inventory, count)
        self.servers = {host: self._client(host, hosts.cluster.ports.results) for host in hosts.names}
        self.sentinels = {host: self._client(host, hosts.cluster.ports.sentinel) for host in hosts.names}
        file = cluster_files.cluster_file(hosts.cluster, secrets.of(hosts.cluster), "worker")
        self._apps = {name: Celery(broker="memory://", set_as_current=False) for name in ("general", "fast")}
        for app in self._apps.values():
            backend.attach(app, replace(file, ca_file=hosts.file.ca_file))
        self.ledgers = []

    def _client(self, host, port):
        """Return a client that stays connected. Those of `StoreHosts` cost too much for many stores."""
        file = self.hosts.file
        login = file.result_url.partition("://")[2].partition("@")[0]
        url = f"redis://{login}@{self.hosts.servers.address(host)}:{port}/0"
        return store_client(replace(file, result_url=url, result_master=""), retry_for=WAIT_TIMEOUT)

    @contextlib.contextmanager
    def running(self):
        with contextlib.ExitStack() as stack:
            stack.callback(self.hosts.cut, *self.hosts.names)
            for which, clients in (("server", self.servers), ("sentinel", self.sentinels)):
                for host, client in clients.items():
                    self.hosts.start(host, which)
                    stack.enter_context(client).ping()
            self.wait("all replicas can be promoted", self._is_whole)
            for name, app in self._apps.items():
                self.ledgers.append(Ledger(app.backend, name, interval=0.1))
                stack.callback(self.ledgers[-1].finish)
            yield self

    def wait(self, what, condition, every=0.2):
        return eventually(condition, what=what, every=every, cluster=self.hosts)

    def master(self):
        return self.wait("the Sentinels agree on a master", self._agreed_master)

    def _agreed_master(self):
        """Return the host that all Sentinels name, or "" if they differ or one is busy with a failover."""
        states = [sentinel.sentinel_master("results") for sentinel in self.sentinels.values()]
        addresses = {state["ip"] if state["flags"] == "master" else "" for state in states}
        return next(
            (host for host in self.hosts.names if addresses == {self.hosts.servers.address(host)}), ""
        )

    def followers(self, master):
        """Return the hosts that replicate ``master``, and can be promoted."""
        wanted = {"master_host": self.hosts.servers.address(master), "master_link_status": "up"}
        infos = {host: server.info("replication") for host, server in self.servers.items()}
        return {
            host for host, info in infos.items() if wanted.items() <= info.items() and info["slave_priority"]
        }

    def _is_whole(self):
        master = self._agreed_master()
        return master and len(self.followers(master)) == len(self.servers) - 1

    def events(self, name):
        """Return how often the Sentinels have logged the event ``name``."""
        logs = (self.hosts.folder(host) / "sentinel.log" for host in self.hosts.names)
        return sum(log.read_text().count(f" {name} ") for log in logs)

    def wait_for_event(self, name, before):
        self.wait(f"a Sentinel logs {name}", lambda: self.events(name) > before, every=0.05)

    @contextlib.contextmanager
    def stalled(self):
        """Suspend the master during the block, and yield its host. Then wait for the recovery."""
        master, idle = self.master(), self.ledgers[-1]
        for ledger in self.ledgers:
            ledger.advance(5)
        idle.is_idle = True
        self.hosts.suspend(master)
        try:
            yield master
        finally:
            self.hosts.processes[master, "server"].send_signal(signal.SIGCONT)
            idle.is_idle = False
        self._recover(master)

    def _recover(self, former):
        def elected():
            master = self._agreed_master()
            return master and self.followers(master) >= set(self.servers) - {master, former} and master

        master = self.wait("the other replicas follow the master", elected)
        if master != former:  # as Sentinel would, up to 18 s later
            address = self.hosts.servers.address(master)
            self.servers[former].replicaof(address, self.hosts.cluster.ports.results)
        self.wait("all replicas can be promoted", self._is_whole)
        for ledger in self.ledgers:
            ledger.advance(5)

    def lost(self):
        master = self.servers[self.master()]
        return [task_id for ledger in self.ledgers for task_id in ledger.lost(master)]


def test_a_master_that_returns_during_its_failover_loses_no_confirmed_write(inventory):
    def set_quorum(sentinel, quorum):
        sentinel.sentinel_set("results", "quorum", quorum)

    def is_fenced(host):
        return store.servers[host].info("replication")["master_link_status"] == "down"

    def wait_for_fences():
        store.wait("both replicas are fenced", lambda: is_fenced("h2") and is_fenced("h3"))

    with LoadedStore(inventory).running() as store:
        for sentinel in store.sentinels.values():
            set_quorum(sentinel, 4)  # no failover starts before the test allows it
        with store.stalled():
            wait_for_fences()
        assert store.master() == "h1"

        with store.stalled():
            wait_for_fences()
            set_quorum(store.sentinels["h2"], 2)
            store.wait_for_event("+selected-slave", before=0)
        assert store.master() in {"h2", "h3"}
        assert store.lost() == []


def test_a_new_master_that_restarts_before_its_failover_ends_stays_the_master(inventory):
    def stop(host):
        store.hosts.processes[host, "server"].kill()
        store.hosts.processes[host, "server"].wait()

    with LoadedStore(inventory).running() as store:
        for host in ("h1", "h3"):  # so that h2's Sentinel leads, and promotes h2
            store.sentinels[host].sentinel_set("results", "quorum", 4)
        store.servers["h3"].config_set("replica-priority", 200)
        stop("h1")
        store.wait_for_event("+promoted-slave", before=0)
        stop("h2")
        assert store.sentinels["h2"].sentinel_master("results")["failover-state"] == "reconf_slaves"
        store.sentinels["h2"].sentinel_set("results", "quorum", 4)
        store.hosts.start("h2", "server")
        assert store.servers["h2"].info("replication")["role"] == "master"
        store.hosts.start("h1", "server")
        store.wait("the others follow h2", lambda: store.followers("h2") == {"h1", "h3"})
        assert store.lost() == []


@pytest.mark.long
@pytest.mark.parametrize(("count", "stores", "rounds"), [(3, 20, 5), (5, 4, 3)])
def test_no_moment_of_a_failover_loses_a_confirmed_write(inventory, record_property, count, stores, rounds):
    def run(store):
        """Return for each round whether the master has moved, and how many more writes are missing."""
        outcomes, known = [], 0
        with store.running():
            for _ in range(rounds):
                before = store.events("+try-failover")
                with store.stalled() as master:
                    store.wait_for_event("+try-failover", before)
                    # From the election until the last replica has moved.
                    time.sleep(random.uniform(0, 1.5))  # noqa: S311
                lost = len(store.lost())
                outcomes.append((store.master() != master, lost - known))
                known = lost
        return outcomes

    loaded = [LoadedStore(Inventory(inventory.root / str(number)), count) for number in range(stores)]
    with ThreadPoolExecutor(stores) as threads:
        outcomes = [outcome for outcomes in threads.map(run, loaded) for outcome in outcomes]
    failovers = sum(has_moved for has_moved, _ in outcomes)
    confirmed = sum(len(ledger.confirmed) for store in loaded for ledger in store.ledgers)
    record_property("stalls", f"{len(outcomes)} stalls, {failovers} failovers, {confirmed} confirmed writes")
    assert [lost for _, lost in outcomes if lost] == []
    assert failovers
