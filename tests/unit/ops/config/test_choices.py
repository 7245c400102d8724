"""A deployment states what the app's own serializers, result backend and scheduler change."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.config import choices
from clusterkit.ops.inventory import loader
from clusterkit.runtime._deploy import review
from clusterkit.runtime.contract.manifest import Choices, Manifest

CLUSTER = loader.load("local", Path(__file__).parents[4])
KEYS = {"serializers": ("pickle",), "result_backend": "app", "beat_scheduler": "app"}
OWN = CLUSTER.model_copy(update=KEYS)


def test_warns_about_each_key_that_weakens_a_guarantee() -> None:
    assert [line.partition(":")[0] for line in choices.warnings(OWN)] == list(KEYS)
    assert choices.warnings(CLUSTER.model_copy(update={"serializers": ("msgpack",)})) == []


def test_a_kept_setting_is_not_reported_as_overridden() -> None:
    manifest: Manifest = {"own_settings": {"result_backend": "django-db", "beat_scheduler": "shop:Scheduler"}}
    assert review.remarks(CLUSTER, manifest)
    assert not review.remarks(OWN, manifest)


def test_refuses_an_image_that_needs_another_serializer() -> None:
    found = Choices(serializers={"task a": "pickle"}, installed=["pickle"], result_backend="django-db")
    choices.check(OWN, {"choices": found})
    with pytest.raises(ReleaseError, match="task a: pickle"):
        choices.check(CLUSTER, {"choices": found})


def test_warns_about_a_task_that_no_worker_accepts() -> None:
    manifest: Manifest = {"choices": {"unaccepted": {"thumbnail": "pickle"}}}
    (warning,) = review.remarks(CLUSTER, manifest)
    assert warning.endswith("\n  thumbnail: pickle")
    assert not review.remarks(OWN, manifest)


def test_warns_about_variants_of_pickle() -> None:
    [warning] = choices.warnings(CLUSTER.model_copy(update={"serializers": ("dill", "yaml", "cloudpickle")}))
    assert warning.startswith("serializers: with dill or cloudpickle, anyone")


@pytest.mark.parametrize("content_type", ["application/json", "application/x-own"])
def test_warns_if_the_app_replaces_the_json_decoder(tmp_path: Path, content_type: str) -> None:
    (tmp_path / "own.py").write_text(
        "import celery, json, kombu.serialization\n"
        f"kombu.serialization.register('own', json.dumps, json.loads, {content_type!r})\n"
        "app = celery.Celery('own')\n"
        "@app.task\n"
        "def work(): pass\n"
    )
    command = [sys.executable, "-m", "clusterkit.runtime._deploy.manifest", "own:app"]
    remarks = review.remarks(CLUSTER, json.loads(subprocess.check_output(command, cwd=tmp_path)))
    assert any("JSON decoder" in remark for remark in remarks) is (content_type == "application/json")
