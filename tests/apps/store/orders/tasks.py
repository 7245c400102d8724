"""The store's tasks."""

import asyncio
import hashlib
import os
from datetime import timedelta
from pathlib import Path

from asgiref.sync import sync_to_async
from celery import Task, shared_task
from django.db import connection, transaction
from django.utils import timezone
from django_celery_beat.models import IntervalSchedule, PeriodicTask
from django_celery_results.models import TaskResult

from orders.models import Order

#: Read at import time, as in most apps.
CITY, LICENCE = os.environ["STORE_CITY"], os.environ["STORE_LICENCE"]


@shared_task
def place(product: str) -> int:
    """Create an order, submit `ship` when the transaction commits, and return the order's number."""
    with transaction.atomic():
        order = Order.objects.create(product=product)
        ship.delay_on_commit(order.pk)
        if product == "nothing":
            raise ValueError(product)
    return int(order.pk)


@shared_task
def ship(number: int) -> None:
    """Ship an order."""
    order = Order.objects.get(pk=number)
    order.shipped = True
    order.save()


@shared_task
def shipped() -> list[str]:
    """Return the products of all shipped orders."""
    return list(Order.objects.filter(shipped=True).values_list("product", flat=True))


@shared_task
def results() -> list[list[str]]:
    """Return the name and state of each task recorded by django-celery-results."""
    found = TaskResult.objects.values_list("task_name", "status")
    return [[name.rpartition(".")[2], state] for name, state in found]


@shared_task
def repeat(product: str, seconds: int) -> None:
    """Schedule an order of ``product`` every ``seconds``, with a first run that is three days overdue."""
    every, _ = IntervalSchedule.objects.get_or_create(every=seconds, period=IntervalSchedule.SECONDS)
    PeriodicTask.objects.create(
        name=f"repeat {product}",
        task="orders.tasks.place",
        interval=every,
        args=f'["{product}"]',
        last_run_at=timezone.now() - timedelta(days=3),
    )


@shared_task
def repeat_from_tomorrow(product: str) -> None:
    """Schedule an order every 5 s with its last run tomorrow, as left by a scheduler with a fast clock."""
    repeat(product, 5)
    tomorrow = timezone.now() + timedelta(days=1)
    PeriodicTask.objects.filter(name=f"repeat {product}").update(last_run_at=tomorrow, total_run_count=1)


@shared_task
def stop_repeating(product: str) -> None:
    """Delete the schedule entry for ``product``."""
    PeriodicTask.objects.get(name=f"repeat {product}").delete()


@shared_task
async def acount(how: str) -> int:
    """Return the number of orders, from Django's async API or from `asyncio.to_thread`."""
    return int(
        await (Order.objects.acount() if how == "async API" else asyncio.to_thread(Order.objects.count))
    )


@shared_task
async def wait_for_lock(number: int, marker: str) -> int:
    """Create the file ``marker``, and wait for an advisory lock. Return how many sessions the task used."""

    @sync_to_async
    def lock() -> int:
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_backend_pid(), pg_advisory_xact_lock_shared(%s)", [number])
            return int(cursor.fetchone()[0])

    Path(marker).touch()  # noqa: ASYNC240 - takes microseconds
    return len({await lock(), await lock()})


@shared_task
def read(name: str) -> str:
    """Return the text of a file in the project's folder."""
    return (Path(__file__).parents[1] / name).read_text(encoding="utf-8")


@shared_task
def variables() -> list[str]:
    """Return the store's city and a SHA-256 digest of its secret licence."""
    return [CITY, hashlib.sha256(LICENCE.encode()).hexdigest()]


@shared_task(bind=True)
def collect(task: Task) -> str:
    """Retry once after a second; return the name of the worker node."""
    if not task.request.retries:
        raise task.retry(countdown=1)
    return str(task.request.hostname)
