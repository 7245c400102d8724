"""The status reports a service that runs, but does not do its job."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import psutil
import pytest
from rich.console import Console

from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.health import checks
from clusterkit.ops.operations import pause
from clusterkit.ops.remote import session
from clusterkit.runtime.contract.schedule_keys import LOCK
from clusterkit.runtime.errors import ClusterUnreachableError
from tests.support.harness import LocalCluster, suspended

pytestmark = [pytest.mark.live_services("worker-all", "scheduler", "flower", "metrics"), pytest.mark.gate]
LIVE = {
    "queues": {"default": {}, "cpu": {}, "io": {}},
    "worker_nodes": [{"name": "all", "queues": ["default", "cpu", "io"], "concurrency": 1}],
}


@contextlib.contextmanager
def changed_store(cluster: LocalCluster, change: str, undo: str) -> Iterator[None]:
    with session.store(cluster.model) as store:
        store.execute_command(*change.split())  # type: ignore[no-untyped-call]
        try:
            yield
        finally:
            store.execute_command(*undo.split())  # type: ignore[no-untyped-call]


def test_a_deployment_needs_an_active_scheduler_unless_its_host_is_skipped(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    model, progress = cluster.model, Progress("", [], Console(quiet=True))
    checks.verify_scheduler(model, progress, "")
    monkeypatch.setattr(checks, "SCHEDULER_DEADLINE", 1)
    with suspended([psutil.Process(cluster.pid_of("scheduler"))]), session.store(model) as store:
        store.rename(LOCK, f"{LOCK}:aside")  # a scheduler that loses its lock exits
        try:
            with pytest.raises(ClusterUnhealthyError, match="no scheduler is active on localhost"):
                checks.verify_scheduler(model, progress, "")
            checks.verify_scheduler(model.model_copy(update={"skipped": ("localhost",)}), progress, "")
        finally:
            store.rename(f"{LOCK}:aside", LOCK)


@pytest.mark.parametrize(
    ("service", "problem"),
    [
        ("worker-all", "worker node all@localhost: does not answer"),
        ("flower", "service flower on localhost runs, but a request failed"),
        ("scheduler", "service scheduler on localhost runs, but no scheduler is active"),
    ],
)
def test_reports_a_frozen_service(cluster: LocalCluster, service: str, problem: str) -> None:
    cluster.wait_for_problems(absent=problem)
    with suspended([psutil.Process(cluster.pid_of(service))]):
        if service == "scheduler":
            with session.store(cluster.model) as store:
                store.pexpire(LOCK, 1)  # instead of waiting 30 s
        cluster.wait_for_problems(problem)


def test_reports_an_exporter_that_cannot_read_the_store(cluster: LocalCluster) -> None:
    cluster.wait_for_problems(absent="service metrics")
    with changed_store(cluster, "ACL SETUSER flower -info", "ACL SETUSER flower +info"):
        cluster.wait_for_problems("service metrics on localhost runs, but it cannot read the result store")


def test_reports_a_store_that_rejects_writes(cluster: LocalCluster) -> None:
    with changed_store(cluster, "CONFIG SET maxmemory 1", "CONFIG SET maxmemory 1gb"):
        cluster.wait_for_problems("the result store rejects writes")


def test_a_revoke_and_a_pause_name_a_full_store_without_retrying(cluster: LocalCluster) -> None:
    model = cluster.model
    with (
        changed_store(cluster, "CONFIG SET maxmemory 1", "CONFIG SET maxmemory 1gb"),
        session.store(model) as store,
    ):
        store.config_resetstat()
        with pytest.raises(ClusterUnreachableError, match="cannot revoke tasks: the result store is full"):
            session.operator_app(model).control.revoke("a-task")
        with pytest.raises(ClusterUnreachableError, match="cannot pause queue io: the result store is full"):
            pause.pause(model, "io", "a flood", print)
        refusals: Any = store.info("commandstats")
    # The scheduler and the worker's reports are refused too, but a retry would add 60 of each.
    assert refusals["cmdstat_zadd"]["rejected_calls"] < 30
    assert not pause.resume(model, "io", print).changed  # deleting needs no room


def test_names_the_limit_of_a_store_that_refuses_connections(cluster: LocalCluster) -> None:
    with changed_store(cluster, "CONFIG SET maxclients 1", "CONFIG SET maxclients 10000"):
        cluster.wait_for_problems("raise `maxclients` in `valkey_settings`", absent="this machine's network")
