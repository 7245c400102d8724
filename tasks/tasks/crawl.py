"""A polite web crawler: it obeys robots.txt, stays on one host, and limits its rate and size."""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import Field

from tasks.addresses import MAX_URL
from tasks.app import app
from tasks.checks import checked

# With `MAX_URL`, this keeps the result to about 1 MB.
MAX_PAGES = 300


@app.task
@checked
def crawl(  # noqa: PLR0913
    url: Annotated[str, Field(min_length=1, max_length=MAX_URL)],
    *,
    depth: Annotated[int, Field(ge=0, le=10)] = 2,
    max_pages: Annotated[int, Field(ge=1, le=MAX_PAGES)] = 50,
    max_page_bytes: Annotated[int, Field(ge=1024, le=10 * 1024 * 1024)] = 1024 * 1024,
    max_seconds: Annotated[float, Field(ge=1, le=1800)] = 300.0,
    timeout: Annotated[float, Field(ge=0.1, le=60)] = 10.0,
    delay: Annotated[float, Field(ge=0.1, le=60)] = 1.0,
    allow_private: bool = False,
) -> dict[str, Any]:
    """Crawl the site of `url`, following links up to `depth` levels, and return a `Summary` as a dict.

    All times are in seconds: `timeout` per request, `delay` between requests (robots.txt can increase it) and
    `max_seconds` in total. Redirects and errors count towards `max_pages`. Failed pages are in the summary.
    Raise `ValueError` if `url` does not resolve, or has a private address and `allow_private` is not set.
    """
    # Every node and the scheduler import this module, but only a process that crawls needs an HTTP client.
    from tasks.crawler import crawl_site  # noqa: PLC0415
    from tasks.fetch import Fetcher  # noqa: PLC0415

    fetcher = Fetcher(timeout=timeout, delay=delay, max_seconds=max_seconds, allow_private=allow_private)
    return crawl_site(url, fetcher, depth, max_pages, max_page_bytes)
