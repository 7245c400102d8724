"""Bad and good releases under five tasks per second, on one host and on three.

Every task that the broker has confirmed must have its result in the end.
"""

from __future__ import annotations

import contextlib
import json
import re
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import yaml

from clusterkit.ops.operations import pause
from clusterkit.ops.remote import session
from clusterkit.runtime.contract import counters
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.core.store import node_reports
from tests.support.clusters.load import (
    SOURCE,
    Load,
    bad_version,
    has_started,
    interrupt_release,
    new_version,
    repair,
)
from tests.support.harness import PORT_BASE, WAIT_TIMEOUT, LocalCluster, eventually, new_cluster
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

    cluster: LocalCluster
    source: Path
    slots: int
    #: The lines and replacements that the deployed release has, and later ones must keep.
    lines: tuple[str, ...] = ()
    replaced: dict[str, str] = field(default_factory=dict)

    def write(self, version: str, *more: str, replaced: dict[str, str] | None = None) -> None:
        if isinstance(self.cluster, LabCluster):
            labapp.new_version(self.cluster, version, *self.lines, *more)
        else:
            new_version(self.source, version, *self.lines, *more)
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

    def note(self, text: str) -> None:
        MEASUREMENTS.append(f"{len(self.cluster.model.hosts)} host(s): {text}")


@contextlib.contextmanager
def one_host(folder: Path) -> Iterator[Site]:
    source = Path(shutil.copytree(SOURCE, folder / "source"))
    node = {"name": "cpu", "pool": "prefork", "queues": ["default"], "concurrency": 4}
    settings: dict[str, Any] = {
        "celery_app": "ledger.app:app",
        "queues": {"default": {}},
        "worker_nodes": [node],
    }
    settings |= {"stop_timeout": 3600}  # as on hosts
    cluster = new_cluster(f"canary{PORT_BASE}", folder, app_source=str(source), canary=CANARY, **settings)
    cluster.remove_leftovers()
    try:
        cluster.up()
        yield Site(cluster, source, 4)
    finally:
        cluster.make("cluster-destroy", "YES=1")


@contextlib.contextmanager
def three_hosts(lab: LabCluster) -> Iterator[Site]:
    before = lab.variables.read_text()
    lab.variables.write_text(yaml.safe_dump(yaml.safe_load(before) | {"canary": CANARY}, sort_keys=False))
    yield Site(lab, lab.root / labapp.source(lab), 9)
    lab.variables.write_text(before)
    labapp.new_version(lab, "after-canary")
    # Otherwise a fresh clone lacks the deployed inventory, and is refused.
    lab.make("cluster-up", "ALLOW_MISSING=1", "ALLOW_STOPPED=1")


@pytest.fixture(scope="module", params=["three_hosts", "one_host"])
def site(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    is_local = request.param == "one_host"
    with (
        one_host(tmp_path_factory.mktemp("canary"))
        if is_local
        else three_hosts(request.getfixturevalue("cluster")) as made
    ):
        yield made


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
    (verdict,) = re.findall(r"release \w+ was (?:stopped|interrupted).*", error)
    assert re.search(expected, verdict), error
    failures = "".join(re.findall("failures during the comparison: .*", error)) or "no failures"
    if " failed" in expected:
        assert re.search(r"comparison: .*ledger\.app\.", failures), error
    site.workers()
    repaired = repair(site.cluster, error).strip()
    eventually(
        lambda: not load.without_result(), what="every task has its result", cluster=site.cluster, every=1
    )
    site.note(f"{verdict}; {failures}; {repaired}; all {load.sent} tasks have their result")


@pytest.mark.parametrize(
    ("body", "long", "expected"),
    [
        ("time.sleep(10**6)", 0, "flaky did not finish within"),
        ("time.sleep(1.35)", 0, "flaky took longer than"),
        (
            "if 'flaky' in task.name: work.apply_async((run + ':sent', number, 'soon'), queue='default')",
            0,
            "work failed in .* that the new release sent",
        ),
        ("", 60, "flaky failed in"),
    ],
    ids=[
        "waits for ever",
        "ten times slower",
        "sends a bad argument",
        "fails at once where a run takes 60 s",
    ],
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
    if "sent" in expected:  # no release can run these calls
        assert "those calls may fail again" in error
        cluster.make("failed-drop", "TASK=ledger.app.work", "YES=1")


@pytest.mark.parametrize("site", ["three_hosts"], indirect=True)
def test_release_that_fails_only_after_the_canary_leaves_every_host(site: Site) -> None:
    site.write("far", *bad_version("if '@h1' not in task.request.hostname: raise KeyError('far')"))
    with traffic(site) as load:
        error = site.cluster.make("cluster-release", "ALLOW_STOPPED=1", code=8).stderr
        through = load.sent
        eventually(lambda: has_started(load, through + 20), what="tasks run on", cluster=site.cluster)
    assert_repaired(site, load, error, "stopped on h2, h3: task ledger.app.flaky failed")
    assert "far" not in {execution.version for execution in load.executions() if execution.number > through}


def test_ctrl_c_under_load_withdraws_the_canary(site: Site) -> None:
    before = site.workers()
    site.write("interrupted")
    with traffic(site) as load:
        error = interrupt_release(
            site.cluster, lambda: "interrupted" in {execution.version for execution in load.executions()}
        )
    assert_repaired(site, load, error, "interrupted")
    assert site.workers() == before
    site.cluster.healthy()


@pytest.mark.parametrize("site", ["three_hosts"], indirect=True)
def test_renamed_parameter_is_refused_while_calls_wait(site: Site) -> None:
    cluster, before, app = site.cluster, site.workers(), site.cluster.producer()
    site.write("renamed", replaced={WORK: site.replaced.get(WORK, WORK).replace("seconds", "duration")})
    pause.pause(cluster.model, "default", "a test", print, WAIT_TIMEOUT).raise_if_unconfirmed(cluster.model)
    try:
        calls = [
            app.send_task(
                "ledger.app.work", ["renamed", number], {"seconds": 0}, queue="default", ignore_result=False
            )
            for number in range(6)
        ]
        for command in ("cluster-plan", "cluster-release"):
            refused = cluster.make(command, code=8).stderr
            assert re.search(r"ledger\.app\.work.*seconds", refused), refused
    finally:
        pause.resume(cluster.model, "default", print)
    assert site.workers() == before
    assert "renamed" not in {call.get(timeout=WAIT_TIMEOUT) for call in calls}
    site.note("a renamed parameter is refused by plan and release; all 6 waiting calls have their result")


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
    site.note(
        f"a correct release passed: {CHORDS} of {CHORDS} chords, {sum(deferred.values())} deferrals,"
        f" 0 failures, 0 dead letters; all {load.sent} tasks have their result"
    )
    cluster.healthy()
