"""A stand-in for `handover_server`, which the Ansible action `services` asks."""

import contextlib
import json
import socketserver
import tempfile
import threading


@contextlib.contextmanager
def answering(reply):
    """Yield the path of a socket that answers with `reply(host)`, or only hangs up if that is None."""

    class Handler(socketserver.StreamRequestHandler):
        def handle(self):
            if answer := reply(json.loads(self.rfile.readline())[0]):
                self.wfile.write(json.dumps(answer).encode())

    with (
        tempfile.TemporaryDirectory(dir="/tmp") as folder,  # a socket's path is limited to 108 bytes
        socketserver.ThreadingUnixStreamServer(f"{folder}/socket", Handler) as server,
    ):
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server.server_address
        finally:
            server.shutdown()
