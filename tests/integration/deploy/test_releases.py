"""Releases under load lose and repeat no task, and a broken release never replaces the running one."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import uuid
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import pytest

from clusterkit.ops.remote.session import administrator
from clusterkit.runtime.contract.failure_record import FAILED
from tests.support.clusters.load import (
    SHOW_PROCESS,
    SOURCE,
    Load,
    bad_version,
    follow,
    has_started,
    interrupt_release,
    new_version,
    repair,
)
from tests.support.commands.maketargets import MAKE
from tests.support.harness import ENVIRONMENT, ROOT, WAIT_TIMEOUT, LocalCluster, eventually
from tests.support.lab.labcluster import MEASUREMENTS
from tests.support.servers.ports import free_ports

pytestmark = pytest.mark.redeploys()
APP: dict[str, Any] = {
    "celery_app": "ledger.app:app",
    "queues": {"default": {}},
    "worker_nodes": [{"name": "work", "pool": "prefork", "queues": ["default"], "concurrency": 4}],
    "canary": {"tasks": 30},
}
#: Duration of the long task in seconds: longer than the handover to a new release.
LONG = 20
#: Crashes after the supervisor counts the service as started. A fourth start hangs, and so shows no crash.
LATE_CRASH = """
import pathlib, sys

if {program!r} in sys.argv:
    with pathlib.Path({starts!r}).open("a") as starts:
        starts.write("x")
        count = starts.tell()
    time.sleep(8 if count <= 3 else 3600)
    raise RuntimeError("no licence")
"""


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The source of the app that the cluster runs."""
    folder = Path(shutil.copytree(SOURCE, tmp_path_factory.mktemp("ledger") / "source"))
    new_version(folder, "one")
    return folder


@pytest.fixture(scope="module")
def cluster(shared: LocalCluster, source: Path) -> Iterator[LocalCluster]:
    shared.ensure_deployed(app_source=str(source), **APP)
    yield shared
    (shared.home / "releases.json").unlink()  # otherwise the next `up` would keep the rolled-back release
    shared.deployed = ""


def wait_for_processes(cluster: LocalCluster, before: dict[str, int]) -> None:
    """Wait until only the processes in `before` run. A failed new node may take `stop_timeout` to exit."""
    eventually(lambda: cluster.running() == before, what=f"only {before} run", cluster=cluster, every=1)


def wait_for_old_node(cluster: LocalCluster) -> None:
    eventually(
        lambda: sum(name.startswith("worker-") for name in cluster.running()) == 1,
        what="the old node exits",
        cluster=cluster,
        every=1,
    )


def release(cluster: LocalCluster, *variables: str) -> dict[str, Any]:
    rolled: dict[str, Any] = json.loads(cluster.make("cluster-release", "JSON=1", *variables).stdout)
    return rolled


def current(cluster: LocalCluster) -> dict[str, Any]:
    listed = json.loads(cluster.make("cluster-releases", "JSON=1").stdout)
    return next(release for release in listed if release["current"])


def environment(cluster: LocalCluster, release_id: str) -> Path:
    return (cluster.home / "releases" / release_id / "dependencies").resolve(strict=True)


def monitoring(cluster: LocalCluster) -> tuple[int, int]:
    """Return the process ids of Flower and the metrics exporter."""
    running = cluster.running()
    return running["flower"], running["metrics"]


@pytest.mark.gate
def test_a_release_under_load_loses_no_task_and_runs_none_twice(cluster: LocalCluster, source: Path) -> None:
    new_version(source, "two")
    before = monitoring(cluster)
    with Load(cluster, long=(LONG,)) as load:
        eventually(lambda: has_started(load, 20), what="tasks run", cluster=cluster)
        rolled = release(cluster)
        after = load.sent
        eventually(lambda: has_started(load, after + 20), what="tasks run on", cluster=cluster)
    eventually(load.done, what=f"all end, but {load.lost()}", cluster=cluster)
    assert (load.lost(), load.twice()) == ([], [])
    executions = load.executions()
    assert {execution.version for execution in executions if execution.number > after} == {"two"}
    assert next(e for e in executions if (e.number, e.what) == (0, "end")).version == "one"
    assert current(cluster)["entry"]["id"] == rolled["release"] != rolled["before"]
    assert (rolled["verdict"], rolled["missing_evidence"]) == ("passed", "")
    cluster.healthy()
    assert environment(cluster, rolled["release"]) == environment(cluster, rolled["before"])
    assert monitoring(cluster) == before, "a release that changes only code does not restart Flower"
    wait_for_old_node(cluster)


@pytest.mark.long
def test_pending_retry_survives_a_broker_restart(cluster: LocalCluster, source: Path) -> None:
    load = Load(cluster)
    load.send(10, task="ledger.app.again")
    eventually(lambda: has_started(load, 1), what="the task starts", cluster=cluster)
    cluster.make("cluster-restart", "SERVICE=rabbitmq")
    eventually(load.done, what="it is tried again", cluster=cluster)
    assert (load.count("start"), load.count("end")) == ({0: 2}, {0: 1})


@pytest.mark.gate
@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (("import no_such_module",), "no_such_module"),
        pytest.param(
            ('app.tasks.unregister("ledger.app.spare")',),
            "ledger.app.spare: the task is missing",
            marks=pytest.mark.long,
        ),
        pytest.param(
            ('app.tasks["ledger.app.spare"].queue = "gone"',),
            "ledger.app.spare: queue gone",
            marks=pytest.mark.long,
        ),
        # Exits late enough that the supervisor already counts the service as started.
        (
            ("import sys", 'if "worker" in sys.argv: time.sleep(6); raise RuntimeError("no licence")'),
            "exited during start-up\nworker-work(.[a-z])?: exit status 2",
        ),
        pytest.param(
            ("import os, sys", 'if "worker" in sys.argv: os._exit(42)'),
            "exit status 42",
            marks=pytest.mark.long,
        ),
    ],
    ids=[
        "cannot be imported",
        "lacks a task",
        "has a task without a queue",
        "has workers that end",
        "exits silently",
    ],
)
def test_broken_release_is_refused_and_the_old_one_keeps_running(
    cluster: LocalCluster, source: Path, lines: tuple[str, ...], expected: str
) -> None:
    before, deployed = cluster.running(), current(cluster)["entry"]["id"]
    new_version(source, "broken", *lines)
    refused = cluster.make("cluster-release", code=8)
    assert re.search(expected, refused.stderr), refused.stderr
    tracebacks = refused.stderr.count("Traceback (most recent call last):")
    assert tracebacks == any(word in lines[-1] for word in ("import", "raise")), "whole, and once"
    assert "succeeded in" not in refused.stderr, "that is the old node's"
    wait_for_processes(cluster, before)
    assert current(cluster)["entry"]["id"] == deployed


def test_a_release_deploys_the_logins_and_names_the_changes(cluster: LocalCluster, source: Path) -> None:
    def shown() -> dict[str, Any]:
        flower: dict[str, Any] = json.loads(cluster.make("flower", "PASSWORDS=1", "JSON=1").stdout)
        return flower

    def audit_status(user: str, password: str) -> int:
        url = f"{before['url']}audit"
        return httpx.get(url, auth=(user, password), timeout=WAIT_TIMEOUT, trust_env=False).status_code

    new_version(source, "logins")  # an earlier test may have left a broken version
    settings, before = {**APP, "app_source": str(source)}, shown()
    admin, viewer = (before["passwords"][user] for user in ("admin", "viewer"))
    cluster.settings(**settings, logins={"admin": "viewer", "ann": "administrator"})
    try:
        assert shown()["pending_logins"] == {"admin": "administrator", "viewer": "viewer", "ann": ""}
        assert "still admits admin (administrator), viewer (viewer)" in cluster.make("flower").stderr
        assert (audit_status("admin", admin), audit_status("viewer", viewer)) == (200, 403)
        notes = cluster.make("cluster-release").stderr
        assert "logins: admin is now viewer, viewer was removed, ann is now administrator" in notes
        assert shown()["pending_logins"] == {}
        assert (audit_status("admin", admin), audit_status("viewer", viewer)) == (403, 401)
    finally:
        cluster.settings(**settings)
        cluster.make("cluster-up")
    assert audit_status("viewer", viewer) == 401, "a login that is added again has a new password"


def running_version(cluster: LocalCluster) -> str:
    return str(cluster.producer().send_task("ledger.app.spare").get(timeout=WAIT_TIMEOUT))


@pytest.fixture
def settings(cluster: LocalCluster, source: Path) -> Iterator[dict[str, Any]]:
    """The running cluster's settings, with the source reset to its release. Restored after the test."""
    new_version(source, running_version(cluster))
    settings = {**APP, "app_source": str(source)}
    yield settings
    cluster.settings(**settings)


#: Limits that a test does not reach, so that a slow machine cannot end the comparison early.
PATIENT = {"tasks": 100_000, "seconds": int(WAIT_TIMEOUT)}


@pytest.mark.gate
def test_release_whose_task_fails_is_stopped_and_the_printed_command_repairs_it(
    cluster: LocalCluster, source: Path, settings: dict[str, Any]
) -> None:
    before, deployed = cluster.running(), current(cluster)["entry"]["id"]
    body = (
        "chance = random.random()",
        "if chance < 0.05: os._exit(1)",
        "if chance < 0.1: raise task.retry(countdown=0, max_retries=100)",
        "raise Reject(requeue=False) if chance < 0.25 else KeyError('no such column')",
    )
    new_version(source, "bad", *bad_version(*body))
    cluster.settings(**settings | {"canary": PATIENT})
    with Load(cluster, checked=True) as load:
        eventually(lambda: has_started(load, 20), what="tasks run", cluster=cluster)
        error = cluster.make("cluster-release", code=8).stderr
    rates = r"failed in \d+ of \d+ runs \(\d+%\) on the new release, and in 0 of \d+ runs \(0%\) on the old"
    stopped = re.search(rf"release (\w+) was stopped on the canary \S+: task ledger.app.flaky {rates}", error)
    assert stopped, error
    assert re.search(r"comparison: [1-9].* on the new release, 0 on the old release", error), error
    assert error.count("Traceback (most recent call last):") == 1, error
    wait_for_processes(cluster, before)
    assert load.without_result()
    repair(cluster, error)
    eventually(lambda: not load.without_result(), what="every task has its result", cluster=cluster)
    newest, *others = json.loads(cluster.make("cluster-releases", "JSON=1").stdout)
    assert (newest["entry"]["id"], newest["entry"]["failed"], newest["hosts"]) == (stopped[1], True, [])
    assert [other["entry"]["id"] for other in others if other["current"]] == [deployed]
    assert (
        f"nothing was changed: release {stopped[1]} was stopped" in cluster.make("cluster-up", code=8).stderr
    )

    new_version(source, "bad", *bad_version(*body), "# an unrelated change")
    cluster.settings(**settings | {"canary": {"seconds": 10}})
    refused = cluster.make("cluster-release", code=8).stderr
    assert f"release {stopped[1]} was stopped for task ledger.app.flaky, and only 0 of" in refused
    assert "--allow-stopped" in refused
    wait_for_processes(cluster, before)
    new_version(source, "fixed")
    last_line = cluster.make("cluster-up", "ALLOW_STOPPED=1").stdout.splitlines()[-1]
    assert f"released with not enough evidence: release {stopped[1]} was stopped" in last_line
    wait_for_old_node(cluster)


@contextlib.contextmanager
def broker_setting(cluster: LocalCluster, kind: str, name: str, body: dict[str, Any]) -> Iterator[None]:
    api = administrator(cluster.model)
    api.request("PUT", f"{api.scoped(kind)}/{name}", body)
    try:
        yield
    finally:
        api.request("DELETE", f"{api.scoped(kind)}/{name}")


EXPIRY = "operator-policies", "expiry", {"pattern": "^default$", "definition": {"message-ttl": 86_400_000}}


@pytest.mark.gate
@pytest.mark.parametrize("setting", ["message-ttl", "max-connections"])
@pytest.mark.usefixtures("settings")
def test_refuses_a_release_on_unsafe_servers(cluster: LocalCluster, source: Path, setting: str) -> None:
    before = cluster.running()
    new_version(source, "refused")
    # The new node and the command need 16 connections, so the limit would do if none were in use.
    unsafe = EXPIRY if setting == "message-ttl" else ("vhost-limits", setting, {"value": 17})
    with broker_setting(cluster, *unsafe):
        assert f"`{setting}`" in cluster.make("cluster-release", code=4).stderr
    assert cluster.running() == before


def release_while_a_task_fails(
    cluster: LocalCluster, settings: dict[str, Any], tmp_path: Path, during: str, *, code: int
) -> subprocess.CompletedProcess[str]:
    """Fail a task in a release's hook ``during``, which then exits with ``code``, as the release must."""
    started, ended, kept = tmp_path / "started", tmp_path / "ended", cluster.waiting(FAILED)
    hook = f"touch {started}; until test -e {ended}; do sleep 0.2; done; exit {code}"
    cluster.settings(**settings, hooks={during: [hook]})
    with ThreadPoolExecutor(1) as pool:
        releasing = pool.submit(cluster.make, "cluster-release", code=code)
        try:
            eventually(lambda: started.exists() or releasing.done(), what="the hook runs")
            cluster.producer().send_task("ledger.app.work", ["meanwhile", 0, "soon"])
            eventually(lambda: cluster.waiting(FAILED) > kept, what="the task fails")
        finally:
            ended.touch()
    return releasing.result()


def test_successful_release_warns_of_a_task_that_failed_meanwhile(
    cluster: LocalCluster, source: Path, settings: dict[str, Any], tmp_path: Path
) -> None:
    new_version(source, "migrated")
    output = release_while_a_task_fails(cluster, settings, tmp_path, "before_release", code=0).stdout
    assert "warning   failed tasks meanwhile: 1 (ledger.app.work: 1)" in output
    assert "run clusterkit failed retry --since" in output
    of_release = f"RELEASE={current(cluster)['entry']['id']}"
    assert json.loads(cluster.make("failed-retry", of_release, "JSON=1").stdout)["retried"] == 1
    eventually(
        lambda: "ledger.app.work" in cluster.make("failed-list", of_release, "JSON=1").stdout,
        what="it fails again",
    )
    cluster.make("failed-drop", "TASK=ledger.app.work", "YES=1")
    wait_for_old_node(cluster)


def test_failed_release_says_how_far_it_got_and_what_failed_meanwhile(
    cluster: LocalCluster, settings: dict[str, Any], tmp_path: Path
) -> None:
    error = release_while_a_task_fails(cluster, settings, tmp_path, "after_release", code=8).stderr
    cluster.make("failed-drop", "TASK=ledger.app.work", "YES=1")
    assert "is deployed on 1 of 1 worker hosts: localhost" in error
    assert "failed tasks meanwhile: 1 (ledger.app.work: 1); see clusterkit failed list --since" in error
    assert "dead letters meanwhile: 0" in error
    wait_for_old_node(cluster)


@pytest.mark.gate
def test_ctrl_c_withdraws_the_canary(cluster: LocalCluster, source: Path, settings: dict[str, Any]) -> None:
    before = cluster.running()
    new_version(source, "interrupted")
    cluster.settings(
        **settings | {"canary": PATIENT | {"require_evidence": True}}
    )  # an idle cluster has none
    error = interrupt_release(cluster, lambda: cluster.running("RUNNING").keys() - before.keys())
    assert "No worker host runs the new release" in error
    wait_for_processes(cluster, before)


@pytest.mark.long
def test_up_stops_a_release_that_kills_its_process_and_its_dead_letters_are_repaired(
    cluster: LocalCluster, source: Path, settings: dict[str, Any]
) -> None:
    before, version = cluster.running(), running_version(cluster)
    new_version(source, "bad", *bad_version("os._exit(1)"))
    cluster.settings(**settings | {"canary": PATIENT, "queues": {"default": {"delivery_limit": 1}}})
    with Load(cluster, checked=True) as load:
        eventually(lambda: has_started(load, 20), what="tasks run", cluster=cluster)
        error = cluster.make("cluster-up", code=8).stderr
    assert re.search("task ledger.app.flaky (crashed or was requeued|failed) in", error), error
    assert "WorkerLostError" in error
    wait_for_processes(cluster, before)
    MEASUREMENTS.append(f"a release that kills its process, at delivery_limit 1: {repair(cluster, error)}")
    eventually(lambda: not load.without_result(), what="every task has its result", cluster=cluster)
    new_version(source, f"{version}-again")
    cluster.settings(**settings)
    cluster.make("cluster-up", "ALLOW_STOPPED=1")
    wait_for_old_node(cluster)


@pytest.mark.long
def test_up_imports_an_installed_release_again_when_celery_app_changes(
    cluster: LocalCluster, settings: dict[str, Any]
) -> None:
    before = cluster.running()
    nodes = [{"name": "other", "queues": ["default"], "concurrency": 1}]
    cluster.settings(**{**settings, "celery_app": "ledger.typo:app", "worker_nodes": nodes})
    refused = cluster.make("cluster-up", code=8).stderr
    assert "No module named 'ledger.typo'" in refused
    assert cluster.running() == before


def test_up_refuses_a_release_that_lacks_a_task(
    cluster: LocalCluster, source: Path, settings: dict[str, Any]
) -> None:
    before = cluster.running()
    new_version(source, "broken", 'app.tasks.unregister("ledger.app.spare")')
    refused = cluster.make("cluster-up", code=8).stderr
    assert "ledger.app.spare: the task is missing" in refused
    assert "--allow-missing" in refused
    assert cluster.running() == before


@pytest.mark.gate
def test_refuses_a_release_that_renames_a_parameter_while_old_calls_wait(
    cluster: LocalCluster, source: Path, settings: dict[str, Any]
) -> None:
    before, version, module = cluster.running(), running_version(cluster), source / "ledger" / "app.py"
    new_version(source, "renamed", "@app.task\ndef added(): ...")
    text = module.read_text().replace("def spare()", "def spare(optional=None)")
    module.write_text(text.replace("seconds: float) ->", "duration: float) ->", 1))
    cluster.make("queue-pause", "QUEUE=default", "REASON=old calls wait")
    try:
        arguments = {"run": uuid.uuid4().hex, "number": 0, "seconds": 0}
        sent = [cluster.producer().send_task("ledger.app.work", kwargs=arguments) for _ in range(6)]
        for command in ("cluster-plan", "cluster-release"):
            refused = cluster.make(command, code=8).stderr.partition("nothing was changed")[2]
            assert "work(run, number, seconds) becomes (run, number, duration): has no parameter" in refused
            assert re.search(r"queue default holds [\d,]+ message", refused), refused
            assert not re.search(r"spare|added", refused), "these changes are compatible"
        assert cluster.running() == before
    finally:
        cluster.make("queue-resume", "QUEUE=default")
    assert [result.get(timeout=WAIT_TIMEOUT) for result in sent] == [version] * 6


@pytest.mark.long
def test_up_refuses_async_and_generator_tasks(
    cluster: LocalCluster, source: Path, settings: dict[str, Any]
) -> None:
    before = cluster.running()
    tasks = ("async def fetch(): yield", "def pages(): yield")
    new_version(source, "broken", *(f"@app.task(ignore_result=True)\n{task}" for task in tasks))
    refused = cluster.make("cluster-up", code=8).stderr
    assert "ledger.app.fetch: async generator" in refused
    assert "ledger.app.pages: generator" in refused
    assert cluster.running() == before


def test_up_keeps_a_removed_node_until_its_replacement_serves(
    cluster: LocalCluster, source: Path, settings: dict[str, Any]
) -> None:
    before = cluster.running()
    # Exits after the supervisor counts the service as started, but before it consumes.
    exits = 'if "worker" in sys.argv: time.sleep(6); raise RuntimeError("no licence")'
    new_version(source, "broken", "import sys", exits)
    nodes = [{"name": "other", "queues": ["default"], "concurrency": 1}]
    cluster.settings(**{**settings, "worker_nodes": nodes})
    refused = cluster.make("cluster-up", code=8).stderr
    assert "failed on the canary" in refused
    assert "no licence" in refused
    assert "is deployed on 0 of 1 worker hosts\nfailed tasks meanwhile: 0" in refused
    wait_for_processes(cluster, before)
    assert running_version(cluster) != "broken"


@pytest.mark.gate
@pytest.mark.parametrize(
    ("program", "service"),
    [("worker", "worker-work"), pytest.param("beat", "scheduler", marks=pytest.mark.long)],
)
def test_up_reports_a_late_crash_within_three_starts(
    cluster: LocalCluster, source: Path, tmp_path: Path, program: str, service: str
) -> None:
    version = running_version(cluster)
    new_version(source, "crashing", LATE_CRASH.format(program=program, starts=str(tmp_path / "starts")))
    if program == "worker":  # as on a new cluster, there is no handover
        cluster.make("cluster-down")
    try:
        error = cluster.make("cluster-up", code=8).stderr
    finally:
        new_version(source, version)
        cluster.make("cluster-up")
    assert re.search(rf"{service}(\.\w)? exited during start-up", error), error
    assert "RuntimeError: no licence" in error
    assert "fix the error above in the app" in error
    assert "cluster restart" not in error
    wait_for_old_node(cluster)
    assert running_version(cluster) == version


@pytest.mark.long
@pytest.mark.parametrize("target", ["cluster-up", "cluster-release"])
def test_fails_if_the_scheduler_never_finishes_starting(
    cluster: LocalCluster, source: Path, target: str
) -> None:
    version = running_version(cluster)
    new_version(source, "slow", "import sys\nif 'beat' in sys.argv: time.sleep(3600)")
    try:
        error = cluster.make(target, code=7).stderr
    finally:
        new_version(source, version)
        cluster.make("cluster-up")
    assert "no scheduler is active on localhost" in error
    wait_for_old_node(cluster)


def test_refuses_a_same_named_inventory_in_another_folder_until_declared_moved(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    before = cluster.running()
    other = LocalCluster(cluster.name, Path(shutil.copytree(cluster.directory, tmp_path / cluster.name)))
    for command in (["cluster-status"], ["cluster-up"], ["cluster-destroy", "YES=1"]):
        refused = other.make(*command, code=4).stderr
        assert str(cluster.directory) in refused
    assert cluster.running() == before
    record = Path(re.findall(r"rm (\S+)", refused)[0])
    content = record.read_text()
    record.unlink()
    try:
        other.make("cluster-releases")
    finally:
        record.write_text(content)


def test_rollback_restores_dependencies_and_survives_the_next_up(
    cluster: LocalCluster, source: Path, settings: dict[str, Any]
) -> None:
    project = source / "pyproject.toml"
    original, before = project.read_text(), monitoring(cluster)
    project.write_text(original.replace('["celery"]', '["celery", "iniconfig"]'))
    try:
        changed = release(cluster)
    finally:
        project.write_text(original)
    assert (changed["verdict"], changed["missing_evidence"][:5]) == ("not enough evidence", "only ")
    old, new = (environment(cluster, changed[key]) for key in ("before", "release"))
    assert not list(old.glob("venv/lib/*/site-packages/iniconfig"))
    assert list(new.glob("venv/lib/*/site-packages/iniconfig"))
    assert monitoring(cluster) == before, "Flower and the exporter have their own environment"
    assert environment(cluster, "current") == new

    with broker_setting(cluster, *EXPIRY):
        back = cluster.make("cluster-rollback", "JSON=1")
    assert "`message-ttl`" in back.stderr, "it warns, but nothing blocks the way back"
    rolled = json.loads(back.stdout)
    assert (rolled["before"], rolled["release"]) == (changed["release"], changed["before"])
    assert environment(cluster, "current") == old
    again = cluster.make("cluster-up", "JSON=1", "FULL=1")
    assert json.loads(again.stdout)["release"] == rolled["release"]
    assert "the release stays" in again.stderr
    assert json.loads(again.stdout)["changes"] == 0, again.stderr
    assert json.loads(cluster.make("cluster-up", "JSON=1", "UNPIN=1").stdout)["release"] == rolled["release"]
    assert "the release stays" not in cluster.make("cluster-up").stderr, "although the code is the same"

    project.write_text(original.replace('["celery"]', '["celery", "iniconfig"]'))
    try:
        assert f"this deploys release {changed['release']} again" in cluster.make("cluster-release").stderr
    finally:
        project.write_text(original)
    assert "rolled back" not in cluster.make("cluster-release").stderr


def consumer_timeout(cluster: LocalCluster) -> int:
    broker = administrator(cluster.model)
    return int(broker.get(f"{broker.scoped('policies')}/default")["definition"]["consumer-timeout"])


@pytest.mark.gate
def test_a_failed_rollback_is_finished_by_its_advice_and_restores_the_configuration(
    cluster: LocalCluster, source: Path, settings: dict[str, Any], tmp_path: Path
) -> None:
    version, node, broken = running_version(cluster), APP["worker_nodes"][0], tmp_path / "broken"
    broker, rabbitmq = administrator(cluster.model), cluster.running()["rabbitmq"]
    probe = (*SHOW_PROCESS, f"if 'worker' in sys.argv and os.path.exists({str(broken)!r}): os._exit(42)")

    def edit(name: str, **changes: Any) -> None:
        new_version(source, name, *probe)
        variables = {"environment": {"MODE": name}, "secrets": {"TOKEN": {"command": f"echo of-{name}"}}}
        cluster.settings(**settings | variables | {"canary": {"compare": False}} | changes)

    def process(queue: str) -> Any:
        wait_for_old_node(cluster)
        return cluster.producer().send_task("process", queue=queue).get(timeout=WAIT_TIMEOUT)

    def has_the_dependency() -> bool:
        return any(environment(cluster, "current").glob("venv/lib/*/site-packages/iniconfig"))

    project = source / "pyproject.toml"
    original = project.read_text()
    # An earlier version of clusterkit has left a shorter timeout.
    needed, path = consumer_timeout(cluster), f"{broker.scoped('policies')}/default"
    policy = broker.get(path)
    broker.request(
        "PUT", path, policy | {"definition": policy["definition"] | {"consumer-timeout": 3_900_000}}
    )
    try:
        edit("good")
        good = release(cluster)["release"]
        assert consumer_timeout(cluster) == needed

        threads = node | {"pool": "threads", "concurrency": 40, "queues": ["default", "later"]}
        edit("bad", queues={"default": {}, "later": {}}, worker_nodes=[threads])
        project.write_text(original.replace('["celery"]', '["celery", "iniconfig"]'))
        release(cluster)
        assert process("later") == ["bad", "bad", "of-bad", "threads"]
        assert has_the_dependency()
        assert cluster.running()["rabbitmq"] == rabbitmq
        assert "later" in (cluster.model.home / "rabbitmq/users.json").read_text(), "or a restart denies it"

        broken.touch()
        failed = cluster.make("cluster-rollback", code=8).stderr
        broken.unlink()
        (restores,), (leaves,) = (
            re.findall(f"the rollback {verb} (.*)", failed)
            for verb in ("restores", "keeps the current values of")
        )
        assert {"environment.MODE", "worker_nodes.work.pool"} < set(restores.split("; "))
        assert {"secrets.TOKEN", "queues.later"} <= set(leaves.split("; "))
        assert f"released  {good} " in follow(failed, "to finish the rollback, run")
        assert process("later") == ["good", "good", "of-bad", "prefork"]
        assert not has_the_dependency()
        cluster.healthy()
        status = json.loads(cluster.make("cluster-status", "JSON=1").stdout)
        assert [(node["pool"], node["concurrency"]) for node in status["nodes"]] == [("prefork", 4)]

        before = cluster.pids()
        assert "wait for the next release: environment.MODE" in cluster.make("cluster-up").stderr
        assert cluster.pids() == before
    finally:
        project.write_text(original)
        new_version(source, version)
        cluster.settings(**settings)
        cluster.make("cluster-up", "UNPIN=1", "ALLOW_MISSING=1")
        wait_for_old_node(cluster)
    cluster.make("queue-remove", "QUEUE=later", "TO=default")


@pytest.mark.long
def test_next_release_completes_an_interrupted_one(cluster: LocalCluster, source: Path) -> None:
    new_version(source, "three")
    before = set(cluster.running())
    killed = subprocess.Popen(
        [*MAKE, "cluster-release", f"CLUSTER={cluster.directory}"],
        cwd=ROOT,
        env=ENVIRONMENT,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    sets = cluster.home / "supervisor" / "sets" / "workers.conf"
    eventually(lambda: "clusterkit_slot = new" in sets.read_text(), what="it hands over", cluster=cluster)
    os.killpg(killed.pid, signal.SIGKILL)
    killed.wait()
    release(cluster)
    status = cluster.healthy()
    assert len({service["name"].partition(".")[0] for service in status["services"]}) == len(before)


ORDERS = """
import functools

def claiming(function):
    @functools.wraps(function)
    def call(order, **kwargs):
        if app.backend.client.rpush(f"clusterkit:executions:{{order}}", "") == 1:
            return function(order, **kwargs)
    return call

@app.task(name="ship", shared=False)
@claiming
def ship(order{express}):
    return "shipped"

@app.task(name="purge", shared=False)
def purge(n{dry_run}, **kwargs):
    return "counted" if locals().get("dry_run") else "purged"
"""


#: A node serves metrics and clears its scratch folder as it starts. A task lasts until its node must stop.
RECEIVERS = """
import pathlib, shutil, socket, threading
from celery import signals
folder = pathlib.Path({folder!r})

@signals.worker_init.connect
def clear_scratch(**_):
    shutil.rmtree(folder / "scratch", ignore_errors=True)
    (folder / "scratch").mkdir()

@signals.worker_ready.connect
def serve_metrics(**_):
    server = socket.create_server(("127.0.0.1", {port}))
    def answer():
        while True:
            with server.accept()[0] as client:
                client.sendall(VERSION.encode())
    threading.Thread(target=answer, daemon=True).start()

@signals.worker_shutting_down.connect
def announce_stop(**_):
    (folder / f"{{VERSION}} stops").touch()

def record(task, run, number, what):
    if what == "start":
        for part in range(15):
            (folder / "scratch" / str(part)).touch()
        (folder / "started").touch()
        while not (folder / f"{{VERSION}} stops").exists():
            time.sleep(0.1)
        (folder / "parts").write_text(str(len(list((folder / "scratch").iterdir()))))
"""


def served(port: int) -> str:
    """Return the version that answers on the port of `RECEIVERS`, or "" if nothing listens."""
    with contextlib.suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port)) as server:
        return server.recv(100).decode()
    return ""


@pytest.mark.long
def test_stopping_first_covers_failures_rollbacks_and_the_removal_of_receivers(
    cluster: LocalCluster, source: Path, tmp_path: Path
) -> None:
    (port,) = free_ports(1)
    receivers = RECEIVERS.format(folder=str(tmp_path), port=port)
    new_version(source, "added", receivers)
    planned = json.loads(cluster.make("cluster-plan", "JSON=1", code=17).stdout)
    assert any("the old node stops first for work" in note for note in planned["notes"])
    release(cluster)

    new_version(source, "broken", receivers, "signals.worker_init.connect(lambda **_: exit(3), weak=False)")
    assert "had been stopped, and was started again" in cluster.make("cluster-release", code=8).stderr
    eventually(lambda: served(port) == "added", what="the old node is back", cluster=cluster)

    new_version(source, "beside", receivers)
    settings = cluster.variables.read_text()
    try:
        cluster.settings(**APP | {"app_source": str(source), "canary": {"require_evidence": True}})
        assert "nothing was changed" in cluster.make("cluster-release", code=8).stderr
        secrets = {"WORDS": {"command": "echo already in use"}}
        nodes = [node | {"stop_first": False} for node in APP["worker_nodes"]]
        cluster.settings(**APP | {"app_source": str(source), "worker_nodes": nodes, "secrets": secrets})
        (warning,) = release(cluster)["failures"]
    finally:
        cluster.variables.write_text(settings)
    assert "ledger.app.serve_metrics, a receiver of worker_ready, raised OSError" in warning
    assert "already in use" not in warning, "secrets are redacted"
    cluster.wait_for_problems("Address already in use")

    cluster.make("cluster-rollback")
    assert served(port) == "added"
    cluster.make("cluster-restart", "SERVICE=worker-work")
    eventually(lambda: served(port) == "added", what="the node has restarted", cluster=cluster)
    new_version(source, "removed")
    assert "stops first" in release(cluster)["missing_evidence"]
    new_version(source, "plain")
    assert "stops first" not in release(cluster)["missing_evidence"]
    cluster.healthy()


@pytest.mark.gate
def test_a_node_with_start_up_receivers_stops_before_its_replacement_starts(
    cluster: LocalCluster, source: Path, tmp_path: Path
) -> None:
    (port,) = free_ports(1)
    receivers = RECEIVERS.format(folder=str(tmp_path), port=port)
    new_version(source, "old", receivers)
    release(cluster)
    wait_for_old_node(cluster)
    result = cluster.producer().send_task("ledger.app.work", ["parts", 0, 0])
    eventually((tmp_path / "started").exists, what="the task has written its parts", cluster=cluster)
    new_version(source, "new", receivers)
    rolled = release(cluster)
    assert result.get(timeout=WAIT_TIMEOUT) == "old"
    wait_for_old_node(cluster)
    assert ((tmp_path / "parts").read_text(), served(port)) == ("15", "new")
    assert "stops first" in rolled["missing_evidence"]


@pytest.mark.gate
def test_an_old_node_runs_no_code_for_a_call_with_a_new_keyword(cluster: LocalCluster, source: Path) -> None:
    """This test comes last, because a later release would have to keep its tasks."""
    new_version(source, "orders", ORDERS.format(express="", dry_run=""))
    release(cluster)
    code, web = ORDERS.format(express=", express=False", dry_run=", dry_run=False"), cluster.producer()
    exec(code, {"app": web, "__name__": "web"})  # noqa: S102 - the web app is deployed before its workers
    shipped = [web.tasks["ship"].delay(uuid.uuid4().hex, express=True) for _ in range(36)]
    purged = [web.tasks["purge"].delay(number, dry_run=True) for number in range(36)]
    assert running_version(cluster) == "orders", "the old node has received them all"
    new_version(source, "express", code)
    done = cluster.make("cluster-release")
    results = Counter(result.get(timeout=WAIT_TIMEOUT) for result in (*shipped, *purged))
    assert results == {"shipped": 36, "counted": 36}
    assert "purge moves dry_run out of **kwargs" in done.stderr
