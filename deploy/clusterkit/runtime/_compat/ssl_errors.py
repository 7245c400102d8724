"""The end of one TLS connection is not the end of the others.

OpenSSL keeps errors in a queue for each thread. With OpenSSL 3.4 and later, CPython 3.13 and 3.14 leave the
error of a broken connection in it, and raise it again for every other connection of that thread that has to
wait (https://github.com/python/cpython/issues/148594). So a worker node that lost a result store left its
healthy broker, too, and all its tasks ran twice.
"""

from __future__ import annotations

import contextlib
import functools
import ssl
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable

#: Those that call OpenSSL with the socket; all others call these.
_METHODS: Final = ("do_handshake", "read", "send", "write", "unwrap")


def patch_ssl_error_queue() -> None:
    """Have a TLS socket's error forgotten once it is raised: of all in this process, the app's own as well.

    After gevent or eventlet have put their class in the place of Python's, as they have in a worker.
    """
    for name in _METHODS:
        method = getattr(ssl.SSLSocket, name)
        if not hasattr(method, "forgets"):
            setattr(ssl.SSLSocket, name, _forgetting(method))


def _forgetting(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def call(*args: Any, **options: Any) -> Any:
        try:
            return method(*args, **options)
        except OSError as error:
            if error.errno and not isinstance(error, ssl.SSLError):  # a wait that is over has no errno
                _empty_the_queue()
            raise

    call.forgets = True  # type: ignore[attr-defined]
    return call


def _empty_the_queue() -> None:
    # Python has no call for that, but does it whenever it raises an SSLError.
    with contextlib.suppress(ssl.SSLError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).set_ciphers("none")
