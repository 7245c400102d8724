"""The web application. It waits for task results in threads, so that the event loop is not blocked."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

from fastapi import FastAPI, HTTPException

from clusterkit.runtime import configure
from prices import tasks
from prices.settings import settings

configure(tasks.app)
web = FastAPI()
waiting = ThreadPoolExecutor(100)  # up to 100 requests wait for a task at once; further ones queue


def get_price(product: str) -> float:
    """Submit the price task and wait for its result."""
    return float(tasks.price.delay(product).get(timeout=settings.timeout))


@web.get("/prices/{product}")
async def price(product: str) -> float:
    """Return the price of a product."""
    try:
        return await asyncio.get_running_loop().run_in_executor(waiting, get_price, product)
    except LookupError as error:
        raise HTTPException(404, str(error)) from error


@web.get("/health")
async def health() -> str:
    """Respond to a health check, even while other requests wait for tasks."""
    return "ok"
