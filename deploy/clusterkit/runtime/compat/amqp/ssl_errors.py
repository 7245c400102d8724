"""Stops the error of one TLS connection from breaking the thread's other connections.

With OpenSSL 3.4 and later, CPython 3.13 and 3.14 leave a broken connection's error in OpenSSL's per-thread
queue, and raise that error on other connections (https://github.com/python/cpython/issues/148594).
A worker that lost the result store then also dropped its broker connection, and its tasks ran twice.
"""

from __future__ import annotations

import contextlib
import functools
import ssl
from collections.abc import Callable
from typing import Any, Final

#: The methods that call OpenSSL directly. All others go through these.
_METHODS: Final = ("do_handshake", "read", "send", "write", "unwrap")


def patch_ssl_error_queue() -> None:
    """Clear OpenSSL's error queue after each socket error, on all TLS sockets of the process.

    Call this after gevent's or eventlet's monkey patching, which replaces ``ssl.SSLSocket``.
    """
    for name in _METHODS:
        method = getattr(ssl.SSLSocket, name)
        if not hasattr(method, "clears_errors"):
            setattr(ssl.SSLSocket, name, _clearing_errors(method))


def _clearing_errors(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def call(*args: Any, **options: Any) -> Any:
        try:
            return method(*args, **options)
        except OSError as error:
            if error.errno and not isinstance(error, ssl.SSLError):  # a timeout has no errno
                _clear_error_queue()
            raise

    call.clears_errors = True  # type: ignore[attr-defined]
    return call


def _clear_error_queue() -> None:
    # Python has no API for this, but clears the queue whenever it raises an SSLError.
    with contextlib.suppress(ssl.SSLError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).set_ciphers("none")
