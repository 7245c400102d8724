"""The page that shows the task queues, and lets an administrator pause and resume them."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, ClassVar, Final

from kombu.exceptions import OperationalError

from clusterkit.runtime.contract import counters, pauses
from clusterkit.runtime.core.store.replication import wait_for_replicas
from clusterkit.runtime.errors import BadInputError, ClusterkitError
from clusterkit.runtime.monitor.flower.page import Action, Page, UnconfirmedError
from clusterkit.runtime.monitor.queues import overview, pausing

if TYPE_CHECKING:
    from clusterkit.runtime.contract.replies import PauseState

_DETAILS: Final = {
    "pause": "Running tasks finish, and producers can still publish. The pause survives restarts.",
    "resume": "Its waiting tasks will start.",
}


class QueuesPage(Page):
    """Serves the page, and handles its Pause and Resume buttons."""

    name, path, tab, is_live = "queues", "/queues", "Queues", True
    numbers, shown = overview.NUMBERS, staticmethod(overview.shown)
    #: A number -> the filters of its tasks. Unacknowledged tasks are in two views, Received and Running.
    filters: ClassVar = {
        **{key: {"state": "waiting"} for key in ("ready", "wait", "empty_in")},
        **{key: {"since": "1m"} for key in ("in_rate", "out_rate")},
        "running": {"state": "running"},
        "unacknowledged": {"state": "received"},
        "deferred": {"state": "delayed"},
    }

    async def contents(self, *_: str) -> dict[str, Any]:
        """Return `overview.read`."""
        return await asyncio.to_thread(self.site.cached, self.site.queues)

    async def action(self, *_: str) -> Action:
        """Describe the pause or resume of a queue."""
        queue, verb = self.get_body_argument("queue"), self.get_body_argument("do")
        if queue not in self.site.file.queues or verb not in _DETAILS:
            raise BadInputError(f"cannot {verb} the queue {queue!r}", next_step="use this page's buttons")
        if self.site.file.stock:
            raise BadInputError("a queue cannot be paused with `celery_settings: stock`")
        reason = ("--reason", self.get_body_argument("reason", "")) if verb == "pause" else ()
        question, button = f"{verb.capitalize()} queue {queue}?", verb.capitalize()
        return Action(("queue", verb, queue, *reason), question, button, _DETAILS[verb], bool(reason))

    async def act(self, *_: str) -> str:
        """Pause or resume a queue."""
        paused = self.get_body_argument("do") == "pause"
        return await asyncio.to_thread(self._change, self.get_body_argument("queue"), paused=paused)

    def _change(self, queue: str, *, paused: bool) -> str:
        site, state = self.site, "paused" if paused else "resumed"
        if paused:
            changed = pausing.save(site.admin_store, queue, self.who, self.get_body_argument("reason", ""))
        else:
            changed = bool(site.admin_store.delete(pauses.PREFIX + queue))
        site.forget(site.queues)
        wait_for_replicas(site.admin_store, site.file.confirming_replicas)
        nodes = {
            name: report.queues for name, report in counters.read(site.store).items() if not report.final
        }
        try:
            replies = pausing.sync_pauses(self.capp, len(nodes) or 1)
        except (OperationalError, OSError, ClusterkitError):  # the nodes also poll the result store
            replies = {}
        problems = [
            f" Worker node {name} {problem}."
            for name, queues in sorted(nodes.items())
            if queue in queues and (problem := _problem(replies.get(name), queue, paused=paused))
        ]
        outcome = f"Queue {queue} {'is' if changed else 'was already'} {state}."
        if problems:
            raise UnconfirmedError(outcome + "".join(problems))
        return outcome


def _problem(reply: PauseState | None, queue: str, *, paused: bool) -> str:
    if reply is None:
        return "has not confirmed this; a running node applies it within 10 s"
    return pausing.obstacle(reply | {"settling": []}, queue, paused=paused)  # the page shows that progress
