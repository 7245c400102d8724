"""Drives Flower's pages in a real Chromium, and starts a read-only Flower beside a local cluster's own."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import httpx
import psutil
import pytest
from playwright.sync_api import Page, sync_playwright

from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually
from tests.support.servers.ports import free_ports

#: These flags stop Chromium's start-up network requests, which may be blocked.
_QUIET = [
    "--no-sandbox",
    "--disable-gpu",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-first-run",
]
_DESKTOP, _PHONE = 1280, 390


@contextlib.contextmanager
def opened(url: str, user: str, password: str) -> Iterator[Page]:
    """Yield a browser tab that is logged in to the Flower at ``url``."""
    chromium = shutil.which("chromium")
    if not chromium:
        reason = "chromium is not installed: apt-get install chromium"
        pytest.fail(reason) if os.environ.get("CI") else pytest.skip(reason)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium, args=_QUIET)
        context = browser.new_context(
            base_url=url,
            http_credentials={"username": user, "password": password},
            viewport={"width": _DESKTOP, "height": 800},
        )
        context.set_default_timeout(WAIT_TIMEOUT * 1_000)
        yield context.new_page()
        browser.close()


def confirm(page: Page, button: str) -> None:
    """Wait for the page that asks for confirmation, and press its ``button``."""
    page.locator(".kit-confirm").wait_for()
    with page.expect_navigation():
        page.locator(".kit-confirm").get_by_role("button", name=button).click()


def check_layout(page: Page, name: str) -> None:
    """Assert that the open page fits a phone. Save light, dark and phone pictures in $TEST_SCREENSHOTS."""
    folder = os.environ.get("TEST_SCREENSHOTS")
    for look, width in (("phone", _PHONE), ("dark", _DESKTOP), ("light", _DESKTOP)):
        page.set_viewport_size({"width": width, "height": 600})
        page.emulate_media(color_scheme="dark" if look == "dark" else "light")
        if folder:
            page.screenshot(path=Path(folder, f"{name}-{look}.png"), full_page=True, animations="disabled")
        assert page.evaluate("document.documentElement.scrollWidth") <= width, f"{look}: scrolls sideways"


@contextlib.contextmanager
def viewer(cluster: LocalCluster, login: tuple[str, str, str], folder: Path) -> Iterator[httpx.Client]:
    """Start a read-only Flower under the prefix `/view`, as hosts have it. Yield a viewer's client."""
    (port,), options = free_ports(1), folder / "viewer.py"
    shared = (cluster.home / "flower" / "flower.py").read_text().partition("pages.install(")[0]
    changes = f"port = {port}\nread_only = True\nurl_prefix = 'view'\n"
    admin = f"{login[0]}/", ":".join(login[1:])
    options.write_text(f"{shared}{changes}basic_auth = ['viewer:views']\npages.install(admin={admin})\n")
    deployed = psutil.Process(cluster.pid_of("flower"))
    command = [f"--conf={options}" if word.startswith("--conf=") else word for word in deployed.cmdline()]
    url = f"http://127.0.0.1:{port}/view/"
    with (
        subprocess.Popen(command, env=deployed.environ(), cwd=deployed.cwd()) as flower,
        httpx.Client(base_url=url, auth=("viewer", "views"), timeout=WAIT_TIMEOUT, trust_env=False) as web,
    ):

        def is_up() -> bool:
            with contextlib.suppress(httpx.ConnectError):
                return web.get("workers").is_success  # also sets the cookie `_xsrf`
            return False

        try:
            eventually(is_up, what="the read-only Flower answers", every=0.5)
            yield web
        finally:
            flower.terminate()


def assert_refused(web: httpx.Client, path: str, **form: str) -> None:
    """Assert that the viewer ``web`` is refused the confirmed action ``form``, with a valid XSRF token."""
    refused = web.post(path, data={**form, "confirmed": "yes", "_xsrf": web.cookies["_xsrf"]})
    assert (refused.status_code, "can change anything" in refused.text) == (403, True)
