"""An app whose results have the serializer and the compression in `$RESULT_FORMAT`, such as `json gzip`."""

from __future__ import annotations

import os
from typing import Any

from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded

app = Celery("formatsapp", set_as_current=False)
serializer, compression = os.environ.get("RESULT_FORMAT", "json gzip").split()
app.conf.update(result_serializer=serializer, result_compression=compression, clusterkit_callables=[__name__])


@app.task(name="echo", shared=False)  # type: ignore[untyped-decorator]
def echo(value: Any) -> Any:
    return value


@app.task(name="fail", shared=False)  # type: ignore[untyped-decorator]
def fail() -> None:
    raise LookupError("on purpose")


def overrun() -> None:
    """Fail in a way that Celery stores, not the executor's task."""
    raise SoftTimeLimitExceeded
