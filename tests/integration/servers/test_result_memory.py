"""`result_memory` on a deployed cluster. tests/unit/ops/health/test_store_size.py has the short form."""

from __future__ import annotations

from typing import TYPE_CHECKING

import psutil
import pytest

from clusterkit.ops.common.errors import DeployError, PreflightError
from clusterkit.ops.config.sizes import MIB
from clusterkit.ops.remote import session
from tests.support.harness import WAIT_TIMEOUT

if TYPE_CHECKING:
    from tests.support.harness import LocalCluster

pytestmark = pytest.mark.long


def test_a_full_store_grows_without_a_restart_and_never_shrinks_below_its_data(cluster: LocalCluster) -> None:
    store = session.operator_app(cluster.model).backend.client
    pid = cluster.pid_of("valkey")
    default = store.info()["maxmemory"]
    assert default < psutil.virtual_memory().total * 0.16
    try:
        cluster.settings(result_memory="128M")
        assert cluster.plan() == {"resize result store valkey"}
        cluster.up()
        assert store.info()["maxmemory"] == 128 * MIB

        store.config_set("maxmemory", "1gb")
        store.setrange("filler", 150 * MIB, "x")
        refused = cluster.make("cluster-restart", "SERVICE=valkey", code=DeployError.exit_code)
        assert "result_memory" in refused.stderr
        assert "result_memory" in cluster.make("cluster-up", code=PreflightError.exit_code).stderr

        store.config_set("maxmemory", "128mb")
        cluster.wait_for_problems("raise `result_memory`")
        waiting = cluster.producer().send_task("celery.accumulate", (7,), {"index": 0})
        cluster.settings(result_memory="300M")
        cluster.up()
        assert waiting.get(WAIT_TIMEOUT) == 7
        assert cluster.pid_of("valkey") == pid

        cluster.make("cluster-restart", "SERVICE=valkey")
        assert store.info()["maxmemory"] == 300 * MIB
        assert store.strlen("filler") > 150 * MIB
    finally:
        store.delete("filler")
        cluster.ensure_deployed()
    assert store.info()["maxmemory"] == default
