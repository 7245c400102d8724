"""64 callers of one process send tasks and wait for them during faults, and a ledger records each call."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from celery import Celery

from clusterkit.runtime import aio, configure
from clusterkit.runtime.configuration import join, set_publish_deadline
from clusterkit.runtime.contract.cluster_file import ClusterFile
from tests.support.clusters import faults, livecluster
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import WAIT_TIMEOUT, eventually, suspended
from tests.support.servers import sharedbroker, storehosts

pytestmark = pytest.mark.alone
LIVE = {"queues": {"default": {}, "cpu": {}, "io": {"max_length": 1}}, "has_delays": False}
#: The queue of each of 32 threads, and of each of 32 coroutines. `io` is full, and `nowhere` does not exist.
QUEUES = [*["default"] * 28, "io", "io", "nowhere", "nowhere"]
#: The errors that only the callers of one queue may get.
OWN_ERRORS = {"the queue is full": "io", "may not send": "nowhere"}
DEADLINE = 3.0


class Ledger:
    """The callers, and what each call has returned or raised."""

    def __init__(self, file: ClusterFile) -> None:
        self.app = join(configure(Celery("ledger", set_as_current=False)), file)
        set_publish_deadline(self.app, DEADLINE)
        #: The queue and the argument of each call that has returned, and the queue and error of the others.
        self.returned: list[tuple[str, str]] = []
        self.raised: list[tuple[str, Exception]] = []
        self._numbers = itertools.count()
        self._is_over = threading.Event()

    @contextlib.contextmanager
    def _call(self, queue: str) -> Iterator[Any]:
        entry = str(next(self._numbers))
        try:
            yield self.app.signature("enter", [entry], queue=queue)
        except Exception as error:  # noqa: BLE001 - judged later
            self.raised.append((queue, error))
        else:
            self.returned.append((queue, entry))

    def _thread(self, queue: str) -> None:
        while not self._is_over.wait(0.3):
            with self._call(queue) as signature:
                signature.delay()

    async def _coroutine(self, queue: str) -> None:
        while not self._is_over.is_set():
            await asyncio.sleep(0.3)
            result = None
            with self._call(queue) as signature:
                result = await aio.send(signature)
            if result and queue == "default":
                assert await aio.wait(result, WAIT_TIMEOUT) == [*signature.args, None]

    async def _coroutines(self) -> None:
        await asyncio.gather(*map(self._coroutine, QUEUES))

    @contextlib.contextmanager
    def calling(self) -> Iterator[None]:
        with ThreadPoolExecutor(len(QUEUES) + 1) as threads:
            callers = [threads.submit(self._thread, queue) for queue in QUEUES]
            callers.append(threads.submit(asyncio.run, self._coroutines()))
            try:
                yield
            finally:
                self._is_over.set()
        for caller in callers:
            caller.result()

    def wait_for(self, calls: list[Any], count: int) -> None:
        """Wait until ``calls`` has ``count`` more calls to the queue `default`."""

        def total() -> int:
            return sum(queue == "default" for queue, _ in calls.copy())

        wanted = total() + count
        eventually(lambda: total() >= wanted, what=f"{count} more calls have ended", every=0.1)

    def undergo(self, fault: contextlib.AbstractContextManager[Any]) -> None:
        """Keep ``fault`` until calls have failed, and then wait until calls succeed again."""
        with fault:
            self.wait_for(self.raised, 28)
        self.wait_for(self.returned, 100)

    def check(self, live: LiveCluster, runs: Path) -> None:
        for text, queue in OWN_ERRORS.items():
            assert {caller for caller, error in self.raised if text in str(error)} == {queue}
        others = {type(error).__name__ for _, error in self.raised if "may not send" not in str(error)}
        assert others == {"PublishTimeoutError"}
        entries = {queue: {entry for own, entry in self.returned if own == queue} for queue in QUEUES}
        assert not entries["nowhere"]
        assert len(entries["io"]) <= live.waiting("io")
        eventually(lambda: entries["default"] <= {*runs.read_text().split()}, what="every task has run")
        repeated = sum(count > 1 for count in Counter(runs.read_text().split()).values())
        print(f"{len(self.returned)} calls returned, {len(self.raised)} raised, {repeated} ran twice")  # noqa: T201


@contextlib.contextmanager
def worker(live: LiveCluster, folder: Path, change: Callable[[ClusterFile], ClusterFile]) -> Iterator[None]:
    with contextlib.closing(Workers(live, "default", folder, "ledgerapp")) as workers:
        workers.file = change(workers.file)
        options = ("--pool", "threads", "--concurrency", "16")
        workers.wait_until_ready(workers.launch(ENTRY, *options, CLUSTERKIT_APP="ledgerapp:app"))
        yield


@pytest.mark.gate
def test_each_of_64_concurrent_calls_has_its_own_outcome(live: LiveCluster, tmp_path: Path) -> None:
    with faults.of(live) as broker, worker(live, tmp_path, lambda file: file):
        file = live.file("producer")
        ledger = Ledger(replace(file, broker_url=broker.tapped(file.broker_url)))
        with ledger.calling():
            eventually(lambda: "full" in str(ledger.raised), what="the queue `io` is full")
            ledger.undergo(broker.lost_connection())
            ledger.undergo(broker.tap.confirms)
        ledger.check(live, tmp_path / "runs")

        relay = ledger.app.send_task("relay", timeout=WAIT_TIMEOUT)
        assert relay.get(WAIT_TIMEOUT) == [["task", relay.id], [["member", relay.id]]]
        assert len(relay.children) == 2


@pytest.mark.long
@pytest.mark.release
def test_no_call_is_lost_or_hangs_while_the_servers_fail(tmp_path: Path) -> None:
    with (
        sharedbroker.private(tmp_path / "broker") as broker,
        livecluster.running(tmp_path, broker, **LIVE) as live,
        storehosts.running(tmp_path / "stores") as stores,
        worker(live, tmp_path, stores.used_by),
    ):
        ledger = Ledger(stores.used_by(live.file("producer")))
        with ledger.calling():
            eventually(lambda: "full" in str(ledger.raised), what="the queue `io` is full")
            ledger.undergo(broker.killed())
            ledger.undergo(suspended(broker.processes()))
            ledger.undergo(live.memory_alarm())
            stores.cut(master := stores.settle(*stores.names))
            assert stores.settle(*set(stores.names) - {master}) != master
            ledger.wait_for(ledger.returned, 200)
        ledger.check(live, tmp_path / "runs")
