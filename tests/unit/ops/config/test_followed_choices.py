"""The app's explicit choice is followed or refused, and a deployed cluster keeps what it has."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest
import yaml
from celery import Celery

from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.config import app_report, app_settings
from clusterkit.ops.config.roles import scheduler
from clusterkit.ops.init import scaffold
from clusterkit.ops.state.records.releases import Record
from clusterkit.ops.state.sharing import snapshot
from clusterkit.runtime.configuration import configure, join
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.node_file import OMITTED_VARIABLE
from clusterkit.runtime.release import user_app
from clusterkit.runtime.release.checks.collect import facts, settings

if TYPE_CHECKING:
    from pathlib import Path

    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory

FILE = ClusterFile("unit", "worker", "amqp://b//", "redis://:s@r:2/0", ("default",), "default", "shop")
DEFAULTS = {"result_backend": "cluster", "beat_scheduler": "cluster", "priority_order": "amqp"}
DATABASE = {"result_backend": "django-db"}
PRIORITIES = {"broker_url": "redis://old", "task_default_priority": 5}
SCHEDULER = {"name": "cluster", "is_redbeat": False, "entries": [], "ignores_entries": False, "unchecked": []}
#: The app's settings, other facts about it, the key that follows it, and the mark that 1.0.0rc3 recorded.
FOLLOWED = [
    (DATABASE, {}, {"result_backend": "app"}, "55dffcbf"),
    ({"result_backend": "db+postgresql://db/shop"}, {}, {"result_backend": "app"}, "4977506a"),
    ({"beat_scheduler": "shop:Clock"}, {}, {"beat_scheduler": "app"}, "67687d39"),
    (
        {"beat_scheduler": "redbeat.RedBeatScheduler"},
        {"schedulers": [SCHEDULER]},
        {"beat_scheduler": "app"},
        "b17cce6f",
    ),
    (PRIORITIES, {}, {"priority_order": "redis"}, "e1f9a7d5"),
]
#: The same, with the finding in place of the key.
REFUSED = [
    ({"result_expires": None}, {}, "results-expire", "23e276b4"),
    ({"result_backend": "db+sqlite:///results.db"}, {}, "replaced-result-backend", "588bedcf"),
    ({}, {"weakened": {"task_acks_late": "False"}}, "weakened-settings", "41ab6dea"),
    ({}, {"early_redbeat": True}, "redbeat-at-import", "efd718f4"),
    ({}, {"source": {"data": ["DATABASES['default']: db.sqlite3"]}}, "data-in-release", "0944ad50"),
    (
        {},
        {"schedulers": [SCHEDULER | {"entries": ["often"], "ignores_entries": True}]},
        "ignored-schedule",
        "a7887dd4",
    ),
]


def manifest_of(own: dict[str, Any], other: dict[str, Any] | None = None) -> Any:
    app = Celery("unit", set_as_current=False)
    app.conf.update(own)
    join(configure(app), FILE)
    return json.loads(json.dumps({"tasks": {}, **facts.of(app, []), **settings.of(app, {}), **(other or {})}))


def record(cluster: Cluster, marks: list[str] | None) -> None:
    cluster.state_dir.mkdir(parents=True, exist_ok=True)
    history = Record.load(cluster)
    history.deployed("release", "up", ".", {})
    history.update_tasks({}, None, marks)


def deploy(cluster: Cluster, manifest: Any) -> dict[str, str]:
    """Decide and record as a deployment does. Return the keys that differ from the defaults."""
    cluster = app_settings.adopted(cluster, manifest)
    report = app_report.of(cluster, {"": manifest}, Record.load(cluster))
    app_report.refuse_errors(report)
    record(cluster, report.marks())
    snapshot.save_app_settings(cluster)
    return chosen(cluster)


def chosen(cluster: Cluster) -> dict[str, str]:
    return {
        key: getattr(cluster, key) for key, default in DEFAULTS.items() if getattr(cluster, key) != default
    }


@pytest.mark.parametrize(("own", "other", "keys"), [case[:3] for case in FOLLOWED])
def test_a_new_cluster_follows_the_app_and_keeps_the_choice(
    inventory: Inventory, own: Any, other: Any, keys: dict[str, str]
) -> None:
    assert deploy(inventory.load(), manifest_of(own, other)) == keys
    assert chosen(inventory.load()) == keys
    assert deploy(inventory.load(), manifest_of(own | {"task_time_limit": 60}, other)) == keys


@pytest.mark.parametrize(("own", "other", "name"), [case[:3] for case in REFUSED])
def test_a_new_cluster_refuses_what_it_cannot_follow(
    inventory: Inventory, own: Any, other: Any, name: str
) -> None:
    with pytest.raises(ReleaseError, match=f"error {name}: "):
        deploy(inventory.load(), manifest_of(own, other))
    inventory.settings(accepted_findings=f"accepted_findings: [{name}]")
    assert deploy(inventory.load(), manifest_of(own, other)) == {}


@pytest.mark.parametrize(
    ("own", "name", "line"),
    [
        (DATABASE, "replaced-result-backend", "result_backend: cluster"),
        ({"result_expires": None}, "results-expire", "result_expires: 600"),
        ({"beat_scheduler": "shop:Clock"}, "replaced-scheduler", "beat_scheduler: cluster"),
    ],
)
def test_an_external_node_starts_only_once_the_inventory_decides(  # noqa: PLR0913, PLR0917
    inventory: Inventory, monkeypatch: Any, capsys: Any, own: Any, name: str, line: str
) -> None:
    def start() -> None:
        exported = scheduler.node_file(inventory.load())
        monkeypatch.setenv(OMITTED_VARIABLE, exported.environment[OMITTED_VARIABLE])
        app = Celery("unit", set_as_current=False)
        app.conf.update(own)
        join(configure(app), FILE)
        user_app.check_settings(app, json.dumps({"settings": exported.settings, "auto": exported.auto}))

    with pytest.raises(SystemExit):
        start()
    assert name in capsys.readouterr().err
    inventory.settings(**{line.partition(":")[0]: line})
    start()


@pytest.mark.parametrize(("own", "other", "keys"), [case[:3] for case in FOLLOWED])
def test_the_inventorys_key_decides(inventory: Inventory, own: Any, other: Any, keys: dict[str, str]) -> None:
    inventory.settings(**{key: f"{key}: {DEFAULTS[key]}" for key in keys})
    assert deploy(inventory.load(), manifest_of(own, other)) == {}


@pytest.mark.parametrize(("own", "other", "mark"), [(*case[:2], case[3]) for case in FOLLOWED + REFUSED])
def test_a_deployed_or_restored_cluster_keeps_what_it_has(
    inventory: Inventory, own: Any, other: Any, mark: str
) -> None:
    manifest = manifest_of(own, other)
    assert deploy(inventory.load().model_copy(update={"restored_findings": (mark,)}), manifest) == {}
    record(inventory.load(), [mark])
    assert deploy(inventory.load(), manifest) == {}


def test_a_restore_follows_the_app_if_the_backups_cluster_did(inventory: Inventory) -> None:
    restored = inventory.load().model_copy(update={"restored_findings": ()})
    assert deploy(restored, manifest_of(DATABASE)) == {"result_backend": "app"}


@pytest.mark.parametrize(("own", "other"), [case[:2] for case in FOLLOWED + REFUSED])
def test_refuses_a_release_that_first_makes_the_choice(inventory: Inventory, own: Any, other: Any) -> None:
    deploy(inventory.load(), manifest_of({}))
    with pytest.raises(ReleaseError, match="nothing was changed"):
        deploy(inventory.load(), manifest_of(own, other))


def test_a_renamed_task_does_not_make_the_choice_new(inventory: Inventory) -> None:
    record(inventory.load(), None)
    for name in ("mail", "send_mail"):
        assert deploy(inventory.load(), manifest_of({"broker_url": "redis://old"}, {"urgent": [name]})) == {}


def test_results_in_the_apps_database_need_no_expiry(inventory: Inventory) -> None:
    assert deploy(inventory.load(), manifest_of(DATABASE | {"result_expires": None})) == {
        "result_backend": "app"
    }


@pytest.mark.parametrize(
    ("own", "other"),
    [
        (PRIORITIES | {"broker_url": FILE.broker_url}, {}),
        (PRIORITIES | {"task_queue_max_priority": 9}, {}),
        ({"broker_url": "redis://old", "result_backend": "redis://old"}, {}),
        ({}, {"source": {"data": ["MEDIA_ROOT: media"]}}),
    ],
)
def test_neither_follows_nor_refuses_on_a_guess(inventory: Inventory, own: Any, other: Any) -> None:
    assert deploy(inventory.load(), manifest_of(own, other)) == {}


@pytest.mark.parametrize(
    ("options", "code", "keys"),
    [
        ("backend='db+postgresql://db/shop'", "", {"result_backend": "app"}),
        ("", "CELERY_RESULT_BACKEND = 'django-db'", {"result_backend": "app"}),
        ("", "app.conf.beat_scheduler = 'shop:Clock'", {"beat_scheduler": "app"}),
        (
            "broker=os.getenv('URL', 'redis://old')",
            "work.apply_async(priority=0)",
            {"priority_order": "redis"},
        ),
        ("broker='amqp://old'", "work.apply_async(priority=0)", {}),
        ("broker='redis://old', backend='redis://old'", "Ticket(priority=0)", {}),
        ("backend='db+sqlite:///results.db'", "", {}),
        ("backend='django-db'", "app.conf.result_backend = os.environ['RESULTS']", {}),
        ("", "CELERY_BEAT_SCHEDULER = 'django_celery_beat.schedulers:DatabaseScheduler'", {}),
    ],
)
def test_init_writes_the_key(tmp_path: Path, options: str, code: str, keys: dict[str, str]) -> None:
    (tmp_path / "requirements.txt").write_text("celery")
    (tmp_path / "shop.py").write_text(f"from celery import Celery\napp = Celery({options})\n{code}\n")
    scaffold.init(tmp_path)
    written = yaml.safe_load((tmp_path / "deploy/clusters/shared.yml").read_text())
    assert {key: written[key] for key in DEFAULTS if key in written} == keys


@pytest.mark.parametrize(
    ("installed", "key"), [("django_celery_beat", "redbeat:RedBeatScheduler"), ("", None)]
)
def test_init_keeps_redbeat_beside_django_celery_beat(
    tmp_path: Path, installed: str, key: str | None
) -> None:
    (tmp_path / "Procfile").write_text(
        "worker: celery -A shop worker\nbeat: celery -A shop beat -S redbeat.RedBeatScheduler"
    )
    (tmp_path / "shop.py").write_text(
        f"from celery import Celery\napp = Celery()\nINSTALLED_APPS = [{installed!r}]"
    )
    scaffold.init(tmp_path)
    assert yaml.safe_load((tmp_path / "deploy/clusters/shared.yml").read_text()).get("beat_scheduler") == key
