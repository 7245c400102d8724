"""The base of the pages with forms: confirms an action, carries it out, and shows its result.

An action runs in a thread of its own, which outlives the request and which Flower waits for when it stops.
A cookie names the browser's last action on each page, so only the person who acted gets its message.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
import uuid
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from typing import Any, Final, NamedTuple

from redis.exceptions import RedisError
from tornado import web

from clusterkit.runtime.contract.actions import Entry, Outcome, Result
from clusterkit.runtime.errors import ClusterkitError, ClusterUnreachableError
from clusterkit.runtime.monitor.flower.page import Page, explained

logger = logging.getLogger(__name__)

#: Seconds to wait for an action before its page shows it as in progress. The proxy waits 60 s.
_TIMEOUT: Final = 30.0
#: Seconds for which the message of an action is shown after its end.
_SHOWN: Final = 600
_POLL_INTERVAL: Final = 0.05
#: An outcome -> the colour of its message and of its badge.
TONES: Final[dict[str, tuple[str, str]]] = {
    Outcome.DONE: ("success", "green"),
    Outcome.ALREADY: ("secondary", "dim"),
    Outcome.LATE: ("warning", "yellow"),
    Outcome.PARTLY: ("warning", "yellow"),
    Outcome.REFUSED: ("danger", "red"),
    Outcome.INTERRUPTED: ("danger", "red"),
}


@dataclass(frozen=True)
class Action:
    """What a form asks for."""

    verb: str
    command: tuple[str, ...]
    """For the audit log: the equivalent arguments of `clusterkit`, or plain words if there is no command."""
    question: str = ""
    detail: str = ""
    subject: str = ""
    """The queue, the periodic task or the tasks, in words."""
    needs_reason: bool = False
    """Whether the confirmation has the required field `reason`."""
    fields: tuple[tuple[str, str], ...] = ()
    """Hidden fields that the confirmation adds to the form."""
    items: tuple[str, ...] = ()
    """What the action affects, one line each."""

    @property
    def button(self) -> str:
        """The label of the button that confirms it."""
        return "Run now" if self.verb == "run" else self.verb.capitalize()

    @property
    def is_destructive(self) -> bool:
        """Whether it keeps a task from running."""
        return self.verb in {"drop", "revoke", "terminate"}


class Message(NamedTuple):
    """The variable of `message.html`."""

    entry: Entry
    title: str
    text: str
    tone: str
    share: float | None = None


class _Confirmed(NamedTuple):
    entry: Entry
    page: ActionPage
    thread: threading.Thread


#: The latest confirmed actions, by their forms' tokens, and how many are kept.
_confirmed: Final[dict[str, _Confirmed]] = {}
_MAX_CONFIRMED: Final = 100


class ActionPage(Page):
    """A page on which an administrator acts."""

    action_timeout: float = _TIMEOUT

    async def action(self, *path: str) -> Action:
        """Describe what the posted form asks for, without changing anything or blocking the event loop."""
        raise NotImplementedError

    def act(self, entry: Entry, *path: str) -> Result:
        """Carry out the confirmed form, in a thread. A `ClusterkitError` or `RedisError` is a result too."""
        raise NotImplementedError

    def progress(self, entry: Entry) -> tuple[str, float | None]:
        """Return a sentence about this request's running action, and the share that is done if it has one."""
        return f"{entry.verb.capitalize()}: {entry.subject}.", None

    def still_holds(self, entry: Entry) -> bool:  # noqa: ARG002
        """Return whether the message of an action that has ended is still true. This runs in a thread."""
        return True

    @property
    def destination(self) -> tuple[str, str]:
        """The name and the URL of the page that follows the confirmation."""
        return self.name, str(self.request.uri)

    @web.authenticated
    async def post(self, *path: str) -> None:
        """Ask for confirmation of an action, or carry out a confirmed one, once even after a double click."""
        token = self.get_body_argument("token", uuid.uuid4().hex)
        try:
            action = None if token in _confirmed else await self.action(*path)
            if action and not self.get_body_argument("confirmed", ""):
                await self._ask_to_confirm(action, token)
                return
        except (ClusterkitError, RedisError) as error:
            self.set_status(HTTPStatus.CONFLICT)
            self._show(await self._values(*path), explained(error))
            return
        if action and token not in _confirmed:
            self._start(action, token, path)
        entry, page, thread = _confirmed[token]
        deadline = time.monotonic() + page.action_timeout
        while thread.is_alive() and time.monotonic() < deadline:  # noqa: ASYNC110 - a thread has no event
            await asyncio.sleep(_POLL_INTERVAL)
        name, url = self.destination
        # The path keeps the message of one task from the page of another.
        path_of_page = url.partition("?")[0]
        self.set_cookie(
            f"action-{name}", entry.id, path=path_of_page, expires_days=1, httponly=True, samesite="Lax"
        )
        self.redirect(url, status=HTTPStatus.SEE_OTHER)

    async def _ask_to_confirm(self, action: Action, token: str) -> None:
        fields = [
            (name, argument)
            for name in self.request.body_arguments.keys() - {"_xsrf"}
            for argument in self.get_body_arguments(name, strip=False)
        ]
        await self.diagnose()
        fields += [*action.fields, ("token", token)]
        self.render("confirm.html", action=action, fields=fields, is_live=False)

    def _start(self, action: Action, token: str, path: tuple[str, ...]) -> None:
        entry = self.site.journal.begin(self.who, action.command, action.verb, action.subject)
        thread = threading.Thread(target=self._run, args=(entry, *path), name=action.verb, daemon=False)
        _confirmed[token] = _Confirmed(entry, self, thread)
        for old in [*_confirmed][:-_MAX_CONFIRMED]:
            del _confirmed[old]
        thread.start()

    def _run(self, entry: Entry, *path: str) -> None:
        try:
            self.site.journal.run(entry, partial(self._act, entry, *path))
        except ClusterkitError:
            pass  # the journal has it
        except Exception:
            logger.exception("cannot %s %s", entry.verb, entry.subject)

    def _act(self, entry: Entry, *path: str) -> Result:
        try:
            return self.act(entry, *path)
        except RedisError as error:
            raise ClusterUnreachableError(explained(error)) from error

    async def _values(self, *path: str) -> dict[str, Any]:
        is_json = self.get_query_argument("format", "") == "json"
        # First, so that the page is no older than its message.
        message = None if is_json else await asyncio.to_thread(self._message)
        values = await super()._values(*path)
        return values | {"message": message, "is_busy": not message.entry.outcome} if message else values

    def _message(self) -> Message | None:
        entry = self.site.journal.get(self.get_cookie(f"action-{self.name}", ""))
        if not entry or entry.who != self.who:
            return None
        if not entry.outcome:
            pages = (known.page for known in tuple(_confirmed.values()) if known.entry.id == entry.id)
            text, share = next(pages, self).progress(entry)
            return Message(entry, "In progress", text, "info", share)
        ended = entry.started + entry.seconds if entry.seconds is not None else self.site.journal.opened
        if ended < time.time() - _SHOWN or not self.still_holds(entry):
            return None
        text = entry.message
        if entry.id in {unsent.id for unsent in self.site.journal.unsent()}:
            text += " This monitor keeps the audit entry until the result store takes it."
        return Message(entry, entry.outcome.capitalize(), text, TONES[entry.outcome][0])
