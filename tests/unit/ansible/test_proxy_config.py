"""Tests for the rendered configuration of nginx, the reverse proxy for Flower."""

from __future__ import annotations

import base64
import hashlib
import re
from importlib import resources
from pathlib import Path
from typing import Any

import pytest
from ansible.parsing.dataloader import DataLoader
from ansible.template import Templar, trust_as_template
from tornado.template import Template

ROLE = Path(__file__).parents[3] / "ansible" / "roles" / "proxy"
VIEWER = {"port": 5555, "read_only": True}
ADMIN = {"port": 5556, "url_prefix": "admin"}


def render(**variables: Any) -> str:
    loader = DataLoader()
    given: dict[str, Any] = {
        "proxy_home": "/srv/demo",
        "proxy_address": "192.0.2.7",
        "proxy_port": 443,
        "proxy_backends": [VIEWER, ADMIN],
        "proxy_metrics_port": 5557,
    }
    for name in ("defaults", "vars"):
        file = ROLE / name / "main.yml"
        given = {**loader.load_from_file(str(file), trusted_as_template=True), **given}
    text = trust_as_template((ROLE / "templates" / "nginx.conf.j2").read_text(encoding="utf-8"))
    templar = Templar(loader=loader, variables={**given, **variables})
    rendered: str = templar.template(text, escape_backslashes=False)
    return rendered


def block(text: str, head: str) -> str:
    """Return the body of the nginx block that starts with `head`."""
    found = re.search(re.escape(head) + r" \{\n(.*?)\n        \}", text, re.DOTALL)
    assert found, f"no {head}"
    return found[1]


@pytest.mark.parametrize("page", ["/healthcheck", "/admin/healthcheck", "/admin/metrics"])
def test_blocks_flower_pages_that_need_no_login(page: str) -> None:
    assert block(render(), f"location = {page}").strip() == "return 403;"


def test_metrics_path_serves_the_exporter_instead_of_flower() -> None:
    assert "proxy_pass http://127.0.0.1:5557;" in block(render(), "location = /metrics")


def test_prometheus_requires_login_and_its_lifecycle_api_is_blocked() -> None:
    text = render(proxy_prometheus_port=9090)
    assert "auth_basic_user_file /srv/demo/proxy/users;" in block(text, "location /prometheus/")
    assert block(text, "location /prometheus/-/").strip() == "return 403;"
    assert "/prometheus/ {" not in render()


def test_viewer_api_allows_only_get() -> None:
    text = render()
    assert "limit_except GET" in block(text, "location /api/")
    assert "location /admin/api/" not in text


def test_routes_each_flower_instance_by_path() -> None:
    text = render()
    assert "proxy_pass http://127.0.0.1:5555;" in block(text, "location /")
    assert "proxy_pass http://127.0.0.1:5556;" in block(text, "location /admin/")


def test_no_location_loses_the_security_headers() -> None:
    # nginx drops the server's headers in any location that has its own add_header.
    text = render(proxy_brokers=["192.0.2.1:15671"], proxy_broker_name="brokers.test.internal")
    locations = re.findall(r"location [^{]*\{.*?\n        \}", text, re.DOTALL)
    assert len(locations) > 8
    assert not [location for location in locations if "add_header" in location]


def test_proxies_only_the_queues_and_nodes_endpoints_to_the_brokers() -> None:
    text = render(
        proxy_brokers=["192.0.2.1:15671", "192.0.2.2:15671"], proxy_broker_name="brokers.test.internal"
    )
    _, _, server = text.partition("listen 127.0.0.1:443;")
    shared, _, _ = server.partition("location")
    assert "proxy_ssl_verify on;" in shared
    assert "proxy_ssl_name brokers.test.internal;" in shared
    assert block(server, "location = /api/queues/").strip() == "proxy_pass https://brokers/api/queues/%2F;"
    assert block(server, "location = /api/nodes").strip() == "proxy_pass https://brokers;"
    assert block(server, "location /").strip() == "return 404;"
    assert re.findall(r"server (\S+) max_fails", text) == ["192.0.2.1:15671", "192.0.2.2:15671"]
    assert "listen 127.0.0.1" not in render()


def test_an_ipv6_address_is_put_in_brackets() -> None:
    assert "listen [2001:db8::7]:443 ssl;" in render(proxy_address="2001:db8::7")


def test_content_security_policy_has_the_hash_of_flowers_inline_script() -> None:
    page = resources.files("flower") / "templates" / "workers.html"
    found = re.search(r"<script type=.*?</script>", page.read_text(encoding="utf-8"), re.DOTALL)
    assert found, "Flower's page has no script any more"
    # Tornado collapses whitespace if the template's name ends in .html, as it does in Flower.
    written = Template(found[0], name=page.name).generate(autorefresh=1).decode()
    script = written.removeprefix('<script type="text/javascript">').removesuffix("</script>")
    digest = base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()
    assert f"default \"'sha256-{digest}'\";" in render()
