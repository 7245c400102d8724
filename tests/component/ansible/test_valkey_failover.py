"""The module `valkey_cluster` moves the master of three real servers only if that loses no result."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.playbooks import roles
from tests.support.servers import resultstore
from tests.support.servers.resultstore import ADDRESSES, PASSWORD, error_count, wait_until


def test_the_master_does_not_move_to_a_replica_that_never_synchronized(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("valkey_cluster._REPLY_TIMEOUT", 60.0)
    with resultstore.running(tmp_path, replicated=True, down_after_ms=600_000) as store:
        master = store.admin(ADDRESSES[0])
        wait_until("the master accepts a result", lambda: master.set("result", "kept"))
        master.execute_command("ACL SETUSER", "replication", "off")
        for address in ADDRESSES[1:]:
            store.processes[address].kill()
            store.processes[address].wait()
            (tmp_path / address / "dump.rdb").unlink(missing_ok=True)
            store.start_server(address)
        wait_until("the replicas keep trying", lambda: error_count(master, "WRONGPASS") >= 4)
        outcome = roles.call(
            "valkey_cluster",
            state="replica",
            address=ADDRESSES[0],
            addresses=list(ADDRESSES),
            port=store.port,
            sentinel_port=store.sentinel_port,
            password=PASSWORD,
            directory=str(tmp_path),
            log_directory=str(tmp_path),
            timeout=5,
        )
        assert store.admin(store.master()).get("result") == "kept"
        assert "a replica is not in sync: 127.0.0.2, 127.0.0.3" in outcome["msg"]
        assert "cmdstat_client|pause" not in master.info("commandstats")
