"""One random workload gives the same runs, states and callbacks with `def` and with `async def` tasks.

The reference is `def` on prefork, the only pool that enforces both time limits for plain functions.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import random
import uuid
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from celery import Celery, Signature, chain, chord, group
from celery.signals import before_task_publish

from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import LocalCluster, eventually

pytestmark = pytest.mark.live_services()
QUEUE = "cpu"
#: The actions of `twinapp`. With `gather` and `group`, several children of an async task take the action.
QUICK = [
    *("return", "raise", "ignore", "replace", "retry", "autoretry"),
    *("gather retry", "gather autoretry", "group retry", "group autoretry"),
]
SOFT_LIMITS = ["soft limit", "soft limit, return", "soft limit, retry"]
#: Seconds of a time limit. Only a task that waits forever gets one.
LIMIT = 3
#: The seed of the short workload.
SHORT = 1
POOLS = {
    "prefork": ("--pool", "prefork", "--concurrency", "3"),
    "asyncio": ("--pool", "custom", "--concurrency", "20"),
    "threads": ("--pool", "threads", "--concurrency", "5"),
}


class Workload:
    """Random canvases of the tasks `KIND.*`. Task ids differ between workloads only in their ``prefix``."""

    def __init__(self, app: Celery, kind: str, seed: int) -> None:
        self.app, self.kind, self.random = app, kind, random.Random(seed)  # noqa: S311
        self.prefix = f"{uuid.uuid4()}-"
        self.ids: list[str] = []
        # Every action occurs early, and half of the steps simply return, so that canvases get far.
        actions = self.random.sample(QUICK, len(QUICK)) + SOFT_LIMITS
        self.actions = itertools.chain(actions, iter(lambda: self.random.choice(QUICK), None))

    def signature(self, name: str, *args: Any, **kwargs: Any) -> Signature:
        name = name if name.startswith("celery.") else f"{self.kind}.{name}"
        return self.app.signature(name, args, kwargs, queue=QUEUE)

    def tracked(self, signature: Signature) -> Signature:
        """Give ``signature`` an id and random callbacks."""
        self.ids.append(f"{self.prefix}{len(self.ids)}")
        signature.set(task_id=self.ids[-1])
        for link, name in [("link", "callback"), ("link_error", "callback"), ("link_error", "errback")]:
            if self.random.random() < 0.5:
                getattr(signature, link)(self.signature(name))
        return signature

    def step(self, action: str = "") -> Signature:
        action = action or (next(self.actions) if self.random.random() < 0.5 else "return")
        # A third retry exceeds `max_retries`.
        times = self.random.randint(1, 3) if action in QUICK else 1
        name = self.random.choice(["step", "exclusive_step", "rated_step"]) if action in QUICK else "step"
        step = self.signature(name, plan={"action": action, "times": times})
        if action not in QUICK:
            step.set(**{"soft_time_limit" if action in SOFT_LIMITS else "time_limit": LIMIT})
        return self.tracked(step)

    def mapping(self) -> Signature:
        """Return a `map` or `starmap`. It fails at the item 0."""
        name, numbers = self.random.choice(["celery.map", "celery.starmap"]), self.random.sample(range(9), 3)
        items = numbers if name == "celery.map" else [[number, 100] for number in numbers]
        return self.tracked(self.signature(name, task=self.signature("item"), it=items).set(immutable=True))

    def part(self) -> Signature:
        return self.mapping() if self.random.random() < 0.15 else self.step()

    def chain(self) -> Signature:
        return chain([self.part() for _ in range(self.random.randint(2, 3))], app=self.app)

    def group(self) -> Signature:
        makers = self.random.choices([self.part, self.chain], [3, 1], k=self.random.randint(2, 3))
        return group([make() for make in makers], app=self.app)

    def chord(self) -> Signature:
        return chord(self.group(), self.step(), app=self.app)

    def chain_with_chord(self) -> Signature:
        return chain(self.step(), self.chord(), app=self.app)

    def canvases(self, count: int, *, hard_limits: int) -> list[Signature]:
        makers = itertools.cycle([self.part, self.chain, self.group, self.chord, self.chain_with_chord])
        # No hard limit in a chord: whether it sees the later success depends on its other tasks' timing.
        alone = [self.step(action) for action in SOFT_LIMITS + ["hard limit"] * hard_limits]
        return [*alone, *(make() for make in itertools.islice(makers, count))]


def observe(workers: Workers, workload: Workload, canvases: list[Signature]) -> Counter[str]:
    """Run ``canvases`` until no message is left. Return what the tasks recorded, and their final states."""
    runs, sent = workers.folder / "runs", []
    runs.write_text("")

    def note(headers: dict[str, Any], **_: Any) -> None:
        sent.append(headers["id"])

    before_task_publish.connect(note)
    try:
        for canvas in canvases:
            canvas.apply_async()
    finally:
        before_task_publish.disconnect(note)

    def records() -> list[list[Any]]:
        return [json.loads(line) for line in runs.read_text().split("\n")[:-1]]

    def is_idle() -> bool:  # a task publishes its messages before it finishes
        found = records()
        published = Counter(sent + [record[1] for record in found if record[0] == "published"])
        return published <= Counter(record[1] for record in found if record[0] == "finished")

    eventually(is_idle, what="every published task has finished", every=0.5)
    found = [record for record in records() if record[0] not in {"published", "finished"}]
    for task_id in workload.ids:
        meta = workload.app.backend.get_task_meta(task_id)
        result = type(meta["result"]).__name__ if isinstance(meta["result"], Exception) else meta["result"]
        found.append(["state", task_id, meta["status"], result])
    return Counter(json.dumps(record).replace(workload.prefix, "#") for record in found)


@pytest.mark.gate
@pytest.mark.parametrize("seed", [SHORT, pytest.param(2, marks=pytest.mark.long)])
def test_def_and_async_def_give_the_same_runs_states_and_callbacks(
    cluster: LocalCluster, app: Celery, tmp_path: Path, seed: int
) -> None:
    count, hard_limits, pools = (25, 0, ["prefork", "asyncio"]) if seed == SHORT else (50, 3, [*POOLS])
    observed = {}
    for pool in pools:
        (tmp_path / pool).mkdir()
        with contextlib.closing(Workers(cluster, QUEUE, tmp_path / pool, "twinapp")) as workers:
            name = workers.launch(
                ENTRY,
                *POOLS[pool],
                CLUSTERKIT_APP="twinapp:app",
                CELERY_CUSTOM_WORKER_POOL="clusterkit.runtime.worker.execute.asyncio_pool:TaskPool",
            )
            workers.wait_until_ready(name)
            for kind in ["def", "async"] if pool == "prefork" else ["async"]:
                workload = Workload(app, kind, seed)
                observed[kind, pool] = observe(
                    workers, workload, workload.canvases(count, hard_limits=hard_limits)
                )
            workers.stop(name)  # a killed worker's last task would keep its `concurrency_limit` slot
            workers.join(name)

    expected = observed.pop(("def", "prefork"))
    covered = ["item", "errback", "callback", "on_retry", "SUCCESS", "SoftTimeLimitExceeded", "ChordError"]
    assert [word for word in covered if f'"{word}"' not in "".join(expected)] == []
    for (_, pool), found in observed.items():
        assert {"missing": expected - found, "extra": found - expected} == {"missing": {}, "extra": {}}, pool
