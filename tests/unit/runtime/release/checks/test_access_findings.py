"""The report names what an app uses besides task queues, and what its schedulers would not send."""

from __future__ import annotations

import json
import sys
from typing import TYPE_CHECKING, Any

import pytest
from celery import Celery, Task
from celery.beat import Scheduler
from kombu import Exchange, Queue, binding
from redbeat.schedulers import get_redis

from clusterkit.ops.inventory import loader
from clusterkit.ops.inventory.model import Producer
from clusterkit.runtime.configuration import join
from clusterkit.runtime.release.checks.collect import access, facts, schedule
from tests.support.checks import app_findings
from tests.support.harness import APP_MODULES, ROOT, printed_lines
from tests.support.servers.resultstore import cluster_file

if TYPE_CHECKING:
    from clusterkit.runtime.contract.manifest import Manifest
    from clusterkit.runtime.release.checks.findings import Finding

CLUSTER = loader.load("local", ROOT)
OLD = "redis://old.example.org/0"


def finding(name: str, manifest: Manifest, **keys: Any) -> Finding | None:
    return app_findings.finding(name, CLUSTER.model_copy(update=keys), manifest)


def subjects(name: str, manifest: Manifest, **keys: Any) -> tuple[str, ...]:
    return found.subjects if (found := finding(name, manifest, **keys)) else ()


def work() -> None:
    """Do nothing."""


def new_app(**settings: Any) -> Celery:
    app = Celery("shop", broker=OLD, set_as_current=False)
    app.conf.update(settings)
    return app


def test_finds_kombu_queues_that_are_not_for_tasks() -> None:
    bound = Queue("for-tasks", [binding(Exchange("of-tasks"), "key")])
    app = new_app(task_queues=[bound], INDEXER=Queue("own-indexer", Exchange("own-search")))
    found = access.of(app, ["for-tasks"])
    assert {"for-tasks", "of-tasks", "celery"}.isdisjoint([*found["own_queues"], *found["own_exchanges"]])
    # Earlier tests have left their objects in this process.
    found["own_queues"] = [name for name in found["own_queues"] if name.startswith("own-")]
    found["own_exchanges"] = [name for name in found["own_exchanges"] if name.startswith("own-")]
    assert subjects("own-queues", found) == ("queue own-indexer", "exchange own-search")
    assert '`app_queues: ["stats", "own-indexer"]`' in str(
        finding("own-queues", found, app_queues=("stats",))
    )
    assert not subjects("own-queues", found, app_queues=("own-i*",), app_exchanges=("own-search",))


def test_the_import_of_an_app_finds_its_queue_and_its_scheduler() -> None:
    command = [sys.executable, "-B", "-m", "clusterkit.runtime.release.manifest", "accessapp:app"]
    variables = {"CLUSTERKIT_APP_SCHEDULER": "accessapp:Jobs"}
    found = json.loads("".join(printed_lines(command, variables, APP_MODULES)))
    assert subjects("own-queues", found) == ("queue indexer", "exchange search")
    assert subjects("eager-results", found) == ("eager",)
    assert subjects("redbeat-permission", found)
    assert found["schedulers"][0]["ignores_entries"]


def test_reports_tasks_that_store_eager_results() -> None:
    app = new_app(task_store_eager_result=True)
    app.task(work, name="stores", shared=False)
    app.task(work, name="other", shared=False, store_eager_result=False)
    found = facts.of(app, ["other", "stores"])
    assert subjects("eager-results", found) == ("stores",)
    assert not subjects("eager-results", found, result_backend="app")


@pytest.mark.parametrize(
    ("module", "settings", "keys", "expected"),
    [
        ("celery_singleton.singleton", {}, {}, ["singleton-without-redis"]),
        ("celery_singleton.singleton", {"result_backend": OLD}, {}, ["singleton-without-redis"]),
        ("celery_singleton.singleton", {"result_backend": OLD}, {"result_backend": "app"}, []),
        ("celery_singleton.singleton", {"singleton_backend_url": "redis://locks"}, {}, []),
        ("celery_singleton.singleton", {"singleton_backend_url": OLD}, {}, ["locks-on-old-server"]),
        ("celery_once.tasks", {"ONCE": {"settings": {"url": f"{OLD}1"}}}, {}, ["locks-on-old-server"]),
        ("celery_once.tasks", {"ONCE": {"settings": {}}}, {}, []),
    ],
)
def test_reports_locks_on_the_broker_or_the_result_backend(
    module: str, settings: dict[str, Any], keys: dict[str, Any], expected: list[str]
) -> None:
    app = new_app(**settings)
    app.task(work, name="once", shared=False, base=type("Base", (Task,), {"__module__": module}))
    found = access.of(app, [])
    found["choices"] = {"result_backend": "redis" if "result_backend" in settings else ""}
    names = ("singleton-without-redis", "locks-on-old-server")
    assert [name for name in names if "once" in str(subjects(name, found, **keys))] == expected


class Jobs(Scheduler):
    """Has entries of its own."""

    def setup_schedule(self) -> None:
        """Ignore beat_schedule."""
        self.sync()


class Inherits(Scheduler):
    """Loads `beat_schedule` through Celery's method."""

    def setup_schedule(self) -> None:
        super().setup_schedule()
        self.sync()


class Reads(Jobs):
    """Loads `beat_schedule` itself."""

    data: dict[str, Any]

    def sync(self) -> None:
        self.data = {name: dict(self.app.conf.beat_schedule[name]) for name in self.data}


def scheduled(*names: str, **entry: Any) -> Manifest:
    app = new_app(beat_schedule={"report": {"task": "work", "schedule": 5, **entry}})
    choice = ", ".join(f"{__name__}:{name}" if name.istitle() else name for name in names)
    return {"schedulers": schedule.describe(app, choice)}


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ([""], []),
        (["Jobs"], ["ignored-schedule"]),
        (["Inherits"], []),
        (["Reads"], []),
        (["cluster", "Jobs"], []),
        (["cluster", "Reads"], ["duplicated-schedule"]),
    ],
)
def test_reports_a_schedule_that_no_scheduler_or_several_load(names: list[str], expected: list[str]) -> None:
    found = scheduled(*names)
    ids = ("ignored-schedule", "duplicated-schedule", "unchecked-schedule")
    assert [name for name in ids if subjects(name, found) == ("report",)] == expected


def test_names_the_entries_that_only_the_apps_class_can_judge() -> None:
    (line,) = subjects("unchecked-schedule", scheduled("Inherits", apply_offset=True))
    assert line.startswith("report: ")
    assert f"[cluster, {__name__}:Jobs]" in str(finding("ignored-schedule", scheduled("Jobs")))


@pytest.mark.parametrize(
    "sign",
    [
        {"source": {"calls": {"redbeat": ["views.py:1 imports redbeat"]}}},
        {"own_settings": {"beat_scheduler": "redbeat.RedBeatScheduler"}},
    ],
)
def test_an_app_with_redbeat_needs_a_permission_and_that_scheduler(sign: Manifest) -> None:
    assert subjects("redbeat-permission", sign)
    assert not subjects("redbeat-permission", {})
    assert not subjects("redbeat-permission", sign, schedule_from_tasks=True)
    assert not subjects("redbeat-permission", sign, producers=(Producer(name="web", schedule=True),))
    assert subjects("redbeat-not-running", sign | scheduled("Inherits"))
    assert not subjects("redbeat-not-running", sign | scheduled("Jobs", "redbeat:RedBeatScheduler"))


@pytest.mark.parametrize("joins", [False, True])
@pytest.mark.parametrize("early", [False, True])
def test_reports_redbeat_that_connects_during_the_import(early: bool, joins: bool) -> None:
    app = new_app(redbeat_redis_url=OLD)
    if early:
        get_redis(app)
    if joins:
        join(app, cluster_file("worker"))
    assert bool(subjects("redbeat-at-import", access.of(app, []))) == early
