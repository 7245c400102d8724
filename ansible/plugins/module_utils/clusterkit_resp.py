"""The protocol of Valkey and Redis (RESP), for programs on a host, which has no client library.

The role `valkey` also installs this file as `resp.py`, so it may import only the standard library.
"""

from __future__ import annotations

from typing import Any, BinaryIO


class ReplyError(Exception):
    """The server replied with an error, for example because it is still loading its data."""


def command(*words: str) -> bytes:
    """Encode a command in the Redis protocol (RESP)."""
    parts = [f"*{len(words)}\r\n".encode()]
    for word in words:
        data = word.encode()
        parts.append(f"${len(data)}\r\n".encode() + data + b"\r\n")
    return b"".join(parts)


def reply(stream: BinaryIO) -> Any:
    """Read one reply in the Redis protocol (RESP), and return it as a string or a list of replies.

    Raises:
        ReplyError: The reply is an error.
        ConnectionError: The connection was closed.
    """
    line = stream.readline()
    if not line.endswith(b"\r\n"):
        raise ConnectionError("the connection was closed by the server")
    text = line[1:-2].decode(errors="replace")
    if line[:1] == b"-":
        raise ReplyError(text)
    if line[:1] == b"$":
        return _bulk_string(stream, int(text))
    if line[:1] == b"*":
        return [reply(stream) for _ in range(int(text))]
    return text


def _bulk_string(stream: BinaryIO, length: int) -> str:
    if length < 0:  # null
        return ""
    data = stream.read(length + 2)
    if len(data) < length + 2:
        raise ConnectionError("the connection was closed by the server in the middle of a reply")
    return data[:-2].decode(errors="replace")
