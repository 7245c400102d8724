"""The client of RabbitMQ's management HTTP API.

The Ansible modules and the partition healer get this file through symbolic links, so it imports only the
standard library.
"""

from __future__ import annotations

import base64
import http.client
import json
import ssl
import urllib.error
import urllib.request
from typing import Any

#: What a request raises if the node does not answer, or answers with an error status or without JSON.
ERRORS = (OSError, http.client.HTTPException, ValueError)


class HttpApi:
    """The API of the node at ``url``. ``ca`` is the CA certificate as PEM text; ``timeout`` is in seconds."""

    def __init__(self, url: str, username: str, password: str, ca: str = "", *, timeout: float = 60) -> None:
        self.url, self.timeout = url.rstrip("/"), timeout
        credentials = base64.b64encode(f"{username}:{password}".encode()).decode()
        self._headers = {"Authorization": f"Basic {credentials}", "Content-Type": "application/json"}
        # Ignore proxy environment variables.
        handlers: list[urllib.request.BaseHandler] = [urllib.request.ProxyHandler({})]
        if ca:
            handlers.append(urllib.request.HTTPSHandler(context=ssl.create_default_context(cadata=ca)))
        self._opener = urllib.request.build_opener(*handlers)

    def request(self, method: str, path: str, body: object = None, timeout: float | None = None) -> Any:
        """Send a request and return the decoded JSON response, or None if the body is empty.

        Raises:
            urllib.error.HTTPError: The response has an error status.
            OSError, http.client.HTTPException: The node did not respond.
        """
        data = None if body is None else json.dumps(body).encode()
        address = f"{self.url}/api/{path}"
        request = urllib.request.Request(address, data, self._headers, method=method)  # noqa: S310
        with self._opener.open(request, timeout=timeout or self.timeout) as response:
            text = response.read()
        return json.loads(text) if text else None

    def query(self, path: str, timeout: float | None = None) -> Any:
        """GET ``path`` and return the JSON body, even if the status is 503, as for a failed health check.

        Other error statuses return None. A node that does not respond raises as in `request`.
        """
        try:
            return self.request("GET", path, timeout=timeout)
        except urllib.error.HTTPError as error:
            return json.loads(error.read()) if error.code == http.HTTPStatus.SERVICE_UNAVAILABLE else None
