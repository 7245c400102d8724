"""Local receivers of alerts, which refuse what Slack, a mail server and healthchecks.io refuse."""

from __future__ import annotations

import base64
import contextlib
import email
import email.policy
import json
import socketserver
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from email.message import Message
    from pathlib import Path

SLACK_PATH = "/services/T0/B0/hunter2slack"
HEARTBEAT_PATH = "/ping/hunter2ping"
PAGERDUTY_KEY = "hunter2routing"
MAIL_PASSWORD = "hunter2mail"


class Receivers:
    """Serves on ``address``, and records what it accepts. Senders must trust the file `certificate`."""

    def __init__(self, address: str, folder: Path) -> None:
        self.slack: list[dict[str, Any]] = []
        self.pagerduty: list[dict[str, Any]] = []
        self.mails: list[Message] = []
        self.answers_mail = threading.Event()
        """While this is cleared, the mail server does not answer the end of a message."""
        self.answers_mail.set()
        self.heartbeats: list[str] = []
        """The address of the caller of each heartbeat."""
        self.certificate, key = folder / "mail.pem", folder / "mail.key"
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=mail"
        options = [
            "-addext",
            f"subjectAltName=IP:{address}",
            "-out",
            str(self.certificate),
            "-keyout",
            str(key),
        ]
        subprocess.run([*request.split(), *options], check=True, capture_output=True)
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.load_cert_chain(self.certificate, key)
        web, mail = self._servers = (_Server((address, 0), _Web), _Server((address, 0), _Mail))
        for server in self._servers:
            server.receivers = self
            threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        self.url, self.mail_server = f"http://{address}:{web.server_port}", f"{address}:{mail.server_port}"

    def settings(self, slack_path: str = SLACK_PATH, password: str = MAIL_PASSWORD) -> dict[str, Any]:
        """Return the inventory's `alerts` for these servers."""
        return {
            "slack": {"command": f"echo {self.url}{slack_path}"},
            "heartbeat": {"command": f"echo {self.url}{HEARTBEAT_PATH}"},
            "mail_to": "ops@example.org",
            "mail_from": "cluster@example.org",
            "mail_server": self.mail_server,
            "mail_user": "cluster",
            "mail_password": {"command": f"echo {password}"},
            "receivers": {
                "oncall": {
                    "type": "pagerduty",
                    "url": f"{self.url}/v2/enqueue",
                    "routing_key": {"command": f"echo {PAGERDUTY_KEY}"},
                    "group": "{{ .CommonLabels.cluster }}",
                }
            },
            "only": {"oncall": "page", "mail": "ticket"},
        }

    def in_slack(self, text: str) -> list[dict[str, str]]:
        """Return the Slack messages whose title contains ``text``."""
        messages = (message for body in list(self.slack) for message in body.get("attachments", ()))
        return [message for message in messages if text in message["title"]]

    def close(self) -> None:
        """Stop the servers."""
        self.answers_mail.set()
        for server in self._servers:
            server.shutdown()
            server.server_close()


class _Server(ThreadingHTTPServer):
    receivers: Receivers


class _Web(BaseHTTPRequestHandler):
    server: _Server

    def do_POST(self) -> None:
        status, text = self._answer(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self.send_response(status)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def _answer(self, body: dict[str, Any]) -> tuple[int, str]:
        """Answer as in https://api.slack.com/messaging/webhooks#handling_errors, and as PagerDuty does."""
        receivers = self.server.receivers
        if self.path == HEARTBEAT_PATH:
            receivers.heartbeats.append(self.client_address[0])
            return 200, "OK"
        if self.path == "/v2/enqueue":
            if body.get("routing_key") != PAGERDUTY_KEY:
                return 400, "Invalid routing key"
            receivers.pagerduty.append(body)
            return 202, '{"status": "success"}'
        if self.path != SLACK_PATH:
            return 404, "no_service"
        if not any(body.get(key) for key in ("text", "attachments", "blocks")):
            return 400, "no_text"
        receivers.slack.append(body)
        return 200, "ok"

    def log_message(self, *_: object) -> None:
        """Disable request logging."""


class _Mail(socketserver.BaseRequestHandler):
    """A submission server (RFC 6409): it takes a login only after STARTTLS, and mail only after a login."""

    server: _Server

    def handle(self) -> None:
        with contextlib.suppress(OSError):
            self.request.sendall(b"220 mail\r\n")
            self._converse(self.request, is_encrypted=False)

    def _converse(self, connection: Any, *, is_encrypted: bool) -> None:
        receivers, is_logged_in = self.server.receivers, False
        with connection.makefile("rb") as lines:
            for line in lines:
                verb, reply = line[:4].upper(), "250 OK"
                if verb == b"STAR":
                    connection.sendall(b"220 Ready\r\n")
                    with receivers.tls.wrap_socket(connection, server_side=True) as encrypted:
                        self._converse(encrypted, is_encrypted=True)
                    return
                if verb == b"EHLO":
                    reply = f"250-mail\r\n250 {'AUTH PLAIN' if is_encrypted else 'STARTTLS'}"
                elif verb == b"AUTH":
                    login = base64.b64decode(line.split()[2]).decode()
                    is_logged_in = is_encrypted and login == f"\0cluster\0{MAIL_PASSWORD}"
                    reply = "235 Accepted" if is_logged_in else "535 5.7.8 Authentication credentials invalid"
                elif verb == b"QUIT":
                    reply = "221 Bye"
                elif not is_logged_in:
                    reply = "530 5.7.0 Authentication required"
                elif verb == b"DATA":
                    connection.sendall(b"354 Go ahead\r\n")
                    data = b"".join(iter(lambda: lines.readline() or b".\r\n", b".\r\n"))
                    receivers.answers_mail.wait()
                    receivers.mails.append(email.message_from_bytes(data, policy=email.policy.default))
                connection.sendall(f"{reply}\r\n".encode())
