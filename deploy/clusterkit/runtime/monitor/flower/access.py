"""Checks the login and its role on every route: Flower's own, and those of the kit.

A viewer may use only GET and HEAD, so a new page is protected without code of its own. A page whose GET must
be restricted sets `is_restricted`. A second, read-only Flower for viewers would hold an administrator's
password, and so be no boundary. nginx has no passwords, and asks Flower about each request for Prometheus, so
a login ends everywhere at once.

Single sign-on is left to a proxy, because Flower's OAuth handlers know no roles. Only a request with the
proxy's password may name a person. Its address proves nothing: on a host, every request comes from nginx.
"""

from __future__ import annotations

import base64
import logging
import socket
from dataclasses import dataclass
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

from tornado import web

from clusterkit.runtime.contract.logins import PROXY, PROXY_HEADER
from clusterkit.runtime.monitor.flower import api
from clusterkit.runtime.monitor.flower.page import Page

if TYPE_CHECKING:
    from tornado.routing import URLSpec

    from clusterkit.runtime.contract.actions import Entry
    from clusterkit.runtime.contract.logins import Logins
    from clusterkit.runtime.monitor.flower.site import Site

logger = logging.getLogger(__name__)

_READS: Final = ("GET", "HEAD")
#: Flower serves these without a login. On hosts, nginx does not forward them.
_PUBLIC: Final = ("/healthcheck", "/metrics")
#: A browser keeps a password until it has used another. `kit.js` uses this login here, and it opens nothing.
_SIGN_OUT, _NOBODY = "/sign-out", "signed-out"
_PROXY_SIGN_OUT: Final = "/oauth2/sign_out"


@dataclass(frozen=True)
class Person:
    """A handler's `current_user`. ``who`` is the name in the audit log."""

    who: str
    may_act: bool
    name: str = ""
    sign_out: str = _SIGN_OUT
    """The URL that ends the login."""


class _Gate(web.RequestHandler):
    """Precedes a handler's own class, so that no handler can omit the check."""

    gate_logins: Logins
    gate_site: Site
    #: The audit entry of a request to Flower's own API. A page describes its own actions.
    gate_entry: Entry | None = None

    def prepare(self) -> Any:
        request = self.request
        self.current_user = None  # or an error page would make Flower check the login again
        if request.path in _PUBLIC and request.method in _READS:
            return super().prepare()
        self.current_user = person = self._person()
        is_read = request.method in _READS
        if not person.may_act and (not is_read or getattr(self, "is_restricted", False)):
            logger.warning("refused %s %s of %s", request.method, request.path, person.who)
            reason = "open this page" if is_read else "change anything"
            raise web.HTTPError(HTTPStatus.FORBIDDEN, "Only an administrator can %s", reason)
        if not is_read and not isinstance(self, Page):
            self.gate_entry = self.gate_site.journal.begin(
                person.who, [str(request.method), str(request.uri)]
            )
        return super().prepare()

    def _person(self) -> Person:
        headers = self.request.headers
        scheme, _, encoded = headers.get("Authorization", "").partition(" ")
        try:
            user, _, password = base64.b64decode(encoded if scheme == "Basic" else "").decode().partition(":")
        except ValueError:
            user = password = ""
        if self.request.path == _SIGN_OUT and user == _NOBODY:
            raise web.Finish("Signed out")
        name = self.gate_logins.identify(user, password, headers.get(PROXY_HEADER, ""))
        if name is None:
            self.set_status(HTTPStatus.UNAUTHORIZED)
            if headers.get("X-Requested-With") != "kit.js":  # or each poll would open a password dialog
                self.set_header("WWW-Authenticate", 'Basic realm="flower"')
            raise web.Finish("Access denied")
        if not name:
            raise web.HTTPError(HTTPStatus.FORBIDDEN, "The header %s has no email address", PROXY_HEADER)
        if name not in self.gate_logins.roles:
            raise web.HTTPError(HTTPStatus.FORBIDDEN, "The inventory's `logins` do not list %r", name)
        may_act = self.gate_logins.roles[name] == "administrator"
        sign_out = _PROXY_SIGN_OUT if user == PROXY else _SIGN_OUT
        return Person(f"{name} via Flower on {socket.gethostname()}", may_act, name, sign_out)

    def on_finish(self) -> None:
        super().on_finish()
        if self.gate_entry:
            self.gate_site.journal.end(self.gate_entry, api.result(self.get_status()))


def guarded(route: URLSpec, logins: Logins, site: Site) -> URLSpec:
    """Return ``route`` with a handler that requires a login, and lets a viewer only read."""
    own = route.handler_class
    handler = type(own.__name__, (_Gate, own), {"gate_logins": logins, "gate_site": site})
    return web.url(route.regex, handler, route.kwargs, route.name)
