"""Keeps the timestamps of Celery's events true, whatever the time zone of each process.

An event's timestamp is a Unix time. Celery 5.7's receiver nevertheless shifts it by the difference between
the sender's UTC offset and its own. That goes unnoticed if both load the same app, but Django sets `$TZ` in
workers, and clusterkit's Flower does not load the app.
"""

from __future__ import annotations

from typing import Any

from celery.events.receiver import EventReceiver


def patch_event_times() -> None:
    """Make event receivers leave timestamps unchanged. Flower names the class, so no setting replaces it."""
    convert = EventReceiver.event_from_message

    def event_from_message(self: Any, body: Any, localize: bool = False, *args: Any, **options: Any) -> Any:  # noqa: FBT001, FBT002 - Celery's signature
        return convert(self, body, localize, *args, **options)

    EventReceiver.event_from_message = event_from_message
