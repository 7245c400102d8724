"""The times of events are true, whatever the time zones of their sender and their receiver."""

from __future__ import annotations

import itertools
import os
import time
from unittest import mock

from celery import Celery
from celery.events import EventReceiver
from celery.utils.time import utcoffset

from clusterkit.runtime.configuration import protect

#: One of the last two always has daylight saving time.
ZONES = ("UTC0", "IST-5:30", "<+0545>-5:45", "CST6CDT,M3.2.0,M11.1.0", "ACST-9:30ACDT,M10.1.0,M4.1.0/3")


def test_an_event_keeps_its_time_in_any_two_zones() -> None:
    app = protect(Celery("unit", broker="memory://", set_as_current=False))
    receiver, shifts = EventReceiver(None, app=app), set[float]()
    try:
        with mock.patch.dict(os.environ):
            for sender, own in itertools.product(ZONES, repeat=2):
                os.environ["TZ"] = sender
                time.tzset()
                event = {"type": "task-started", "timestamp": 1e9, "utcoffset": utcoffset()}
                os.environ["TZ"] = own
                time.tzset()
                shifts.add(receiver.event_from_message(event)[1]["timestamp"] - 1e9)
    finally:
        time.tzset()
    assert shifts == {0}
