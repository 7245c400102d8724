"""Flower's logins: who gets in, what a viewer can do, and whom the audit names."""

from __future__ import annotations

import re
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import httpx
import pytest

from clusterkit.ops.config import urls
from clusterkit.ops.remote import pages, session
from clusterkit.ops.state import audit
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.contract.logins import PROXY, PROXY_HEADER
from clusterkit.runtime.contract.store_keys import AUDIT
from clusterkit.runtime.monitor import flower
from tests.integration.monitoring.test_tasks_page import second_monitor
from tests.support.clients import browser
from tests.support.harness import WAIT_TIMEOUT, eventually

if TYPE_CHECKING:
    from pathlib import Path

    from tests.support.clusters.livecluster import LiveCluster

pytestmark = [pytest.mark.live_services("flower"), pytest.mark.gate]
PEOPLE = {
    "ann": "administrator",
    "bob": "administrator",
    "viewer": "viewer",
    "cy@example.org": "administrator",
    "di@example.org": "viewer",
}
LIVE = {"logins": PEOPLE, "single_sign_on": True}
METHODS = ("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS")
PUBLIC = {"/healthcheck", "/metrics"}


def every_path() -> list[str]:
    """Return a path for each of Flower's routes."""
    site: Any = SimpleNamespace(recorder=None)
    paths = []
    for route in flower.routes(site):
        path = re.sub(r"\(\?:([\w-]+)[^)]*\)", r"\1", route.regex.pattern.removesuffix("$"))
        path = re.sub(r"\([^)]*\)|\.[*+]", "1", path)
        assert route.regex.match(path), f"extend this function for {route.regex.pattern}"
        if not path.startswith("/static/"):  # Tornado itself serves Flower's scripts and styles, to anyone
            paths.append(f"/{path.lstrip('/')}")
    assert {"/", "/audit", "/api/task/revoke/1", "/api/worker/shutdown/1"} < set(paths)
    return paths


def status(cluster: LiveCluster, login: tuple[str, str] | None, person: str = "", path: str = "audit") -> int:
    headers = {PROXY_HEADER: person} if person else {}
    url = urls.flower(cluster.model) + path
    return httpx.get(url, auth=login, headers=headers, timeout=WAIT_TIMEOUT, trust_env=False).status_code


def act(web: httpx.Client, verb: str) -> None:
    form = {"do": verb, "queue": "io", "reason": "a test", "confirmed": "yes", "_xsrf": web.cookies["_xsrf"]}
    assert web.post("queues", data=form).status_code == 303


def test_every_route_needs_a_login(cluster: LiveCluster) -> None:
    with browser.viewer(cluster) as web:
        headers = {"X-XSRFToken": web.cookies["_xsrf"], PROXY_HEADER: "ann"}
        admitted = {
            (method, path)
            for path in every_path()
            for method in METHODS
            if web.request(method, path, headers=headers, auth=("ann", "wrong")).status_code != 401
        }
    assert admitted == {(method, path) for path in PUBLIC for method in METHODS[:2]}


def test_a_viewer_can_change_nothing(cluster: LiveCluster) -> None:
    with browser.viewer(cluster) as web, session.store(cluster.model) as store:
        before, headers = store.lrange(AUDIT, 0, -1), {"X-XSRFToken": web.cookies["_xsrf"]}
        for path in every_path():
            for method in METHODS[2:]:
                refused = web.request(method, path, headers=headers, data={"confirmed": "yes"})
                assert refused.status_code == 403, (method, path)
                # Not a refusal of the XSRF token. Tornado's handlers give no reason.
                assert "can change anything" in refused.text or "403: Forbidden" in refused.text
            page = web.get(path, params={"confirmed": "yes", "sample": "yes", "timeout": 1})
            assert 'method="post"' not in page.text, path
            assert 'href="/audit"' not in page.text, path
        assert [web.get(path).status_code for path in ("audit", "stack/1", "queues")] == [403, 403, 200]
        assert store.lrange(AUDIT, 0, -1) == before


def test_the_audit_tells_people_apart_on_every_monitor(cluster: LiveCluster, tmp_path: Path) -> None:
    with (
        second_monitor(cluster, tmp_path) as port,
        browser.client(cluster, "ann") as ann,
        browser.client(cluster, "bob") as bob,
    ):

        def is_up() -> bool:
            try:
                return bob.get("workers").is_success
            except httpx.ConnectError:
                return False

        def listed(web: httpx.Client, search: str = "") -> list[tuple[str, str]]:
            actions = web.get("audit", params={"format": "json", "search": search}).json()["actions"]
            return [(action["who"].split()[0], " ".join(action["command"].split()[:2])) for action in actions]

        bob.base_url = httpx.URL(f"http://127.0.0.1:{port}/")
        eventually(is_up, what="the second Flower answers", every=0.5)
        act(ann, "pause")
        act(bob, "resume")
        proxy = PROXY, secrets.of(cluster.model).flower[PROXY]
        ann.post(
            "api/task/revoke/any", auth=proxy, headers={PROXY_HEADER: "cy@example.org"}
        ).raise_for_status()
        expected = [
            ("cy@example.org", "POST /api/task/revoke/any"),
            ("bob", "queue resume"),
            ("ann", "queue pause"),
        ]
        eventually(lambda: listed(ann) == listed(bob) == expected, what="both monitors list the actions")
        assert listed(ann, "Bob via") == [("bob", "queue resume")]
        assert ">queue resume io" in ann.get("audit").text
    assert session.merge_page_actions(cluster.model) == ""
    logged = [entry for entry in audit.entries(cluster.model, 0) if entry.command.startswith("page:")]
    assert {entry.who.split()[0] for entry in logged} == {who for who, _ in expected}


def test_only_the_proxy_may_name_a_person(cluster: LiveCluster) -> None:
    passwords = secrets.of(cluster.model).flower
    assert passwords.keys() == {"ann", "bob", "viewer", PROXY}
    proxy, administrator = (PROXY, passwords[PROXY]), "cy@example.org"
    assert status(cluster, proxy, administrator) == status(cluster, proxy, "Cy@example.org") == 200
    assert status(cluster, proxy, "di@example.org", "queues") == 200
    assert status(cluster, proxy, "di@example.org") == 403, "a viewer"
    assert status(cluster, proxy, "eve@example.org", "queues") == status(cluster, proxy, "", "queues") == 403
    assert status(cluster, ("viewer", passwords["viewer"]), administrator) == 403, "still a viewer"
    for forged in (None, (PROXY, "guess"), (PROXY, ""), (administrator, ""), (PROXY, passwords["viewer"])):
        assert status(cluster, forged, administrator) == 401


def test_commands_read_the_history_without_the_login_admin(cluster: LiveCluster) -> None:
    assert pages.search(cluster.model, {"search": "nothing"}, 1)["tasks"] == []
    assert status(cluster, secrets.of(cluster.model).flower_reader) == 403, "as a viewer"
