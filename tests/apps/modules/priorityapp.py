"""An app from Redis, with ten priority steps. Its tasks send further messages to the queue `io`."""

from __future__ import annotations

from typing import Any

from celery import Celery, signals

app = Celery("priorityapp", broker="redis://old")
app.conf.update(
    broker_transport_options={"priority_steps": list(range(10))}, task_inherit_parent_priority=True
)


@signals.before_task_publish.connect  # type: ignore[untyped-decorator]
def demote(sender: str, properties: dict[str, Any], **_: Any) -> None:
    if sender == "demoted":
        properties["priority"] += 1


@app.task(bind=True, name="show")  # type: ignore[untyped-decorator]
def show(task: Any, *, retries: int = 0) -> list[Any]:
    """Retry after a delay, then return the priority, and the headers that mention one."""
    request = task.request
    if request.retries < retries:
        raise task.retry(countdown=1)
    leaked = [name for name in request.headers or () if "priority" in name]
    return [request.delivery_info["priority"], request.properties["priority"], *leaked]


@app.task(bind=True, name="pass_on")  # type: ignore[untyped-decorator]
def pass_on(task: Any) -> None:
    """Send two tasks that inherit the priority, one with its own, and a retry."""
    app.send_task("inherited", queue="io")
    app.send_task("demoted", queue="io")
    app.send_task("own", queue="io", priority=8)
    raise task.retry(countdown=0, queue="io")


@app.task(name="fail")  # type: ignore[untyped-decorator]
def fail() -> None:
    raise LookupError
