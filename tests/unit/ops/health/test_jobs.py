"""The status checks that a replica of the result store is in sync, on real servers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from clusterkit.ops.health import jobs
from tests.support.servers.resultstore import ADDRESSES, CLUSTER, Store, wait_until

MASTER, REPLICA, DETACHED = ADDRESSES


class Jobs(jobs._Jobs):
    """The checks of a store that no inventory describes. Each host is named by its address."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._cluster = CLUSTER
        self._checks = {"valkey": self._replica}

    def _address(self, host: str) -> str:
        return host

    def _master(self) -> Any:
        return self._store.admin(MASTER)

    def _server(self, host: str, *_: Any, **__: Any) -> Any:
        return self._store.admin(host)


def test_reports_a_replica_that_is_detached_or_does_not_answer(tmp_path: Path) -> None:
    store = Store(tmp_path, replicated=True)

    def faults() -> dict[str, str]:
        failed = Jobs(store).faults([(address, "valkey") for address in ADDRESSES])
        return {check.host: check.detail for check in failed}

    try:
        for address in ADDRESSES:  # without Sentinels, which would repair the replica
            store.start_server(address)
        master = store.admin(MASTER)
        wait_until("all are in sync", lambda: master.set("any", "") and master.wait(2, 100) == 2)
        wait_until("no fault is reported", lambda: not faults())

        store.admin(DETACHED).replicaof("no", "one")
        wait_until("the master has noticed", lambda: master.info()["connected_slaves"] == 1)
        assert list(faults()) == [DETACHED]
        assert "is not in sync with the master" in faults()[DETACHED]

        store.admin(REPLICA).execute_command("ACL", "SETUSER", "operator", "-info")
        assert "a request failed" in faults()[REPLICA]
    finally:
        store.stop()
