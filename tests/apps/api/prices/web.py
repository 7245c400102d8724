"""The web application. It waits for task results without blocking the event loop."""

from fastapi import FastAPI, HTTPException

from clusterkit.runtime import aio, configure
from prices import tasks
from prices.settings import settings

configure(tasks.app)
web = FastAPI()


@web.get("/prices/{product}")
async def price(product: str) -> float:
    """Return the price of a product."""
    try:
        return float(await aio.wait(await aio.send(tasks.price.s(product)), settings.timeout))
    except LookupError as error:
        raise HTTPException(404, str(error)) from error


@web.get("/health")
async def health() -> str:
    """Respond to a health check, even while other requests wait for tasks."""
    return "ok"
