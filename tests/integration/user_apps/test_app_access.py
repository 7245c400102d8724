"""An app uses its own queues and changes its schedule, as far as the inventory allows."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace

import pytest
from amqp.exceptions import AccessRefused
from celery import Celery
from redbeat import RedBeatSchedulerEntry

from clusterkit.extras.imports.import_cluster import ClusterImport
from clusterkit.extras.imports.importing import Report
from clusterkit.ops.config import cluster_files, topology
from clusterkit.ops.health import schedule_problems
from clusterkit.ops.operations.access import producers
from clusterkit.ops.queues import removal, waiting
from clusterkit.runtime.configuration import join
from clusterkit.runtime.contract.schedule_keys import LOCK, STATICS
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.errors import BadInputError, NotAllowedError
from clusterkit.runtime.monitor.catalogue import Facts, diagnose
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import ENVIRONMENT, WAIT_TIMEOUT, eventually
from tests.support.servers.resultstore import add
from tests.support.stock import stockcelery

pytestmark = pytest.mark.alone
LIVE = {
    "app_queues": ["indexer", "c*", "d*"],  # the patterns must not reach the cluster's names
    "app_exchanges": ["search"],
    "schedule_from_tasks": True,
    "producers": [{"name": "web", "app_queues": True, "schedule": True}, {"name": "shop"}],
}
#: Runs a statement in a program that has the app, and prints the error.
PROGRAM = """
import sys
sys.path.append({folder!r})
from accessapp import *
try:
    {statement}
except Exception as error:
    print(type(error).__name__, error)
"""


@pytest.fixture(scope="module")
def workers(live: LiveCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Workers]:
    with closing(Workers(live, "default", tmp_path_factory.mktemp("workers"), "accessapp")) as found:
        found.wait_until_ready(found.launch(ENTRY, "--concurrency", "1", CLUSTERKIT_APP="accessapp:app"))
        yield found


def run_as(workers: Workers, live: LiveCluster, name: str, statement: str) -> str:
    """Run ``statement`` with stock Celery and the export of the producer ``name``. Return the output."""
    producer, folder = producers.find(live.model, name), workers.folder / name
    stockcelery.export(producer, live.file(producer.user), folder)
    program = PROGRAM.format(folder=str(workers.folder / "modules"), statement=statement)
    return "\n".join(stockcelery.run(program, folder))


def app_of(live: LiveCluster, role: str) -> Celery:
    return join(Celery(set_as_current=False), live.file(role))


def test_a_task_consumes_what_a_producer_puts_in_the_apps_queue(live: LiveCluster, workers: Workers) -> None:
    assert run_as(workers, live, "web", "queue_for_indexing(7)") == ""
    queue = eventually(
        lambda: (queue := live.broker().queues().get("indexer")) and queue.ready and queue,
        what="it is counted",
    )
    ClusterImport(live.model, live.model)._survey_queues({"indexer": queue}, report := Report())
    assert (report.problems, "indexer holds 1 messages" in str(report.warnings)) == ([], True)
    with pytest.raises(BadInputError, match="the app's own"):
        removal.remove(live.model, "indexer", "default", print)
    assert live.producer().send_task("index").get(WAIT_TIMEOUT) == [7]


def test_a_refusal_names_the_inventory_key(live: LiveCluster, workers: Workers) -> None:
    refusal = run_as(workers, live, "shop", "queue_for_indexing(7)")
    assert refusal.startswith("AccessRefused")
    assert "add it to `app_exchanges`" in refusal
    assert "`app_queues: true`" in refusal
    with app_of(live, "worker").connection_for_write() as connection:
        with pytest.raises(AccessRefused, match="own queue, add it to `app_queues`"):
            connection.default_channel.queue_declare("unlisted")
        with pytest.raises(AccessRefused, match="The default exchange"):
            connection.Producer().publish("", routing_key="indexer")


@pytest.mark.parametrize("role", ["scheduler", "producer-web"])
def test_a_pattern_grants_none_of_the_clusters_names(live: LiveCluster, role: str) -> None:
    declared = topology.declared(live.model)
    with app_of(live, role).connection_for_write() as connection:
        channel = connection.default_channel
        channel.queue_declare("cache", durable=True, auto_delete=False, arguments={"x-queue-type": "quorum"})
        assert "cache" not in str(waiting.unread(live.model, confirm=False)), "it holds no tasks"
        for queue in declared["queues"]:
            with pytest.raises(AccessRefused):
                channel.queue_purge(queue["name"])
        for exchange in declared["exchanges"]:
            with pytest.raises(AccessRefused):
                channel.exchange_delete(exchange["name"])
        channel.queue_delete("cache")


@contextmanager
def beat(live: LiveCluster, workers: Workers, name: str, **more: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a scheduler as its service does, and wait until it has started."""
    file = replace(live.file("scheduler"), app_scheduler="cluster, accessapp:Jobs")
    cluster_files.write(file, config := workers.folder / f"{name}.json")
    log = workers.folder / f"{name}.log"
    variables = {"CLUSTERKIT_CONFIG": str(config), "PYTHONPATH": str(workers.folder / "modules")}
    with subprocess.Popen(
        [*workers.celery, "--app", ENTRY, "beat", "--pidfile=", "--loglevel=DEBUG", f"--logfile={log}"],
        env=ENVIRONMENT | variables | {"CLUSTERKIT_APP": "accessapp:app"} | more,
        cwd=workers.folder,
    ) as process:
        try:
            eventually(lambda: log.exists() and "Acquiring lock" in log.read_text(), what=f"{name} starts")
            yield process
        finally:
            process.terminate()


def runs(workers: Workers) -> list[str]:
    return (workers.folder / "runs").read_text().splitlines()


def test_saved_entries_and_a_second_scheduler_run_once_and_survive_a_takeover(
    live: LiveCluster, workers: Workers
) -> None:
    def wait_for(*wanted: str) -> None:
        start = len(runs(workers))
        eventually(lambda: set(wanted) <= set(runs(workers)[start:]), what=f"{wanted} run")

    with beat(live, workers, "first") as first:
        assert run_as(workers, live, "web", "remind('web')") == ""
        live.producer().send_task("remind", ["task"]).get(WAIT_TIMEOUT)
        wait_for("web", "task", f"job {first.pid}")
        with beat(live, workers, "standby") as standby:
            wait_for("web", "task", f"job {first.pid}")
            assert f"job {standby.pid}" not in runs(workers)
            first.terminate()
            wait_for(f"job {standby.pid}")
            wait_for("web", "task")
    app = app_of(live, "producer-web")
    for name in ("web", "task"):
        RedBeatSchedulerEntry.from_key(f"clusterkit:redbeat:{name}", app=app).delete()


def test_the_status_reports_a_crashed_scheduler_until_one_works(live: LiveCluster, workers: Workers) -> None:
    def crashes() -> list[str]:
        return [
            problem.what
            for problem in diagnose(Facts(schedule_problems.observe(store)))
            if "crashed" in problem.what
        ]

    with closing(store_client(live.file("scheduler"), retry_for=0)) as store:
        with beat(live, workers, "broken", NEEDS_CONTEXT="1") as broken:
            broken.wait(WAIT_TIMEOUT)
        assert crashes() == ["the scheduler has crashed with LookupError, so no periodic task is sent"]
        with beat(live, workers, "repaired", CLUSTERKIT_APP_SETUP="accessapp:Web", NEEDS_CONTEXT="1"):
            eventually(lambda: not crashes(), what="the crash is no longer reported")


def test_saving_an_entry_without_the_permission_is_refused(live: LiveCluster, workers: Workers) -> None:
    assert run_as(workers, live, "shop", "remind('shop')").startswith("NoPermissionError")
    with pytest.raises(NotAllowedError) as refused:
        RedBeatSchedulerEntry("shop", "record", 1, app=app_of(live, "producer-shop")).save()
    assert "`schedule: true`" in refused.value.next_step
    for key in (LOCK, STATICS):
        with pytest.raises(NotAllowedError):
            vars(app_of(live, "producer-web"))["redbeat_redis"].delete(key)


def test_a_producer_cannot_store_an_eager_result_as_the_report_says(
    live: LiveCluster, workers: Workers
) -> None:
    assert run_as(workers, live, "web", "eager.apply()").startswith("NoPermissionError")
    task = app_of(live, "worker").task(add, name="eager", shared=False, store_eager_result=True)
    assert live.producer().AsyncResult(task.apply([1, 2]).id).get(WAIT_TIMEOUT) == 3
