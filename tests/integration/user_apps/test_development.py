"""A worker on a plain RabbitMQ virtual host, without the cluster's queues, exchanges and policies."""

from __future__ import annotations

from pathlib import Path
from urllib.parse import urlsplit

import devapp
import pytest

from clusterkit.ops.remote import session
from tests.support.harness import LocalCluster

pytestmark = pytest.mark.live_services()
VHOST = "development"


def test_a_worker_runs_on_a_plain_rabbitmq(cluster: LocalCluster, tmp_path: Path) -> None:
    url = urlsplit(session.operator_app(cluster.model).conf.broker_url)
    permissions = {"user": url.username, "vhost": VHOST, "configure": ".*", "write": ".*", "read": ".*"}
    broker = cluster.administrator()
    broker.add_definitions({"vhosts": [{"name": VHOST}], "permissions": [permissions]})
    try:
        outcome = devapp.run(
            url._replace(path=f"/{VHOST}").geturl(), tmp_path, str(cluster.release_bin / "python")
        )
    finally:
        broker.request("DELETE", f"vhosts/{VHOST}")
    assert outcome == devapp.EXPECTED
