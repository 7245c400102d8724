"""An open Overview during an overload, a stuck queue, a killed node and a burst of failures.

`TEST_SEED` selects their order and sizes. `TEST_IDLE_SECONDS=3600` makes the idle period an hour.
"""

# ruff: noqa: S311 - a seeded load

from __future__ import annotations

import os
import random
import re
import time
from collections.abc import Callable, Iterator

import psutil
import pytest
from celery import Celery
from playwright.sync_api import Page

from clusterkit.ops.config import urls
from clusterkit.ops.remote import session
from clusterkit.ops.state.credentials import secrets
from tests.support.clients import browser
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import WAIT_TIMEOUT, kill
from tests.support.lab.labcluster import MEASUREMENTS

SERVICES = ("worker-default", "worker-cpu", "worker-io", "scheduler", "flower")
pytestmark = [pytest.mark.live_services(*SERVICES), pytest.mark.long]
SEED = int(os.environ.get("TEST_SEED", "1"))
GREEN, SLEEP = "No problems found", "tasks.probes.sleep"


class Run:
    """Sends tasks, and reads the verdict of a page that is never reloaded."""

    def __init__(self, cluster: LiveCluster, app: Celery, page: Page) -> None:
        self.cluster, self.app, self.page = cluster, app, page
        self.control = session.operator_app(cluster.model).control
        self.random = random.Random(SEED)
        self.scene = ""

    def send(self, number: int, task: str, *args: object, queue: str) -> list[str]:
        return [self.app.send_task(task, args, queue=queue).id for _ in range(number)]

    def verdict(self) -> str:
        return " ".join(self.page.locator("#contents > .alert").all_inner_texts())

    def wait_for(self, pattern: str, what: str, each_second: Callable[[], object] = lambda: None) -> None:
        started = time.monotonic()
        for second in range(1, int(WAIT_TIMEOUT)):
            each_second()
            if re.search(pattern, verdict := self.verdict()):
                MEASUREMENTS.append(
                    f"{self.scene}: {what} after {time.monotonic() - started:.0f} s: {verdict}"
                )
                return
            time.sleep(max(started + second - time.monotonic(), 0))
        pytest.fail(f"{self.scene}: not {what}: {self.verdict()}")

    def stays_green(self, is_over: Callable[[], bool]) -> None:
        started = time.monotonic()
        while not is_over():
            assert GREEN in self.verdict(), f"{self.scene}, after {time.monotonic() - started:.0f} s"
            assert self.page.locator("#stale").is_hidden()
            time.sleep(1)
        MEASUREMENTS.append(f"{self.scene}: green throughout {time.monotonic() - started:.0f} s")


@pytest.fixture(scope="module")
def run(cluster: LiveCluster, app: Celery) -> Iterator[Run]:
    with browser.opened(
        urls.flower(cluster.model), "admin", secrets.of(cluster.model).flower["admin"]
    ) as page:
        page.goto("/?queue=cpu")
        made = Run(cluster, app, page)
        made.wait_for(GREEN, "green")
        yield made


def idle(run: Run) -> None:
    ends = time.monotonic() + int(os.environ.get("TEST_IDLE_SECONDS", "20"))
    run.stays_green(lambda: time.monotonic() > ends)


def burst(run: Run) -> None:
    *_, last = run.send(run.random.randint(190, 205), SLEEP, 0.5, queue="default")  # about 50 s in two slots
    run.stays_green(run.app.AsyncResult(last).ready)


def overload(run: Run) -> None:
    def send() -> None:
        run.send(3, "tasks.probes.allocate", 1, 1, queue="default")
        run.send(run.random.randint(2, 4), SLEEP, 0.02, queue="default")

    run.wait_for("Queue default is falling behind.* run tasks.probes.allocate", "named", send)
    browser.check_layout(run.page, "overview-overload")
    run.wait_for(GREEN, "green")


def stuck(run: Run) -> None:
    blocking = run.send(4, SLEEP, 420, queue="io")
    run.wait_for(f"Queue io .* run {SLEEP}", "named", lambda: run.send(1, "tasks.probes.echo", queue="io"))
    run.control.revoke(blocking, terminate=True)
    run.wait_for(GREEN, "green")


def killed(run: Run) -> None:
    blocking = run.send(2, SLEEP, 420, queue="io")
    run.page.get_by_role("table", name="Queues now").get_by_role("row").filter(has_text="io").filter(
        has_text=f"{SLEEP} × 2"  # noqa: RUF001
    ).wait_for()
    node = psutil.Process(run.cluster.pid_of("worker-io"))
    kill([node, *node.children(recursive=True)])
    with run.cluster.without("worker-io"):
        run.wait_for(f"(?s)io@localhost.*{SLEEP}", "named")
        run.control.revoke(blocking)
    run.wait_for(GREEN, "green")
    assert "io@localhost" in str(run.page.get_by_label("What happened").text_content())


def failures(run: Run) -> None:
    run.wait_for(
        "Task tasks.probes.fail is failing", "named", lambda: run.send(3, "tasks.probes.fail", queue="cpu")
    )
    run.wait_for(GREEN, "green")


@pytest.mark.parametrize(
    "scene", [idle, burst, *random.Random(SEED).sample([overload, stuck, killed, failures], 4)]
)
def test_the_overview_names_each_incident_and_nothing_else(run: Run, scene: Callable[[Run], None]) -> None:
    run.scene = scene.__name__
    scene(run)
