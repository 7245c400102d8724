"""Tells the history of every monitor what an action has done to which tasks."""

from __future__ import annotations

import json
import time
from collections import defaultdict
from typing import TYPE_CHECKING, Final, Self

from amqp import Message
from amqp.exceptions import AMQPError, MessageNacked

from clusterkit.runtime.contract import actions, notices
from clusterkit.runtime.contract.actions import Outcome
from clusterkit.runtime.errors import ClusterkitError

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager

    from kombu import Connection

    from clusterkit.runtime.contract.actions import Act
    from clusterkit.runtime.monitor.history.queries import History

#: The most tasks in an event, and the seconds after which a long action reports its tasks so far.
_BATCH, _INTERVAL = 1_000, 1.0
_TIMEOUT: Final = 5.0  # seconds


class Reporter:
    """Publishes ``act`` for each task that is added, on connections from ``connect``.

    An action never fails for its report: after an error, `warning` says what is missing.
    """

    def __init__(self, connect: Callable[[], AbstractContextManager[Connection]], act: Act) -> None:
        self.warning = ""
        self._is_reachable = True
        self._last: tuple[str, Act] | None = None
        self._connect = connect
        self._act = act
        self._waiting: dict[str, list[str]] = defaultdict(list)
        self._flushed = time.monotonic()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.flush()

    def add(self, task_id: str, outcome: str = Outcome.DONE) -> None:
        """Note the ``outcome`` for one task. A later outcome replaces it."""
        if task_id:
            self._waiting[outcome].append(task_id)
        if len(self._waiting[outcome]) >= _BATCH or time.monotonic() > self._flushed + _INTERVAL:
            self.flush()

    def flush(self) -> None:
        """Publish the tasks that were added."""
        waiting, self._waiting = self._waiting, defaultdict(list)
        try:
            for outcome, ids in waiting.items():
                if ids and self._is_reachable:
                    self._publish(self._act._replace(outcome=outcome), ids)
        except (ClusterkitError, OSError, AMQPError) as error:
            self._is_reachable = False
            self.warning = f"The task history may not show this, because the broker took no event: {error}."
        self._flushed = time.monotonic()

    def is_in(self, history: History) -> bool:
        """Return whether ``history`` has everything that was published. Raise `HistoryError`."""
        return not self._last or self._last[1] in history.acts(self._last[0])

    def _publish(self, act: Act, ids: list[str]) -> None:
        event = {"type": actions.EVENT, "timestamp": act.at, "uuids": ids, **act._asdict()}
        message = Message(
            json.dumps(event), content_type="application/json", content_encoding="utf-8", delivery_mode=2
        )
        with self._connect() as connection:
            try:
                connection.default_channel.basic_publish_confirm(
                    message,
                    notices.TRUSTED_EXCHANGE,
                    actions.EVENT.replace("-", "."),
                    timeout=_TIMEOUT,
                    confirm_timeout=_TIMEOUT,
                )
            except MessageNacked:  # by one queue, such as a recorder's former one. The others have the event.
                self.warning = "The task history may not show this, because a broker node is down."
        self._last = ids[-1], act
