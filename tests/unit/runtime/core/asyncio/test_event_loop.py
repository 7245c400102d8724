"""The stack of a coroutine on the shared event loop."""

from __future__ import annotations

import asyncio
import threading

from clusterkit.runtime.core.asyncio import event_loop
from tests.support.harness import WAIT_TIMEOUT


def test_a_stack_omits_another_run_with_the_same_name_and_id() -> None:
    blocks, release = threading.Event(), threading.Event()

    async def waiting() -> None:
        while not release.is_set():  # noqa: ASYNC110 - another thread releases it
            await asyncio.sleep(0.01)

    async def child() -> None:
        blocks.set()
        release.wait(WAIT_TIMEOUT)

    async def parent() -> None:
        await asyncio.gather(child())

    name, task_id = "add", "same"
    runs = [event_loop.Waiter(function(), f"{name}[{task_id}]") for function in (waiting, parent)]
    for run in runs:
        run.start()
    try:
        assert blocks.wait(WAIT_TIMEOUT)
        own = [[name for file, _, name in run.stack() if file == __file__] for run in runs]
    finally:
        release.set()
    assert all(run.wait(WAIT_TIMEOUT) for run in runs)
    assert own == [["waiting"], ["parent", "child"]]
