"""A local website for the web-crawling benchmark. Every page has the same latency, at any concurrency.

`python -m clusterkit.extras.compare.site SECONDS PAGES` prints the URL and serves until stdin closes.
"""

import asyncio
import sys

_PAGE = """<!doctype html>
<html><head><title>Page {page}</title></head>
<body><h1>Page {page}</h1>{links}{text}</body></html>
"""
_TEXT = "<p>A request for this page spends its time on the server, not on the CPU.</p>\n" * 60
#: Links per page.
_LINKS = 5


def page(number: int, pages: int) -> str:
    """Return the HTML of page `number` of a site with `pages` pages."""
    links = "".join(
        f'<a href="/{(number + step) % pages}">page {(number + step) % pages}</a> '
        for step in range(1, _LINKS + 1)
    )
    return _PAGE.format(page=number, links=links, text=_TEXT)


async def serve(delay: float, pages: int) -> None:
    """Serve a test website and print its URL. Each response takes `delay` seconds. Stop when stdin closes."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        request = await reader.readuntil(b"\r\n\r\n")
        number = int(request.split()[1].strip(b"/") or b"0")
        await asyncio.sleep(delay)
        body = page(number, pages).encode()
        head = f"HTTP/1.1 200 OK\r\nContent-Type: text/html; charset=utf-8\r\nContent-Length: {len(body)}"
        writer.write(f"{head}\r\nConnection: close\r\n\r\n".encode() + body)
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1", 0, backlog=1024)
    host, port = server.sockets[0].getsockname()
    sys.stdout.write(f"http://{host}:{port}\n")
    sys.stdout.flush()
    await asyncio.to_thread(sys.stdin.read)
    server.close()


if __name__ == "__main__":
    asyncio.run(serve(float(sys.argv[1]), int(sys.argv[2])))
