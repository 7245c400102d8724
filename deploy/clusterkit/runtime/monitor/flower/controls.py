"""Handles the buttons of the pages Queues and Schedule."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from kombu.exceptions import OperationalError
from redis.exceptions import RedisError

from clusterkit.runtime.contract import pauses
from clusterkit.runtime.contract.actions import Entry, Result
from clusterkit.runtime.contract.replies import PauseState
from clusterkit.runtime.core.store import node_reports, paused_queues
from clusterkit.runtime.core.store.replication import wait_for_replicas
from clusterkit.runtime.errors import BadInputError, ClusterkitError
from clusterkit.runtime.monitor import timetable
from clusterkit.runtime.monitor.flower.actions import Action, ActionPage
from clusterkit.runtime.monitor.flower.api import HISTORY
from clusterkit.runtime.monitor.history.queries import Filter, HistoryError
from clusterkit.runtime.monitor.queues import pausing

_DETAILS: Final = {
    "pause": "Running tasks finish, and producers can still publish. The pause survives restarts.",
    "resume": "Its waiting tasks will start.",
}


class PauseForm(ActionPage):
    """Pauses or resumes the queue in the field `queue`, as the field `do` says."""

    async def action(self, *_: str) -> Action:
        """Describe the pause or resume of a queue."""
        queue, verb = self.get_body_argument("queue"), self.get_body_argument("do")
        if queue not in self.site.file.queues or verb not in _DETAILS:
            raise BadInputError(f"cannot {verb} the queue {queue!r}", next_step="use this page's buttons")
        if self.site.file.stock:
            raise BadInputError("a queue cannot be paused with `celery_settings: stock`")
        reason = ("--reason", self.get_body_argument("reason", "")) if verb == "pause" else ()
        question = f"{verb.capitalize()} queue {queue}?"
        return Action(verb, ("queue", verb, queue, *reason), question, _DETAILS[verb], queue, bool(reason))

    def act(self, entry: Entry, *_: str) -> Result:
        """Pause or resume a queue."""
        site, queue, paused = self.site, entry.subject, entry.verb == "pause"
        if paused:
            changed = pausing.save(site.admin_store, queue, entry.who, self.get_body_argument("reason", ""))
        else:
            changed = bool(site.admin_store.delete(pauses.PREFIX + queue))
        site.forget(site.queues)
        wait_for_replicas(site.admin_store, site.file.confirming_replicas)
        pause = paused_queues.read(site.store, [queue]).get(queue)
        nodes = {
            name: report.queues for name, report in node_reports.read(site.store).items() if not report.final
        }
        try:
            replies = pausing.sync_pauses(self.capp, len(nodes) or 1)
        except (OperationalError, OSError, ClusterkitError):  # the nodes also poll the result store
            replies = {}
        problems = {
            name: _problem(replies.get(name), queue, paused=paused)
            for name, queues in sorted(nodes.items())
            if queue in queues
        }
        return pausing.result(queue, pause, problems, paused=paused, changed=changed)

    def still_holds(self, entry: Entry) -> bool:
        """Return whether nobody has reversed the pause or resume."""
        if not entry.outcome or not entry.outcome.is_achieved:
            return True
        with contextlib.suppress(RedisError):
            return bool(paused_queues.read(self.site.store, [entry.subject])) == (entry.verb == "pause")
        return True


def _problem(reply: PauseState | None, queue: str, *, paused: bool) -> str:
    if reply is None:
        return "has not confirmed this; a running node applies it within 10 s"
    return pausing.obstacle(reply | {"settling": []}, queue, paused=paused)  # the page shows that progress


class RunForm(ActionPage):
    """Runs the periodic task in the field `entry`."""

    async def action(self, *_: str) -> Action:
        """Describe one extra run of an entry."""
        name = self.get_body_argument("entry", strip=False)
        detail = f"Its next scheduled run stays as it is.{await asyncio.to_thread(self._warning, name)}"
        return Action("run", ("schedule", "run", name), f"Run {name} now?", detail, name)

    def act(self, entry: Entry, *_: str) -> Result:
        """Ask the scheduler to send the entry's task."""
        sent = timetable.sent(entry.subject, timetable.run(self.site.admin_store, entry.subject))
        return sent._replace(message=sent.message + self._warning(entry.subject))

    def _warning(self, name: str) -> str:
        """Return a sentence if the entry's task will probably wait. Only the app knows its routes."""
        with contextlib.suppress(RedisError, HistoryError):
            paused = paused_queues.read(self.site.store, self.site.file.queues)
            for entry in timetable.entries(self.site.store):
                if entry["name"] != name:
                    continue
                runs = HISTORY.tasks([entry["last_id"]]) or HISTORY.search(Filter(name=entry["task"]), 1)
                if not runs and paused:
                    return f" It will wait if it goes to a paused queue: {', '.join(paused)}."
                if runs and runs[0].queue in paused:
                    return f" It will wait if it goes where its last run went: {paused[runs[0].queue]}."
        return ""
