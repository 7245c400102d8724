"""The implementation of the task `tasks.crawl.crawl`."""

from __future__ import annotations

import contextlib
from collections import deque
from dataclasses import asdict, dataclass, field
from html.parser import HTMLParser
from typing import Any
from urllib.robotparser import RobotFileParser

import httpx

from tasks.addresses import MAX_URL, AddressRefusedError
from tasks.fetch import AGENT, FAILURES, Fetcher, OutOfTimeError, Response, SkipError

# RFC 9309: a crawler reads at least 500 KiB of robots.txt and follows at least five redirects.
ROBOTS_BYTES = 500 * 1024
MAX_REDIRECTS = 5
# These bound the result and the memory of a crawl.
MAX_TEXT = 200
MAX_LISTED = 200
MAX_WAITING = 10_000
MAX_PORT = 65_535
DEFAULT_PORTS = {"http": 80, "https": 443}
HTML_TYPES = ("text/html", "application/xhtml+xml")


@dataclass
class Summary:
    """The result of a crawl. `skipped` lists up to 200 skipped URLs; `skipped_reasons` counts all skips."""

    start: str
    pages: list[dict[str, Any]] = field(default_factory=list)
    redirects: list[dict[str, Any]] = field(default_factory=list)
    errors: list[dict[str, str]] = field(default_factory=list)
    skipped: list[dict[str, str]] = field(default_factory=list)
    skipped_reasons: dict[str, int] = field(default_factory=dict)
    stopped: str = "nothing left to read"

    def skip(self, url: str, skip: SkipError) -> None:
        """Record that `url` was skipped, and why."""
        self.skipped_reasons[skip.reason] = self.skipped_reasons.get(skip.reason, 0) + 1
        if len(self.skipped) < MAX_LISTED:
            self.skipped.append({"url": url[:MAX_TEXT], "reason": str(skip)[:MAX_TEXT]})

    def fail(self, url: httpx.URL, error: str) -> None:
        """Record that fetching `url` failed."""
        self.errors.append({"url": str(url), "error": error[:MAX_TEXT]})


def crawl_site(url: str, fetcher: Fetcher, depth: int, max_pages: int, max_page_bytes: int) -> dict[str, Any]:
    """Crawl the site of `url`, close `fetcher`, and return a `Summary` as a dict."""
    with fetcher:
        try:
            job = _Crawl(_normalize(httpx.URL(url)), fetcher, depth, max_pages, max_page_bytes)
            job.check_address(job.site)
        except (httpx.InvalidURL, ValueError, OSError, SkipError) as error:
            raise ValueError(f"crawl: {url!r} cannot be crawled: {error}") from None
        return asdict(job.run())


class _Crawl:
    def __init__(
        self, start: httpx.URL, fetcher: Fetcher, depth: int, max_pages: int, max_page_bytes: int
    ) -> None:
        self.fetcher, self.site = fetcher, start
        self.depth, self.max_pages, self.max_page_bytes = depth, max_pages, max_page_bytes
        self.polite_delay = fetcher.delay
        self.summary = Summary(str(start))
        self.waiting: deque[tuple[httpx.URL, int]] = deque([(start, 0)])
        self.seen = {str(start)}
        self.robots: dict[tuple[str, str, int], _Rules] = {}

    def run(self) -> Summary:
        requests = 0
        while self.waiting:
            if requests >= self.max_pages:
                self.summary.stopped = f"max_pages reached, {len(self.waiting)} left"
                break
            url, depth = self.waiting.popleft()
            try:
                requests += self._visit(url, depth)
            except OutOfTimeError:
                self.summary.stopped = f"max_seconds reached, {len(self.waiting) + 1} left"
                break
        return self.summary

    def check_address(self, url: httpx.URL) -> None:
        try:
            self.fetcher.addresses(url.raw_host.decode("ascii"), _port(url))
        except AddressRefusedError as refusal:
            raise SkipError("private address", f": {refusal}") from None

    def _visit(self, url: httpx.URL, depth: int) -> bool:
        """Fetch one page and queue its links. Return False if no request was made."""
        requested = False
        try:
            self.check_address(url)
            self._check_robots(url)
            requested = True
            response = self.fetcher.get(url, self.max_page_bytes, HTML_TYPES)
        except SkipError as skip:
            self.summary.skip(str(url), skip)
            return requested
        except FAILURES as error:
            self.summary.fail(url, f"{type(error).__name__}: {error}")
            return True
        if response.location is None:
            self._read_page(response, depth)
        else:
            self._redirect(response, response.location, depth)
        return True

    def _redirect(self, response: Response, location: str, depth: int) -> None:
        self.summary.redirects.append(
            {"url": str(response.url), "status": response.status, "to": location[:MAX_URL]}
        )
        # Before the first page, a redirect may change the site, as from example.org to www.example.org.
        moving = not self.summary.pages and len(self.summary.redirects) <= MAX_REDIRECTS
        self._enqueue(response.url, location, depth, moving=moving)

    def _read_page(self, response: Response, depth: int) -> None:
        reader = _Reader(response.text)
        self.summary.pages.append(
            {
                "url": str(response.url),
                "status": response.status,
                "title": " ".join(reader.title.split())[:MAX_TEXT] or None,
                "bytes": len(response.body),
                "links": len(reader.links),
            }
        )
        if depth >= self.depth or response.status >= httpx.codes.BAD_REQUEST:
            return
        for link in reader.links:
            self._enqueue(response.url, link, depth + 1, base=reader.base)

    def _enqueue(
        self, page: httpx.URL, link: str, depth: int, *, base: str = "", moving: bool = False
    ) -> None:
        try:
            url = _normalize(page.join(base).join(link.strip()))
            if moving:
                self.site = url
            if str(url) in self.seen:
                return
            self.seen.add(str(url))
            self._check_queueable(url)
        except (httpx.InvalidURL, ValueError) as error:
            self.summary.skip(link, SkipError("not an address", f": {error}"))
        except SkipError as skip:
            self.summary.skip(link, skip)
        else:
            self.waiting.append((url, depth))

    def _check_queueable(self, url: httpx.URL) -> None:
        if not _same_site(url, self.site):
            raise SkipError("other host")
        if len(self.waiting) >= MAX_WAITING:
            raise SkipError("too many addresses waiting")

    def _check_robots(self, url: httpx.URL) -> None:
        key = (url.scheme, url.host, _port(url))
        if key not in self.robots:
            self.robots[key] = self._read_robots(url.copy_with(raw_path=b"/robots.txt"))
        rules = self.robots[key]
        self.fetcher.delay = max(self.polite_delay, float(rules.crawl_delay(AGENT) or 0))
        if not rules.can_fetch(AGENT, str(url)):
            raise SkipError("robots.txt")

    def _read_robots(self, url: httpx.URL) -> _Rules:
        """Fetch robots.txt. Per RFC 9309, status 4xx allows all URLs; 5xx or no response forbids all."""
        rules, problem = _Rules(), ""
        try:
            response = self._follow(url)
            if httpx.codes.is_success(response.status):
                rules.parse(response.text.removeprefix("\ufeff").splitlines())
            elif httpx.codes.is_server_error(response.status):
                problem = f"status {response.status}"
        except (*FAILURES, httpx.InvalidURL, ValueError, SkipError) as error:
            problem = f"{type(error).__name__}: {error}"
        if problem:
            self.summary.fail(url, f"so nothing is read: {problem}")
        rules.disallow_all = bool(problem)
        rules.allow_all = not problem and not rules.mtime()
        return rules

    def _follow(self, url: httpx.URL) -> Response:
        response = self.fetcher.get(url, ROBOTS_BYTES)
        for _ in range(MAX_REDIRECTS):
            if response.location is None:
                break
            target = _normalize(response.url.join(response.location))
            self.check_address(target)
            response = self.fetcher.get(target, ROBOTS_BYTES)
        return response


class _Rules(RobotFileParser):
    """Declares two undocumented attributes of `RobotFileParser` for the type checker."""

    allow_all: bool
    disallow_all: bool


class _Reader(HTMLParser):
    def __init__(self, text: str) -> None:
        super().__init__()
        self.title, self.base, self.in_title = "", "", False
        self.links: list[str] = []
        # Malformed declarations such as "<![x" fail an assertion in html.parser. Keep what was parsed.
        with contextlib.suppress(AssertionError):
            self.feed(text)
            self.close()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        href = dict(attrs).get("href")
        self.in_title = tag == "title" and not self.title
        if tag == "a" and href:
            self.links.append(href)
        elif tag == "base" and href and not self.base:
            self.base = href

    def handle_endtag(self, tag: str) -> None:
        if tag == "title":
            self.in_title = False

    def handle_data(self, data: str) -> None:
        if self.in_title:
            self.title += data


def _normalize(url: httpx.URL) -> httpx.URL:
    """Return `url` without a fragment or an empty query, or raise `SkipError` if it cannot be crawled."""
    if url.scheme not in DEFAULT_PORTS:
        raise SkipError("not http or https")
    if not url.host:
        raise SkipError("no host")
    if url.userinfo:
        raise SkipError("password in the address")
    if url.port is not None and not 1 <= url.port <= MAX_PORT:
        raise SkipError("no such port")
    if len(str(url)) > MAX_URL:
        raise SkipError("address too long")
    # "http://host" and "http://host/?" (which Python 3.14 preserves) are the same page as "http://host/".
    path = url.raw_path if url.query else url.raw_path.removesuffix(b"?")
    return url.copy_with(fragment=None, raw_path=path)


def _port(url: httpx.URL) -> int:
    return url.port or DEFAULT_PORTS[url.scheme]


def _same_site(first: httpx.URL, other: httpx.URL) -> bool:
    """Return whether two URLs have the same host and port. If both use a default port, compare only hosts."""
    same_port = _port(first) == _port(other) or (first.port is None and other.port is None)
    return first.host == other.host and same_port
