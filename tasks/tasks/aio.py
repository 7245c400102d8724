"""An `async def` task. To deploy it with the other examples, set `celery_app: tasks.aio:app`.

`tasks.app` does not include this module, because that app must also run on gevent and eventlet.
"""

from __future__ import annotations

import asyncio

from tasks.app import app
from tasks.checks import checked
from tasks.probes import Seconds  # noqa: TC001 - `checked` reads the annotation

__all__ = ["app", "sleep"]

app.conf.task_routes = {**app.conf.task_routes, "tasks.aio.*": {"queue": "io"}}


@checked
def _duration(seconds: Seconds) -> float:
    return seconds


@app.task
async def sleep(seconds: float) -> float:
    """Wait for `seconds` (at most 3600) without blocking other tasks, and return that number."""
    await asyncio.sleep(_duration(seconds))
    return seconds
