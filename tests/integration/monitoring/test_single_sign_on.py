"""The recipe of docs/howto/logins.md: Chromium, oauth2-proxy, a local OIDC provider, nginx and Flower.

oauth2-proxy and nginx come from conda-forge, so the tests need micromamba. The provider comes from PyPI.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import socket
import ssl
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING

import httpx
import pytest

from clusterkit.ops.config.roles import proxy
from clusterkit.ops.state.credentials import flower_certificate, secrets
from clusterkit.ops.state.credentials.pki import Identity
from clusterkit.runtime.contract.logins import PROXY, PROXY_HEADER
from tests.support.clients import browser
from tests.support.harness import BIN, ROOT, eventually
from tests.support.inputs import vaults
from tests.support.servers.ports import free_ports

if TYPE_CHECKING:
    from collections.abc import Iterator

    from playwright.sync_api import Page

    from tests.support.clusters.livecluster import LiveCluster

pytestmark = pytest.mark.live_services("flower")
LIVE = {"logins": {"ann@example.org": "administrator", "bob@example.org": "viewer"}, "single_sign_on": True}
TOOLS = ROOT / ".cluster" / ".single-sign-on"
OWN_NAME = "flower.example.org"
#: Its login form fails with the newest Authlib.
PROVIDER = ("--with=authlib==1.6.5", "oidc-provider-mock==0.3.4")


@contextlib.contextmanager
def serving(port: int, *command: str | Path, **variables: str) -> Iterator[None]:
    def is_listening() -> bool:
        with socket.socket() as probe:
            return not probe.connect_ex(("127.0.0.1", port))

    with subprocess.Popen(command, env=os.environ | variables) as server:
        try:
            eventually(is_listening, what=f"{command[0]} listens", needs=[server], every=0.2)
            yield
        finally:
            server.terminate()


@pytest.fixture(scope="module")
def nginx(cluster: LiveCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[int, Path]]:
    """Run the role's nginx in front of Flower. Yield its port, and a folder with `ca.pem` and `team.pem`."""
    if not (TOOLS / "bin" / "oauth2-proxy").exists():
        if not shutil.which("micromamba"):
            pytest.skip("needs micromamba, to install oauth2-proxy")
        packages = ["--channel=conda-forge", "oauth2-proxy=7.15", "nginx"]
        subprocess.run(
            ["micromamba", "create", "--yes", "--quiet", f"--prefix={TOOLS}", *packages], check=True
        )
    folder, (port,), model = tmp_path_factory.mktemp("nginx"), free_ports(1), cluster.model
    pki = vaults.certificates(folder / "kit", {"localhost": Identity(("localhost",), ("127.0.0.1",))})
    team = vaults.certificates(folder / "team", {"own": Identity((OWN_NAME, "localhost"))})
    (folder / "ca.pem").write_text(pki.ca)
    (folder / "team.pem").write_text(team.ca)
    own = flower_certificate.parse(team.hosts["own"].certificate + team.hosts["own"].key, model.hosts)
    ports = model.ports.model_copy(update={"flower": port, "flower_backend": model.ports.flower})
    members = {**model.members, "brokers": ()}
    monitor = model.model_copy(update={"home": folder, "ports": ports, "members": members})
    services = proxy.entries(monitor, secrets.of(model), pki, own)["localhost"]["service_set"]
    for directory in services["directories"]:
        Path(directory["path"]).mkdir()
    for file in services["files"]:
        Path(file["path"]).write_text(file["content"])
    options = ["-e", "stderr", "-c", f"{folder}/proxy/nginx.conf", "-g"]
    directives = f"daemon off; pid {folder}/pid; user root;"  # ignored unless the tests run as root
    with serving(port, TOOLS / "bin/nginx", *options, directives):
        yield port, folder


@pytest.fixture(scope="module")
def url(cluster: LiveCluster, nginx: tuple[int, Path]) -> Iterator[str]:
    """Run the provider, and oauth2-proxy with the guide's file. Yield the proxy's URL."""
    (upstream, folder), (provider, port) = nginx, free_ports(2)
    (recipe,) = re.findall(r"```toml\n(.*?)```", (ROOT / "docs/howto/logins.md").read_text(), re.DOTALL)
    # The provider is another site than the proxy, and browsers accept secure cookies from `localhost`.
    for example, real in (
        ("https://login.example.org", f"http://127.0.0.1:{provider}"),
        ("https://flower.example.org", f"http://localhost:{port}"),
        ("4180", str(port)),
        ("192.0.2.7", f"127.0.0.1:{upstream}"),
    ):
        recipe = recipe.replace(example, real)
    (folder / "oauth2-proxy.cfg").write_text(recipe)
    with (
        serving(provider, BIN / "uvx", *PROVIDER, f"--port={provider}"),
        serving(
            port,
            TOOLS / "bin/oauth2-proxy",
            f"--config={folder}/oauth2-proxy.cfg",
            OAUTH2_PROXY_CLIENT_SECRET="any",
            OAUTH2_PROXY_COOKIE_SECRET=os.urandom(16).hex(),
            OAUTH2_PROXY_BASIC_AUTH_PASSWORD=secrets.of(cluster.model).flower[PROXY],
            SSL_CERT_FILE=f"{folder}/ca.pem",
        ),
    ):
        yield f"http://localhost:{port}"


def sign_in(page: Page, address: str) -> None:
    page.context.clear_cookies()
    page.goto("/queues")
    page.locator("input[name=sub]").fill(address)
    page.keyboard.press("Enter")
    page.wait_for_url("**/queues")


def test_people_sign_in_with_their_own_role_and_cannot_forge_another(url: str) -> None:
    with browser.opened(url) as page:
        sign_in(page, "ann@example.org")
        page.get_by_role("button", name="Pause").first.click()
        page.locator("[name=reason]").fill("a test")
        browser.confirm(page, "Pause")
        browser.follow(page.get_by_role("link", name="Audit", exact=True))
        assert re.search(r"(?s)ann@example.org.*queue pause", page.get_by_role("table").inner_text())

        page.set_extra_http_headers({PROXY_HEADER: "ann@example.org"})
        sign_in(page, "bob@example.org")
        assert "logged in as a viewer" in page.content()
        page.goto("/audit")
        assert "Only an administrator" in page.content()
        sign_in(page, "eve@example.org")
        assert "do not list 'eve@example.org'" in page.inner_text("main")


def test_a_page_that_polls_starts_no_login_after_its_session_has_ended(url: str) -> None:
    with browser.opened(url) as page:
        sign_in(page, "bob@example.org")
        page.context.clear_cookies()
        page.locator("#stale").wait_for()
        poll = page.wait_for_event("response", lambda response: response.url.endswith("/queues"))
        assert poll.status == 401, "a redirect would replace the cookie of a login in another tab"


def test_nginx_refuses_a_forged_header(nginx: tuple[int, Path]) -> None:
    port, folder = nginx
    trusted = ssl.create_default_context(cafile=folder / "ca.pem")
    with httpx.Client(base_url=f"https://127.0.0.1:{port}", verify=trusted, trust_env=False) as web:
        assert web.get("/audit", headers={PROXY_HEADER: "ann@example.org"}).status_code == 401


@pytest.mark.parametrize(("name", "ca"), [(OWN_NAME, "team"), ("localhost", "ca"), ("127.0.0.1", "ca")])
def test_only_its_own_name_gets_the_teams_certificate(nginx: tuple[int, Path], name: str, ca: str) -> None:
    port, folder = nginx
    with socket.create_connection(("127.0.0.1", port)) as plain:
        ssl.create_default_context(cafile=folder / f"{ca}.pem").wrap_socket(
            plain, server_hostname=name
        ).close()
