"""Bad and good releases under five tasks per second, on three hosts.

Every task that the broker has confirmed must have its result in the end.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import yaml

from clusterkit.ops.remote import session
from clusterkit.runtime.contract import counters
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.core.store import node_reports
from tests.support.clusters.load import (
    Load,
    bad_version,
    has_started,
    repair,
)
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.lab import labapp
from tests.support.lab.labcluster import MEASUREMENTS, LabCluster

pytestmark = pytest.mark.long
CANARY = {"tasks": 100, "seconds": 30}
CHORDS = 20
WORK = "def work(task: celery.Task, run: str, number: int, seconds: float"
#: The first runs on this release each start a chord, which uses a new task and a new keyword.
USES_BOTH = f"""
@app.task(ignore_result=False)
def extra(value):
    return value

def start_chord(run):
    number = app.backend.client.rpush(f"clusterkit:executions:{{run}}:chords", "")
    if number <= {CHORDS}:
        members = [work.s(f"{{run}}:members", number, 0, note="new"), extra.s(number)]
        members = [member.set(queue="default", ignore_result=False) for member in members]
        celery.chord(members, extra.s().set(queue="default")).apply_async(task_id=f"{{run}}-{{number}}")
"""


@dataclass
class Site:
    """A cluster, its app's ``source``, and the number of ``slots`` that consume the queue `default`."""

    cluster: LabCluster
    source: Path
    slots: int
    #: The lines and replacements that the deployed release has, and later ones must keep.
    lines: tuple[str, ...] = ()
    replaced: dict[str, str] = field(default_factory=dict)

    def write(self, version: str, *more: str, replaced: dict[str, str] | None = None) -> None:
        labapp.new_version(self.cluster, version, *self.lines, *more)
        file = self.source / "ledger" / "app.py"
        for old, new in (self.replaced | (replaced or {})).items():
            file.write_text(file.read_text().replace(old, new))

    def workers(self) -> set[int]:
        """Return the process ids of the nodes that consume `default`, once the cluster has no others."""

        def settled() -> set[int]:
            found = [
                service
                for service in self.cluster.status()["services"]
                if service["name"].startswith("worker-cpu")
            ]
            is_settled = len(found) == len(self.cluster.model.group("workers"))
            return {record["pid"] for record in found if is_settled}

        return set(eventually(settled, what="each host has one node", cluster=self.cluster, every=3))


@pytest.fixture(scope="module")
def site(cluster: LabCluster) -> Iterator[Site]:
    before = cluster.variables.read_text()
    cluster.variables.write_text(yaml.safe_dump(yaml.safe_load(before) | {"canary": CANARY}, sort_keys=False))
    yield Site(cluster, cluster.root / labapp.source(cluster), 9)
    cluster.variables.write_text(before)
    labapp.new_version(cluster, "after-canary")
    # Otherwise a fresh clone lacks the deployed inventory, and is refused.
    cluster.make("cluster-up", "ALLOW_MISSING=1", "ALLOW_STOPPED=1")


@contextlib.contextmanager
def traffic(site: Site, long: tuple[float, ...] = ()) -> Iterator[Load]:
    """Send tasks of 0.15 s during the block, behind one task for each duration in ``long``."""
    load = Load(site.cluster, rate=5, checked=True)
    load.seconds = 0.15
    for seconds in long:
        load.send(seconds, "ledger.app.flaky")
    with load:
        eventually(lambda: has_started(load, site.slots), what="tasks run", cluster=site.cluster)
        yield load


def assert_repaired(site: Site, load: Load, error: str, expected: str) -> None:
    (verdict,) = re.findall(r"release \w+ was stopped.*", error)
    assert re.search(expected, verdict), error
    failures = "".join(re.findall("failures during the comparison: .*", error)) or "no failures"
    if " failed" in expected:
        assert re.search(r"comparison: .*ledger\.app\.", failures), error
    site.workers()
    repaired = repair(site.cluster, error).strip()
    eventually(
        lambda: not load.without_result(), what="every task has its result", cluster=site.cluster, every=1
    )
    MEASUREMENTS.append(f"{verdict}; {failures}; {repaired}; all {load.sent} tasks have their result")


@pytest.mark.parametrize(
    ("body", "long", "expected"),
    [("time.sleep(1.35)", 0, "flaky took longer than"), ("", 60, "flaky failed in")],
    ids=["ten times slower", "fails at once where a run takes 60 s"],
)
def test_bad_release_is_stopped_and_repaired(site: Site, body: str, long: float, expected: str) -> None:
    cluster, before = site.cluster, site.workers()
    if body:
        site.write("bad", *bad_version(body))
    else:
        site.write(
            "bad",
            replaced={"    time.sleep(seconds)\n    if": "    raise KeyError('no such column')\n    if"},
        )
    with traffic(site, (long,) * (2 * site.slots if long else 0)) as load:
        error = cluster.make("cluster-release", code=8).stderr
    assert_repaired(site, load, error, f"stopped on the canary .*: task ledger.app.{expected}")
    assert site.workers() == before
    assert "was stopped by the canary check" in cluster.make("cluster-up", code=8).stderr


def test_release_that_fails_only_after_the_canary_leaves_every_host(site: Site) -> None:
    site.write("far", *bad_version("if '@h1' not in task.request.hostname: raise KeyError('far')"))
    with traffic(site) as load:
        error = site.cluster.make("cluster-release", "ALLOW_STOPPED=1", code=8).stderr
        through = load.sent
        eventually(lambda: has_started(load, through + 20), what="tasks run on", cluster=site.cluster)
    assert_repaired(site, load, error, "stopped on h2, h3: task ledger.app.flaky failed")
    assert "far" not in {execution.version for execution in load.executions() if execution.number > through}


def test_correct_release_with_a_new_task_and_keyword_fails_nothing(site: Site) -> None:
    cluster = site.cluster
    site.lines, site.replaced = (USES_BOTH,), {WORK: f"{WORK}, note: str = ''"}
    site.write("correct", *bad_version("if task.name.endswith('flaky'): start_chord(run)"))
    before, deferred = [cluster.waiting(queue) for queue in (FAILED, DEAD_LETTERS)], dict[str, int]()
    with traffic(site) as load, ThreadPoolExecutor(1) as pool, session.store(cluster.model) as store:
        releasing = pool.submit(cluster.make, "cluster-release", "ALLOW_STOPPED=1", "JSON=1")
        while wait([releasing], timeout=counters.INTERVAL / 2).not_done:
            for node, report in node_reports.read(store).items():
                deferred[node] = sum(task.incompatible for task in report.tasks.values())
    done, app = releasing.result(), cluster.producer()
    for number in range(1, CHORDS + 1):
        assert app.AsyncResult(f"{load.run}-{number}").get(timeout=WAIT_TIMEOUT) == ["correct", number]
    eventually(lambda: not load.without_result(), what="every task has its result", cluster=cluster, every=1)
    assert [cluster.waiting(queue) for queue in (FAILED, DEAD_LETTERS)] == before
    assert any(deferred.values()), "old nodes got some of the new calls"
    assert json.loads(done.stdout)["verdict"] == "passed", done.stderr
    assert json.loads(done.stdout)["failures"] == []
    MEASUREMENTS.append(
        f"a correct release passed: {CHORDS} of {CHORDS} chords, {sum(deferred.values())} deferrals,"
        f" 0 failures, 0 dead letters; all {load.sent} tasks have their result"
    )
    cluster.healthy()
