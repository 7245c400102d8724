"""The shop's Celery app. Nothing in it is specific to clusterkit."""

from contextvars import ContextVar
from typing import Any

import sentry_sdk
from celery import Celery, Task, shared_task

sentry_sdk.init()  # patches task execution and publishing
#: Stands in for a web framework's application context.
context: ContextVar[str] = ContextVar("context")


class ContextTask(Task):
    """A task base class like the one in Flask's documentation."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Run the task in the app's context."""
        token = context.set("pong")
        try:
            return self.run(*args, **kwargs)
        finally:
            context.reset(token)


app = Celery("shop", include=["shop.orders"], task_cls=ContextTask)
print("the shop opens")  # noqa: T201 - output on import must not break a deployment
app.conf.task_routes = {"shop.orders.invoice": {"queue": "invoices"}}
app.conf.broker_url = "redis://localhost:6379/0"  # for development


@app.on_after_configure.connect
def plan(sender: Celery, **_: Any) -> None:
    """Schedule `ping` every 10 seconds."""
    sender.add_periodic_task(10.0, ping.s(), name="ping-now-and-then")


@shared_task
def ping() -> str:
    """Return the value that `ContextTask` sets."""
    return context.get()
