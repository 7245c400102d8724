"""The shop's tasks."""

import hashlib
import os

import celery
import humanize
from celery import shared_task

#: Read at import time, as in most apps.
LICENCE = os.environ["SHOP_LICENCE"]


@shared_task
def variables() -> list[str]:
    """Return the shop's city and a SHA-256 digest of its secret licence."""
    return [os.environ["SHOP_CITY"], hashlib.sha256(LICENCE.encode()).hexdigest()]


@shared_task
def total(prices: list[int]) -> str:
    """Return the sum of ``prices`` with thousands separators."""
    return humanize.intcomma(sum(prices))


@shared_task(queue="invoices")
def invoice(order: int) -> str:
    """Return the name of an order's invoice."""
    return f"invoice-{order:05d}"


@shared_task(bind=True)
def collect(task: celery.Task) -> str:
    """Retry once after a second; return the name of the worker node."""
    if not task.request.retries:
        raise task.retry(countdown=1)
    return str(task.request.hostname)


@shared_task
def catalogue() -> int:
    """Raise MemoryError by allocating too much memory."""
    return len(bytearray(2**62))
