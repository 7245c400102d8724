"""An app whose tasks have a tenant in a header, and fail in many ways. `$RUNS` records what runs for whom."""

from __future__ import annotations

import json
import os
import signal
import threading
import time
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from celery import Celery, Task, signals
from celery.exceptions import Reject

app = Celery("contextapp")
app.conf.result_chord_expires = 2
RUNS = Path(os.environ["RUNS"])
_tenant = ContextVar("tenant", default="public")


def _record(case: str, what: str) -> None:
    with RUNS.open("a", encoding="utf-8") as runs:
        runs.write(json.dumps([case, what, _tenant.get()]) + "\n")


def _die_once(task: Any) -> None:
    if not task.request.delivery_info["redelivered"]:
        os.kill(os.getpid(), signal.SIGKILL)


@signals.task_prerun.connect  # type: ignore[untyped-decorator]
def _enter(task: Any, **_: Any) -> None:
    if task.request.get("tenant") == "deleted":
        raise LookupError("no such tenant")
    _tenant.set(task.request.get("tenant", "public"))


@signals.task_postrun.connect  # type: ignore[untyped-decorator]
def _leave(**_: Any) -> None:
    _tenant.set("public")


@signals.before_task_publish.connect  # type: ignore[untyped-decorator]
def _pass_on(headers: dict[str, Any], **_: Any) -> None:
    headers["tenant"] = _tenant.get()
    if (task := app.current_worker_task) and task.name.startswith("dies_while_sending"):
        _die_once(task)


@signals.task_failure.connect  # type: ignore[untyped-decorator]
def _note_failure(sender: Any, exception: Exception, args: Any, **_: Any) -> None:
    if sender.name == "always_dies":
        _record(args[0], f"{type(exception).__name__} of {sender.request.id}")


class OwnHook(Task):
    """Takes its tenant from a header that no signal reads."""

    def before_start(self, *_: Any) -> None:
        _tenant.set(self.request.get("account"))


class Keyword(Task):
    """Passes on the keyword `owner`, which the function `owned` keeps after its run."""

    local = threading.local()

    def apply_async(self, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        owner = getattr(self.local, "owner", None)
        return super().apply_async(args, {"owner": owner, **(kwargs or {})}, **options)


@app.task(name="dies_while_sending_its_keyword", base=Keyword)  # type: ignore[untyped-decorator]
def owned(*, owner: Any) -> None:
    Keyword.local.owner = owner


@signals.worker_process_init.connect  # type: ignore[untyped-decorator]
def _leave_an_owner(**_: Any) -> None:
    Keyword.local.owner = "an earlier task's"


@app.task(name="owned_body", base=Keyword)  # type: ignore[untyped-decorator]
def owned_body(_results: Any, *, case: str, owner: Any) -> None:
    _record(case, f"body for {owner}")


@signals.before_task_publish.connect(sender="plain_body")  # type: ignore[untyped-decorator]
def _add_owner(body: Any, **_: Any) -> None:
    """Pass on the keyword as `Keyword` does, for a task without that class."""
    body[1]["owner"] = getattr(Keyword.local, "owner", None)


@app.task(name="plain_body")  # type: ignore[untyped-decorator]
def plain_body(_results: Any, *, case: str, owner: Any = None) -> None:
    _record(case, f"body for {owner}")


@app.task(name="echo")  # type: ignore[untyped-decorator]
def echo(value: Any = None) -> Any:
    return value


@app.task(name="dies_while_sending")  # type: ignore[untyped-decorator]
def dies_while_sending() -> None:
    pass


@app.task(name="dies_while_sending_with_hook", base=OwnHook)  # type: ignore[untyped-decorator]
def dies_while_sending_with_hook() -> None:
    pass


@app.task(name="dies_before_its_count", bind=True)  # type: ignore[untyped-decorator]
def dies_before_its_count(task: Any) -> None:
    task.update_state(state="SUCCESS")
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(name="always_dies")  # type: ignore[untyped-decorator]
def always_dies(*_: Any) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(name="rejects")  # type: ignore[untyped-decorator]
def rejects() -> None:
    raise Reject("as intended", requeue=False)


@app.task(name="waits")  # type: ignore[untyped-decorator]
def waits(file: str) -> str:
    while not RUNS.with_name(file).exists():
        time.sleep(0.05)
    return file


@app.task(name="adds", bind=True)  # type: ignore[untyped-decorator]
def adds(task: Any) -> int:
    """Die after one member is sent, and another is only counted."""
    task.add_to_chord(echo.s(1))
    member = task.add_to_chord(echo.s(1), lazy=True)
    _die_once(task)
    member.delay()
    return 0


@app.task(name="body", bind=True)  # type: ignore[untyped-decorator]
def body(task: Any, results: Any, case: str) -> Any:
    _record(case, f"body for {task.request.get('account')} after {task.request.parent_id}")
    return results


@app.task(name="errback")  # type: ignore[untyped-decorator]
def errback(_task_id: str, *, case: str) -> None:
    _record(case, "errback")


@app.task(name="inline_errback")  # type: ignore[untyped-decorator]
def inline_errback(_request: Any, _error: Exception, _traceback: Any, *, case: str) -> None:
    _record(case, "inline errback")
