"""A stand-in for Sentry's server."""

import contextlib
import gzip
import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any


@contextlib.contextmanager
def received(having: str = "") -> Iterator[tuple[str, list[dict[str, Any]]]]:
    """Receive the envelopes of Sentry's SDK. Yield the DSN, and the items ``having`` that text."""
    items: list[dict[str, Any]] = []

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            envelope = gzip.decompress(self.rfile.read(int(self.headers["Content-Length"])))
            items.extend(json.loads(line) for line in envelope.splitlines() if having.encode() in line)
            self.send_response(200)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://key@127.0.0.1:{server.server_port}/1", items
        finally:
            server.shutdown()
