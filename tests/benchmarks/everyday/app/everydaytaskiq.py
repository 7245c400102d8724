"""The endpoints of `everydayfastapi` on taskiq, with Redis streams on stock Celery's Valkey."""

import contextlib
import os
from collections.abc import AsyncIterator

from fastapi import FastAPI
from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

_URL = os.environ["EVERYDAY_VALKEY"]
broker = RedisStreamBroker(_URL).with_result_backend(RedisAsyncResultBackend(_URL))


@broker.task
async def increment(number: int) -> int:
    return number + 1


@contextlib.asynccontextmanager
async def _connected(_: FastAPI) -> AsyncIterator[None]:
    await broker.startup()
    yield


app = FastAPI(lifespan=_connected)


@app.get("/send")
async def send() -> str:
    return (await increment.kicker().with_labels(queue_name="taskiq-idle").kiq(1)).task_id


@app.get("/wait")
async def wait() -> None:
    task = await increment.kiq(1)
    assert (await task.wait_result(check_interval=0.01, timeout=30)).return_value == 2
