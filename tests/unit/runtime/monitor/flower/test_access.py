"""The check of logins and roles that precedes each of Flower's handlers, over HTTP."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
from tornado import httpserver, testing, web

from clusterkit.runtime.contract.logins import PROXY, PROXY_HEADER, Logins
from clusterkit.runtime.monitor import flower
from clusterkit.runtime.monitor.flower import access

LOGINS = Logins(
    {
        "ann": "administrator",
        "vic": "viewer",
        "ann@example.org": "administrator",
        "vic@example.org": "viewer",
    },
    {"ann": "ann's", "vic": "vic's", PROXY: "the proxy's"},
)
ANN, VIC, FROM_PROXY = ((name, LOGINS.passwords[name]) for name in ("ann", "vic", PROXY))


class Open(web.RequestHandler):
    """A handler that checks nothing itself."""

    def get(self) -> None:
        self.write("handled")

    post = put = patch = delete = get


class Restricted(Open):
    """A page for administrators."""

    is_restricted = True


def ask(request: str, login: tuple[str, str] | None, person: str = "", audited: Any = None) -> int:
    """Return the status of ``request``, such as `GET /`. Only with 200 may the handler have run."""
    site: Any = SimpleNamespace(journal=SimpleNamespace(begin=audited or (lambda *_: None)))
    routes = web.url("/audit", Restricted), web.url("/.*", Open)
    application = web.Application([access.guarded(route, LOGINS, site) for route in routes])
    response = answer(application, request, login, person)
    assert ("handled" in response.text) is response.is_success
    return response.status_code


def answer(
    application: web.Application, request: str, login: tuple[str, str] | None, person: str = ""
) -> httpx.Response:
    method, path = request.split()

    async def send() -> httpx.Response:
        listener, port = testing.bind_unused_port()
        server = httpserver.HTTPServer(application)
        server.add_socket(listener)
        headers = {PROXY_HEADER: person} if person else {}
        async with httpx.AsyncClient(auth=login, headers=headers, trust_env=False, timeout=60) as client:
            response = await client.request(method, f"http://127.0.0.1:{port}{path}")
        server.stop()
        await server.close_all_connections()
        return response

    return asyncio.run(send())


@pytest.fixture
def flower_app() -> Any:
    """Flower's routes, with a node whose tasks and a result store whose results have a secret."""
    site: Any = SimpleNamespace(recorder=None)
    application: Any = web.Application([access.guarded(route, LOGINS, site) for route in flower.routes(site)])
    application.options = SimpleNamespace(basic_auth=["a:b"], auth="")
    tasks = [{"kwargs": {"token": "s3cret"}}]
    application.workers = {"io@h1": {"stats": {}, "active": tasks, "reserved": tasks, "scheduled": tasks}}
    application.workers["io@h1"]["conf"] = {"beat_schedule": {"nightly": {"args": ["s3cret"]}}}
    application.events = SimpleNamespace(
        state=SimpleNamespace(workers={"io@h1": SimpleNamespace(alive=True)})
    )
    return application


@pytest.mark.parametrize("query", ["", "?workername=io@h1"])
def test_only_an_administrator_gets_the_tasks_of_a_node_from_the_api(flower_app: Any, query: str) -> None:
    assert answer(flower_app, f"GET /api/workers{query}", VIC).json() == {"io@h1": {"stats": {}}}
    assert answer(flower_app, f"GET /api/workers{query}", ANN).text.count("s3cret") == 4
    assert answer(flower_app, "GET /api/workers?status=1", VIC).json() == {"io@h1": True}


def test_only_an_administrator_gets_a_stored_result_from_the_api(flower_app: Any) -> None:
    # Flower's own handler refuses this timeout before it reads the result store.
    request = "GET /api/task/result/1?timeout=never"
    assert [answer(flower_app, request, login).status_code for login in (ANN, VIC)] == [400, 403]


@pytest.mark.parametrize("action", ["POST /", "PUT /", "PATCH /", "DELETE /", "POST /metrics", "GET /audit"])
def test_only_an_administrator_acts_or_opens_a_restricted_page(action: str) -> None:
    assert [ask(action, login) for login in (ANN, VIC, None)] == [200, 403, 401]


def test_only_an_action_that_was_allowed_is_audited() -> None:
    commands: list[list[str]] = []
    for request, login in (("GET /read", ANN), ("POST /refused", VIC), ("POST /act", ANN)):
        ask(request, login, audited=lambda _who, command, *_: commands.append(command))
    assert commands == [["POST", "/act"]]


def test_a_viewer_reads_and_only_the_public_routes_need_no_login() -> None:
    assert [ask("GET /", login) for login in (VIC, None, ("vic", "wrong"), ("", ""))] == [200, 401, 401, 401]
    assert ask("GET /healthcheck", None) == 200


@pytest.mark.parametrize("path", ["/metrics-by-task", "/metrics/", "/healthcheck/details", "/x/metrics"])
def test_a_path_that_only_resembles_a_public_one_needs_a_login(path: str) -> None:
    assert ask(f"GET {path}", None) == 401


@pytest.mark.parametrize(
    ("login", "person", "status"),
    [
        (FROM_PROXY, "Ann@example.org", 200),
        (FROM_PROXY, "vic@example.org", 403),
        (FROM_PROXY, "unlisted@example.org", 403),
        (FROM_PROXY, "", 403),
        (FROM_PROXY, "ann", 403),
        ((PROXY, "wrong"), "ann@example.org", 401),
        ((PROXY, ""), "ann@example.org", 401),
        (None, "ann@example.org", 401),
        (VIC, "ann@example.org", 403),
    ],
)
def test_the_header_names_a_person_only_with_the_proxys_password(
    login: tuple[str, str] | None, person: str, status: int
) -> None:
    assert ask("POST /", login, person) == status
