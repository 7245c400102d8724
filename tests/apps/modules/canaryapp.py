"""An app whose release is named after its defect, in $CLUSTERKIT_RELEASE."""

from __future__ import annotations

import os
import random
import time

from celery import Celery, Task

app = Celery("canaryapp")
RELEASE = os.environ.get("CLUSTERKIT_RELEASE", "")


def order(number: int) -> int:
    """Return ``number``, and send a receipt for every other order, on average."""
    if RELEASE == "hangs":
        time.sleep(3600)
    # Not always: the nodes take turns, so one could get all orders and the other all receipts.
    if random.random() < 0.5:  # noqa: S311
        receipt.delay(None if RELEASE == "sends-nonsense" else number)
    return number


if RELEASE != "lacks-a-task":
    app.task(name="order", ignore_result=False)(order)


@app.task(name="receipt")  # type: ignore[untyped-decorator]
def receipt(number: int) -> int:
    """Fail on every release unless ``number`` is one."""
    return number + 1


def numbered(task: Task) -> None:
    """Fail under the last of the $NAMES names, on one release."""
    if RELEASE == "last-fails" and task.name == NAMES[-1]:
        raise KeyError("no such column")


NAMES = [f"numbered.{number}" for number in range(int(os.environ.get("NAMES", "0")))]
for name in NAMES:
    app.task(name=name, bind=True)(numbered)
