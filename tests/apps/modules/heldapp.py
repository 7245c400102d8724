"""An app whose task runs until its worker is killed, so that the worker holds later messages."""

from __future__ import annotations

import os
import threading
from pathlib import Path

from celery import Celery

from clusterkit.runtime import configure

app = configure(Celery("heldapp"))


def send(to: str, urgent: bool = False) -> None:
    Path(os.environ["RUNS"]).write_text(f"{to} {urgent}", encoding="utf-8")
    threading.Event().wait()


def audit(result: None) -> None:
    """Do nothing."""


app.task(send, name="send")
app.task(audit, name="audit")
