"""``configure`` gives any app the settings that prevent task loss."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import celery
import celery.app.amqp
import pytest
from celery import Celery
from celery.app.defaults import SETTING_KEYS

from clusterkit.runtime import configure
from clusterkit.runtime.configuration import PUBLISH_DEADLINE, join, protect
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.core.config.celery_settings import NO_LOSS, weakened
from clusterkit.runtime.core.publish.control import Control
from clusterkit.runtime.core.publish.producer import AMQP, Producer
from clusterkit.runtime.core.store.backend import Backend
from clusterkit.runtime.errors import BadInputError, NoClusterError

FILE: dict[str, Any] = {
    "format": 1,
    "cluster": "unit",
    "role": "producer",
    "broker_url": "amqp://producer:secret@127.0.0.1:1//",
    "result_url": "redis://:secret@127.0.0.1:2/0",
    "queues": ["default", "cpu"],
    "default_queue": "default",
    "celery_app": "tasks.app:app",
    "tasks": {"shop.invoice": "cpu", "shop.ping": None},
}


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "client.json"
    path.write_text(json.dumps(FILE))
    return path


def new_app(**settings: Any) -> Celery:
    app = Celery("unit", set_as_current=False)
    app.conf.update(settings)
    return app


def test_app_keeps_its_broker_without_a_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CLUSTERKIT_CONFIG", raising=False)
    app = configure(new_app(broker_url="memory://"))
    assert app.conf.broker_url == "memory://"


@pytest.mark.parametrize("loaded", [False, True])
def test_joining_later_gives_the_same_settings(loaded: bool, file: Path) -> None:
    app = configure(new_app(task_acks_late=False))
    app.conf.accept_content = ["json", "msgpack"]

    @app.task(shared=False)
    def work() -> None:
        """Do nothing."""

    if loaded:
        app.finalize()
    join(app, ClusterFile.load(file))
    assert weakened(app).keys() == {"accept_content"}
    assert work.acks_late


def test_app_is_the_default_in_every_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(celery._state, "default_app", None)  # restored after the test
    monkeypatch.setattr(celery._state._tls, "current_app", None)
    app = configure(Celery("unit"))
    with ThreadPoolExecutor(1) as another_thread:
        # A @shared_task resolves the app this way.
        assert another_thread.submit(celery.current_app._get_current_object).result() is app


def test_cluster_file_sets_the_broker_and_queues(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CLUSTERKIT_CONFIG", str(file))
    app = configure(new_app(broker_url="memory://"))
    assert app.conf.broker_url == FILE["broker_url"]
    assert {queue.name: queue.exchange.type for queue in app.amqp.queues.values()} == {
        "default": "topic",
        "cpu": "topic",
    }
    assert all(queue.queue_arguments == {"x-queue-type": "quorum"} for queue in app.amqp.queues.values())


@pytest.mark.parametrize("order", ["before", "after"])
def test_settings_object_does_not_undo_no_loss_settings(order: str) -> None:
    app = Celery("unit", set_as_current=False)
    own = {"task_acks_late": False, "timezone": "Europe/Berlin"}
    if order == "before":
        app.config_from_object(own)
    protect(configure(app))
    if order == "after":
        app.config_from_object(own)
    assert app.conf.timezone == "Europe/Berlin"
    assert weakened(app) == {}


@pytest.mark.parametrize("loaded", [False, True])
def test_tasks_of_an_eager_app_go_through_the_broker(file: Path, loaded: bool) -> None:
    app = Celery("unit", set_as_current=False)
    app.config_from_object({"CELERY_TASK_ALWAYS_EAGER": True}, namespace="CELERY")
    if loaded:
        assert app.conf.task_always_eager
    assert not join(configure(app), ClusterFile.load(file)).conf.task_always_eager


def test_weakened_reports_later_overrides() -> None:
    app = protect(configure(new_app()))
    app.conf.task_acks_late = False
    app.conf.broker_transport_options = {}
    assert set(weakened(app)) == {"task_acks_late", "broker_transport_options.confirm_publish"}


def test_builtin_tasks_are_registered() -> None:
    assert "clusterkit.probe" in configure(new_app()).tasks


class Own(celery.Task):
    """A custom task class, as in Flask's documentation."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return "in context", self.run(*args, **kwargs)


def with_base(app: Celery) -> dict[str, Any]:
    return {"base": Own}


def with_class_for_all(app: Celery) -> dict[str, Any]:
    app.task_cls = Own
    return {}


def with_older_way_for_all(app: Celery) -> dict[str, Any]:
    class Context(app.Task):
        __call__ = Own.__call__

    app.Task = Context
    return {}


@pytest.mark.parametrize("way", [with_base, with_class_for_all, with_older_way_for_all])
@pytest.mark.parametrize("order", ["before", "after"])
def test_an_apps_own_task_class_is_kept(way: Callable[[Celery], dict[str, Any]], order: str) -> None:
    app = new_app()
    if order == "after":
        configure(app)
    options = way(app)

    @app.task(shared=False, **options)
    def work() -> str:
        return "worked"

    if order == "before":
        configure(app)
    assert work() == ("in context", "worked")


def test_the_probe_bypasses_an_apps_own_task_class() -> None:
    app = new_app()
    with_class_for_all(app)
    assert configure(app).tasks["clusterkit.probe"]("hello")["note"] == "hello"


def test_custom_amqp_and_control_classes_are_extended_even_after_use() -> None:
    class OwnAMQP(celery.app.amqp.AMQP):
        argsrepr_maxsize = 10

    app = Celery("unit", amqp=OwnAMQP, set_as_current=False)
    before = app.amqp, app.control
    protect(configure(configure(app)))
    assert isinstance(before[0], OwnAMQP)
    assert isinstance(app.amqp, OwnAMQP)
    assert isinstance(app.amqp, AMQP)
    assert isinstance(app.control, Control)


@pytest.mark.parametrize("order", ["before", "after"])
def test_configure_and_finalize_hooks_run_on_a_cluster(
    order: str, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CLUSTERKIT_CONFIG", str(file))
    app = new_app()
    if order == "after":
        configure(app)

    @app.task(name="unit.work", shared=False)
    def work() -> None:
        """Do nothing."""

    @app.on_after_configure.connect
    def plan(sender: Celery, **_: Any) -> None:
        sender.add_periodic_task(10, work.s(), name="configured")

    @app.on_after_finalize.connect
    def plan_more(sender: Celery, **_: Any) -> None:
        sender.add_periodic_task(10, work.s(), name="finalized")

    if order == "before":
        configure(app)
    app.finalize()
    assert app.conf.beat_schedule.keys() == {"configured", "finalized"}
    assert app.tasks["unit.work"].acks_late


def by_setting(app: Celery, _: pytest.MonkeyPatch) -> None:
    app.conf.broker_url = app.conf.result_backend = "redis://localhost"


def by_setting_for_publishing(app: Celery, _: pytest.MonkeyPatch) -> None:
    app.conf.update(broker_write_url="redis://localhost", result_backend="redis://localhost")


def by_object(app: Celery, _: pytest.MonkeyPatch) -> None:
    app.config_from_object({"broker_url": "redis://localhost", "result_backend": "redis://localhost"})


def by_environment(_: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CELERY_BROKER_URL", "redis://localhost")
    monkeypatch.setenv("CELERY_RESULT_BACKEND", "redis://localhost")


@pytest.mark.parametrize("way", [by_setting, by_setting_for_publishing, by_object, by_environment])
@pytest.mark.parametrize("order", ["before", "after"])
def test_cluster_broker_and_backend_override_the_apps(
    order: str, way: Callable[..., None], file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CLUSTERKIT_CONFIG", str(file))
    app = new_app()
    if order == "after":
        configure(app)
    way(app, monkeypatch)
    if order == "before":
        configure(app)
    assert app.conf.broker_write_url == app.conf.broker_read_url == FILE["broker_url"]
    assert isinstance(app.backend, Backend)


def test_inspect_conf_shows_no_other_broker_and_logs_no_warning(
    file: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("CLUSTERKIT_CONFIG", str(file))
    app = new_app()
    by_setting_for_publishing(app, monkeypatch)
    shown = configure(app).conf.table()
    assert {"broker_url", "broker_read_url", "broker_write_url"} & shown.keys() == {"broker_url"}
    assert shown["task_acks_late"]
    assert not caplog.records


@pytest.mark.parametrize("order", ["before", "after"])
def test_lazy_settings_can_read_celerys_environment_variables(
    order: str, file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = (
        "CELERY_BROKER_URL",
        "CELERY_BROKER_READ_URL",
        "CELERY_BROKER_WRITE_URL",
        "CELERY_RESULT_BACKEND",
    )
    module = f"lazy_settings_{order}"
    lines = ["import os", *(f"{name} = os.environ[{name!r}]" for name in names), "CELERY_TIMEZONE = 'CET'"]
    (tmp_path / f"{module}.py").write_text("\n".join(lines))
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("CLUSTERKIT_CONFIG", str(file))
    for name in names:
        monkeypatch.setenv(name, "redis://localhost")
    app = new_app()
    if order == "after":
        configure(app)
    app.config_from_object(module, namespace="CELERY")
    if order == "before":
        configure(app)
    assert app.conf.timezone == "CET"
    assert app.conf.broker_url == app.conf.broker_write_url == app.conf.broker_read_url == FILE["broker_url"]
    assert isinstance(app.backend, Backend)
    assert {os.environ.get(name) for name in names} == {"redis://localhost"}, "tasks may read them, too"


def test_existing_tasks_get_the_settings_unless_they_define_them() -> None:
    class Work(celery.Task):
        def run(self) -> None:
            """Do nothing."""

    app = new_app()
    plain = app.register_task(type("Plain", (Work,), {"name": "plain"})())
    early = app.register_task(type("Early", (Work,), {"name": "early", "acks_late": False})())
    app.tasks.register(type("Unbound", (Work,), {"name": "unbound"})())  # not bound yet
    protect(configure(app))
    assert (plain.acks_late, plain.reject_on_worker_lost) == (True, True)
    assert (early.acks_late, early.reject_on_worker_lost) == (False, True)


def test_every_setting_exists_in_celery() -> None:
    assert NO_LOSS.keys() - SETTING_KEYS == set()


@pytest.mark.parametrize(
    ("role", "deadline"), [("producer", PUBLISH_DEADLINE), ("worker", None), ("scheduler", None)]
)
def test_only_producers_have_a_publish_deadline(role: str, deadline: float | None) -> None:
    file = ClusterFile(**{**FILE, "role": role, "queues": ("default", "cpu")})
    assert join(configure(new_app()), file).conf.clusterkit_publish_deadline == deadline


def test_every_producer_has_the_deadline_class() -> None:
    app = protect(new_app(broker_url="memory://"))
    assert isinstance(app.amqp.Producer(app.connection_for_write()), Producer), "beat makes its own"
    with app.producer_pool.acquire() as pooled:
        assert isinstance(pooled, Producer)


def test_two_apps_of_one_broker_each_have_their_own_deadline() -> None:
    found = []
    for seconds in (None, 3):
        app = protect(new_app(broker_url="memory://"))
        app.conf.clusterkit_publish_deadline = seconds
        with app.producer_pool.acquire() as producer:
            found.append(producer.deadline)
    assert found == [None, 3]


def test_only_workers_declare_queues() -> None:
    for role, declares in (("producer", False), ("worker", True), ("scheduler", False)):
        file = ClusterFile(**{**FILE, "role": role, "queues": ("default",)})
        (queue,) = join(configure(new_app()), file).amqp.queues.values()
        assert queue.no_declare is not declares


def test_release_routes_apply_unless_the_app_has_its_own(file: Path) -> None:
    app = join(configure(new_app()), ClusterFile.load(file))
    assert app.amqp.router.route({}, "shop.invoice")["queue"].name == "cpu"
    app = join(configure(new_app(task_routes={"shop.invoice": {"queue": "default"}})), ClusterFile.load(file))
    assert app.amqp.router.route({}, "shop.invoice")["queue"].name == "default"


def test_cluster_file_repr_hides_passwords(file: Path) -> None:
    assert "secret" not in repr(ClusterFile.load(file))


def test_missing_or_invalid_cluster_file_error_names_the_path(tmp_path: Path) -> None:
    with pytest.raises(NoClusterError, match=r"client\.json"):
        ClusterFile.load(tmp_path / "client.json")
    (tmp_path / "client.json").write_text('{"format": 1, "cluster": "x", "queues": []}')
    with pytest.raises(BadInputError, match=r"client\.json.*result_url"):
        ClusterFile.load(tmp_path / "client.json")


def run_with_cluster_file(file: Path, script: str) -> None:
    """Run ``script`` in a new process, where no other test has applied a patch."""
    start = (
        "import sys, celery; from celery.worker.control import Panel; commands = dict(Panel.data);"
        "from clusterkit.runtime import configure; from clusterkit.runtime.compat import registry;"
        "app = configure(celery.Celery());"
    )
    environment = {**os.environ, "CLUSTERKIT_CONFIG": str(file)}
    subprocess.run([sys.executable, "-c", start + script], env=environment, check=True)


def test_a_producer_gets_only_producer_patches_and_no_worker_code(file: Path) -> None:
    run_with_cluster_file(
        file,
        "from clusterkit.runtime import bulk, client, executor; app.control, app.amqp, app.backend;"
        "assert registry._applied == {p for p in registry.PATCHES if registry.Role.PRODUCER in p.roles};"
        "assert not [name for name in sys.modules if name.startswith('clusterkit.runtime.worker')];"
        "assert Panel.data == commands",
    )


def test_a_worker_gets_its_patches_with_a_producers_cluster_file_and_another_consumer(file: Path) -> None:
    run_with_cluster_file(
        file,
        "app.WorkController(pool_cls='solo', consumer_cls='celery.worker.consumer:Consumer');"
        "needed = [patch for patch in registry.PATCHES if patch.needed];"
        "assert registry._applied >= {patch for patch in needed if registry.Role.WORKER in patch.roles};"
        "assert Panel.data['revoke'] is not commands['revoke']",
    )


@pytest.mark.filterwarnings("error:Task name")
def test_configuring_and_joining_again_registers_no_task_twice(file: Path) -> None:
    app, cluster = new_app(broker_url="memory://"), ClusterFile.load(file)
    for _ in range(2):
        join(configure(app), replace(cluster, drills=True))
    assert {"clusterkit.probe", "clusterkit.drill"} <= set(app.tasks)
