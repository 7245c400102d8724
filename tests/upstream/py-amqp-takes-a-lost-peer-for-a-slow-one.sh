#!/bin/sh
# py-amqp 5.4.2: a connection that the kernel has given up looks like one on which nothing came in time.
#
# When a peer stops to acknowledge (its host lost power, a cable was pulled), Linux aborts the connection with ETIMEDOUT after
# TCP_USER_TIMEOUT. Python raises TimeoutError for that errno, which since 3.10 is the same class as socket.timeout: what a
# read raises that found nothing within its time. py-amqp's read_frame() keeps such a transport `connected`, and whoever reads
# in a loop with a time-out, as Celery's loop of gevent and eventlet workers does, goes on as if the peer were slow.
# Only the exception's errno distinguishes the two; on plain TCP the next read reports the closed connection.
#
# Needs Linux with unprivileged user namespaces or root, python3 3.10 or later with venv, and ip (iproute2): the network that
# fails is one of its own. Takes 10 s. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check amqp==5.4.2 vine==5.1.0
cat >"$folder/reproduce.py" <<'PYTHON'
import errno, importlib.metadata, platform, socket, subprocess, sys
from amqp.transport import TCPTransport

print("py-amqp", importlib.metadata.version("amqp"), "Python", platform.python_version(), platform.system(), platform.release())
server = socket.create_server(("127.0.0.1", 0))
transport = TCPTransport(f"127.0.0.1:{server.getsockname()[1]}", connect_timeout=5, socket_settings={socket.TCP_USER_TIMEOUT: 2000})
transport.connect()
peer, _ = server.accept()

def read():
    try:
        with transport.having_timeout(1):
            transport.read_frame()
    except socket.timeout as error:
        print(f"socket.timeout, errno {error.errno}, connected: {transport.connected}")
        return error.errno

quiet = read()  # the peer is there, and sends nothing
subprocess.run(["ip", "link", "set", "lo", "down"], check=True)  # now it is gone
transport.write(b"\x08\x00\x00\x00\x00\x00\x00\xce")  # a heartbeat, which nobody acknowledges
seen = next((code for code in (read() for _ in range(8)) if code is not None), None)
sys.exit(0 if quiet is None and seen == errno.ETIMEDOUT and transport.connected else "the behaviour has changed")
PYTHON
namespace="unshare --net"
[ "$(id -u)" = 0 ] || namespace="unshare --map-root-user --net"
$namespace sh -c 'ip link set lo up && exec "$0" "$1"' "$folder/venv/bin/python" "$folder/reproduce.py"
