"""Tests for the rendered configuration of nginx, the reverse proxy for Flower."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any
from unittest.mock import Mock

import pytest

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config.roles import proxy
from clusterkit.ops.state.credentials import app_environment
from clusterkit.ops.state.credentials.pki import Identity
from clusterkit.runtime.monitor import observe
from clusterkit.runtime.monitor.queues.messages import check_delivery_limit
from clusterkit.runtime.monitor.queues.statistics import Queue
from clusterkit.runtime.monitor.quorum_members import members_down
from tests.support.inputs import vaults
from tests.unit.ops.config.roles.example import CLUSTER

if TYPE_CHECKING:
    from pathlib import Path

    from tests.unit.ops.conftest import Inventory

PORTS = CLUSTER.ports.model_copy(update={"flower_backend": 5555, "metrics": 5557})


def render(address: str = "192.0.2.7", **settings: Any) -> str:
    """Return nginx.conf of a monitor at ``address``, in a cluster with two brokers."""
    host = next(iter(CLUSTER.hosts.values()))
    addresses = {"h1": "192.0.2.1", "h2": "192.0.2.2", "h7": address}
    changes = {
        "name": "test",
        "home": "/srv/demo",
        "ports": PORTS,
        "prometheus": False,
        "hosts": {name: host.model_copy(update={"address": address}) for name, address in addresses.items()},
        "members": {"brokers": ("h1", "h2")},
    }
    return proxy.configuration(CLUSTER.model_copy(update=changes | settings), "h7", "/")


def block(text: str, head: str) -> str:
    """Return the body of the nginx block that starts with `head`."""
    found = re.search(re.escape(head) + r" \{\n(.*?)\n        \}", text, re.DOTALL)
    assert found, f"no {head}"
    return found[1]


def test_blocks_the_flower_page_that_needs_no_login() -> None:
    assert block(render(), "location = /healthcheck").strip() == "return 403;"


def test_metrics_path_serves_the_exporter_instead_of_flower() -> None:
    assert "proxy_pass http://127.0.0.1:5557;" in block(render(), "location = /metrics")


def test_prometheus_requires_login_and_its_lifecycle_api_is_blocked() -> None:
    text = render(prometheus=True)
    assert "auth_request /.login;" in block(text, "location /prometheus/")
    assert "proxy_pass http://127.0.0.1:5555/recorder;" in block(text, "location = /.login")
    assert block(text, "location /prometheus/-/").strip() == "return 403;"
    assert "/prometheus/ {" not in render()


def test_forwards_other_paths_to_flower() -> None:
    assert "proxy_pass http://127.0.0.1:5555;" in block(render(), "location /")


def test_no_location_loses_the_security_headers() -> None:
    # nginx drops the server's headers in any location that has its own add_header.
    text = render()
    locations = re.findall(r"location [^{]*\{.*?\n        \}", text, re.DOTALL)
    assert len(locations) > 5
    assert not [location for location in locations if "add_header" in location]


def test_proxies_only_the_endpoints_that_the_exporter_reads_to_the_brokers() -> None:
    text = render()
    _, _, server = text.partition("listen 127.0.0.1:443;")
    shared, _, _ = server.partition("location")
    assert "proxy_ssl_verify on;" in shared
    assert "proxy_ssl_name brokers.test.internal;" in shared
    assert block(server, "location = /api/queues/").strip() == "proxy_pass https://brokers/api/queues/%2F;"
    (pattern,) = re.findall(r"location ~ (\S+) \{\s+proxy_pass https://brokers;", server)
    asked = ["nodes"]
    members_down([{"name": "io", "members": "abc", "online": "abc"}], "abc", asked.append, "/")
    assert [bool(re.search(pattern, f"/api/{path}")) for path in asked] == [True] * 3
    asked.clear()
    check_delivery_limit(asked.append, "/", "celery.failed")
    held = {"celery_delayed_0": Queue("celery_delayed_0", "quorum", 0, 0, 0, held=1)}
    observe.of_broker(Mock(nodes=tuple, queues=lambda: held, query=asked.append, vhost="/"))
    assert {path.partition("?")[0] for path in asked} == {"queues/%2F"}
    assert not re.search(pattern, "/api/definitions")
    assert block(server, "location /").strip() == "return 404;"
    assert re.findall(r"server (\S+) max_fails", text) == ["192.0.2.1:15671", "192.0.2.2:15671"]


def test_forwards_only_the_queues_of_the_clusters_virtual_host() -> None:
    found = re.findall(r"location = (/api/queues\S*) \{\s+(.*)", proxy.configuration(CLUSTER, "h7", "shop"))
    assert found == [("/api/queues/shop", "proxy_pass https://brokers/api/queues/shop;")]


def test_reads_the_teams_certificate_and_refuses_one_that_nginx_cannot_use(
    inventory: Inventory, tmp_path: Path
) -> None:
    names = {"good": ("h1", "flower.example.org", "*.example.org"), "host": ("h1",)}
    issued = vaults.certificates(tmp_path / "team", {key: Identity(names[key]) for key in names}).hosts
    good, file = issued["good"], tmp_path / "own.pem"
    inventory.settings(flower_certificate=f"flower_certificate: {{command: cat {file}}}")
    cluster = inventory.load()
    for pem, problem in (
        (good.certificate, "its unencrypted private key"),
        (good.certificate + issued["host"].key, "not that of the first certificate"),
        (issued["host"].certificate + issued["host"].key, "not a host of the inventory"),
    ):
        file.write_text(pem)
        for read in (app_environment.load, app_environment.certificate):
            with pytest.raises(PreflightError, match=f"all.yml:.*flower_certificate: .*{problem}"):
                read(cluster)
    file.write_text(good.key + good.certificate)
    own = app_environment.load(cluster).certificate
    assert own
    assert own.names == names["good"][1:]


def test_an_ipv6_address_is_put_in_brackets() -> None:
    assert "listen [2001:db8::7]:443 ssl;" in render(address="2001:db8::7")
