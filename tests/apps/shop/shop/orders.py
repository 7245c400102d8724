"""The shop's tasks."""

import humanize
from celery import shared_task


@shared_task
def total(prices: list[int]) -> str:
    """Return the sum of ``prices`` with thousands separators."""
    return humanize.intcomma(sum(prices))


@shared_task(queue="invoices")
def invoice(order: int) -> str:
    """Return the name of an order's invoice."""
    return f"invoice-{order:05d}"


@shared_task
def catalogue() -> int:
    """Raise MemoryError by allocating too much memory."""
    return len(bytearray(2**62))
