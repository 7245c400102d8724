"""Keeps what a command builds once, but a test process would build again in hundreds of tests."""

import functools
import os
import ssl

import typer.testing

from clusterkit.ops.inventory import schema


@functools.cache
def _https_context(*_trusted: str | None) -> ssl.SSLContext:
    return ssl.create_default_context()


def install() -> None:
    """Cache the command's parser, the inventory's schema, and the CAs that urllib loads for each opener."""
    for module, name in ((typer.testing, "_get_command"), (schema, "_settings")):
        setattr(module, name, functools.cache(getattr(module, name)))
    vars(ssl)["_create_default_https_context"] = lambda: _https_context(
        os.environ.get("SSL_CERT_FILE"), os.environ.get("SSL_CERT_DIR")
    )
