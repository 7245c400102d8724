#!/usr/bin/env python3
"""Play a day of an imaginary shop, so that Flower's pages have something to show.

Orders arrive with a peak at noon and one in the evening, and each starts a nested workflow. Some fail, for
three different causes. A job resizes photos, and in the afternoon a newsletter backs up the queue `io`.

Examples:
  shop.py                 the day takes 10 minutes
  shop.py --minutes 60 --orders 1500
"""

from __future__ import annotations

import _venv  # noqa: F401  # isort: skip - switches to the checkout's .venv

import random
import time
from typing import TYPE_CHECKING

from celery import chain, chord

from clusterkit.runtime import client, script, submit_many

if TYPE_CHECKING:
    from celery import Celery
    from celery.canvas import Signature

#: The relative number of orders in each hour of the day.
HOURS = (2, 1, 1, 1, 1, 2, 3, 5, 7, 8, 10, 12, 14, 12, 9, 7, 7, 9, 12, 15, 14, 10, 7, 5)
PHOTOS_AT, NEWSLETTER_AT = 6, 16
WAREHOUSES = ("berlin", "lyon", "porto")
QUEUES = {"send_receipt": "io", "ask_for_review": "io"}


def place_order(app: Celery, order: int) -> None:
    """Send the tasks of one order."""

    def task(name: str, **kwargs: object) -> Signature[object]:
        return app.signature(f"tasks.shop.{name}", [order], kwargs, queue=QUEUES.get(name, "default"))

    address = f"customer{order}@example.{'net' if order % 11 == 0 else 'org'}"
    parcels = [task("reserve", warehouse=name).set(immutable=True) | task("pack") for name in WAREHOUSES]
    chain(task("charge", cents=990 + order * 370 % 9_000), chord(parcels, task("ship"), app=app)).delay()
    task("invoice", customer=f"cus_{order}").delay()
    task("send_receipt", to=address).delay()
    if order % 5 == 0:
        task("ask_for_review", to=address).apply_async(countdown=7_200)


def play(app: Celery, orders: int, seconds: float) -> None:
    """Send the tasks of a day with this number of ``orders``, spread over ``seconds``."""
    chance, started = random.Random(1), time.monotonic()  # noqa: S311 - the same day each time
    hours = sorted(hour + chance.random() for hour in chance.choices(range(24), HOURS, k=orders))
    jobs = [
        (PHOTOS_AT, "resize_photo", orders // 3 + 1, "cpu", "photos"),
        (NEWSLETTER_AT, "send_newsletter", 2 * orders, "io", "newsletter"),
    ]
    for order, hour in enumerate(hours, 1_001):
        time.sleep(max(started + seconds * hour / 24 - time.monotonic(), 0))
        place_order(app, order)
        while jobs and jobs[0][0] <= hour:
            _, name, size, queue, job = jobs.pop(0)
            submit_many(f"tasks.shop.{name}", range(size), app=app, queue=queue, job=job, restart=True)


def main() -> None:
    """Play the day."""
    parser = script.argument_parser(__doc__)
    parser.add_argument("--minutes", type=float, default=10, help="how long the day takes")
    parser.add_argument("--orders", type=int, default=240, help="the number of orders")
    options = parser.parse_args()
    if not (0 <= options.minutes <= 24 * 60 and 1 <= options.orders <= 100_000):  # noqa: PLR2004
        parser.error("--minutes must be from 0 to 1440, and --orders from 1 to 100000")
    app = client.connect(cluster=options.cluster)
    print(
        f"The shop is open for {options.minutes:g} minutes. To watch it, run: clusterkit flower --passwords"
    )
    play(app, options.orders, options.minutes * 60)


if __name__ == "__main__":
    script.run(main)
