"""A `datetime` in a header keeps its time zone and microseconds, as it does on Redis."""

from datetime import datetime, timedelta, timezone

import pytest
from celery import Celery

from clusterkit.runtime.compat.amqp import wire
from clusterkit.runtime.configuration import protect
from clusterkit.runtime.core.publish.frames import captured
from clusterkit.runtime.core.store.task_context import TaskContext

NOON = datetime(2030, 1, 2, 12, tzinfo=timezone(timedelta(hours=2)))
NAIVE = NOON.replace(tzinfo=None)


def delivered(headers):
    app = protect(Celery("unit", broker="memory://", backend="cache+memory://", set_as_current=False))
    with captured(app) as messages:
        app.send_task("take", headers=headers)
    return wire.decode(messages[0].to_message(app, 0).head, b"")[0]["application_headers"]


@pytest.mark.parametrize("value", [NOON, NAIVE, NAIVE.replace(microsecond=7), {"visits": [1, NOON, "a"]}])
def test_a_time_arrives_unchanged_at_a_task_its_retry_and_its_error_callback(value):
    first = delivered({"at": value})
    retry = delivered({name: item for name, item in first.items() if name in {"at", "clusterkit-times"}})
    callback = TaskContext.decode(TaskContext.of(first).encoded()).headers
    assert [repr(headers["at"]) for headers in (first, retry, callback)] == [repr(value)] * 3
    assert callback.keys() == {"at"}


def test_a_retry_can_replace_or_remove_a_time():
    inherited = {"clusterkit-times": delivered({"at": NOON, "until": NOON})["clusterkit-times"]}
    retry = delivered(inherited | {"at": "never"})
    assert retry["at"] == "never"
    assert "until" not in retry
