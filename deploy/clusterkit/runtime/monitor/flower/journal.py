"""Records the start and the end of each action in Flower, whatever happens to Flower or the result store.

A line is on this monitor's disk before the action begins, and stays there until the result store has the
action's end. A start that has no end when Flower starts was interrupted.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
import uuid
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from redis.exceptions import RedisError

from clusterkit.runtime.contract import actions
from clusterkit.runtime.contract.actions import Entry, Outcome, Result
from clusterkit.runtime.contract.store_keys import AUDIT, AUDIT_KEPT
from clusterkit.runtime.monitor.queues.dead_message import readable

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

    from redis import Redis

logger = logging.getLogger(__name__)

#: The file's name in Flower's working directory. Its lines are those of the audit log.
FILE: Final = "actions.jsonl"
#: Seconds between attempts to reach the result store.
_RETRY_DELAY: Final = 3.0
#: The ended actions that stay in memory for their messages.
_REMEMBERED: Final = 100
_STOPPED: Final = Result(
    Outcome.INTERRUPTED,
    "Flower stopped during this action, which may have had some of its effect. Check, and repeat it for"
    " the rest.",
)


class Journal:
    """Passes the actions on to ``store``, by way of the file ``path``. Any thread may call the methods."""

    def __init__(self, store: Redis, path: Path) -> None:
        #: The Unix time at which this process has ended the actions of the previous one.
        self.opened = time.time()
        self._store = store
        self._path = path.absolute()
        self._entries: dict[str, Entry] = {}
        self._unsent: list[str] = []
        self._changing, self._sending = threading.Lock(), threading.Lock()
        self._has_news = threading.Event()

    def open(self) -> None:
        """End the actions that the previous process has left, and start sending in the background."""
        with contextlib.suppress(FileNotFoundError):
            lines = self._path.read_text(encoding="utf-8", errors="replace").splitlines()
            self._unsent = list(filter(Entry.from_line, lines))
        self._entries = {entry.id: entry for entry in reversed(actions.latest(self._unsent))}
        for entry in list(self._entries.values()):
            if not entry.outcome:
                self._write(replace(entry, outcome=_STOPPED.outcome, message=_STOPPED.message))
        threading.Thread(target=self._keep_sending, name="journal", daemon=True).start()

    def begin(self, who: str, words: Iterable[str], verb: str = "", subject: str = "") -> Entry:
        """Record that an action starts. This does not wait for the result store."""
        entry = Entry(uuid.uuid4().hex, time.time(), who, tuple(map(readable, words)), verb, subject)
        self._write(entry)
        return entry

    def end(self, entry: Entry, result: Result) -> None:
        """Record the ``result`` of an action. This does not wait for the result store."""
        self._write(
            replace(
                entry,
                words=(*entry.words, *map(readable, result.affected)),
                outcome=result.outcome,
                message=readable(" ".join(result.message.split("\n"))),
                seconds=round(time.time() - entry.started, 1),
            )
        )

    def run(self, entry: Entry, act: Callable[[], Result]) -> None:
        """Call ``act``, and record and send its result or its error, which propagates."""
        try:
            self.end(entry, act())
        except Exception as error:
            self.end(entry, Result.of_error(error))
            raise
        finally:
            self.send()

    def get(self, action_id: str) -> Entry | None:
        """Return one of this monitor's latest actions."""
        return self._entries.get(action_id)

    def unsent(self) -> list[Entry]:
        """Return the actions that only this monitor knows so far, newest first."""
        return actions.latest(tuple(self._unsent))

    def recent(self) -> list[Entry]:
        """Return the latest actions of all monitors and of commands, newest first. Raise `RedisError`."""
        unsent = tuple(self._unsent)
        stored: Any = self._store.lrange(AUDIT, -AUDIT_KEPT, -1)
        return actions.latest([*stored, *unsent])

    def send(self) -> None:
        """Move the waiting lines to the result store, if it answers. Readers ignore a repeated line."""
        with self._sending, contextlib.suppress(RedisError):
            if lines := tuple(self._unsent):
                self._store.rpush(AUDIT, *lines)
                with self._changing:
                    del self._unsent[: len(lines)]
                    self._save()

    def _keep_sending(self) -> None:
        while True:
            self._has_news.clear()
            self.send()
            self._has_news.wait(_RETRY_DELAY if self._unsent else None)

    def _write(self, entry: Entry) -> None:
        logger.warning("audit: %s", line := entry.to_line())
        with self._changing:
            self._entries[entry.id] = entry
            for ended in [known for known in self._entries.values() if known.outcome][:-_REMEMBERED]:
                del self._entries[ended.id]
            self._unsent.append(line)
            self._save()
        self._has_news.set()

    def _save(self) -> None:
        # The next process also tells the author of an action that this one has interrupted when it stopped.
        kept = (Outcome.INTERRUPTED, None) if not threading.main_thread().is_alive() else (None,)
        running = [entry.to_line() for entry in self._entries.values() if entry.outcome in kept]
        draft = self._path.with_suffix(".new")
        try:
            with draft.open("w", encoding="utf-8") as file:
                file.writelines(f"{line}\n" for line in dict.fromkeys([*self._unsent, *running]))
                file.flush()
                os.fsync(file.fileno())
            draft.replace(self._path)
        except OSError as error:  # a full disk must not prevent a pause
            logger.warning("cannot save %s, so a restart could lose an audit entry: %s", self._path, error)
