"""Serve Flower on loopback, for a browser that has no route to the monitor hosts.

The hosts' certificates do not name this machine, so the proxy verifies them in place of the browser.
"""

import asyncio
import contextlib
import socket
import ssl
import sys
from typing import Final
lazy from pathlib import Path

lazy from clusterkit.ops.remote.tunnel import Address

#: Seconds for a connection to one monitor host.
_TIMEOUT: Final = 10.0


def serve(listener: socket.socket, monitors: list[Address], ca_file: Path) -> None:
    """Relay the connections of ``listener`` over TLS to the first working of ``monitors``, until Ctrl-C."""
    context = ssl.create_default_context(cafile=ca_file)

    async def relay(requests: asyncio.StreamReader, browser: asyncio.StreamWriter) -> None:
        with contextlib.closing(browser), contextlib.suppress(asyncio.CancelledError):
            for address in monitors:
                try:
                    plain = await asyncio.to_thread(socket.create_connection, address, _TIMEOUT)
                    replies, flower = await asyncio.open_connection(
                        sock=plain, ssl=context, server_hostname=address[0]
                    )
                except OSError as error:
                    sys.stderr.write(f"warning cannot connect to Flower on {address[0]}: {error}\n")
                else:
                    await asyncio.gather(_copy(requests, flower), _copy(replies, browser))
                    return

    async def run() -> None:
        with contextlib.closing(await asyncio.start_server(relay, sock=listener)):
            await asyncio.Event().wait()  # `serve_forever` would wait for idle connections after Ctrl-C

    asyncio.run(run())


async def _copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
    with contextlib.closing(target), contextlib.suppress(OSError):
        while data := await source.read(1 << 16):
            target.write(data)
            await target.drain()
