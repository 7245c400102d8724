"""The functions that `clusterkit compare` runs in every system.

Only the standard library is imported, so that the measured memory is that of the system under test.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import sys
import urllib.parse
import urllib.request
from collections.abc import Callable, Sequence
from hashlib import sha256
from html.parser import HTMLParser
from typing import Any, Final

#: Seconds to wait for a page.
PAGE_TIMEOUT: Final = 30.0


def count_primes(start: int, stop: int) -> int:
    """Count the primes p with ``start`` <= p < ``stop`` by trial division."""
    return sum(1 for number in range(max(start, 2), stop) if _is_prime(number))


def read_page(url: str) -> dict[str, Any]:
    """Fetch a page and return its URL, title and links."""
    with urllib.request.urlopen(url, timeout=PAGE_TIMEOUT) as response:  # noqa: S310 - the comparison's own site
        reader = _Reader()
        reader.feed(response.read().decode())
    return {"url": url, "title": reader.title, "links": reader.links}


async def read_page_async(url: str) -> dict[str, Any]:
    """Fetch a page with asyncio, and return its URL, title and links.

    This minimal HTTP client works only with the benchmark's own test website.
    """
    import asyncio  # noqa: PLC0415 - it would add to the memory of the other systems

    parts = urllib.parse.urlsplit(url)
    async with asyncio.timeout(PAGE_TIMEOUT):
        incoming, outgoing = await asyncio.open_connection(parts.hostname, parts.port)
        with contextlib.closing(outgoing):
            outgoing.write(f"GET {parts.path} HTTP/1.0\r\nHost: {parts.netloc}\r\n\r\n".encode())
            response = await incoming.read()
    reader = _Reader()
    reader.feed(response.partition(b"\r\n\r\n")[2].decode())
    return {"url": url, "title": reader.title, "links": reader.links}


def resolve(name: str) -> Callable[..., Any]:
    """Import the function `name` (`module:function`). Raise `TypeError` if it is not callable."""
    module, _, path = name.partition(":")
    target: Any = importlib.import_module(module)
    for attribute in path.split("."):
        target = getattr(target, attribute)
    if not callable(target):
        raise TypeError(f"{name} is not a function")
    return target  # type: ignore[no-any-return]


def invoke(name: str, arguments: Sequence[Any]) -> Any:
    """Call the function `name` (`module:function`) with `arguments`."""
    return resolve(name)(*arguments)


async def invoke_async(name: str, arguments: Sequence[Any]) -> Any:
    """Await the async version of the function `name`, or run the function in a thread if it has none."""
    import asyncio  # noqa: PLC0415 - as in `read_page_async`

    function = resolve(name)
    if function is read_page:
        return await read_page_async(*arguments)
    return await asyncio.to_thread(function, *arguments)


def add_paths(paths: Sequence[str]) -> None:
    """Append `paths` to `sys.path`, skipping those already present."""
    sys.path.extend(path for path in paths if path not in sys.path)


def digest(result: Any) -> str:
    """Return a short hash of `result` as JSON. Raise `TypeError` if it is not serializable."""
    return sha256(json.dumps(result, sort_keys=True).encode()).hexdigest()[:16]


def _is_prime(number: int) -> bool:
    divisor = 2
    while divisor * divisor <= number:
        if number % divisor == 0:
            return False
        divisor += 1
    return True


class _Reader(HTMLParser):
    """Collects a page's title and its links in order."""

    def __init__(self) -> None:
        super().__init__()
        self.title, self.links, self._in_title = "", list[str](), False

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self._in_title = tag == "title"
        href = dict(attrs).get("href")
        if tag == "a" and href:
            self.links.append(href)

    def handle_endtag(self, tag: str) -> None:
        self._in_title = self._in_title and tag != "title"

    def handle_data(self, data: str) -> None:
        if self._in_title:
            self.title += data
