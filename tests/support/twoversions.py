"""An app in two versions. The release `new` adds the tasks `total` and `explain`, and the keyword `times`."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from celery import Celery, Task, chord

from clusterkit.runtime import configure

app = configure(Celery("twoversions"))
IS_NEW = os.environ.get("CLUSTERKIT_RELEASE") == "new"


class WithTenant(Task):
    """Takes a keyword that the task's function does not have."""

    def __call__(self, *args: Any, tenant: str = "", **kwargs: Any) -> Any:
        return self.run(*args, **kwargs)


def logged(function: Callable[..., int]) -> Callable[..., int]:
    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> int:
        return function(*args, **kwargs)

    return call


def old_scale(number: int) -> int:
    return number + 0


def new_scale(number: int, times: int = 1) -> int:
    return number * times


async def old_awaited(number: int) -> int:
    return number


async def new_awaited(number: int, times: int = 1) -> int:
    return number * times


scale: Any = new_scale if IS_NEW else old_scale
app.task(scale, name="scale")
app.task(logged(scale), name="decorated")
app.task(scale, name="custom", base=WithTenant)
app.task(scale, name="retried", autoretry_for=(Exception,), max_retries=0)
app.task(scale, name="keyed", clusterkit_concurrency_limit=1, clusterkit_concurrency_key="{number}")
app.task(scale, name="early", acks_late=False)
app.task(new_awaited if IS_NEW else old_awaited, name="awaited")


@app.task(name="misspell")  # type: ignore[untyped-decorator]
def misspell() -> list[str]:
    return [app.send_task("nobody.knows").id, app.send_task("scale", [1], {"tims": 2}).id]


if IS_NEW:

    @app.task(name="total")  # type: ignore[untyped-decorator]
    def total(numbers: list[int]) -> int:
        return sum(numbers)

    @app.task(name="explain")  # type: ignore[untyped-decorator]
    def explain(request: Any, error: Exception, _traceback: Any) -> None:
        with Path(os.environ["RUNS"]).open("a", encoding="utf-8") as file:
            file.write(f"{request.id} {type(error).__name__}\n")

    @app.task(name="order")  # type: ignore[untyped-decorator]
    def order(number: int) -> str:
        parts = [app.signature("scale", [number]), app.signature("scale", [number], {"times": 2})]
        return str(chord(parts, total.s())().id)
