"""A deployment states what the app's own serializers, result backend and scheduler change."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from clusterkit.ops.inventory import loader
from tests.support.checks.app_findings import fix, subjects

CLUSTER = loader.load("local", Path(__file__).parents[4])
KEYS = {"serializers": ("pickle",), "result_backend": "app", "beat_scheduler": "app"}
OWN = CLUSTER.model_copy(update=KEYS)


@pytest.mark.parametrize("name", ["unsafe-serializer", "own-result-backend", "own-scheduler"])
def test_reports_each_key_that_weakens_a_guarantee(name: str) -> None:
    assert subjects(name, OWN, {})
    assert not subjects(name, CLUSTER.model_copy(update={"serializers": ("msgpack",)}), {})


@pytest.mark.parametrize(
    ("name", "setting", "own", "ordinary"),
    [
        ("replaced-result-backend", "result_backend", "django-db", "redis://..."),
        ("replaced-scheduler", "beat_scheduler", "shop:Scheduler", "celery.beat:PersistentScheduler"),
    ],
)
def test_warns_if_the_cluster_replaces_what_the_app_may_rely_on(
    name: str, setting: str, own: str, ordinary: str
) -> None:
    def found(cluster: object, value: str) -> list[bool]:
        manifest = {"own_settings": {setting: value}}
        return [bool(subjects(rule_id, cluster, manifest)) for rule_id in (name, "overridden-settings")]

    assert (found(CLUSTER, own), found(CLUSTER, ordinary)) == ([True, False], [False, True])
    assert found(OWN, own) == [False, False]


def test_refuses_a_serializer_that_is_not_enabled_or_supported() -> None:
    manifest = {"choices": {"serializers": {"task a": "pickle", "task b": "auth"}}}
    assert subjects("serializer-not-enabled", OWN, manifest) == []
    assert subjects("serializer-not-enabled", CLUSTER, manifest) == ["task a: pickle"]
    assert "`serializers: [pickle]`" in fix("serializer-not-enabled", CLUSTER, manifest)
    assert subjects("signed-messages", OWN, manifest) == ["task b"]


def test_warns_about_a_task_that_no_worker_accepts() -> None:
    manifest = {"choices": {"unaccepted": {"thumbnail": "pickle"}}}
    assert subjects("unaccepted-serializer", CLUSTER, manifest) == ["thumbnail: pickle"]
    assert not subjects("unaccepted-serializer", OWN, manifest)


def test_warns_about_variants_of_pickle() -> None:
    cluster = CLUSTER.model_copy(update={"serializers": ("dill", "yaml", "cloudpickle")})
    assert subjects("unsafe-serializer", cluster, {}) == ["serializers: dill", "serializers: cloudpickle"]


@pytest.mark.parametrize("content_type", ["application/json", "application/x-own"])
def test_warns_if_the_app_replaces_the_json_decoder(tmp_path: Path, content_type: str) -> None:
    (tmp_path / "own.py").write_text(
        "import celery, json, kombu.serialization\n"
        f"kombu.serialization.register('own', json.dumps, json.loads, {content_type!r})\n"
        "app = celery.Celery('own')\n"
        "@app.task\n"
        "def work(): pass\n"
    )
    command = [sys.executable, "-m", "clusterkit.runtime.release.manifest", "own:app"]
    manifest = json.loads(subprocess.check_output(command, cwd=tmp_path))
    assert bool(subjects("own-json-decoder", CLUSTER, manifest)) is (content_type == "application/json")
