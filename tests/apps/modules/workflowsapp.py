"""Builds workflows from plans, and runs their tasks, which record their inputs in the file `$RUNS`.

A plan is JSON, so that a task can carry its replacement:

    ["task", NAME, ENDING, HAS_ERRBACK]    ["replace", NAME, PLAN]    ["chord", [PLAN, ...], PLAN]
    ["group", [PLAN, ...]]                 ["chain", [PLAN, ...]]     ["|", [PLAN, ...]]

Each workflow is sent for its own tenant, which signals carry in a header. A run for another tenant records
that as an extra input.
"""

from __future__ import annotations

import contextlib
import functools
import json
import operator
import os
import zlib
from collections.abc import Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from celery import Celery, chain, chord, group, signals

SUCCEEDS, RETRIES, FAILS, GIVES_UP = ENDINGS = ("succeeds", "retries", "fails", "gives up")
#: The name of the workflow that is being sent or run.
_tenant = ContextVar("tenant", default="public")


class PlannedError(Exception):
    """The failure that a plan asks for."""


def flat(value: Any) -> list[str]:
    """Return the results in ``value``. How deeply Celery nests them depends on the form of the workflow."""
    return [item for part in value for item in flat(part)] if isinstance(value, list | tuple) else [value]


def result_of(name: str, inputs: list[str]) -> str:
    """Return the result of a task, which depends on all earlier results and on their order."""
    return f"{name}={zlib.crc32(repr(inputs).encode()):x}"


def build(app: Celery, plan: list[Any]) -> Any:
    """Return the signature for ``plan``."""
    kind, first, *rest = plan
    if kind == "replace":
        return app.signature("step", kwargs={"name": first, "replacement": rest[0]})
    if kind == "task":
        task = app.signature("step", kwargs={"name": first, "ending": rest[0]})
        return task.on_error(errback(app, first)) if rest[1] else task
    parts = [build(app, part) for part in first]
    if kind == "chord":
        return chord(parts, build(app, rest[0]), app=app)
    if kind == "group":
        return group(parts, app=app)
    return chain(*parts) if kind == "chain" else functools.reduce(operator.or_, parts)


def errback(app: Celery, name: str) -> Any:
    """Return the error callback of the task or workflow ``name``."""
    return app.signature("errback", kwargs={"name": name})


def _pass_on(headers: dict[str, Any], **_: Any) -> None:
    headers["tenant"] = _tenant.get()


def _enter(task: Any, **_: Any) -> None:
    _tenant.set(task.request.get("tenant", "public"))


def _leave(**_: Any) -> None:
    _tenant.set("public")


def _record(name: str, inputs: list[str]) -> None:
    if _tenant.get() != name.removesuffix(" errback").partition(".")[0]:
        inputs = [*inputs, f"the tenant {_tenant.get()}"]
    with Path(os.environ["RUNS"]).open("a") as runs:
        runs.write(json.dumps([name, inputs]) + "\n")


def _step(task: Any, *previous: Any, name: str, ending: str = SUCCEEDS, replacement: Any = None) -> str:
    if ending in {RETRIES, GIVES_UP} and not task.request.retries:
        raise task.retry(countdown=0)
    _record(name, flat(previous))
    if replacement:
        task.replace(build(task.app, replacement))
    if ending in {FAILS, GIVES_UP}:
        raise PlannedError(name)
    return result_of(name, flat(previous))


def _errback(_task_id: Any = None, *, name: str) -> None:
    _record(f"{name} errback", [])


def carry_tenant() -> None:
    """Connect the receivers that carry the tenant. They affect every app in this process."""
    signals.before_task_publish.connect(_pass_on)
    signals.task_prerun.connect(_enter)
    signals.task_postrun.connect(_leave)


@contextlib.contextmanager
def sending(name: str) -> Iterator[None]:
    """Send what the block sends for the tenant of the workflow ``name``."""
    # Only for the block: the test process also sends the tasks of later tests.
    signals.before_task_publish.connect(_pass_on, dispatch_uid="sending")
    token = _tenant.set(name)
    try:
        yield
    finally:
        signals.before_task_publish.disconnect(dispatch_uid="sending")
        _tenant.reset(token)


def register(target: Celery) -> Celery:
    """Register the tasks with the app ``target``, and return it."""
    target.task(name="step", bind=True, shared=False, throws=(PlannedError,))(_step)
    target.task(name="errback", shared=False)(_errback)
    return target


app = register(Celery("workflowsapp", set_as_current=False))
if "RUNS" in os.environ:  # in a worker, not while tests are collected
    carry_tenant()
