"""An app with the steps of chains and chords."""

from __future__ import annotations

from typing import Any

from celery import Celery

app = Celery("stepsapp")


@app.task(name="echo")  # type: ignore[untyped-decorator]
def echo(value: Any) -> Any:
    return value
