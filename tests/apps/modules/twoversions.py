"""An app in two versions. The release `new` adds the tasks `total` and `explain`, and the keyword `times`."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from celery import Celery, Task, chord, signature

from clusterkit.runtime import configure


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


class SendsTenant(Task):
    """Supplies an argument that the task's function requires."""

    def apply_async(self, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        return super().apply_async(args, {"tenant": "acme", **(kwargs or {})}, **options)


def claiming(function: Callable[..., int]) -> Callable[..., int | None]:
    @functools.wraps(function)
    def call(number: int, **kwargs: Any) -> int | None:
        try:
            Path(f"claim-{number}").touch(exist_ok=False)
        except FileExistsError:
            return None
        return function(number, **kwargs)

    return call


def lenient(number: int, **_: Any) -> int:
    return number


def injected(number: int, tenant: str) -> list[Any]:
    return [number, tenant]


def total(numbers: list[int]) -> int:
    return sum(numbers)


def explain(request: Any, error: Exception, _traceback: Any) -> None:
    with Path(os.environ["RUNS"]).open("a", encoding="utf-8") as file:
        file.write(f"{request.id} {type(error).__name__}\n")


def order(number: int) -> str:
    parts = [signature("scale", [number]), signature("scale", [number], {"times": 2})]
    return str(chord(parts, signature("total"))().id)


def define(app: Celery, *, is_new: bool) -> Celery:
    """Register the tasks of one version with ``app``, and return ``app``."""
    task = functools.partial(app.task, shared=False, lazy=False, ignore_result=False)
    scale: Any = new_scale if is_new else old_scale
    task(scale, name="scale")
    task(logged(scale), name="decorated")
    task(claiming(scale), name="claimed")
    task(scale if is_new else lenient, name="lenient")
    task(scale, name="custom", base=WithTenant)
    task(injected, name="injected", base=SendsTenant)
    task(scale, name="retried", autoretry_for=(Exception,), max_retries=0)
    task(scale, name="keyed", clusterkit_concurrency_limit=1, clusterkit_concurrency_key="{number}")
    task(scale, name="early", acks_late=False)
    task(new_awaited if is_new else old_awaited, name="awaited")
    if is_new:
        task(total, name="total")
        task(explain, name="explain")
        task(order, name="order")
    return app


if release := os.environ.get("CLUSTERKIT_RELEASE"):  # in a worker; tests call `define` for their producers
    app = define(configure(Celery("twoversions")), is_new=release == "new")
