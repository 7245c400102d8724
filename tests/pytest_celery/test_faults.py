"""Restarting or killing a worker container loses no task."""

from __future__ import annotations

import pytest
from celery import Celery, chord, group
from celery.result import GroupResult
from pytest_celery import CeleryTestSetup

from tests.support.harness import WAIT_TIMEOUT, eventually


def numbered(app: Celery, count: int, seconds: float) -> GroupResult:
    tasks = (app.signature("tasks.probes.sleep", [seconds + n / 1000], queue="io") for n in range(count))
    result: GroupResult = group(tasks).apply_async()
    return result


@pytest.mark.long
def test_restarted_node_shuts_down_warmly_and_completes_all_tasks(celery_setup: CeleryTestSetup) -> None:
    sent = numbered(celery_setup.app, 12, seconds=0.5)
    sent.results[0].get(timeout=WAIT_TIMEOUT)
    celery_setup.worker.restart()
    assert sent.get(timeout=WAIT_TIMEOUT) == [0.5 + n / 1000 for n in range(12)]
    assert "worker: Warm shutdown" in celery_setup.worker.logs()


@pytest.mark.parametrize("clusterkit_pool", ["gevent"])
@pytest.mark.parametrize("clusterkit_nodes", [2])
def test_second_node_finishes_the_chord_of_a_killed_node(
    clusterkit_pool: str, clusterkit_nodes: int, celery_setup: CeleryTestSetup, clusterkit_operator: Celery
) -> None:
    app, (first, second) = celery_setup.app, celery_setup.worker_cluster
    node = f"{first.worker_name}@worker"
    inspector = clusterkit_operator.control.inspect(destination=[node], timeout=WAIT_TIMEOUT, limit=1)
    assert clusterkit_pool in inspector.stats()[node]["pool"]["implementation"]

    # The second node is paused, so that the first one has work when it is killed.
    second.container._container.pause()
    durations = [3 + number / 1000 for number in range(8)]
    members = [app.signature("tasks.probes.sleep", [seconds], queue="io") for seconds in durations]
    result = chord(members, app=app)(app.signature("tasks.probes.echo", queue="default"))
    eventually(lambda: inspector.active()[node], what="the first node runs a member of the chord")
    first.kill()
    second.container._container.unpause()
    assert result.get(timeout=WAIT_TIMEOUT) == durations
    assert second.container.status == "running"
