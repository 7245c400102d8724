"""A TCP proxy in front of a broker, which acts as a broker node that can freeze."""

from __future__ import annotations

import contextlib
import socket
import socketserver
import threading


class Relay(socketserver.ThreadingTCPServer):
    """Forwards connections to the local ``port``. A frozen connection stays open, but passes no data."""

    daemon_threads = True

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.broker = ("127.0.0.1", port)
        #: The number of connections so far, and the numbers of the frozen ones, counted from 1.
        self.accepted = 0
        self.frozen: set[int] = set()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def server_close(self) -> None:
        self.shutdown()
        super().server_close()


class _Handler(socketserver.BaseRequestHandler):
    server: Relay

    def handle(self) -> None:
        self.server.accepted += 1
        self.number = self.server.accepted
        with socket.create_connection(self.server.broker) as broker:
            threading.Thread(target=self._copy, args=(broker, self.request), daemon=True).start()
            self._copy(self.request, broker)

    def _copy(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while piece := source.recv(65_536):
                if self.number not in self.server.frozen:
                    target.sendall(piece)
            target.shutdown(socket.SHUT_RDWR)
