#!/usr/bin/env python3
"""Send tasks and wait for them concurrently with asyncio, as the endpoints of a web server would.

Examples:
  gather.py 20 25 30
"""

from __future__ import annotations

import _venv  # noqa: F401  # isort: skip - switches to the checkout's .venv

import asyncio
from typing import TYPE_CHECKING

from clusterkit.runtime import aio, connect, script

if TYPE_CHECKING:
    from celery import Celery


async def fibonacci(app: Celery, number: int) -> None:
    """Print one Fibonacci number as soon as a worker has computed it."""
    result = await aio.send(app.signature("tasks.compute.fibonacci", [number]))
    print(number, await aio.wait(result, timeout=60))


async def gather(app: Celery, numbers: list[int]) -> None:
    """Wait for all tasks at once. No call blocks the event loop."""
    await asyncio.gather(*(fibonacci(app, number) for number in numbers))


def main() -> None:
    """Connect to the cluster, and run the event loop."""
    parser = script.argument_parser(__doc__)
    parser.add_argument("numbers", nargs="+", type=int, help="the positions in the Fibonacci sequence")
    options = parser.parse_args()
    asyncio.run(gather(connect(cluster=options.cluster), options.numbers))


if __name__ == "__main__":
    script.run(main)
