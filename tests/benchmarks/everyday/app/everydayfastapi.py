"""The FastAPI endpoints of the benchmark `web`. Each sends one task, and no node takes the queue `idle`."""

import importlib
import os
from typing import Any

from everydayapp import app as celery
from everydayapp import increment
from fastapi import FastAPI

aio: Any = None
if "CLUSTERKIT_CONFIG" in os.environ:
    importlib.import_module("clusterkit.runtime").configure(celery)
    aio = importlib.import_module("clusterkit.runtime.aio")
app = FastAPI()


@app.get("/threads")
def threads() -> str:
    return increment.apply_async([1], queue="idle").id


@app.get("/countdown")
def countdown() -> str:
    return increment.apply_async([1], queue="idle", countdown=3_600).id


@app.get("/send")
async def send() -> str:
    if aio:
        return (await aio.send(increment.s(1), queue="idle")).id
    return increment.apply_async([1], queue="idle").id


if aio:

    @app.get("/wait")
    async def wait() -> None:
        assert await aio.wait(await aio.send(increment.s(1)), timeout=30) == 2

else:

    @app.get("/wait")
    def wait() -> None:
        assert increment.delay(1).get(timeout=30) == 2
