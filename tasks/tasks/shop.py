"""The tasks of an imaginary shop, which `clients/shop.py` sends to fill Flower's pages.

They only sleep and log. Some orders fail on purpose, and always for the same reason.
"""

from __future__ import annotations

import random
import time

from celery.utils.log import get_task_logger

from tasks.app import app

logger = get_task_logger(__name__)


class OutOfStockError(Exception):
    """A warehouse lacks an item of the order."""


def _work(seconds: float) -> None:
    time.sleep(seconds * random.uniform(0.5, 1.5))  # noqa: S311 - no secret


@app.task
def charge(order: int, *, cents: int) -> str:
    """Charge the customer, and return the payment's id."""
    _work(0.15)
    logger.info("charged %d cents", cents)
    return f"pay_{order}"


@app.task
def reserve(order: int, *, warehouse: str) -> str:
    """Reserve the items of an order in one warehouse. Lyon lacks an item of every 13th order."""
    logger.info("reserving the items of order %d in %s", order, warehouse)
    _work(0.08)
    if warehouse == "lyon" and order % 13 == 0:
        logger.warning("shelf B-12 is empty")
        message = f"item {order * 7} is sold out in {warehouse}"
        raise OutOfStockError(message)
    return warehouse


@app.task
def pack(warehouse: str, order: int) -> str:
    """Pack the reserved items, and return the parcel's id."""
    _work(0.12)
    return f"{warehouse}-{order}"


@app.task
def ship(parcels: list[str], order: int) -> dict[str, int]:
    """Hand the parcels of an order to the carrier."""
    _work(0.1)
    return {"order": order, "parcels": len(parcels)}


@app.task
def invoice(order: int, *, customer: str) -> str:
    """Write the invoice. The customer of every ninth order has no VAT id."""
    logger.info("loading the account of %s", customer)
    account = {"country": "FR"} if order % 9 == 0 else {"country": "FR", "vat_id": "FR00"}
    _work(0.2)
    logger.info("the account has the fields %s", sorted(account))
    return f"{account['vat_id']}/{order}.pdf"


@app.task(autoretry_for=(ConnectionError,), max_retries=2, retry_backoff=2, retry_jitter=False)
def send_receipt(order: int, *, to: str) -> None:
    """Mail the receipt. The mail server of example.net is down."""
    server = f"mail.{to.partition('@')[2]}"
    logger.info("connecting to %s", server)
    _work(0.5)
    if server == "mail.example.net":
        logger.warning("no greeting from %s", server)
        message = f"{server} refused the receipt of order {order}"
        raise ConnectionError(message)


@app.task
def ask_for_review(order: int, *, to: str) -> None:
    """Ask the customer for a review."""
    _work(0.3)
    logger.info("asked %s about order %d", to, order)


@app.task
def send_newsletter(subscriber: int) -> None:
    """Mail the newsletter, slowly enough to cause a backlog."""
    _work(3)
    logger.info("sent to subscriber %d", subscriber)


@app.task
def resize_photo(product: int) -> str:
    """Make the thumbnail of a product."""
    _work(1.5)
    return f"thumbnails/{product}.webp"


@app.task
def sales_report() -> None:
    """Sum up the sales. The schedule sends this task."""
    _work(0.5)
