"""The advice for locks and random numbers holds when a task runs again, and when a process is replaced."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from celery import Celery

from clusterkit.ops.inventory import loader
from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime.contract.cluster_file import ClusterFile
from tests.support.checks.app_findings import subjects
from tests.support.clusters import everypool
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import ENVIRONMENT, ROOT, WAIT_TIMEOUT, LocalCluster, eventually

LIVE = everypool.LIVE
pytestmark = pytest.mark.live_services()
#: What the guide's task needs. Its first run waits to be killed.
FEEDS = """
import pathlib, time
from celery import Celery
from redis import Redis
app, redis = Celery("feeds"), Redis.from_url({url!r})

def load(feed):
    if not pathlib.Path("loading").exists():
        pathlib.Path("loading").touch()
        time.sleep(3600)
    return "imported"
"""
DICE = """
import os, random, numpy.random
from celery import Celery
app = Celery("dice")
shared, own, secure = numpy.random.default_rng(), random.Random(), random.SystemRandom()

@app.task
def roll():
    return os.getpid(), numpy.random.random(), numpy.random.default_rng().normal(), shared.random()
"""


@pytest.fixture
def workers(cluster: LocalCluster, tmp_path: Path) -> Iterator[Workers]:
    with closing(Workers(cluster, "default", tmp_path)) as workers:
        yield workers


@pytest.fixture
def operator(cluster: LocalCluster) -> Iterator[Celery]:
    with operator_app(cluster.model) as app:
        yield app


@pytest.mark.parametrize("pool", [pytest.param("prefork", marks=pytest.mark.gate), "gevent"])
def test_the_guides_lock_stops_another_call_and_lets_the_rerun_through(
    workers: Workers, operator: Celery, pool: str
) -> None:
    guide = (ROOT / "docs/howto/bring-your-own-app.md").read_text()
    (task,) = re.findall(r"```python\n(@app.task\(bind=True\)\ndef import_feed.*?)```", guide, re.DOTALL)
    code = FEEDS.format(url=ClusterFile.load(workers.cluster.model.operator_file).result_url) + task
    (workers.folder / "modules" / "feeds.py").write_text(code)
    options = ENTRY, "--pool", pool, "--concurrency", "2"
    first = workers.launch(*options, CLUSTERKIT_APP="feeds:app")
    interrupted = operator.send_task("feeds.import_feed", [pool], queue="default")
    eventually((workers.folder / "loading").exists, what="the task has the lock")
    other = operator.send_task("feeds.import_feed", [pool], queue="default")
    assert other.get(timeout=WAIT_TIMEOUT) == "another task is importing this feed"
    workers.kill(first)
    second = workers.launch(*options, CLUSTERKIT_APP="feeds:app")
    assert interrupted.get(timeout=WAIT_TIMEOUT) == "imported"
    assert "runs again" not in workers.log(first)
    assert re.search(rf"WARNING.*feeds.import_feed\[{interrupted.id}\] runs again", workers.log(second))


@pytest.mark.gate
def test_a_new_pool_process_repeats_only_the_generators_that_the_check_names(
    workers: Workers, operator: Celery
) -> None:
    modules, python = workers.folder / "modules", workers.cluster.release_bin / "python"
    (modules / "dice.py").write_text(DICE)
    install = ["install", "--quiet", "--python", str(python), "--target", str(modules), "numpy"]
    subprocess.run([sys.executable, "-m", "uv", "pip", *install], check=True)
    workers.launch(ENTRY, "--concurrency", "1", "--max-tasks-per-child", "1", CLUSTERKIT_APP="dice:app")
    rolls = [operator.send_task("dice.roll", queue="default").get(timeout=WAIT_TIMEOUT) for _ in range(3)]
    assert [len(set(values)) for values in zip(*rolls, strict=True)] == [3, 3, 3, 1]
    command = [str(python), "-m", "clusterkit.runtime.release.manifest", "dice:app"]
    manifest = json.loads(subprocess.check_output(command, env=ENVIRONMENT | {"PYTHONPATH": str(modules)}))
    named = subjects("inherited-random-state", loader.load("local", ROOT), manifest)
    assert named == ["dice.own", "dice.shared"]
