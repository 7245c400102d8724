"""Heartbeats from another thread never corrupt a connection that greenlets read and write."""

from __future__ import annotations

import contextlib
import socket
import ssl
import struct
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.harness import WAIT_TIMEOUT

#: Sends frames that need many writes each, and reads their echoes, until 200 heartbeats have returned too.
CLIENT = r"""
import sys
import celery
celery.maybe_patch_concurrency()
import socket, struct, time, types
from amqp.transport import Transport
from clusterkit.runtime.compat.amqp.heartbeats import ThreadHeartbeat
from clusterkit.runtime.compat.profiling import stacks

transport = Transport(f"127.0.0.1:{sys.argv[1]}", ssl=sys.argv[2] == "True" and {"cert_reqs": 0})
transport.connect()
transport.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2**16)
heartbeat = ThreadHeartbeat(types.SimpleNamespace(transport=transport, bytes_recv=0))

def beat(sleep):
    while True:
        heartbeat.send()
        sleep(0.0002)

stacks.start_thread(beat, stacks.native(time, "sleep"))
body = b"x" * 2**19
frames = heartbeats = 0
while frames < 20 or heartbeats < 200:
    transport.write(struct.pack(">BHI", 3, 1, len(body)) + body + b"\xce")
    while (frame := transport.read_frame())[0] == 8:
        heartbeats += 1
    assert frame == (3, 1, body)
    frames += 1
transport.close()
"""


def server_context(folder: Path) -> ssl.SSLContext:
    command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=test -keyout key -out certificate"
    subprocess.run(command.split(), cwd=folder, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "certificate", folder / "key")
    return context


@pytest.mark.parametrize(("pool", "tls"), [("gevent", False), ("gevent", True), ("eventlet", True)])
def test_heartbeats_land_only_between_frames(pool: str, tls: bool, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(WAIT_TIMEOUT)
        arguments = [str(server.getsockname()[1]), str(tls), "--pool", pool]
        client = subprocess.Popen([sys.executable, "-c", CLIENT, *arguments])
        peer, _ = server.accept()
    if tls:
        peer = server_context(tmp_path).wrap_socket(peer, server_side=True)
    with client, peer, peer.makefile("rb") as stream, contextlib.suppress(OSError):  # the client has left
        assert stream.read(8).startswith(b"AMQP")
        while header := stream.read(7):
            rest = stream.read(struct.unpack(">BHI", header)[2] + 1)
            assert rest.lstrip(b"x") == b"\xce"
            peer.sendall(header + rest)
    assert client.returncode == 0
