"""The guarantees of `up`, `down`, `release` and `rollback` on one local cluster.

The tests are the steps of a scenario, and run in order: each release starts from the one before it.
`test_releases.py` has the other cases.
"""

import json
import re
import subprocess
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from celery.result import AsyncResult

from tests.support.clusters import load
from tests.support.clusters.load import Load, has_started
from tests.support.clusters.releases import (
    APP,
    EXPIRY,
    PATIENT,
    broker_setting,
    current,
    running_version,
    wait_for_old_node,
    wait_for_processes,
)
from tests.support.harness import ENVIRONMENT, WAIT_TIMEOUT, LocalCluster, eventually

pytestmark = [pytest.mark.gate, pytest.mark.redeploys()]
#: Every version has this code. Files in `FOLDER` make its worker nodes fail at their start.
COMMON = """
import pathlib
FOLDER = pathlib.Path({folder!r})

if "worker" in sys.argv and (FOLDER / "exit").exists():
    os._exit(42)

# Crashes after the supervisor counts the service as started. A fourth start hangs, and so shows no crash.
if "worker" in sys.argv and (crash := FOLDER / "crash").exists():
    with (FOLDER / "starts").open("a") as starts:
        starts.write("x")
        count = starts.tell()
    time.sleep(8)
    while count > 3 and crash.exists():
        time.sleep(0.2)
    if crash.exists():
        raise RuntimeError("no licence")

@app.task(name="folder")
def folder():
    return os.getcwd()

@app.task(name="hold")
def hold(path):
    pathlib.Path(path).touch()
    while not os.path.exists(path + ".finish"):
        time.sleep(0.1)
    return [VERSION, os.path.exists(path)]
"""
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
OLD_ORDERS = ORDERS.format(express="", dry_run="")
NODE = APP["worker_nodes"][0]
#: The queue that the first successful release adds, which a rollback does not remove.
LATER = {"queues": {"default": {}, "later": {}}, "worker_nodes": [NODE | {"queues": ["default", "later"]}]}


def source_of(cluster: LocalCluster) -> Path:
    return cluster.directory.with_name("scenario")


def edit(cluster: LocalCluster, version: str, *lines: str, mode: str = "good", **keys: Any) -> None:
    """Write the app's ``version`` with more ``lines``, and the inventory with more ``keys``."""
    common = COMMON.format(folder=str(cluster.directory.parent))
    load.new_version(source_of(cluster), version, *load.SHOW_PROCESS, common, OLD_ORDERS, *lines)
    variables = {"environment": {"MODE": mode}, "secrets": {"TOKEN": {"command": f"echo of-{mode}"}}}
    cluster.settings(app_source=str(source_of(cluster)), stop_timeout=900, **APP | variables | keys)


@pytest.fixture(scope="module")
def cluster(shared: LocalCluster) -> Iterator[LocalCluster]:
    load.copy_source(source_of(shared))
    edit(shared, "one")
    shared.up()
    yield shared
    (shared.home / "releases.json").unlink()  # otherwise the next `up` could keep a rolled-back release
    shared.deployed = ""


@pytest.fixture
def held(tmp_path: Path) -> Iterator[Path]:
    """The file that the task `hold` creates. The task finishes after the test at the latest."""
    yield tmp_path / "held"
    finish(tmp_path / "held")


def hold(cluster: LocalCluster, path: Path) -> AsyncResult:
    """Start a task that runs until `finish`. It returns its version, and whether ``path`` still exists."""
    result = cluster.producer().send_task("hold", [str(path)])
    eventually(path.exists, what="the task runs", cluster=cluster)
    return result


def finish(path: Path) -> None:
    path.with_suffix(".finish").touch()


def stop_during_task(
    cluster: LocalCluster, path: Path, *command: str
) -> tuple[subprocess.CompletedProcess[str], AsyncResult]:
    """Run ``command``. Once it stops the worker node, send a task, and `finish` the held task.

    Return the finished command, and the result of the task that was sent.
    """
    producer, node = cluster.producer(), cluster.running_slot("worker-work")
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(cluster.make, *command)
        try:
            eventually(lambda: node in cluster.running("STOPPING") or running.done(), what="the node stops")
            sent = producer.send_task("ledger.app.spare")
        finally:
            finish(path)
    return running.result(), sent


def test_tasks_run_in_the_apps_folder(cluster: LocalCluster) -> None:
    folder = cluster.producer().send_task("folder").get(timeout=WAIT_TIMEOUT)
    assert Path(folder, "ledger/app.py").exists()


def test_up_reinstalls_a_damaged_release_and_restarts_its_services(cluster: LocalCluster) -> None:
    (module,) = cluster.release_bin.parent.glob("lib/*/site-packages/app-source/ledger/app.py")
    command = cluster.release_bin / "clusterkit-worker"
    contents, before = [module.read_bytes(), command.read_bytes()], cluster.pids()
    module.write_bytes(b"")
    command.unlink()
    cluster.up()
    assert [module.read_bytes(), command.read_bytes()] == contents
    assert {name for name, pid in cluster.pids().items() if pid != before[name]} == {
        "worker-work",
        "scheduler",
    }
    wait_for_old_node(cluster)


def test_down_loses_no_task_and_up_reports_a_late_crash(cluster: LocalCluster, held: Path) -> None:
    running = hold(cluster, held)
    delayed = cluster.producer().send_task("ledger.app.spare", countdown=20)
    _, waiting = stop_during_task(cluster, held, "cluster-down")
    assert cluster.processes() == []
    (problem,) = cluster.status()["problems"]
    assert problem.startswith("the cluster is down")

    (crash := cluster.directory.with_name("crash")).touch()
    try:
        error = cluster.make("cluster-up", code=8).stderr
    finally:
        crash.unlink()
        cluster.make("cluster-up")
    assert re.search(r"worker-work(\.\w)? exited during start-up", error), error
    assert "RuntimeError: no licence" in error
    assert "fix the error above in the app" in error
    assert "cluster restart" not in error

    results = [cluster.producer().AsyncResult(sent.id) for sent in (running, delayed, waiting)]
    assert [result.get(timeout=WAIT_TIMEOUT) for result in results] == [["one", True], "one", "one"]
    wait_for_old_node(cluster)


@pytest.mark.parametrize("setting", ["message-ttl", "max-connections"])
def test_refuses_a_release_on_unsafe_servers(cluster: LocalCluster, setting: str) -> None:
    before = cluster.running()
    # The new node and the command need 16 connections, so the limit would do if none were in use.
    unsafe = EXPIRY if setting == "message-ttl" else ("vhost-limits", setting, {"value": 17})
    with broker_setting(cluster, *unsafe):
        assert f"`{setting}`" in cluster.make("cluster-release", code=4).stderr
    assert cluster.running() == before


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ('os.environ["PARTNER"]', "KeyError: 'PARTNER'"),
        # Exits late enough that the supervisor already counts the service as started.
        (
            'if "worker" in sys.argv: time.sleep(6); raise RuntimeError("no licence")',
            "exited during start-up\nworker-work(.[a-z])?: exit status 2",
        ),
    ],
    ids=["needs a variable of the shell", "has workers that exit"],
)
def test_broken_release_is_refused_and_the_old_one_keeps_running(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, line: str, expected: str
) -> None:
    monkeypatch.setitem(ENVIRONMENT, "PARTNER", "only in the shell")
    before, deployed = cluster.running(), current(cluster)
    edit(cluster, "broken", line)
    error = cluster.make("cluster-release", code=8).stderr
    assert re.search(expected, error), error
    assert error.count("Traceback (most recent call last):") == 1
    assert "succeeded in" not in error, "that is the old node's log"
    wait_for_processes(cluster, before)
    assert current(cluster) == deployed


def test_refuses_a_release_that_renames_a_parameter_while_old_calls_wait(cluster: LocalCluster) -> None:
    before, module = cluster.running(), source_of(cluster) / "ledger" / "app.py"
    edit(cluster, "renamed", "@app.task\ndef added(): ...")
    text = module.read_text().replace("def spare()", "def spare(optional=None)")
    module.write_text(text.replace("seconds: float) ->", "duration: float) ->", 1))
    cluster.make("queue-pause", "QUEUE=default", "REASON=old calls wait")
    try:
        arguments = {"run": uuid.uuid4().hex, "number": 0, "seconds": 0}
        sent = [cluster.producer().send_task("ledger.app.work", kwargs=arguments) for _ in range(6)]
        refused = cluster.make("cluster-release", code=8).stderr.partition("nothing was changed")[2]
        assert "work(run, number, seconds) becomes (run, number, duration): has no parameter" in refused
        assert re.search(r"queue default holds [\d,]+ message", refused), refused
        assert not re.search(r"spare|added", refused), "these changes are compatible"
        assert cluster.running() == before
    finally:
        cluster.make("queue-resume", "QUEUE=default")
    assert [result.get(timeout=WAIT_TIMEOUT) for result in sent] == ["one"] * 6


def test_ctrl_c_withdraws_the_canary(cluster: LocalCluster) -> None:
    before = cluster.running()
    edit(cluster, "interrupted", canary=PATIENT | {"require_evidence": True})  # an idle cluster has none
    error = load.interrupt_release(cluster, lambda: cluster.running("RUNNING").keys() - before.keys())
    assert "No worker host runs the new release" in error
    wait_for_processes(cluster, before)


def test_a_pause_outlives_restarts_releases_and_new_nodes(cluster: LocalCluster) -> None:
    edit(cluster, "one", "# a change", canary={"seconds": 10})
    cluster.make("queue-pause", "QUEUE=default", "REASON=a test")
    try:
        sent = cluster.producer().send_task("folder")
        cluster.make("cluster-restart")
        cluster.make("cluster-release")  # starts a new node in the other slot
        wait_for_old_node(cluster)
        assert cluster.waiting("default") == 1
    finally:
        cluster.make("queue-resume", "QUEUE=default")
    assert current(cluster) in cluster.producer().AsyncResult(sent.id).get(timeout=WAIT_TIMEOUT)


def process(cluster: LocalCluster) -> Any:
    """Return the version, the two variables and the pool of the node, from a task in the queue `later`."""
    wait_for_old_node(cluster)
    return cluster.producer().send_task("process", queue="later").get(timeout=WAIT_TIMEOUT)


def test_a_release_under_load_loses_no_task_and_runs_none_twice(cluster: LocalCluster, held: Path) -> None:
    """The release also changes the pool and the variables, and adds a queue."""
    broker, rabbitmq = cluster.administrator(), cluster.pid_of("rabbitmq")
    # An earlier version of clusterkit has left a shorter timeout.
    policy, short = broker.get(path := f"{broker.scoped('policies')}/default"), 3_900_000
    broker.request("PUT", path, policy | {"definition": policy["definition"] | {"consumer-timeout": short}})
    threads = LATER["worker_nodes"][0] | {"pool": "threads", "concurrency": 40}
    edit(cluster, "two", mode="bad", **LATER | {"worker_nodes": [threads]})
    running = hold(cluster, held)
    with Load(cluster, rate=10) as tasks:
        eventually(lambda: has_started(tasks, 10), what="tasks run", cluster=cluster)
        rolled = json.loads(cluster.make("cluster-release", "JSON=1").stdout)
        after = tasks.sent
        eventually(lambda: has_started(tasks, after + 10), what="tasks run on", cluster=cluster)
    finish(held)
    assert running.get(timeout=WAIT_TIMEOUT) == ["one", True]
    eventually(tasks.done, what=f"all end, but {tasks.lost()}", cluster=cluster)
    assert (tasks.lost(), tasks.twice()) == ([], [])
    assert {execution.version for execution in tasks.executions() if execution.number > after} == {"two"}
    assert current(cluster) == rolled["release"] != rolled["before"]
    assert (rolled["verdict"], rolled["missing_evidence"]) == ("passed", "")
    assert process(cluster) == ["two", "bad", "of-bad", "threads"]
    assert broker.get(path)["definition"]["consumer-timeout"] > short
    assert cluster.pid_of("rabbitmq") == rabbitmq
    assert "later" in (cluster.home / "rabbitmq/users.json").read_text(), "or a restart denies it"


def test_a_failed_rollback_is_finished_by_its_advice_and_restores_the_configuration(
    cluster: LocalCluster,
) -> None:
    (exits := cluster.directory.with_name("exit")).touch()
    try:
        failed = cluster.make("cluster-rollback", code=8).stderr
    finally:
        exits.unlink()
    assert "exit status 42" in failed
    (restores,), (leaves,) = (
        re.findall(f"the rollback {verb} (.*)", failed)
        for verb in ("restores", "keeps the current values of")
    )
    assert {"environment.MODE", "worker_nodes.work.pool"} < set(restores.split("; "))
    assert {"secrets.TOKEN", "queues.later"} <= set(leaves.split("; "))
    finished = load.follow(failed, "to finish the rollback, run")
    assert f"released  {current(cluster)} " in finished
    assert process(cluster) == ["one", "good", "of-bad", "prefork"]
    nodes = cluster.healthy()["nodes"]
    assert [(node["pool"], node["concurrency"]) for node in nodes] == [("prefork", 4)]

    before = cluster.pids()
    assert "wait for the next release: environment.MODE" in cluster.make("cluster-up").stderr
    assert cluster.pids() == before


def test_release_whose_task_fails_is_stopped_and_the_printed_command_repairs_it(
    cluster: LocalCluster,
) -> None:
    before, deployed = cluster.running(), current(cluster)
    bad = load.bad_version(
        "chance = random.random()",
        "if chance < 0.05: os._exit(1)",
        "if chance < 0.1: raise task.retry(countdown=0, max_retries=100)",
        "raise Reject(requeue=False) if chance < 0.25 else KeyError('no such column')",
    )
    edit(cluster, "bad", *bad, canary=PATIENT, **LATER)
    with Load(cluster, rate=10, checked=True) as tasks:
        eventually(lambda: has_started(tasks, 20), what="tasks run", cluster=cluster)
        error = cluster.make("cluster-release", code=8).stderr
    rates = r"failed in \d+ of \d+ runs \(\d+%\) on the new release, and in 0 of \d+ runs \(0%\) on the old"
    stopped = re.search(rf"release (\w+) was stopped on the canary \S+: task ledger.app.flaky {rates}", error)
    assert stopped, error
    assert re.search(r"comparison: [1-9].* on the new release, 0 on the old release", error), error
    assert error.count("Traceback (most recent call last):") == 1, error
    wait_for_processes(cluster, before)
    assert tasks.without_result()
    load.repair(cluster, error)
    eventually(lambda: not tasks.without_result(), what="every task has its result", cluster=cluster)
    newest, *others = json.loads(cluster.make("cluster-releases", "JSON=1").stdout)
    assert (newest["entry"]["id"], newest["entry"]["failed"], newest["hosts"]) == (stopped[1], True, [])
    assert [other["entry"]["id"] for other in others if other["current"]] == [deployed]
    refused = cluster.make("cluster-release", code=8).stderr
    assert f"nothing was changed: release {stopped[1]} was stopped" in refused

    edit(cluster, "bad", *bad, "# an unrelated change", canary={"seconds": 10}, **LATER)
    refused = cluster.make("cluster-release", code=8).stderr
    assert f"release {stopped[1]} was stopped for task ledger.app.flaky, and only 0 of" in refused
    assert "--allow-stopped" in refused
    wait_for_processes(cluster, before)


def test_an_old_node_defers_new_calls_and_stops_before_a_node_with_receivers_starts(
    cluster: LocalCluster, held: Path
) -> None:
    """The release also overrides the stop of the previous step."""
    orders, web = ORDERS.format(express=", express=False", dry_run=", dry_run=False"), cluster.producer()
    exec(orders, {"app": web, "__name__": "web"})  # noqa: S102 - the web app is deployed before its workers
    shipped = [web.tasks["ship"].delay(uuid.uuid4().hex, express=True) for _ in range(6)]
    purged = [web.tasks["purge"].delay(number, dry_run=True) for number in range(6)]
    assert running_version(cluster) == "one", "the old node has received them all"
    running = hold(cluster, held)

    edit(
        cluster,
        "express",
        "from celery import signals",
        "@signals.worker_init.connect",
        f"def clear_scratch(**_): pathlib.Path({str(held)!r}).unlink(missing_ok=True)",
        **LATER,
    )
    module = source_of(cluster) / "ledger" / "app.py"
    module.write_text(module.read_text().replace(OLD_ORDERS, orders))
    done, waiting = stop_during_task(cluster, held, "cluster-release", "ALLOW_STOPPED=1", "JSON=1")
    assert running.get(timeout=WAIT_TIMEOUT) == ["one", True], "the new node has cleared the task's file"
    assert not held.exists()
    assert "stops first" in json.loads(done.stdout)["missing_evidence"]
    waiting.get(timeout=WAIT_TIMEOUT)

    results = [result.get(timeout=WAIT_TIMEOUT) for result in (*shipped, *purged)]
    assert results == ["shipped"] * 6 + ["counted"] * 6
    assert "purge moves dry_run out of **kwargs" in done.stderr
