"""An app whose task ends as its argument says, and records each run in the file $RUNS."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from celery import Celery

from clusterkit.runtime import configure

app = configure(Celery("historyapp"))


def end(self: Any, how: str) -> None:
    with Path(os.environ["RUNS"]).open("a", encoding="utf-8") as runs:
        runs.write(f"{self.request.id}\n")
    if how == "fail":
        raise ValueError(how)
    if how == "retry" and not self.request.retries:
        raise self.retry(countdown=0)
    if how == "retry later":
        raise self.retry(countdown=7_200)


app.task(end, name="end", bind=True)
