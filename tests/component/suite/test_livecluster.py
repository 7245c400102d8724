"""The `live` fixture: clusters on the shared broker are separate, and leave nothing behind."""

from __future__ import annotations

from pathlib import Path

from clusterkit.ops.remote import session
from tests.support.clusters import livecluster
from tests.support.clusters.livecluster import LiveCluster


def test_clusters_share_only_the_broker_and_leave_nothing_behind(live: LiveCluster, tmp_path: Path) -> None:
    with livecluster.running(tmp_path) as other:
        with other.producer() as app:
            app.send_task("any.task", queue="cpu")
        with session.store(other.model) as theirs, session.store(live.model) as ours:
            theirs.set("key", 1)
            assert not ours.exists("key")
        assert (other.waiting("cpu"), live.waiting("cpu")) == (1, 0)
        assert other.model.ports.amqp == live.model.ports.amqp

    names = str([live.shared.api.request("GET", f"{kind}?columns=name") for kind in ("vhosts", "users")])
    assert live.name in names
    assert other.name not in names
    assert not other.processes()
    assert not other.home.exists()
