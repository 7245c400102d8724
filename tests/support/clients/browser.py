"""Drives Flower's pages in a real Chromium, or with an HTTP client."""

from __future__ import annotations

import base64
import contextlib
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import httpx
import pytest
from celery import Celery
from playwright.sync_api import Locator, Page, sync_playwright

from clusterkit.ops.config import urls
from clusterkit.ops.state.credentials import secrets
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually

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
#: Returns what a reader cannot read or reach. Text may end in an ellipsis, and a row may scroll.
_LAYOUT_FAULTS = """() => {
  const faults = new Set(), page = document.documentElement;
  const isShown = (element) => element.checkVisibility() && !element.closest(".kit-hidden, .visually-hidden");
  if (page.scrollWidth > page.clientWidth) faults.add("the page scrolls sideways");
  for (const element of document.querySelectorAll("main :is(td, th, dd, a, button, input, select)")) {
    const {right} = element.getBoundingClientRect(), name = element.innerText.trim().slice(0, 40);
    if (!isShown(element) || !element.offsetWidth) continue;
    if (element.matches("td, th, dd, button") && element.scrollWidth > element.clientWidth + 1)
      faults.add(`overflows: ${name}`);
    for (let outer = element.parentElement; outer; outer = outer.parentElement) {
      const {overflowX, textOverflow, display} = getComputedStyle(outer);
      if (overflowX === "auto" || textOverflow === "ellipsis") break;
      if (display !== "inline" && right > outer.getBoundingClientRect().right + 1)
        faults.add(`clipped: ${name}`);
    }
  }
  const texts = document.createTreeWalker(document.querySelector("main"), NodeFilter.SHOW_TEXT);
  const range = new Range();
  for (let text; (text = texts.nextNode()); ) {
    if (!isShown(text.parentElement)) continue;
    for (const {0: word, index} of text.data.matchAll(/(?<!\\S)[\\w.@]{2,20}(?!\\S)/g)) {
      range.setStart(text, index);
      range.setEnd(text, index + word.length);
      if (new Set([...range.getClientRects()].map(({top}) => top)).size > 1) faults.add(`split: ${word}`);
    }
  }
  return [...faults];
}"""


@contextlib.contextmanager
def opened(url: str, user: str = "", password: str = "") -> Iterator[Page]:
    """Yield a browser tab for the Flower at ``url``, which is logged in if there is a ``user``."""
    chromium = shutil.which("chromium-headless-shell") or shutil.which("chromium")
    if not chromium:
        reason = "Chromium is not installed: apt-get install chromium-headless-shell"
        pytest.fail(reason) if os.environ.get("CI") else pytest.skip(reason)
    # With `http_credentials`, Playwright would intercept every request and disable the browser's cache.
    login = {"Authorization": f"Basic {base64.b64encode(f'{user}:{password}'.encode()).decode()}"}
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium, args=_QUIET)
        context = browser.new_context(
            base_url=url,
            extra_http_headers=login if user else {},
            reduced_motion="reduce",
            viewport={"width": _DESKTOP, "height": 800},
        )
        context.set_default_timeout(WAIT_TIMEOUT * 1_000)
        yield context.new_page()
        browser.close()


def wait_until_recording(page: Page, app: Celery) -> None:
    """Send tasks until the history has one. Flower serves pages before its recorder receives events."""

    def is_recording() -> bool:
        app.send_task("tasks.probes.echo", ["hello"], queue="default").get(timeout=WAIT_TIMEOUT)
        return "tasks.probes.echo" in page.request.get("/tasks?search=hello").text()

    eventually(is_recording, what="the history records", every=1)


def load_until(page: Page, path: str, condition: Callable[[], object], what: str) -> None:
    """Open ``path``, and update it until ``condition`` holds. An update is cheaper than a reload."""

    def holds_after_update() -> object:
        page.evaluate("async () => { await refresh(); }")
        return condition()

    page.goto(path)
    if not condition():
        eventually(holds_after_update, what=f"{path} shows {what}", every=0.5)


def shows(page: Page, path: str, *texts: str) -> str:
    """Open ``path``, wait until it has all ``texts``, and return its text."""
    shown = ""

    def has_all() -> bool:
        nonlocal shown
        shown = " ".join(page.locator("main").inner_text().split())
        return all(text in shown for text in texts)

    load_until(page, path, has_all, str(texts))
    return shown


def follow(control: Locator) -> None:
    """Click a link or a button, and wait for the whole new page. An element is empty until it is parsed."""
    with control.page.expect_navigation():
        control.click()


def confirm(page: Page, button: str) -> None:
    """Wait for the page that asks for confirmation, and press its ``button``."""
    page.locator(".kit-confirm").wait_for()
    page.wait_for_load_state()
    follow(page.locator(".kit-confirm").get_by_role("button", name=button))


def layout_faults(page: Page, width: int) -> list[str]:
    """Return the cells and controls that are clipped at ``width``, and the short words that are split."""
    page.set_viewport_size({"width": width, "height": 800})
    page.evaluate("dispatchEvent(new Event('resize'))")  # the charts would otherwise follow a frame later
    return [f"{page.url} at {width} px: {fault}" for fault in page.evaluate(_LAYOUT_FAULTS)]


def check_layout(page: Page, name: str) -> None:
    """Assert that the open page fits a phone. Save light, dark and phone pictures in $TEST_SCREENSHOTS."""
    folder = os.environ.get("TEST_SCREENSHOTS")
    for look in ("phone", "dark", "light") if folder else ("phone", "light"):
        faults = layout_faults(page, _PHONE if look == "phone" else _DESKTOP)
        if folder:
            page.emulate_media(color_scheme="dark" if look == "dark" else "light")
            page.screenshot(path=Path(folder, f"{name}-{look}.png"), full_page=True, animations="disabled")
        assert not faults, "\n".join(faults)


@contextlib.contextmanager
def client(cluster: LocalCluster, user: str) -> Iterator[httpx.Client]:
    """Yield an HTTP client that is logged in as ``user``, and has the cookie `_xsrf`."""
    model = cluster.model
    login = user, secrets.of(model).flower[user]
    with httpx.Client(base_url=urls.flower(model), auth=login, timeout=WAIT_TIMEOUT, trust_env=False) as web:
        web.get("workers").raise_for_status()
        yield web


def viewer(cluster: LocalCluster) -> contextlib.AbstractContextManager[httpx.Client]:
    """Return a `client` with the default viewer's login."""
    return client(cluster, "viewer")


def assert_refused(web: httpx.Client, path: str, **form: str) -> None:
    """Assert that the viewer ``web`` is refused the confirmed action ``form``, with a valid XSRF token."""
    refused = web.post(path, data={**form, "confirmed": "yes", "_xsrf": web.cookies["_xsrf"]})
    assert (refused.status_code, "can change anything" in refused.text) == (403, True)
