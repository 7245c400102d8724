"""Breaks one of two TLS connections, and prints the error from reading the other, idle one.

    python two_connections.py POOL

Run it with the Python of a cluster host: the OpenSSL of the test environment may not show the problem.
"""

import sys

if sys.argv[1] != "prefork":
    import celery

    celery.maybe_patch_concurrency(["--pool", sys.argv[1]])

import socket
import ssl
import threading
import time

from celery import Celery

from clusterkit.runtime.configuration import protect


def connected() -> tuple[ssl.SSLSocket, ssl.SSLSocket]:
    """Return both ends of a new connection."""
    server_context, client_context = (
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT),
    )
    client_context.check_hostname, client_context.verify_mode = False, ssl.CERT_NONE
    for context in (server_context, client_context):  # anonymous ciphers need no certificate
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        context.set_ciphers("AECDH:@SECLEVEL=0")
    far = []
    with socket.create_server(("127.0.0.1", 0)) as server:
        thread = threading.Thread(
            target=lambda: far.append(server_context.wrap_socket(server.accept()[0], server_side=True))
        )
        thread.start()
        near = client_context.wrap_socket(socket.create_connection(server.getsockname()))
        thread.join()
    return near, far[0]


protect(Celery())
(healthy, _its_peer), (broken, its_peer) = connected(), connected()
its_peer.close()
try:
    while True:
        broken.sendall(b"anybody there?")
        time.sleep(0.05)
except OSError:
    healthy.settimeout(0.1)
try:
    healthy.recv(1)
except OSError as error:
    print(error)  # noqa: T201
