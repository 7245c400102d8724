"""The base of the kit's pages: their layout and errors. `actions` adds forms."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Mapping, Sequence
from html import escape
from http import HTTPStatus
from typing import Any, ClassVar
from urllib.parse import urlencode

from flower.views import BaseHandler
from redis.exceptions import RedisError
from tornado import web

from clusterkit.runtime.contract.attempts import word
from clusterkit.runtime.errors import BadInputError, ClusterkitError
from clusterkit.runtime.monitor import task_info
from clusterkit.runtime.monitor.catalogue import Finding, activity
from clusterkit.runtime.monitor.catalogue.model import Area
from clusterkit.runtime.monitor.durations import duration, run_time
from clusterkit.runtime.monitor.flower import elements
from clusterkit.runtime.monitor.flower.site import Site, problems_of
from clusterkit.runtime.monitor.queues.dead_message import readable


class Page(BaseHandler):
    """A page at ``path``, rendered from `templates/NAME.html`. ``tab`` is its label in the navigation bar."""

    name: ClassVar[str]
    path: ClassVar[str]
    tab: ClassVar[str] = ""
    is_restricted: ClassVar[bool] = False
    """Whether only administrators may open the page. A viewer can never post a form: see `access`."""
    is_live: ClassVar[bool] = False
    """Whether an open page updates itself every 5 s. With `is_busy` in `contents`: every second."""
    findings: Sequence[Finding] = ()
    """The catalogue's findings, of which the banner lists the problems."""
    _error_status = HTTPStatus.SERVICE_UNAVAILABLE

    async def contents(self, *path: str) -> dict[str, Any]:
        """Return the template's variables as JSON values. ``path`` has the groups of the URL's pattern.

        The variable `redirect` sends the browser to this page with another ``path``.

        This must not block the event loop. The page shows a `ClusterkitError` or a `RedisError` that it
        raises.
        """
        raise NotImplementedError

    def initialize(self, site: Site) -> None:
        """Store the connections."""
        self.site = site
        site.events = self.application.events.state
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

    async def diagnose(self) -> None:
        """Set `findings`."""
        self.findings = await asyncio.to_thread(self.site.cached, self.site.findings)

    def link_of(self, finding: Finding) -> str:
        """Return the URL of the tasks that ``finding`` is about, or ""."""
        if finding.entry is activity.task_failing:
            return self.tasks_url(name=finding.subject, state="failed")
        is_of_queue = finding.entry.area is Area.QUEUES and finding.subject in self.site.file.queues
        return self.tasks_url(queue=finding.subject) if is_of_queue else ""

    def heading(self, key: str, label: str, classes: str = "") -> str:
        """Return the heading of a column, which sorts the rows by ``key``: see `ordered`."""
        order = {key: "ascending", f"-{key}": "descending"}.get(self.get_query_argument("sort", ""))
        is_descending = order == "ascending" if order else "number" in classes
        state = f' aria-sort="{order}"' if order else ""
        link = f'<a href="?sort={"-" if is_descending else ""}{key}">{escape(label)}</a>'
        return f'<th class="{classes}"{state}>{link}</th>'

    def ordered(self, rows: Iterable[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
        """Return ``rows`` in the order of the parameter `sort`: a key, or `-` and a key. Unknown is last."""
        chosen = self.get_query_argument("sort", "")
        key = chosen.removeprefix("-")
        known: list[Mapping[str, Any]] = []
        unknown: list[Mapping[str, Any]] = []
        for row in rows:
            (known if isinstance(row.get(key), (str, int, float)) else unknown).append(row)
        return sorted(known, key=lambda row: row[key], reverse=chosen != key) + unknown

    def _release_link(self, name: str, url: str = "", commit: str = "") -> str:
        commit = commit or self._commits.get(name, "")
        return elements.release(name, url or self.tasks_url(release=name), commit)

    def get_template_namespace(self) -> dict[str, Any]:
        """Add the variables that every template has."""
        return {
            **super().get_template_namespace(),
            "may_act": self.may_act,
            "task_url": lambda task_id: self.reverse_url("task", readable(task_id)),
            "tasks_url": self.tasks_url,
            "text": readable,
            "word": lambda state: readable(word(state)),
            "sign": task_info.sign,
            "duration": duration,
            "run_time": run_time,
            "heading": self.heading,
            "when": elements.when,
            "exact": elements.exact,
            "badge": elements.badge,
            "state": elements.state,
            "cut": elements.cut,
            "arguments": elements.arguments,
            "call": elements.call,
            "bar": elements.bar,
            "sparkline": elements.sparkline,
            "release_link": self._release_link,
            "sentence": elements.sentence,
            "advice": elements.advice,
            "close_button": elements.CLOSE_BUTTON,
            "now": time.time(),
            "is_live": self.is_live,
            "is_busy": False,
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
        self._show(values, "")

    def _show(self, values: dict[str, Any], error: str) -> None:
        if "unavailable" in values:
            self.set_status(self._error_status)
        template = "page.html" if "unavailable" in values else f"{self.name}.html"
        self.render(template, **values | {"error": error})

    async def _values(self, *path: str) -> dict[str, Any]:
        values: dict[str, Any] = {}
        try:
            await self.diagnose()
            values["problems"] = problems_of(self.findings)
            self._commits = await asyncio.to_thread(self.site.cached, self.site.commits)
            return await self.contents(*path) | values
        except (ClusterkitError, RedisError) as error:
            if isinstance(error, BadInputError):
                self._error_status = HTTPStatus.BAD_REQUEST
            return values | {"unavailable": explained(error)}


def explained(error: ClusterkitError | RedisError) -> str:
    """Return the message of ``error``, followed by the next step."""
    if isinstance(error, RedisError):
        return f"the result store failed: {error}. Next: check clusterkit status"
    return f"{error}. Next: {error.next_step}" if error.next_step else str(error)
