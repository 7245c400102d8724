"""A release's manifest: the queue of each task, and the settings that the cluster overrides."""

from __future__ import annotations

import asyncio
import functools
import json
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from celery import Celery, Task, _state, bootsteps, signals
from celery.fixups.django import DjangoFixup
from celery.worker.control import Panel
from celery.worker.request import Request
from kombu import Exchange, Queue
from kombu.common import Broadcast

from clusterkit.ops.inventory import loader
from clusterkit.runtime import configure
from clusterkit.runtime.configuration import protect, set_publish_deadline
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.core.config import task_keys
from clusterkit.runtime.core.config.celery_settings import NO_LOSS
from clusterkit.runtime.release.checks.report import Report
from clusterkit.runtime.release.manifest import DEFAULT, manifest
from tests.support.checks.app_findings import subjects
from tests.support.harness import ROOT

# Apps still set these attributes of tasks, which Celery 5.7 deprecates, so the manifest must read them.
pytestmark = pytest.mark.filterwarnings(r"ignore:\s*The '(queue|priority)' task attribute is deprecated")


CLUSTER = loader.load("local", ROOT)


def refused(name: str, app: Celery) -> list[str]:
    """Return the subjects of the error ``name``."""
    return subjects(name, CLUSTER, manifest(app))


def only_b(name: str, *_: Any, **__: Any) -> str | None:
    return "by-function" if name == "b" else None


def work() -> None:
    pass


@pytest.fixture
def app(monkeypatch: pytest.MonkeyPatch) -> Celery:
    monkeypatch.delenv("CLUSTERKIT_CONFIG", raising=False)
    monkeypatch.setitem(NO_LOSS, "task_default_queue", DEFAULT)
    # Celery adds the tasks of every imported module to each new app, unless they have `shared=False`.
    builtins = {add for add in _state._on_app_finalizers if add.__module__ == "celery.app.builtins"}
    monkeypatch.setattr(_state, "_on_app_finalizers", builtins)
    app = Celery("unit", set_as_current=False, task_default_queue="overridden")
    app.conf.task_routes = [only_b, {"routed.*": {"queue": "by-route"}, "keyed": {"routing_key": "by-key"}}]
    app.conf.update(redbeat_redis_url="redis://unused", redbeat_redis_options={})  # or RedBeat warns
    protect(configure(app))
    app.task(name="a")(work)
    app.task(name="b")(work)
    app.task(name="routed.a")(work)
    app.task(name="routed.b", queue="its-own")(work)
    app.task(name="keyed")(work)
    return app


def tasks(app: Celery) -> dict[str, str | None]:
    found: dict[str, str | None] = manifest(app)["tasks"]
    return {
        name: found[name] for name in ("a", "b", "routed.a", "routed.b", "keyed")
    }  # plus the built-in tasks


def test_a_task_has_the_queue_that_it_names_or_that_a_route_names(app: Celery) -> None:
    assert tasks(app) == {
        "a": None,
        "b": "by-function",
        "routed.a": "by-route",
        "routed.b": "its-own",
        "keyed": "by-key",
    }
    assert manifest(app)["named"] == {"task_routes routed.*": "by-route", "task_routes keyed": "by-key"}


def test_routing_keys_are_resolved_with_the_apps_bindings(app: Celery) -> None:
    app.conf.task_queues = [Queue("videos", Exchange("media", "topic"), "video.#"), Broadcast("all")]
    app.conf.task_routes = {"a": {"exchange": "media", "routing_key": "video.hd"}, "b": {"exchange": "media"}}
    app.conf.beat_schedule = {"daily": {"task": "b", "schedule": 60, "options": {"routing_key": "video"}}}
    found = manifest(app)
    assert (found["tasks"]["a"], found["tasks"]["b"], found["schedule"]) == (
        "videos",
        None,
        {"daily": "videos"},
    )
    app.task(name="reload", queue="all", shared=False)(work)
    (line,) = refused("unroutable-task", app)
    assert "cannot route reload: 'all' is a Broadcast queue" in line


def test_reports_the_apps_own_queues_without_the_placeholder(app: Celery) -> None:
    copied = app.conf.task_default_queue
    app.conf.task_queues = [Queue(copied), Queue("mail"), Broadcast("all")]
    app.conf.task_routes = {"a": {"queue": copied}}
    found = manifest(app)
    assert (found["declared"], found["default_queue"]) == (["mail"], "overridden")
    assert copied == DEFAULT not in json.dumps(found)


def test_uses_a_default_queue_set_after_configure(app: Celery) -> None:
    app.conf.task_default_queue = "last"
    assert tasks(app)["a"] == "last"


def test_lists_tasks_with_their_own_or_a_routed_priority(app: Celery) -> None:
    app.conf.task_routes = {"a": {"priority": 9}}
    app.task(name="soon", priority=9)(work)
    app.task(name="late", priority=0)(work)
    assert manifest(app)["urgent"] == ["a", "late", "soon"]


def test_entries_of_the_schedule_may_name_a_queue(app: Celery) -> None:
    app.conf.beat_schedule = {
        "plain": {"task": "a", "schedule": 60},
        "nightly": {"task": "a", "schedule": 60, "options": {"queue": "nights"}},
    }
    app.add_periodic_task(60, app.tasks["a"].s(), name="added", queue="more")
    assert manifest(app)["schedule"] == {"nightly": "nights", "added": "more"}


#: An app that prints a lot. Its output must not appear in its manifest.
NOISY_APP = """
import os
import subprocess

from celery import Celery

from clusterkit.runtime import configure

print("loading")
subprocess.run(["echo", "the licence"])
app = Celery("talks", broker="redis://localhost", backend="db+postgresql://me:secret@db/results?key=secret")
app.conf.update(
    task_default_queue="mine", accept_content=["pickle"], timezone="Europe/Berlin", worker_concurrency=3,
    beat_scheduler="django_celery_beat.schedulers:DatabaseScheduler", redis_password="secret",
)
configure(app)


@app.task
def work():
    pass
"""


def run_manifest(folder: Path, code: str, **keys: Any) -> subprocess.CompletedProcess[str]:
    """Run the manifest command on an app whose source is `code`."""
    (folder / "talks.py").write_text(code)
    file = ClusterFile(
        cluster="unit",
        role="worker",
        broker_url="amqps://brokers//",
        result_url="sentinel://a:1/0;sentinel://b:1/0",
        queues=(DEFAULT,),
        default_queue=DEFAULT,
        celery_app="talks:app",
        ca_file="/nowhere/ca.pem",
        broker_name="brokers",
        result_master="results",
        **keys,
    )
    (folder / "cluster-file").write_text(json.dumps(asdict(file)))
    command = [sys.executable, "-m", "clusterkit.runtime.release.manifest", "talks:app"]
    environment = {"CLUSTERKIT_CONFIG": str(folder / "cluster-file"), "C_FORCE_ROOT": "1"}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


def errors_of(folder: Path, code: str, **keys: Any) -> str:
    """Return the text of the report's errors for an app whose source is `code`, apart from its queues."""
    done = run_manifest(folder, code, **keys)
    assert done.returncode == 0, done.stderr
    inventory = {
        "serializers": keys.get("serializers", ()),
        "result_backend": "app" if keys.get("app_backend") else "cluster",
    }
    report = Report.of(CLUSTER.model_copy(update=inventory), json.loads(done.stdout))
    return report.describe(error for error in report.errors if error.id != "missing-queue")


@pytest.mark.parametrize("stock", [False, True])
def test_output_during_import_stays_out_of_the_manifest(tmp_path: Path, stock: bool) -> None:
    done = run_manifest(tmp_path, NOISY_APP, stock=stock)
    assert json.loads(done.stdout)["tasks"]["talks.work"] is None
    assert sorted(done.stderr.splitlines()) == ["loading", "the licence"]


def test_redbeat_does_not_warn_about_the_clusters_settings(tmp_path: Path) -> None:
    schedule = "app.conf.beat_schedule = {'often': {'task': 'talks.work', 'schedule': 60}}"
    done = run_manifest(tmp_path, f"{NOISY_APP}\n{schedule}\nimport logging; logging.basicConfig()")
    assert done.returncode == 0, done.stderr
    assert "RedBeat" not in done.stderr


@pytest.mark.parametrize("call", ["configure(app)", "", "app.finalize()"])
def test_lists_overridden_settings_without_passwords(tmp_path: Path, call: str) -> None:
    done = run_manifest(tmp_path, NOISY_APP.replace("configure(app)", call))
    found = json.loads(done.stdout)
    assert found["named"] == {"task_default_queue": "mine"}
    assert found["own_settings"] == {
        "broker_url": "redis://...",
        "redis_password": "...",
        "beat_scheduler": "django_celery_beat.schedulers:DatabaseScheduler",
        "result_backend": "db+postgresql://...",
        "task_default_queue": "mine",
        "accept_content": "pickle",
        "worker_concurrency": "3",
    }
    assert "secret" not in done.stdout


@pytest.mark.parametrize(
    ("was", "becomes", "message"),
    [
        ("@app.task", "app = {}", "is a dict object, not a Celery app"),
        ("configure(app)", "raise SystemExit", "exits the process"),
    ],
    ids=["not an app", "an exit"],
)
def test_an_app_that_no_worker_could_run_is_refused(
    tmp_path: Path, was: str, becomes: str, message: str
) -> None:
    done = run_manifest(tmp_path, NOISY_APP.replace(was, becomes))
    assert (done.returncode, done.stdout) == (2, "")
    assert message in done.stderr


@pytest.mark.parametrize("source", ["django.conf:settings", "plain"])
def test_names_the_variable_that_lazily_loaded_settings_lack(tmp_path: Path, source: str) -> None:
    (tmp_path / "plain.py").write_text("import os\nSECRET_KEY = os.environ['SECRET_KEY']")
    django = "os.environ['DJANGO_SETTINGS_MODULE'] = 'plain'" if "django" in source else ""
    code = f"import os, celery\n{django}\napp = celery.Celery()\napp.config_from_object({source!r})"
    done = run_manifest(tmp_path, code)
    assert done.returncode == 1
    assert done.stderr.endswith(f"KeyError: 'SECRET_KEY' ({tmp_path}/plain.py:2)\n")


@pytest.mark.parametrize("callables", [[], ["statistics"]])
def test_an_app_without_tasks_or_callables_is_refused(tmp_path: Path, callables: list[str]) -> None:
    code = NOISY_APP.replace("@app.task", "") + f"\napp.conf.clusterkit_callables = {callables}"
    assert ("error no-tasks: " in errors_of(tmp_path, code)) == (not callables)


def test_one_import_finds_every_error(tmp_path: Path) -> None:
    code = """
@app.task(rate_limit="fast", serializer="pickle")
def pages(): yield
@app.task(time_limit=2)
def quick(): pass
app.conf.task_soft_time_limit = 4
app.conf.beat_schedule = {"nameless": {"schedule": 9, "options": {"queue": "io"}}, "odd": 7}
"""
    text = errors_of(tmp_path, NOISY_APP + code)
    assert {line.split()[1] for line in text.splitlines() if line.startswith("error ")} == {
        *("body-never-runs:", "invalid-option:", "serializer-not-enabled:"),
        *("soft-limit-above-hard:", "unloadable-schedule:"),
    }
    assert "talks.quick: task_soft_time_limit is 4, time_limit is 2" in text


@pytest.mark.parametrize("hard", [2, 4, 5])
def test_reports_exactly_the_limits_that_celery_refuses(app: Celery, hard: int) -> None:
    app.conf.update(task_annotations={"*": {"soft_time_limit": 4}})
    task = app.task(name="quick", shared=False, time_limit=hard)(work)
    # Celery checks the arguments after the limits, so nothing is sent.
    with pytest.raises(ValueError if refused("soft-limit-above-hard", app) else TypeError):
        task.delay("unexpected")


def test_names_everything_that_needs_a_serializer_that_is_not_enabled(tmp_path: Path) -> None:
    code = NOISY_APP.replace("@app.task", "@app.task(serializer='pickle')").replace(
        "configure(app)",
        "app.conf.result_serializer = 'yaml'\n"
        "app.add_periodic_task(60, app.signature('talks.work'), name='often', serializer='pickle')",
    )
    errors = errors_of(tmp_path, code)
    for text in (
        "task talks.work: pickle",
        "result_serializer: yaml",
        "'often'",
        "serializers: [pickle, yaml]",
    ):
        assert text in errors
    assert errors_of(tmp_path, code, serializers=("pickle", "yaml")) == ""


@pytest.mark.parametrize(
    ("accepted", "name"),
    [("json", "unaccepted-serializer"), ("application/x-python-serialize", "serializer-not-enabled")],
)
def test_only_warns_about_a_task_whose_serializer_the_app_does_not_accept(
    tmp_path: Path, accepted: str, name: str
) -> None:
    source = NOISY_APP.replace('["pickle"]', f"[{accepted!r}]")
    done = run_manifest(tmp_path, source.replace("@app.task", "@app.task(serializer='pickle')"))
    found = Report.of(CLUSTER, json.loads(done.stdout)).findings
    assert [finding.id for finding in found if "talks.work: pickle" in finding.subjects[0]] == [name]


def test_refuses_a_schedule_entry_that_the_scheduler_would_drop(tmp_path: Path) -> None:
    entry = "app.conf.beat_schedule = {'nightly': {'task': 'talks.work', 'schedule': 9, 'kwarg': {}}}"
    assert "\n  nightly: " in errors_of(tmp_path, NOISY_APP.replace("configure(app)", entry))


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"serializers": ("pikle",)}, "pikle is not one of"),
        ({"app_backend": True}, "result_backend is rpc"),
        ({"app_scheduler": "app"}, "No module named 'absent'"),
        ({"app_scheduler": "talks:Absent"}, "beat_scheduler: talks:Absent cannot be imported"),
        ({"app_scheduler": "talks:app"}, "is not a subclass of celery.beat.Scheduler"),
    ],
)
def test_refuses_inventory_keys_that_the_app_cannot_meet(
    tmp_path: Path, keys: dict[str, Any], message: str
) -> None:
    code = NOISY_APP.replace("db+postgresql", "rpc").replace("django_celery_beat", "absent")
    assert message in errors_of(tmp_path, code, **keys)


async def fetch(_: int = 0) -> None:
    pass


def pages(_: int = 0) -> Iterator[None]:
    yield


async def stream(_: int = 0) -> AsyncIterator[None]:
    yield


@pytest.mark.parametrize(("function", "kind"), [(pages, "generator"), (stream, "async generator")])
def test_tasks_whose_body_would_never_run_are_refused_by_name(app: Celery, function: Any, kind: str) -> None:
    retry = {"autoretry_for": (OSError,)}
    variants: dict[str, dict[str, Any]] = {
        "plain": {},
        "bound": {"bind": True},
        "retried": retry,
        "validated": {"pydantic": True},
        "all": {"bind": True, "pydantic": True, **retry},
    }
    for name, options in variants.items():
        app.task(name=name, shared=False, **options)(function)
    app.register_task(type("Own", (Task,), {"name": "class", "run": function, **retry}))
    app.register_task(type("Own", (Task,), {"name": "call", "run": work, "__call__": function}))
    named = refused("body-never-runs", app)
    assert named == [f"{name}: {kind}" for name in sorted([*variants, "class", "call"])]


def test_async_tasks_are_listed_with_their_queues(app: Celery) -> None:
    app.task(name="plain", shared=False)(fetch)
    app.task(name="wrapped", shared=False, queue="io", pydantic=True, autoretry_for=(OSError,))(fetch)
    app.task(name="sync", shared=False)(work)
    assert manifest(app)["async"] == {"plain": None, "wrapped": "io"}


def test_an_async_pydantic_task_that_was_built_too_early_is_refused(app: Celery) -> None:
    del app.task(name="early", shared=False, pydantic=True)(fetch).run.around
    assert refused("early-pydantic-task", app) == ["early"]


def test_an_async_call_method_is_refused(app: Celery) -> None:
    app.register_task(type("Own", (Task,), {"name": "call", "run": work, "__call__": fetch}))
    assert refused("body-never-runs", app) == ["call: async def __call__"]


def test_names_the_receivers_and_bootsteps_that_make_a_node_stop_first(app: Celery) -> None:
    def serve(**_: Any) -> None:
        pass

    def trace(**_: Any) -> None:
        pass

    serve.__module__, serve.__qualname__, trace.__module__ = "shop", "serve", "opentelemetry.celery"
    fixup = DjangoFixup(app)
    signals.worker_init.connect(fixup.on_worker_init)  # as its `install` does
    signals.worker_shutdown.connect(trace)
    signals.worker_process_init.connect(serve)
    assert refused("node-hooks", protect(app)) == []

    signals.worker_ready.connect(serve)
    signals.worker_shutting_down.connect(functools.partial(serve, port=1), weak=False)
    app.steps["consumer"].add("exporter.celery:Step")
    assert refused("node-hooks", app) == [
        "exporter.celery.Step, a bootstep",
        "shop.serve, a receiver of worker_ready",
        "shop.serve, a receiver of worker_shutting_down",
    ]
    nodes = tuple(node.model_copy(update={"stop_first": False}) for node in CLUSTER.worker_nodes)
    for settings in ({"worker_nodes": nodes}, {"service_backend": "compose"}):
        assert subjects("node-hooks", CLUSTER.model_copy(update=settings), manifest(app)) == []


def test_async_handlers_and_signal_receivers_are_refused(
    app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def receive(**_: Any) -> None:
        pass

    receive.__qualname__ = "receive"
    request = type("Own", (Request,), {"on_timeout": receive})
    app.task(name="handled", shared=False, on_failure=receive, Request=request)(work)
    app.steps["worker"].add(type("Step", (bootsteps.StartStopStep,), {"name": "step", "start": receive}))
    monkeypatch.setitem(Panel.data, "flush", receive)
    app.on_after_fork.connect(receive, weak=False)
    signals.task_postrun.connect(receive)
    try:
        named = refused("async-handler", app)
    finally:
        signals.task_postrun.disconnect(receive)
    assert named == [f"{__file__}:{receive.__code__.co_firstlineno}: control command flush, and 5 more"]


def test_an_async_handler_of_a_base_class_is_reported_once(app: Celery) -> None:
    class Base(app.Task):
        async def on_success(self, *_: Any) -> None:
            pass

        async def on_failure(self, *_: Any) -> None:
            pass

    for name in ("first", "second", "third"):
        app.task(name=name, shared=False, base=Base)(work)
    assert [subject.partition(": ")[2] for subject in refused("async-handler", app)] == [
        "first.on_failure, and 2 more",
        "first.on_success, and 2 more",
    ]


@pytest.mark.parametrize("limit", [0, "20", None])
def test_an_invalid_limit_of_database_connections_is_refused(app: Celery, limit: Any) -> None:
    app.conf.clusterkit_db_connections = limit
    assert "clusterkit_db_connections must be a whole number" in refused("invalid-option", app)[-1]


def test_an_invalid_run_returns_is_refused(app: Celery) -> None:
    app.task(name="waits", shared=False, clusterkit_run_returns=True)(fetch)
    assert "task waits has an invalid clusterkit_run_returns: True" in refused("invalid-option", app)[-1]


@pytest.mark.parametrize(
    ("name", "value", "finding"),
    [
        ("clusterkit.runtime.compat.versions.DEGRADED", True, "untested-celery"),
        ("kombu.VERSION", (5, 99, 0), "untested-library"),
        ("billiard.VERSION", (5, 0, 0), "untested-library"),
        ("amqp.VERSION", (5, 0, 9), "untested-library"),
    ],
)
def test_refuses_a_release_that_newly_has_an_untested_version(
    app: Celery, monkeypatch: pytest.MonkeyPatch, name: str, value: object, finding: str
) -> None:
    def errors(known: list[str] | None, cluster: Any = CLUSTER) -> list[str]:
        return [error.id for error in Report.of(cluster, manifest(app), known=known).errors]

    tested = Report.of(CLUSTER, manifest(app)).marks()
    monkeypatch.setattr(name, value)
    assert finding in errors(tested)
    assert finding not in errors(None), "a first deployment"
    assert finding not in errors(Report.of(CLUSTER, manifest(app)).marks()), "the next release"
    assert finding not in errors(tested, CLUSTER.model_copy(update={"accepted_findings": [finding]}))


def test_async_tasks_are_refused_in_degraded_mode(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    app.task(name="waits", shared=False)(fetch)
    monkeypatch.setattr("clusterkit.runtime.compat.versions.DEGRADED", True)
    assert refused("async-on-untested-celery", app) == ["waits"]


def test_wrappers_that_run_the_coroutine_are_accepted(app: Celery) -> None:
    @functools.wraps(fetch)
    def wrapper() -> None:
        asyncio.run(fetch())

    base = type("Own", (Task,), {"__call__": lambda task: asyncio.run(task.run())})
    app.task(name="wrapper", shared=False, autoretry_for=(OSError,))(wrapper)
    app.task(name="asgiref", shared=False)(functools.wraps(fetch)(async_to_sync(fetch)))
    app.task(name="base", shared=False, base=base, clusterkit_run_returns="coroutine")(fetch)
    assert manifest(app)["tasks"].keys() >= {"wrapper", "asgiref", "base"}
    assert not manifest(app)["async"]
    assert not manifest(app)["defects"]


def test_refuses_an_invalid_concurrency_limit(app: Celery) -> None:
    app.task(name="export", shared=False, clusterkit_concurrency_limit=0)(work)
    assert "export: clusterkit_concurrency_limit must be" in refused("invalid-option", app)[-1]


def test_the_apps_own_attributes_switch_nothing_on_and_are_reported_if_they_look_like_options(
    app: Celery,
) -> None:
    base = type(
        "Base", (app.Task,), {"unique_key": lambda _: "own", "concurrency_key": property(lambda _: 1 / 0)}
    )
    app.task(name="methods", shared=False, base=base)(work)
    app.task(name="number", shared=False, debounce=5)(work)
    app.task(name="confirmed", shared=False, debounce=5, clusterkit_debounce=None)(work)
    assert manifest(app)["unprefixed"] == {"number": ["debounce"]}
    assert not task_keys.rules_of(app.tasks).keys() & {"methods", "number", "confirmed"}


def test_refuses_a_concurrency_limit_in_degraded_mode(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    app.task(name="export", shared=False, clusterkit_concurrency_limit=1)(work)
    assert refused("unsupported-option", app) == []
    monkeypatch.setattr("clusterkit.runtime.compat.versions.DEGRADED", True)
    assert refused("unsupported-option", app) == ["export"]


def test_the_example_app_has_no_finding() -> None:
    command = [sys.executable, "-m", "clusterkit.runtime.release.manifest", CLUSTER.celery_app]
    described = json.loads(subprocess.check_output(command, cwd=ROOT / "tasks"))
    assert Report.of(CLUSTER, described).text() == ""


def test_a_task_that_is_sent_on_finalization_needs_no_broker(app: Celery) -> None:
    sent = []
    set_publish_deadline(app, 1)
    app.conf.broker_url = "amqp://127.0.0.1:1"
    app.on_after_finalize.connect(lambda **_: sent.append(app.send_task("a", queue=DEFAULT)), weak=False)
    manifest(app)
    assert len(sent) == 1
