"""The base of the kit's pages: layout, and confirmed, audited actions."""

from __future__ import annotations

import asyncio
import logging
import shlex
import time
import uuid
from dataclasses import dataclass
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, ClassVar, Final
from urllib.parse import urlencode

from flower.views import BaseHandler
from redis.exceptions import RedisError
from tornado import web

from clusterkit.runtime.contract.attempts import word
from clusterkit.runtime.contract.store_keys import AUDIT_PREFIX
from clusterkit.runtime.errors import ClusterkitError
from clusterkit.runtime.monitor.flower import elements
from clusterkit.runtime.monitor.queues.dead_message import readable

if TYPE_CHECKING:
    from clusterkit.runtime.monitor.flower.site import Site

logger = logging.getLogger(__name__)

#: Seconds to wait for an action. The proxy waits 60 s for the page.
_TIMEOUT: Final = 50.0
#: The cookie that carries an action's outcome across the redirect. A cookie holds 4 KB.
_OUTCOME, _MAX_OUTCOME = "outcome", 600
#: The latest confirmed actions, by their forms' tokens, and how many are kept.
_confirmed: Final[dict[str, asyncio.Future[str]]] = {}
_MAX_CONFIRMED: Final = 100
#: The exit code of a command whose change a worker node has not confirmed.
_UNHEALTHY: Final = 7
#: Makes browsers load the style sheet and the script again after an upgrade.
STARTED: Final = int(time.time())


@dataclass(frozen=True)
class Action:
    """What a form asks for."""

    command: tuple[str, ...]
    """For the audit log: the equivalent arguments of `clusterkit`, or plain words if there is no command."""
    question: str
    button: str
    detail: str = ""
    needs_reason: bool = False
    """Whether the confirmation has the required field `reason`."""
    fields: tuple[tuple[str, str], ...] = ()
    """Hidden fields that the confirmation adds to the form."""
    items: tuple[str, ...] = ()
    """What the action affects, one line each."""


class UnconfirmedError(Exception):
    """An action was saved, but has not taken effect everywhere. The message is the outcome to show."""


class Page(BaseHandler):
    """A page at ``path``, rendered from `templates/NAME.html`. ``tab`` is its label in the navigation bar."""

    name: ClassVar[str]
    path: ClassVar[str]
    tab: ClassVar[str] = ""
    is_restricted: ClassVar[bool] = False
    """Whether only administrators may open the page. A viewer can never post a form: see `access`."""
    is_live: ClassVar[bool] = False
    """Whether an open page updates itself every 5 s. With `is_busy` in `contents`: every second."""
    action_timeout: float = _TIMEOUT
    late_outcome: str = "This is still running. `clusterkit cluster audit` will show its outcome."
    """The outcome that is shown if `act` takes more than ``action_timeout`` seconds."""
    problems: list[str] | None = None
    """What the banner lists; None if that is unknown."""

    async def contents(self, *path: str) -> dict[str, Any]:
        """Return the template's variables as JSON values. ``path`` has the groups of the URL's pattern.

        The variable `redirect` sends the browser to this page with another ``path``.

        This and the next two methods must not block the event loop. The page shows a `ClusterkitError` or
        a `RedisError` that they raise.
        """
        raise NotImplementedError

    async def action(self, *path: str) -> Action:
        """Describe what the posted form asks for, without changing anything."""
        raise NotImplementedError

    async def act(self, *path: str) -> str:
        """Carry out the confirmed form, and return a sentence about the outcome.

        Raises:
            UnconfirmedError: the change has not taken effect everywhere.
        """
        raise NotImplementedError

    def affected(self) -> list[str]:
        """Return what `act` has changed, if only `act` can know. The audit log adds it to the command."""
        return []

    def initialize(self, site: Site) -> None:
        """Store the connections."""
        self.site = site
        self._commits: dict[str, str] = {}
        self.set_header("Cache-Control", "no-store")

    def check_xsrf_cookie(self) -> None:
        """Require the form's XSRF token, which Flower does not check for users who log in with a password."""
        super().check_xsrf_cookie()
        web.RequestHandler.check_xsrf_cookie(self)

    @property
    def who(self) -> str:
        """The authenticated login, as the audit log names it."""
        return str(self.current_user.who)

    @property
    def may_act(self) -> bool:
        """Whether the login is an administrator's."""
        return bool(self.current_user and self.current_user.may_act)

    def tasks_url(self, **filters: object) -> str:
        """Return the URL of the Tasks page with those ``filters`` that are not empty."""
        query = {name: value for name, value in filters.items() if value}
        return f"{self.reverse_url('tasks')}?{urlencode(query, errors='replace')}"

    def _release_link(self, name: str, url: str = "") -> str:
        return elements.release(name, url or self.tasks_url(release=name), self._commits.get(name, ""))

    def get_template_namespace(self) -> dict[str, Any]:
        """Add the variables that every template has."""
        return {
            **super().get_template_namespace(),
            "may_act": self.may_act,
            "asset": lambda name: f"{self.reverse_url('kit', name)}?v={STARTED}",
            "task_url": lambda task_id: self.reverse_url("task", readable(task_id)),
            "tasks_url": self.tasks_url,
            "text": readable,
            "word": lambda state: readable(word(state)),
            "when": elements.when,
            "exact": elements.exact,
            "release_link": self._release_link,
            "close_button": elements.CLOSE_BUTTON,
            "now": time.time(),
            "is_live": self.is_live,
            "is_busy": False,
            "outcome": "",
            "message": None,
            "error": "",
            "unavailable": "",
        }

    @web.authenticated
    async def get(self, *path: str) -> None:
        """Show the page. With `format=json`, send its variables instead."""
        values = await self._values(*path)
        if self.get_query_argument("format", "") == "json":
            self.write(values)
            return
        if "redirect" in values:
            self.redirect(self.reverse_url(self.name, *values["redirect"]))
            return
        if outcome := self.get_secure_cookie(_OUTCOME):
            self.clear_cookie(_OUTCOME)
            values["outcome"] = outcome.decode()
        self._show(values, "")

    @web.authenticated
    async def post(self, *path: str) -> None:
        """Ask for confirmation of an action, or carry out a confirmed one, once even after a double click."""
        try:
            action, token = await self.action(*path), self.get_body_argument("token", uuid.uuid4().hex)
            if not self.get_body_argument("confirmed", ""):
                names = (name for name in self.request.body_arguments if name != "_xsrf")
                fields = [
                    (name, argument)
                    for name in names
                    for argument in self.get_body_arguments(name, strip=False)
                ]
                self.problems = await asyncio.to_thread(self.site.cached, self.site.problems)
                fields += [*action.fields, ("token", token)]
                self.render("confirm.html", action=action, fields=fields, is_live=False)
                return
            running = _confirmed.get(token) or asyncio.ensure_future(self._audited(action, *path))
            _confirmed[token] = running
            for old in [*_confirmed][:-_MAX_CONFIRMED]:
                del _confirmed[old]
            await asyncio.wait([running], timeout=self.action_timeout)
            outcome = running.result() if running.done() else self.late_outcome
        except (ClusterkitError, RedisError) as error:
            self.set_status(HTTPStatus.CONFLICT)
            self._show(await self._values(*path), explained(error))
            return
        self.set_secure_cookie(_OUTCOME, readable(outcome)[:_MAX_OUTCOME], expires_days=None)
        self.redirect(self.request.uri, status=HTTPStatus.SEE_OTHER)

    async def _audited(self, action: Action, *path: str) -> str:
        """Call `act`, and record it in the audit log."""
        if not self.may_act:  # a GET request can lead here too
            raise web.HTTPError(HTTPStatus.FORBIDDEN, "Only an administrator can change anything")
        started, code, problem = time.time(), 1, ""
        logger.warning("%s starts %s", self.who, readable(AUDIT_PREFIX + shlex.join(action.command)))
        try:
            outcome = await self.act(*path)
            code = 0
        except UnconfirmedError as error:
            outcome = problem = str(error)
            code = _UNHEALTHY
        except ClusterkitError as error:
            code, problem = error.exit_code, str(error).partition("\n")[0]
            raise
        finally:
            command = [*action.command, *self.affected()]
            note = await asyncio.to_thread(self.site.audit, self.who, command, started, code, problem)
        return outcome + note

    def _show(self, values: dict[str, Any], error: str) -> None:
        self.problems = values.get("problems")
        if "unavailable" in values:
            self.set_status(HTTPStatus.SERVICE_UNAVAILABLE)
        template = "page.html" if "unavailable" in values else f"{self.name}.html"
        self.render(template, **values | {"error": error})

    async def _values(self, *path: str) -> dict[str, Any]:
        values: dict[str, Any] = {}
        try:
            values["problems"] = await asyncio.to_thread(self.site.cached, self.site.problems)
            self._commits = await asyncio.to_thread(self.site.cached, self.site.commits)
            return await self.contents(*path) | values
        except (ClusterkitError, RedisError) as error:
            return values | {"unavailable": explained(error)}


def explained(error: ClusterkitError | RedisError) -> str:
    """Return the message of ``error``, followed by the next step."""
    if isinstance(error, RedisError):
        return f"the result store failed: {error}. Next: check clusterkit cluster status"
    return f"{error}. Next: {error.next_step}" if error.next_step else str(error)
